"""Comparisons of arms and of runs: their statistics, their summaries, and when they are inconclusive."""

import re
from collections.abc import Callable, Sequence
from typing import Any

import pytest
from fixtures.run_records import a_host_cpu
from fixtures.synthetic_runs import ARMS, MakeRun, Recipe, as_if_asked, build, shares_samples

from labkit import frames, plots
from labkit._internal.number_formatting import (
    UNKNOWN,
    format_number,
    format_percent_interval,
    format_quantity,
    format_relative_change,
)
from labkit.analysis import run_answers
from labkit.analysis.report import sentences, tables
from labkit.analysis.statistics import compare
from labkit.analysis.summaries import run_comparison
from labkit.errors import BadInput
from labkit.results.store import Run, open_run

pytestmark = pytest.mark.slow

RunsAt = Callable[[Sequence[float], int, int], list[Run]]
BASELINE_RATES = (490.0, 500.0, 510.0)
SHORT: dict[str, Any] = {"workloads": ("get-user",), "block_s": 1.0, "warmup_s": 0.1, "rate": 500.0}


@pytest.mark.quick
def test_arms_are_paired_by_round_and_match_the_summary_table(make_run: MakeRun) -> None:
    run = make_run(rates={("get-user", "replicas-round-robin"): 900.0}, rounds=5)
    compared = compare.arms(run).set_index(["workload", "metric"])
    headline = frames.headline(run).set_index(["workload", "arm"])
    for metric in compare.METRICS:
        for side, arm in (("baseline", "primary-only"), ("other", "replicas-round-robin")):
            assert compared.loc[("get-user", metric), side] == pytest.approx(headline.loc[("get-user", arm), metric])
    for metric in ("requests_per_s", "p99_ms"):
        row = compared.loc[("get-user", metric)]
        assert row["relative"] == pytest.approx(row["other"] / row["baseline"] - 1)
        assert row["relative_low"] < row["relative"] < row["relative_high"]
    rate = compared.loc[("get-user", "requests_per_s")]
    assert rate["relative_low"] < -0.1 + 0.02
    assert rate["relative_high"] < 0
    assert rate["n"] == 5


def test_table_summary_and_plot_show_the_same_difference(make_run: MakeRun) -> None:
    run = make_run(**SHORT, rates={("get-user", "replicas-round-robin"): 900.0}, rounds=4)
    row = compare.arms(run, ["requests_per_s"]).iloc[0]
    shown, limits = (
        format_relative_change(row["relative"]),
        format_percent_interval(row["relative_low"], row["relative_high"]),
    )
    table = tables.headline(run).loc[("get-user", "requests/s")]
    assert (table["paired difference"], table["95 % interval"]) == (shown, limits)
    told = run_answers.build_answer(run).rows[0]
    assert [told.change, told.low, told.high] == pytest.approx(list(row[["relative", "relative_low", "relative_high"]]))
    lines = plots.differences(compare.arms(run)).axes[0].get_lines()
    point = next(line for line in lines if line.get_marker() == "o")
    assert point.get_xdata() == pytest.approx([100 * row["relative"]])


def test_round_missing_from_one_arm_is_not_paired(make_run: MakeRun) -> None:
    run = make_run(rounds=3, workloads=("get-user",))
    run.update(blocks=run.blocks[:-1])
    assert set(compare.arms(run)["n"]) == {2}
    assert "2 rounds give" in run.answer.heading
    assert set(tables.headline(run).loc[("get-user", "requests/s"), ["paired difference", "95 % interval"]]) == {"–"}
    run = make_run(rounds=3, workloads=("get-user",))
    run.update(blocks=run.blocks[:1])
    assert compare.arms(run).empty
    assert run_answers.build_answer(run).says == "Nothing was compared."


def test_arm_without_a_successful_response_gives_no_interval(make_run: MakeRun) -> None:
    run = make_run(failures={("get-user", "replicas-round-robin"): 10**6}, rounds=3, workloads=("get-user",))
    compared = compare.arms(run).set_index("metric")
    assert compared.loc["requests_per_s", "other"] == 0
    assert compared.loc[["requests_per_s", "p99_ms"], "relative_low"].isna().all()
    found = run_answers.build_answer(run)
    assert found.says == "Inconclusive."
    assert "replicas failed" in found.adds, "these are not too few rounds"
    assert {row.change for row in found.rows} == {None}
    assert any("no successful response" in problem for problem in found.problems)


@pytest.fixture
def runs_at(make_run: MakeRun) -> RunsAt:
    """Return a function that builds one run for each request rate."""

    def make(rates: Sequence[float], rounds: int, seed: int) -> list[Run]:
        return [make_run(**SHORT | {"rate": rate}, rounds=rounds, seed=seed + i) for i, rate in enumerate(rates)]

    return make


@pytest.fixture(scope="module")
def sides(tmp_path_factory: pytest.TempPathFactory) -> list[list[Run]]:
    """Three runs of two rounds a side, for tests that only read; the candidate serves 20 % more requests."""
    root = tmp_path_factory.mktemp("sides")
    return [
        [build(root, Recipe(**SHORT | {"rate": rate}, rounds=2, seed=10 * side + i)) for i, rate in enumerate(rates)]
        for side, rates in enumerate((BASELINE_RATES, (590.0, 600.0, 610.0)))
    ]


def test_run_comparison_keeps_a_slight_change_apart_from_a_rise(make_run: MakeRun) -> None:
    def record(primary: float, replicas: float) -> list[Run]:
        rates = {("get-user", ARMS[0]): primary, ("get-user", ARMS[1]): replicas}
        return [make_run(**SHORT | {"rates": rates}, rounds=1, seed=seed) for seed in range(3)]

    found = run_comparison.summarize_comparison(record(500, 500), record(530, 650))
    assert re.fullmatch(r"B has \d\d % higher throughput in 1 of 2 loads, slightly higher in 1\.", found.says)


def test_run_comparison_treats_each_run_as_one_sample(sides: list[list[Run]]) -> None:
    a, b = sides
    compared = compare.runs(a, b, ["requests_per_s"])
    assert len(compared) == 2
    assert set(compared["n"]) == {3}
    assert compared["relative"].to_numpy() == pytest.approx(0.2, abs=0.03)
    assert (compared["relative_low"] > 0).all()
    found = run_comparison.summarize_comparison(a, b)
    assert found.says.startswith("B has ")
    assert "% higher throughput" in found.says
    for row, rate in zip(found.rows, compared["relative"], strict=False):
        assert row.significant_direction == "better"
        assert row.change == pytest.approx(rate) == row.value / row.before - 1
    assert not found.doubts
    assert found.next[0].answer.startswith("No parameter differs")
    assert sentences.two_runs(a, b)[0] == found.heading
    assert "% lower throughput" in run_comparison.summarize_comparison(b, a).says
    assert "95 % CI" in run_comparison.build_comparison_chart(run_comparison.summarize_comparison(a, b)).html()
    for metric in compare.METRICS:
        assert sentences.two_runs(a, b, [metric])


def test_noise_between_runs_is_reported_as_inconclusive(make_run: MakeRun) -> None:
    """Rounds of a run agree with each other within 1 %, runs of equal parameters only within 40 %."""
    rates = (500.0, 325.0, 450.0, 350.0, 500.0, 400.0)
    runs = [make_run(**SHORT | {"rate": rate}, arms=ARMS[:1], seed=seed) for seed, rate in enumerate(rates)]
    found = run_comparison.summarize_comparison(runs[:3], runs[3:])
    assert (found.says, {row.significant_direction for row in found.rows}) == ("Inconclusive.", {"nothing"})
    assert found.adds.startswith("The change in throughput is")


def test_equal_runs_are_about_the_same_within_a_stated_interval(sides: list[list[Run]], runs_at: RunsAt) -> None:
    found = run_comparison.summarize_comparison(sides[0], runs_at(BASELINE_RATES, 2, 10), ["requests_per_s"])
    assert found.says == "About the same."
    low, high = (float(limit) / 100 for limit in re.search(r"CI −([\d.]+) … \+([\d.]+)", found.adds).groups())
    assert all(-low <= row.low <= 0 <= row.high <= high for row in found.rows)


@pytest.fixture(scope="module")
def two_a_side(tmp_path_factory: pytest.TempPathFactory) -> list[list[Run]]:
    """Runs of three rounds, which would give a confidence interval if rounds were taken for runs."""
    root = tmp_path_factory.mktemp("two")
    return [
        [build(root, Recipe(**SHORT | {"rate": rate}, rounds=3, seed=10 * side + i)) for i in range(2)]
        for side, rate in enumerate((500.0, 300.0))
    ]


@pytest.mark.parametrize("several", [1, 2])
def test_fewer_than_three_runs_per_comparison_group_are_inconclusive(two_a_side: list[list[Run]], several: int) -> None:
    a, b = (side[:several] for side in two_a_side)
    (said, *_) = sentences.two_runs(a, b)
    assert said.startswith(f"Inconclusive with {format_quantity(several, 'run')} each")
    assert {row.change for row in run_comparison.summarize_comparison(a, b).rows} == {None}
    assert (
        "%" not in run_comparison.build_comparison_chart(run_comparison.summarize_comparison(a, b)).html().striptags()
    )
    assert "%" not in str(sentences.two_runs(a, b))
    table = tables.two_runs(a, b)
    table = table.drop(index="requests", level=2)
    assert set(table["difference"]) == set(table["95 % interval"]) == {UNKNOWN}
    assert table.loc[("get-user", "primary alone", "requests/s"), "B"].startswith(("29", "30", "31"))


@pytest.mark.parametrize("others", [0.9, None])
def test_run_with_cpu_interference_is_inconclusive_and_unknown_interference_only_warns(
    sides: list[list[Run]], runs_at: RunsAt, others: float | None
) -> None:
    """Disturbance is unknown for servers that are attached on this machine."""
    a, (first, _, last) = sides
    b = [first, *runs_at([600.0], 2, 11), last]
    b[1].update(blocks=[block.with_changes(host_cpu=a_host_cpu(others=others, idle=0.0)) for block in b[1].blocks])
    found = run_comparison.summarize_comparison(a, b)
    (named,) = found.notes
    assert named.startswith(f"B ({b[1].id}): ")
    what = "this run has no record of other programs' CPU" if others is None else "disturbed: in 4 of 4 blocks"
    assert what in named
    assert found.says.startswith("B has ") if others is None else found.says == "Inconclusive."
    assert ("%" in found.heading) == (others is None)
    assert "1 of 6 runs" in found.doubts[0].phrase


def test_parameter_differences_between_and_within_comparison_groups_are_reported(make_run: MakeRun) -> None:
    four, six = make_run(**SHORT, rounds=4), make_run(**SHORT, rounds=6, seed=2)
    assert compare.parameters([four], [six]).set_index("parameter").loc["rounds"].tolist() == [4, 6]
    assert tables.parameters([four], [make_run(**SHORT, rounds=4, seed=3)]).to_numpy().tolist() == [["none"]]
    assert compare.list_inconsistent_parameters([four, six], [six]) == ["duration_s", "rounds"]
    assert "not repetitions" not in str(run_comparison.summarize_comparison([four, six], [six]))
    assert run_comparison.summarize_comparison([four], [six]).doubts[0].phrase.startswith("2 parameters differ")


def test_runs_that_cannot_be_compared_are_refused(make_run: MakeRun) -> None:
    a, b = make_run(**SHORT), make_run(**SHORT | {"workloads": ("search-users",)}, seed=2)
    with pytest.raises(BadInput, match="in common"):
        compare.check_comparable([a], [b])
    with pytest.raises(BadInput, match="named twice"):
        compare.check_comparable([a, make_run(**SHORT, seed=2)], [a])
    moved = Run(a.path.with_name("elsewhere"), a.record)
    again = Run(a.path.with_name("edited"), a.record.model_copy(update={"epoch": b.record.epoch}))
    for copy in (moved, again):
        with pytest.raises(BadInput, match="copies") as refused:
            compare.check_comparable([a, make_run(**SHORT, seed=2)], [copy])
        assert f"{a.path} and {copy.path}" in str(refused.value)
    with pytest.raises(BadInput, match="a baseline and a candidate"):
        compare.check_comparable([], [a])
    with pytest.raises(BadInput, match="different experiments"):
        compare.check_comparable([a], [as_if_asked(b, "failover")])


def test_comparing_a_run_with_itself_is_reported_as_the_same_run(make_run: MakeRun) -> None:
    run = make_run(**SHORT)
    (sentence,) = sentences.two_runs(*compare.sides(str(run.path), str(run.path)))
    assert "same run" in sentence


def test_compare_defaults_to_the_newest_run_and_the_one_before(
    make_run: MakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = (make_run(**SHORT, rounds=1, seed=seed) for seed in (1, 2))
    monkeypatch.setattr("labkit._internal.paths.runs_folder", lambda: first.path.parents[1])
    older, newer = sorted((first, second), key=lambda run: run.path.name)
    with pytest.raises(BadInput, match=r"no run.*read-scaling before"):
        compare.sides("previous", older.id)
    a, b = compare.sides("previous", "latest")
    assert (a[0].path, b[0].path) == (older.path, newer.path)


def test_runs_in_one_comparison_group_concatenate_time_series_and_pool_latencies(make_run: MakeRun) -> None:
    a, b = [make_run(**SHORT, rounds=2, seed=i) for i in (1, 2)], [make_run(**SHORT, rounds=2, seed=3)]
    seconds = compare.together(frames.per_second, a, b).query("workload == 'get-user' and arm == 'primary-only'")
    joined = seconds[seconds["run"] == "A"]
    assert joined["second"].is_monotonic_increasing
    assert list(joined["round"].unique()) == [0, 1, 2, 3]
    assert joined["second"].max() == pytest.approx(2 * seconds.loc[seconds["run"] == "B", "second"].max(), abs=0.51)
    curve = compare.tabulate_latency_ecdfs(a, b).query(
        "workload == 'get-user' and arm == 'primary-only' and run == 'A'"
    )
    pooled = (
        compare.tabulate_pooled_stats(a, b)
        .set_index(["side", "workload", "arm"])
        .loc[("A", "get-user", "primary-only")]
    )
    assert curve.set_index("share").loc[0.99, "latency_ms"] == pytest.approx(pooled["p99_ms"])


def test_comparison_warning_names_the_group_whose_requests_failed(make_run: MakeRun) -> None:
    failing = make_run(**SHORT, failures={("get-user", "replicas-round-robin"): 10**6})
    found = run_comparison.summarize_comparison(make_run(**SHORT), failing)
    assert re.search("100 %.*B failed", found.doubts[0].phrase)
    assert found.problems == (f"{failing.id}: {failing.answer.problems[0]}",)


def test_few_errors_cause_a_warning_but_keep_the_result(make_run: MakeRun) -> None:
    found = make_run(workloads=("get-user",), failures={("get-user", "primary-only"): 2}).answer
    assert (found.problems, found.short_warning) == ((), "errors")
    assert found.doubts[0].phrase.startswith("6 of ")
    assert found.rows[0].low is not None


def test_throughput_is_not_compared_when_one_group_ran_at_a_fixed_rate(
    two_a_side: list[list[Run]], make_run: MakeRun
) -> None:
    found = run_comparison.summarize_comparison(two_a_side[0], [make_run(**SHORT, offered_per_s=500.0)])
    assert {row.measure for row in found.rows} == {"p99, ms"}
    assert found.says == "Inconclusive with 2 runs against 1."


def test_runs_without_a_common_workload_are_not_compared(make_run: MakeRun) -> None:
    other = make_run(**SHORT | {"workloads": ("search-users",)}, seed=2)
    assert run_comparison.summarize_comparison(make_run(**SHORT), other).says == "Nothing was compared."


@shares_samples
@pytest.mark.parametrize("name", ["bda1f1", "777bd0"])
def test_key_metrics_table_shows_the_same_values_as_the_summary(name: str) -> None:
    run = open_run(name)
    table = tables.headline(run)
    for row in run.answer.rows:
        cells = " ".join(table.loc[(row.label.partition(",")[0], row.measure)])
        assert f"{format_number(row.before)} → {format_number(row.value)}" in cells
    assert "all requests" in table._repr_html_()
    assert all(cell in table._repr_html_() for cell in table.to_numpy().flat), "pandas cuts long cells"
    assert "→" not in tables.headline(run, compact=True).to_string()


def test_parameter_warning_precedes_cpu_warning_and_lists_load_parameters_first(make_run: MakeRun) -> None:
    a = make_run(**SHORT, host_cpu=a_host_cpu(others=0.9, idle=0.0))
    other = make_run(**SHORT, rounds=6, seed=2)
    found = run_comparison.summarize_comparison(a, other)
    assert "parameters differ" in found.doubts[0].phrase
    assert found.doubts[1].tag == "shared CPU"
    b = Run(other.path, other.record.model_copy(update={"parameters": dict(other.parameters) | {"vus": 7}}))
    assert run_comparison.summarize_comparison(a, b).next[0].answer.startswith("vus (")


@shares_samples
def test_arms_accepts_a_run_name_and_refuses_an_unknown_metric():
    with pytest.raises(BadInput, match=r"\['p99'\].*p99_ms"):
        compare.arms("777bd0", ["p99", "p50_ms"])
    assert set(compare.arms("777bd0", ["p50_ms"]).metric) == {"p50_ms"}
