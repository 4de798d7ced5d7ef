"""The sentences of the finding of the reads, on synthetic runs whose true results are known."""

import re

import pytest
from fixtures.read_findings import describe_comparisons
from fixtures.run_records import a_host_cpu
from fixtures.synthetic_runs import ARMS

import labkit
from labkit.labs import lab_report, read_finding
from labkit.labs.own_stack.replica_scans import describe_idle_replicas
from labkit.labs.read_moves import ReadMove

pytestmark = pytest.mark.slow

QUERIES = ("get-user", "search-users")
MOVED = "The replicas took the reads off the primary"
SMALL = {"rounds": 4, "block_s": 0.5, "warmup_s": 0.1, "gap_s": 0.1, "rate": 400.0, "vus": 8}
LAPTOP = a_host_cpu(cores=16, servers={"pg1": 3.9}, generator=0.9, lab=0.1, others=0.1, idle=11.0, stolen=0.0)


@pytest.fixture(autouse=True)
def primary_cpu(monkeypatch):
    """Provide the primary's CPU before and after each query's move. A synthetic run's own is constant."""
    percents, read = dict.fromkeys(QUERIES, (100.0, 0.3)), ReadMove.read_primary
    monkeypatch.setattr(
        ReadMove,
        "read_primary",
        lambda move, metric: percents[move.workload] if metric == "cpu_percent" else read(move, metric),
    )
    return percents


@pytest.fixture
def make_lab(make_run):
    """Return a factory of lab 1's runs, in which the replicas multiply each query's throughput by a factor."""

    def make(*factors, **recipe):
        return {
            query: make_run(workloads=(query,), rates={(query, ARMS[1]): 400 * factor}, **SMALL | recipe)
            for query, factor in zip(QUERIES, factors, strict=False)
        }

    return make


def change(run, **fields):
    run.update(**fields)
    return labkit.open_run(run.path)


def find_sentence(runs, word):
    sentences = re.split(r"(?<=\.) ", " ".join(read_finding.describe_reads(runs).lines.values()))
    return " ".join(sentence for sentence in sentences if word in sentence)


@pytest.mark.parametrize(
    ("factors", "answer"),
    [
        ((1.8, 1.2), r"and served more of them: 1\.8 times as many for get-user, and \d\d % more for search-users"),
        ((0.6, 1), r"but served fewer of them: (39|4\d) % fewer for get-user"),
        (
            (1, 1),
            "whose CPU fell from 100 to 0.3 % of a core with get-user, but did not serve significantly more of them",
        ),
        ((1.07,), r"and served more of them: \d % more"),
        (
            (0.6, 2),
            r"and served more .* for search-users\. They served \d\d % fewer for get-user",
        ),
        ((2, 1), r"and served more of them: 2\.0 times as many for get-user"),
    ],
)
def test_answer_has_only_the_significant_changes_with_their_figures(make_lab, factors, answer):
    sentences = describe_comparisons(make_lab(*factors, host_cpu=LAPTOP))
    assert re.fullmatch(rf"{MOVED}, {answer}\.", sentences[0])
    assert not re.search("inconclusive|about the same", " ".join(sentences))


def test_finding_claims_no_change_without_an_interval(make_lab):
    first, *others = describe_comparisons(make_lab(2, rounds=2))
    assert first == "The reads moved to the replicas: the primary's CPU fell from 100 to 0.3 % of a core."
    assert not any(word in " ".join(others) for word in ("rose", "fell", "significant"))
    assert " ".join(others).count("may be noise") == 1


def test_load_counts_as_moved_only_if_the_primarys_cpu_shows_it(make_lab, primary_cpu):
    runs, unknown = make_lab(1.5, 1.5), (float("nan"), float("nan"))
    for percents, expected in [
        (((100, 90), (100, 60)), "kept at least half of its CPU use, which went from 100 to 90 %"),
        (((100, 1), (100, 60)), "from 100 to 60 % of a core with search-users"),
        (((2, 0.3), (3, 0.3)), "little load"),
        ((unknown, unknown), "unknown effect on the primary's CPU"),
    ]:
        primary_cpu.update(zip(QUERIES, percents, strict=True))
        sentences = describe_comparisons(runs)
        assert expected in sentences[0]
        assert re.match(r"With the replicas, throughput changed by \+\d\d % for get-user", sentences[0])
        assert not any(word in " ".join(sentences) for word in ("moved", "took the reads", "nan"))


def test_answer_at_a_fixed_rate_is_about_the_median_latency(make_lab):
    answer, *_ = describe_comparisons(make_lab(2, offered_per_s=400.0))
    assert re.match(r"With the replicas, the median latency changed by −\d\d %\. The reads moved", answer)


def test_verdict_leaves_out_the_query_of_an_invalid_run(make_lab):
    runs = make_lab(2, 2)
    runs["search-users"].set_status("failed")
    sentences = describe_comparisons(runs)
    assert sentences[0].endswith("2.0 times as many for get-user.")
    assert "search" not in " ".join(sentences)
    assert lab_report.build_finding(sentences, runs).data["text/plain"].startswith("The run “search-users” is not")


def test_second_sentence_names_the_generator(make_lab):
    runs = make_lab(1, 2, host_cpu=LAPTOP)
    blocks = [block.with_changes(generator_idle_fraction=0.0) for block in runs["get-user"].blocks]
    runs["get-user"] = change(runs["get-user"], blocks=blocks)
    answer, limit = describe_comparisons(runs)[0].split(". ")
    assert answer.endswith("2.0 times as many for search-users")
    assert limit == "The load generator, not PostgreSQL, probably limited get-user."


def test_latency_is_given_for_each_query_unless_nothing_changed(make_lab):
    latency = read_finding.describe_reads(make_lab(0.5, 1)).lines["Latency"]
    for name in ("the median", "p99"):
        rise = re.search(rf"For get-user, {name} rose: \+(\d+) %", latency)[1]
        assert int(rise) == pytest.approx(100, abs=25)  # half the throughput, by Little's law
        assert re.search(rf"For search-users, {name} did not change significantly: .+? \(95 % CI .+? … ", latency)
    unchanged = read_finding.describe_reads(make_lab(1)).lines["Latency"]
    assert unchanged == "Neither the median nor p99 changed significantly."


def test_wait_is_named_for_the_loads_in_which_it_was_most_of_the_latency(make_lab):
    waiting, direct = make_lab(1, 1, wait_share=0.905), make_lab(1, 1, wait_share=0.45)
    assert "90 % of the mean latency was the wait" in find_sentence(waiting, "wait").replace("\xa0", " ")
    assert not find_sentence(direct, "wait")
    partly = find_sentence(direct | {"get-user": waiting["get-user"]}, "wait")
    assert "get-user" in partly
    assert "search-users" not in partly


@pytest.mark.parametrize(
    ("proxy_cores", "engine_cores", "share"), [(4.0, None, "25"), (3.0, None, None), (4.0, 16, None)]
)
def test_port_forwarding_is_named_from_a_fifth_of_the_machine(make_lab, proxy_cores, engine_cores, share):
    cpu = LAPTOP.with_changes(servers={"pg1": 3.9, "docker-proxy": proxy_cores}, idle=11 - proxy_cores)
    run = make_lab(1, host_cpu=cpu)["get-user"]
    run = change(run, host=run.record.host.with_changes(engine_cores=engine_cores))
    words = find_sentence({"get-user": run}, "port forwarding").split()
    assert (words[words.index("%") - 1] if words else None) == share


@pytest.mark.parametrize(("hit_ratio", "start"), [(0, "All "), (0.75, "About 25 %"), (1, "")])
def test_finding_says_how_many_searches_found_nobody(make_run, hit_ratio, start):
    run = make_run(workloads=("search-users",), **SMALL)
    run.record.parameters["hit_ratio"] = hit_ratio
    sentence = find_sentence({"search-users": run}, "nobody")
    assert sentence.startswith(start)
    assert bool(sentence) == bool(start)


def test_each_query_has_its_place_under_its_key(make_lab):
    get_user, search = make_lab(1.5, 0.5).values()
    get_user.record.parameters["workload"] = "get-user"
    answer, lines = read_finding.describe_reads({"by id": get_user, "by name": search, 8: get_user})
    assert re.search(r"for by id, and .* for get-user with 8 users\. They served .* fewer for by name\.", answer)
    assert all(name in lines[label] for name in ("by id", "by name") for label in ("Throughput", "Latency"))
    assert "search-users" not in " ".join(lines.values())


@pytest.mark.parametrize(
    ("pairs", "verdict", "throughput"),
    [
        (1, "The reads moved", r"from (399|400) to 600 per second\. This is one pair of loads, so .* noise"),
        (3, f"{MOVED}, and served more", r"rose: \+50\s%"),
    ],
)
def test_separate_runs_claim_a_change_only_with_an_interval(make_run, pairs, verdict, throughput):
    def measure(arm, rate):
        recipe = SMALL | {"workloads": ("get-user",), "arms": (arm,), "rate": rate}
        return [make_run(seed=seed, **recipe) for seed in range(pairs)]

    before, after = measure(ARMS[0], 400.0), measure(ARMS[1], 600.0)
    answer, lines = read_finding.describe_reads({"before": before, "after": after})
    assert answer.startswith(verdict)
    assert re.search(throughput, lines["Throughput"]), lines
    assert ("fell" in lines["Latency"]) == (pairs == 3)
    assert not read_finding.describe_reads({"before": before, "again": measure(ARMS[0], 600.0)}).lines


def test_finding_names_a_disturbed_run(make_lab):
    busy = LAPTOP.with_changes(others=10.1, idle=1.0)
    runs = {"quiet": make_lab(1, host_cpu=LAPTOP)["get-user"], "noisy": make_lab(1, host_cpu=busy)["get-user"]}
    text = lab_report.build_finding_list({}, runs, "Yes.").data["text/plain"]
    assert text.startswith("Yes.")
    assert "“noisy”" in text
    assert "quiet" not in text


@pytest.mark.parametrize(
    ("scans", "start"),
    [
        ({"a": 900, "b": 0, "c": 0}, "b and c served no reads"),
        ({"a": 900, "b": 3}, "b served almost no reads"),
        ({"a": 900, "b": 90}, ""),
        ({"a": 0, "b": 0}, ""),  # as with a backend whose transactions stay open
        ({}, ""),
    ],
)
def test_replica_counts_as_idle_only_next_to_a_busy_one(scans, start):
    sentence = describe_idle_replicas(scans)
    assert sentence.startswith(start)
    assert bool(sentence) == bool(start)
