"""The same change gets the same verdict and words in the terminal, the report, the table and the labs' findings."""

import functools
import itertools
import re

import pytest
from bs4 import BeautifulSoup
from fixtures.synthetic_runs import ARMS, Recipe, build

import labkit
from labkit._internal.names import INLINE_SCRIPT_NAME
from labkit.analysis.html_charts.change_chart import choose_row_colour
from labkit.analysis.summaries import plain_text
from labkit.analysis.summaries.load_comparison import LoadComparison, estimate_change
from labkit.analysis.summaries.run_comparison import apply_threshold_verdict, summarize_comparison
from labkit.kit.backend.index_use import IndexUse
from labkit.labs import index_finding, read_finding
from labkit.labs.own_stack.read_comparison import ReadComparison, describe_quota_comparison
from labkit.labs.read_moves import ReadMove
from labkit.results.schema import InterleavedResult

pytestmark = pytest.mark.slow

QUERIES = ("get-user", "search-users")
SMALL = {"rounds": 4, "block_s": 0.5, "warmup_s": 0.1, "gap_s": 0.1, "rate": 400.0, "vus": 8}
VERBS = {
    "higher": "rose",
    "lower": "fell",
    "slightly higher": "was slightly higher",
    "slightly lower": "was slightly lower",
    "about the same": "did not change significantly",
    "inconclusive": "did not change significantly",
}
# case: the verdict, and the factor on throughput in each round or pair of runs
CHANGES = {
    "gain": ("higher", (1.48, 1.5, 1.52, 1.5)),
    "slight gain": ("slightly higher", (1.05, 1.06, 1.07, 1.06)),
    "loss": ("lower", (0.6, 0.61, 0.59, 0.6)),
    "narrow interval around zero": ("about the same", (0.98, 1.02, 0.99, 1.01)),
    "wide interval": ("inconclusive", (0.6, 1.6, 0.7, 1.4)),
    "wide interval that allows only a small gain": ("inconclusive", (0.7, 1.1, 0.8, 1.0)),
    "no interval": ("inconclusive", (1.5, 1.5)),
}


def find_verbs(text):
    return re.findall(rf"\b(?:{'|'.join(VERBS.values())})\b", text)


def find_verb_for(query, text):
    (sentence,) = (sentence for sentence in text.split(". ") if query in sentence)
    (verb,) = find_verbs(sentence)
    return verb


@pytest.fixture(scope="module")
def measure_arms(tmp_path_factory):
    """Return a factory of runs in turns, in whose n-th round the replicas multiply throughput by the n-th factor.

    Equal runs are shared.
    """
    root = tmp_path_factory.mktemp("arms")

    def measure(case, query=QUERIES[0], node_cpus=None, failed=0):
        return record(case, query, node_cpus, failed)

    @functools.cache
    def record(case, query, node_cpus, failed):
        _, factors = CHANGES[case]
        rates = {(QUERIES[0], ARMS[1]): tuple(400 * factor for factor in factors)}
        recipe = SMALL | {"rounds": len(factors), "rates": rates, "failures": {(QUERIES[0], ARMS[1]): failed}}
        run = build(root, Recipe(workloads=QUERIES[:1], **recipe))
        run.update(blocks=[block.with_changes(workload=query) for block in run.blocks])
        run.update(interleaved=[InterleavedResult(workload=query, node_cpus=node_cpus, separate=False)])
        return labkit.open_run(run.path)

    return measure


@pytest.fixture(scope="module")
def measure_pairs(tmp_path_factory):
    """Return a factory of separate runs on the primary and on the replicas, by step. Equal runs are shared."""
    root = tmp_path_factory.mktemp("pairs")

    @functools.cache
    def record(arm, rate, seed):
        return build(root, Recipe(workloads=QUERIES[:1], arms=(arm,), seed=seed, **SMALL | {"rate": rate}))

    def measure(case):
        _, factors = CHANGES[case]
        runs = {"before": [], "after": []}
        for seed, factor in enumerate(factors):
            for step, arm, rate in (("before", ARMS[0], 400 + seed), ("after", ARMS[1], 400 * factor)):
                runs[step].append(record(arm, rate, seed))
        return runs

    return measure


def describe_lab_1(runs):
    return read_finding.describe_reads(runs)


def describe_lab_4(runs):
    return ReadComparison([{"before": runs, "after": runs}], in_turns=True).finding


@pytest.fixture
def moved(monkeypatch):
    """Make the primary's CPU show a move. A synthetic run's own is constant."""
    monkeypatch.setattr(ReadMove, "read_primary", lambda *_: (100.0, 0.3))


@pytest.mark.parametrize("case", CHANGES)
def test_change_between_arms_has_one_verdict_everywhere(measure_arms, case):
    run, (verdict, _) = measure_arms(case), CHANGES[case]
    row = run.answer.rows[0]
    assert row.verdict == estimate_change(*LoadComparison(run).groups[0].loads, "requests_per_s").verdict == verdict
    assert (choose_row_colour(row) == "grey") == (verdict in ("about the same", "inconclusive"))
    terminal = " ".join(plain_text.render_summary(run.answer).split())
    lines = [describe({QUERIES[0]: run}).lines["Throughput"] for describe in (describe_lab_1, describe_lab_4)]
    cell = labkit.tables.side_by_side(run).loc[(QUERIES[0], "requests", "per second"), "change"]
    for text in (terminal.partition("requests/s")[0], run.answer.heading, *lines):
        if case == "no interval":
            assert not find_verbs(text), text
            assert text.count("may be noise") == 1
        else:
            assert find_verbs(text) == [VERBS[verdict]], text
            assert cell.replace("(", "(95 % CI ") in " ".join(text.split())


def test_report_opens_with_the_heading_of_the_summary(measure_arms):
    run = measure_arms("gain")
    page = BeautifulSoup(labkit.report(run).read_text(encoding="utf-8"), "html.parser")
    assert page.select_one("p.says").get_text().split() == run.answer.heading.split()


@pytest.mark.parametrize("case", [case for case in CHANGES if case != "wide interval"])
def test_change_between_runs_has_one_verdict_everywhere(measure_pairs, case):
    runs, (verdict, _) = measure_pairs(case), CHANGES[case]
    for paired in (False, True):
        loads = LoadComparison(runs, paired=paired).groups[0].loads
        assert estimate_change(*loads, "requests_per_s").verdict == verdict
    summary = summarize_comparison(runs["before"], runs["after"], ["requests_per_s"])
    assert [row.verdict for row in summary.rows] == [verdict]
    assert re.findall("|".join(sorted(VERBS, reverse=True)), summary.says.lower()) == [verdict]
    pairs = [
        {"before": {QUERIES[0]: before}, "after": {QUERIES[0]: after}}
        for before, after in zip(*runs.values(), strict=True)
    ]
    verbs = [] if case == "no interval" else [VERBS[verdict]]
    assert find_verbs(ReadComparison(pairs).finding.lines["Throughput"]) == verbs


def test_threshold_that_held_replaces_an_inconclusive_headline(measure_pairs):
    before, after = measure_pairs("wide interval that allows only a small gain").values()
    summary = summarize_comparison(before, after, ["requests_per_s"])
    decisions = labkit.expect(after, "requests_per_s > -80%", against=before)
    assert summary.says == "Inconclusive."
    assert "meets" in apply_threshold_verdict(summary, decisions, before, after).says


def test_single_loads_get_their_figures_and_no_verdict(measure_pairs):
    before, after = (runs[0] for runs in measure_pairs("gain").values())
    plans = {"no index": "", "index": ""}
    use = IndexUse([], scans=1, searches=1, collation="C")
    lab_6 = index_finding.build_finding({"no index": [before], "index": [after]}, plans, use).data["text/plain"]
    quota, low, high = describe_quota_comparison({"before": before, "after": after}), r"(39|40)\d", r"(58|59|60)\d"
    assert re.search(rf"\b{high}\b.*\b{low}\b", lab_6), lab_6
    assert re.search(rf"\b{low}\b.*\b{high}\b", quota), quota
    assert not find_verbs(lab_6 + quota)


def test_invalid_run_shows_no_change_anywhere(measure_arms):
    run = measure_arms("gain", failed=50)
    assert run.answer.says == "Inconclusive."
    assert {row.verdict for row in run.answer.rows} == {"inconclusive"}
    assert estimate_change(*LoadComparison(run).groups[0].loads, "requests_per_s").verdict == "inconclusive"
    assert "%" not in "".join(labkit.tables.side_by_side(run)["change"])
    for describe in (describe_lab_1, describe_lab_4):
        assert describe({QUERIES[0]: run}) == ("No valid run compares the primary alone with the replicas.", {})


@pytest.mark.usefixtures("moved")
def test_answer_names_a_query_only_if_its_line_has_a_significant_change(measure_arms):
    cases = [case for case in CHANGES if case != "no interval"]
    for pair in itertools.batched([*cases, cases[0], cases[0]], 2, strict=True):
        by_query = dict(zip(QUERIES, pair, strict=True))
        answer, lines = describe_lab_1({query: measure_arms(case, query) for query, case in by_query.items()})
        assert answer.count(". ") <= 1
        for query, case in by_query.items():
            verb = find_verb_for(query, lines["Throughput"])
            assert verb == VERBS[CHANGES[case][0]]
            assert (f"for {query}" in answer) == (verb != "did not change significantly"), answer


@pytest.mark.usefixtures("moved")
@pytest.mark.parametrize(("query", "name"), [(QUERIES[1], QUERIES[1]), (INLINE_SCRIPT_NAME, "“limited”")])
def test_answer_names_a_significant_gain_under_a_quota_for_any_query(measure_arms, query, name):
    runs = {"first": measure_arms("wide interval", query), "second": measure_arms("loss", query)}
    runs["unclear"] = measure_arms("wide interval", node_cpus=0.25)
    assert "quota" not in describe_lab_1(runs).answer
    answer, lines = describe_lab_1(runs | {"limited": measure_arms("gain", query, node_cpus=0.25)})
    assert re.search(rf"only with a CPU quota .* for {name}\. Without a quota, .* fewer for second\.$", answer)
    assert re.search(r"“unclear”.* not change significantly: .* CI .*“limited”.* rose from", lines["With a CPU quota"])


@pytest.mark.usefixtures("moved")
def test_slight_gain_on_shared_cores_does_not_hide_the_gain_under_a_quota(measure_arms):
    answer, _ = describe_lab_1({"shared": measure_arms("slight gain"), "limited": measure_arms("gain", node_cpus=0.25)})
    assert re.search(r": \d % more\. With a CPU quota for each server, they served ", answer)


def test_answer_names_the_quota_if_every_load_had_one(measure_arms):
    answer, _ = describe_lab_1({QUERIES[0]: measure_arms("gain", node_cpus=0.25)})
    assert answer.startswith("With the replicas and a CPU quota for each server, throughput changed by +")
