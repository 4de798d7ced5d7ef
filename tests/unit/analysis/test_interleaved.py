"""Which parameters choose interleaved turns, and how their results and failures are reported."""

import pytest
from fixtures.synthetic_runs import sample_of, shares_samples

import labkit
from labkit._internal.names import PRIMARY_ONLY, REPLICAS
from labkit.analysis import frames
from labkit.analysis.formatting import TextTable
from labkit.analysis.html_charts.over_time import build_overview_chart
from labkit.analysis.summaries import paired_changes, plain_text
from labkit.analysis.summaries.missing_metrics import warn_about_missing_metrics
from labkit.experiments import quick_preset
from labkit.metrics.sampler import SampleSchedule
from labkit.results.schema import SQLSTATE_WRONG_RESPONSE, ArmTimeSlices, InterleavedResult
from labkit.results.schema.events import ProbeFailed

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("given", "interleaves"),
    [
        ({}, True),
        ({"duration_s": 2}, True),
        ({"quick": True}, True),
        ({"rounds": 3, "comparison": "turns"}, True),
        ({"rounds": 3, "turns_s": 2}, True),
        ({"rounds": 3}, False),
        ({"rounds": 12}, False),
        ({"quick": True, "rounds": 4}, False),
        ({"comparison": "rounds"}, False),
        ({"rate": 100}, False),
        ({"processes": 2}, True),
        ({"within_percent": 5}, False),
        ({"arms": PRIMARY_ONLY}, False),
    ],
)
def test_parameters_select_interleaving_and_the_choice_survives_a_round_trip(given, interleaves):
    p = labkit.ReadScaling.build(quick_preset.apply_preset(labkit.ReadScaling, given))
    assert p.interleaves_arms == interleaves
    assert labkit.ReadScaling.build(p.as_dict()).interleaves_arms == interleaves
    assert p.replace(seed=1).interleaves_arms == interleaves
    assert not any("comparison" in line for line in p.list_adjustment_notices())


def with_turns(run, factor, **failures):
    def turns(responses, **more):
        return ArmTimeSlices(nodes=["pg1"], connections=4, responses=responses, seconds=[1.0] * 4, **more)

    arms = {
        PRIMARY_ONLY: turns([1000, 1010, 990, 1000]),
        REPLICAS: turns([round(1000 * factor) + step for step in (0, -10, 10, 5)], **failures),
    }
    run.update(interleaved=[InterleavedResult(workload="get-user", turn_s=0.02, arms=arms)])
    return labkit.open_run(run.path)


@pytest.mark.parametrize(("factor", "verb"), [(1.0, "did not change significantly"), (0.7, "fell")])
def test_row_of_separate_turns_shows_the_rates_of_those_turns(make_run, factor, verb):
    """Runs of 0.4.0 have continuous load and turns, whose rates can differ widely."""
    run = with_turns(make_run(rounds=4, workloads=("get-user",), rates={("get-user", REPLICAS): 2000.0}), factor)
    row, table = run.answer.rows[0], labkit.compare.arms(run, ["requests_per_s"]).iloc[0]
    assert f"Throughput {verb}: " in run.answer.heading
    assert [row.before, row.value] == [table["baseline"], table["other"]] == pytest.approx([1000, 1000 * factor + 1.25])
    assert row.change == table["relative"] == pytest.approx(row.value / row.before - 1)
    assert table["low"] < table["difference"] < table["high"]
    assert labkit.tables.headline(run, compact=True)["compared"]["get-user", "requests/s"].startswith("1,000 → ")
    assert "separate turns" in plain_text.render_summary(run.answer, most=20)
    assert "separate turns" in build_overview_chart(run).html()


@pytest.mark.parametrize("sqlstates", [{"57P01": 100}, {SQLSTATE_WRONG_RESPONSE: 1}])
def test_failures_in_interleaved_time_slices_invalidate_the_run_and_give_no_ratio(make_run, sqlstates):
    run = with_turns(make_run(rounds=4, workloads=("get-user",)), 1.5, sqlstates=sqlstates)
    assert "turns" in run.problem
    assert not paired_changes.build_arm_comparison_rows(run, REPLICAS, PRIMARY_ONLY, "requests_per_s")[0].interleaved


@shares_samples
def test_metric_unmeasured_because_of_short_blocks_has_a_reason():
    run = sample_of("cpu-budget")  # blocks of 0.5 s in Docker
    reasons = frames.not_measured(run).query("metric == 'cpu_percent' and node == 'pg1'")["reason"].tolist()
    assert ["docker stats" in reason for reason in reasons] == [True]
    html = build_overview_chart(run).html()
    assert html.count("has no values") == html.count("has no values; releases up to"), "only metrics added since"


@pytest.mark.parametrize(("interval_s", "missing"), [(1.0, []), (4.5, ["cpu_percent", "read_bytes_per_s"])])
def test_rate_unmeasured_because_docker_stats_were_slow_has_a_reason(make_run, interval_s, missing):
    run = make_run(rounds=1, block_s=3.0, sample_interval_s=interval_s)
    run.update(provider="docker")
    unmeasured = frames.not_measured(labkit.open_run(run.path)).query("node == 'pg1'")
    assert unmeasured.loc[unmeasured["reason"].str.contains("docker stats"), "metric"].tolist() == missing


@pytest.mark.parametrize("provider", ["docker", "embedded"])
def test_one_warning_names_the_running_nodes_without_cpu_use_and_the_measured_gap(make_run, provider):
    run = make_run(rounds=1, block_s=3.0, sample_interval_s=4.5, status="measured")
    run.update(provider=provider, not_measured={"pg2": {"cpu_seconds_total": "the provider cannot measure it"}})
    run.record_event(ProbeFailed(node="pg3", probe="server", reason="connection refused"))
    (warning,) = warn_about_missing_metrics(labkit.open_run(run.path))
    assert [node for node in ("pg1", "pg2", "pg3") if node in warning.phrase] == ["pg1"]
    assert "4.5 s" in warning.phrase
    assert ("docker stats" in warning.phrase) == (provider == "docker")


@pytest.mark.parametrize("block_s", [1.0, 3.0])
def test_punctual_samples_give_no_warning_even_for_a_short_load(make_run, block_s):
    assert not warn_about_missing_metrics(make_run(rounds=1, block_s=block_s))


@pytest.mark.parametrize(("length_s", "spans"), [(0.3, 1), (1.4, 1), (9.0, 9)])
def test_a_block_is_sampled_at_both_boundaries_however_short_it_is(length_s, spans):
    schedule, times = SampleSchedule(1.0, start=100.0), []
    schedule.align_to_block(100.25, 100.25 + length_s)
    while (due := schedule.next_due) < 100.25 + length_s:
        times.append(due - 100.25)
        schedule.advance(due, due + 0.01)
    assert (len(times), times[0], schedule.missed) == (spans + 1, 0, 0)
    assert length_s - 0.101 < times[-1] < length_s


def test_long_table_cell_is_rendered_below_the_table_and_escaped():
    paragraph = "<b>word</b> " * 20
    table, _, below = TextTable({"limit": ["CPU"], "because": [paragraph]})._repr_html_().partition("</table>")
    assert ("CPU" in table, "word&lt;" in table) == (True, False)
    assert below.count("&lt;b&gt;word") == 20
