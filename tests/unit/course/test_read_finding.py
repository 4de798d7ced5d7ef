"""The sentences of the finding of the reads, on synthetic runs whose true results are known."""

import re

import pytest
from fixtures.read_findings import describe_comparisons
from fixtures.run_records import a_host_cpu
from fixtures.synthetic_runs import ARMS

import labkit
from labkit.course.labs import lab_report, read_finding
from labkit.course.labs.read_moves import ReadMove

pytestmark = pytest.mark.slow

QUERIES = ("get-user", "search-users")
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
    ("factors", "verdict"),
    [
        ((1.8, 1.5), "and throughput rose"),
        ((0.6, 0.7), "but throughput fell"),
        ((1, 1), "but throughput was about the same"),
        ((1.07, 1.07), "and throughput was slightly higher"),
        ((0.6, 1.5), "and throughput rose for search-users and fell for get-user"),
        ((1.5, 1), "and throughput rose for get-user and was about the same for search-users"),
    ],
)
def test_first_sentence_says_whether_reads_got_faster_on_idle_cores(make_lab, factors, verdict):
    sentences = describe_comparisons(make_lab(*factors, host_cpu=LAPTOP))
    assert sentences[0] == f"The reads moved to the replicas, {verdict}."
    assert "busy core" not in " ".join(sentences)


def test_finding_claims_no_change_without_an_interval(make_lab):
    first, *others = describe_comparisons(make_lab(2, rounds=2))
    assert "throughput gave an inconclusive result" in first
    assert not any(word in " ".join(others) for word in ("rose", "fell", "significant"))


def test_load_counts_as_moved_only_if_the_primarys_cpu_shows_it(make_lab, primary_cpu):
    runs, unknown = make_lab(1.5, 1.5), (float("nan"), float("nan"))
    for percents, expected in [
        (((100, 90), (100, 60)), "kept at least half of its CPU use, but"),
        (((100, 1), (100, 60)), "kept at least half of its CPU use with search-users"),
        (((2, 0.3), (3, 0.3)), "little load"),
        ((unknown, unknown), "unknown effect on the primary's CPU"),
    ]:
        primary_cpu.update(zip(QUERIES, percents, strict=True))
        sentences = describe_comparisons(runs)
        assert expected in sentences[0]
        assert "throughput rose" in sentences[0]
        assert not any(word in " ".join(sentences) for word in ("moved", "nan"))


def test_verdict_leaves_out_the_query_of_an_invalid_run(make_lab):
    runs = make_lab(1.5, 1.5)
    runs["search-users"].set_status("failed")
    sentences = describe_comparisons(runs)
    assert sentences[0].endswith("and throughput rose for get-user.")
    assert "search" not in " ".join(sentences)
    assert lab_report.build_finding(sentences, runs).data["text/plain"].startswith("The run “search-users” is not")


def test_first_sentence_names_the_generator_first_and_still_answers(make_lab):
    runs = make_lab(1, 1.5, host_cpu=LAPTOP)
    blocks = [block.with_changes(generator_idle_fraction=0.0) for block in runs["get-user"].blocks]
    runs["get-user"] = change(runs["get-user"], blocks=blocks)
    limit, verdict = describe_comparisons(runs)[0].split("; ")
    assert limit == "The load generator, not PostgreSQL, probably limited get-user"
    assert "reads moved to the replicas, and throughput rose for search-users" in verdict


def test_latency_is_given_for_each_query(make_lab):
    median, p99 = find_sentence(make_lab(0.5, 1), "median").split("; ")
    for text in (median, p99):
        rise, _, rest = text.partition("rose for get-user (+")[2].partition(" %")
        assert int(rise.split()[0]) == pytest.approx(100, abs=25)  # half the throughput, by Little's law
        assert re.search("(was about the same|gave an inconclusive result) for search-users", rest)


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
    assert answer.endswith("throughput rose for by id and get-user with 8 users and fell for by name.")
    assert all(name in lines[label] for name in ("by id", "by name") for label in ("Throughput", "Latency"))
    assert "search-users" not in " ".join(lines.values())


@pytest.mark.parametrize(
    ("pairs", "verdict", "throughput"),
    [
        (
            1,
            "but throughput gave an inconclusive result",
            r"from (399|400) to 600 per second .* without a confidence interval",
        ),
        (3, "and throughput rose", r"rose \(\+50\s%\)"),
    ],
)
def test_separate_runs_claim_a_change_only_with_an_interval(make_run, pairs, verdict, throughput):
    def measure(arm, rate):
        recipe = SMALL | {"workloads": ("get-user",), "arms": (arm,), "rate": rate}
        return [make_run(seed=seed, **recipe) for seed in range(pairs)]

    before, after = measure(ARMS[0], 400.0), measure(ARMS[1], 600.0)
    answer, lines = read_finding.describe_reads({"before": before, "after": after})
    assert answer == f"The reads moved to the replicas, {verdict}."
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
