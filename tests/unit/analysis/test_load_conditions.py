"""Runs are repetitions only if the options that shape their load are equal, as the options' declarations say."""

import itertools
import json

import pytest
from fixtures.synthetic_runs import ARMS, as_if_asked, sample_of

import labkit
from generate.recorded_options import collect_roles, render_option_roles
from labkit._internal import names
from labkit.analysis.frames import metric_series
from labkit.analysis.frames.search_hit_ratio import describe_hit_ratio, workload_label
from labkit.analysis.metric_definitions import METRICS_BY_KEY
from labkit.analysis.run_kinds import get_run_kind
from labkit.analysis.statistics import compare
from labkit.kit.parameters.base import param
from labkit.results import recorded_options

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:With fewer than three runs")]
SEARCH = "search-users"


@pytest.fixture
def measure(make_run):
    """Return a function that stores a short run with the given options, each time with other requests."""
    seeds = itertools.count(1)

    def store(workload="get-user", arm=ARMS[0], without="", **options):
        run = make_run(workloads=(workload,), arms=(arm,), rounds=1, block_s=1.0, vus=4, rate=200, seed=next(seeds))
        run.record.parameters.pop(without, None)
        return as_if_asked(run, "read-scaling", **options)

    return store


def read_rates(runs, **options):
    return labkit.frames.side_by_side(runs, **options).query("metric == 'requests_per_s'")


def test_stored_roles_are_those_of_the_declarations():
    assert json.loads(recorded_options.ROLES_FILE.read_text(encoding="utf-8")) == json.loads(render_option_roles())


def test_new_option_shapes_the_load_unless_its_declaration_says_otherwise(measure, monkeypatch):
    class Extended(labkit.ReadScaling):
        skew: float = param(0.0, "a new option")
        colour: str = param("red", "a new option of the report", shapes_load=False)

    skewed = [measure(skew=0.0), measure(skew=2.0)]
    assert read_rates({"both": skewed})["skew"].tolist() == [0, 2]  # even before `make generated`
    monkeypatch.setattr(recorded_options, "get_roles", lambda _: collect_roles(Extended))
    older = measure()
    assert read_rates({"all": [older, *skewed]})["skew"].tolist() == [0, 2]
    assert "colour" not in read_rates({"both": [older, measure(colour="blue")]})


@pytest.mark.parametrize(
    ("workload", "arm", "option", "values", "phrases"),
    [
        (SEARCH, ARMS[0], "hit_ratio", [0.0, 1.0], ["hit_ratio 0", "hit_ratio 1"]),
        ("get-user", ARMS[0], "stages", ["", "4:1,2:1"], ["no stages", "stages 4:1,2:1"]),
        ("get-user", ARMS[1], "policy", ["round-robin", "random"], ["policy round-robin", "policy random"]),
    ],
)
def test_each_value_has_its_own_rows_and_curves(measure, workload, arm, option, values, phrases):
    before, after = ([measure(workload, arm, **{option: value}) for value in values] for _ in range(2))
    assert read_rates({"before": before, "after": after})[option].tolist() == values
    assert labkit.compare(before, after).loc["requests_per_s", option].tolist() == values
    assert compare.runs(before, after, ["requests_per_s"])[option].tolist() == values
    assert len(labkit.expect(after, "requests/s > -50 %", against=before).rows) == 2
    groups = labkit.tables.side_by_side({"before": before, "after": after}).index.unique(0)
    assert list(groups) == [f"{workload}, {phrase}" for phrase in phrases]
    curves = metric_series.select_series(compare.tabulate_latency_ecdfs(before, after), METRICS_BY_KEY["distribution"])
    assert list(curves["line"].unique()) == phrases


def test_loads_on_different_numbers_of_nodes_are_not_repetitions(measure):
    both, one = measure(arm=ARMS[1]), measure(arm=ARMS[1])
    blocks = [block.with_changes(nodes=["pg2"], connections={"pg2": 4}) for block in one.blocks]
    one.update(blocks=blocks, omitted_nodes=["pg3"])
    primary = measure()
    rates = read_rates({"before": primary, "after": [both, one]})
    assert rates["nodes"].tolist() == [1, 2]
    assert rates[["before", "after"]].notna().all(axis=None)
    assert labkit.compare(primary, [both, one]).loc["requests_per_s", "nodes"].tolist() == [1, 2]
    assert compare.parameters(both, one).to_numpy().tolist() == [["nodes left out", "none", "pg3"]]


def test_arm_is_the_same_with_and_without_round_robin_in_its_name(make_run):
    options = {"workloads": ("get-user",), "rounds": 3, "block_s": 0.5, "vus": 4, "rate": 200}
    stored, new, candidate = (make_run(seed=seed, **options) for seed in (1, 2, 3))
    for run in (new, candidate):
        run.update(blocks=[block.with_changes(arm=names.shorten_arm_name(block.arm)) for block in run.blocks])
    assert labkit.compare([stored, new], candidate).loc["requests_per_s", "arm"].tolist() == [ARMS[0], "replicas"]
    assert list(read_rates({"all": [stored, new]}).columns[-2:]) == [ARMS[0], "replicas"]
    for arm in (ARMS[1], "replicas"):
        assert labkit.expect(candidate, f"{arm}: requests/s > -50 %", against=stored).rows
        assert len(labkit.tables.utilisation(candidate, [arm])) == 1
        assert "No load" not in labkit.over_time(candidate, arms=[arm], metrics=["throughput"]).html()
    assert set(compare.runs([stored, new], candidate)["arm"]) == {ARMS[0], "replicas"}


def test_baseline_and_candidate_may_differ_in_an_option(measure):
    before, after = ([measure(SEARCH, hit_ratio=ratio) for _ in range(3)] for ratio in (0.0, 1.0))
    assert labkit.compare(before, after).loc["requests_per_s", ["n", "unit"]].tolist() == [3, "run"]
    assert read_rates({"before": before, "after": after})[["before", "after"]].notna().all(axis=None)
    assert compare.parameters(before, after).to_numpy().tolist() == [["hit_ratio", 0, 1]]


@pytest.mark.parametrize(
    "options",
    [{"duration_s": 9.0}, {"seed": 7}, {"hit_ratio": 0.5}, {"arrival": "constant"}, {"policy": "random"}],
    ids=str,
)
def test_duration_seed_and_unused_options_are_no_difference(measure, options):
    runs = [measure(), measure(**options)]
    assert len(read_rates({"both": runs})) == 1
    assert not compare.list_differences_among_repetitions(runs)


def test_load_test_that_recorded_no_policy_was_round_robin(measure):
    def measure_load_test(**options):
        run = as_if_asked(measure(arm=ARMS[1]), "load-test", **options)
        if not options:
            run.record.parameters.pop("policy", None)
        return run

    old = measure_load_test()
    assert len(read_rates({"both": [old, measure_load_test(policy="round-robin")]})) == 1
    rates = read_rates({"both": [old, measure_load_test(policy="least-in-flight")]})
    assert set(rates["policy"]) == {"round-robin", "least-in-flight"}


def test_baseline_that_does_not_use_an_option_is_compared_with_each_of_its_values(measure):
    policies = ["round-robin", "random"]
    rows = labkit.compare(measure(), [measure(arm=ARMS[1], policy=policy) for policy in policies])
    assert rows.loc["requests_per_s", "policy"].tolist() == policies


def test_run_without_an_option_has_the_default_of_its_time(measure):
    older = measure(SEARCH, without="hit_ratio")
    assert len(read_rates({"both": [older, measure(SEARCH, hit_ratio=0.0)]})) == 1
    assert read_rates({"both": [older, measure(SEARCH, hit_ratio=1.0)]})["hit_ratio"].tolist() == [0, 1]
    assert len(read_rates({"both": [measure(without="think_s"), measure()]})) == 1


def test_pairs_whose_options_do_not_match_are_refused(measure):
    runs = {"before": [0.0, 0.0, 1.0], "after": [0.0, 1.0, 1.0]}
    with pytest.raises(labkit.BadInput, match="paired: “after”"):
        read_rates({title: [measure(think_s=each) for each in times] for title, times in runs.items()}, paired=True)


def test_stored_search_without_a_hit_ratio_is_described_and_repeated_with_0():
    run = sample_of("max-throughput")
    run.record.parameters.pop("hit_ratio", None)
    assert workload_label(run, SEARCH) == "search-users, no hits"
    assert "match no rows" in describe_hit_ratio(run)[0]
    assert "-p hit_ratio=0" in get_run_kind(run).build_rerun_command(run)
