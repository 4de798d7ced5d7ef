"""A change is the ratio of the two figures beside it, and those are the figures of the data."""

import numpy as np
import pandas as pd
import pytest
from fixtures.synthetic_runs import shares_samples

import labkit
from labkit._internal import paths
from labkit.analysis import run_answers
from labkit.analysis.statistics import intervals
from labkit.analysis.summaries import paired_changes
from labkit.experiments.quorum_commit import findings as quorum
from labkit.experiments.quorum_commit.summary import describe_sync_commit_cost
from labkit.experiments.read_consistency.policy_stats import compute_policy_costs
from labkit.experiments.routing.route_costs import cost_per_route
from labkit.results.schema.answer import KeyFigure

pytestmark = pytest.mark.slow

SAMPLES = sorted((paths.project_folder() / "data" / "sample").glob("*/2*"))


@shares_samples
@pytest.mark.parametrize("path", SAMPLES, ids=lambda path: f"{path.parent.name}-{path.name[-6:]}")
def test_every_change_of_a_sample_run_is_the_ratio_of_its_figures(path):
    summary = run_answers.build_summary(labkit.open_run(path))
    assert summary.answer is not None
    changes = [(row.before, row.value, row.change) for row in summary.answer.rows]
    changes += [(row.get("baseline"), row.get("other"), row.get("relative")) for row in summary.differences]
    for before, after, change in changes:
        assert change is None or change == pytest.approx(after / before - 1)


def record_a_minute(side, stall_ms=0.0):
    """Return 6,000 requests of about 25 ms. With a stall, 3 % of them take `stall_ms`, all within two seconds."""
    rng = np.random.default_rng(len(side))
    start, latency_ms = np.arange(6000) / 100, rng.normal(25, 2, 6000)
    latency_ms[3100:3280] += stall_ms
    return pd.DataFrame({"time": start + 100 * bool(stall_ms), "latency_ms": latency_ms, "side": side, "ok": True})


@pytest.mark.before_release
@pytest.mark.usefixtures("lab_data")
def test_two_sided_import_shows_the_percentiles_of_each_log():
    before, after = record_a_minute("before"), record_a_minute("after", stall_ms=1100)
    run = labkit.from_requests(pd.concat([before, after]))
    rows = {row.measure: row for row in run.answer.rows}
    for measure, percent in [("p50, ms", 50), ("p99, ms", 99)]:
        truth = [np.percentile(side["latency_ms"], percent) for side in (before, after)]
        assert [rows[measure].before, rows[measure].value] == pytest.approx(truth, rel=0.001)
        assert rows[measure].change == pytest.approx(truth[1] / truth[0] - 1, rel=0.001, abs=0.001)
    (decision,) = labkit.expect(run, "p99 < +100 %").results_worst_first
    assert decision.value == pytest.approx(rows["p99, ms"].change)
    assert decision.verdict != "held"
    assert "1.1 s instead of 30 ms" in run.answer.says
    assert "1.1 s" in run.answer.short


@pytest.mark.before_release
@pytest.mark.usefixtures("lab_data")
@pytest.mark.parametrize(
    ("factor", "heading"), [(1.05, "Slightly higher median latency."), (1.2, "Yes: 20 % higher median latency.")]
)
def test_import_calls_only_a_change_of_ten_percent_a_difference(factor, heading):
    before, after = record_a_minute("before"), record_a_minute("after")
    answer = labkit.from_requests(pd.concat([before, after.assign(latency_ms=factor * after["latency_ms"])])).answer
    assert next(row for row in answer.rows if row.measure == "p50, ms").significant_direction == "worse"
    assert answer.says == heading


def open_sample(experiment):
    return labkit.open_run(next(path for path in SAMPLES if path.parent.name == experiment))


@shares_samples
def test_routing_summary_and_table_show_the_same_rates_and_changes():
    run = open_sample("routing")
    costs = cost_per_route(run).query("condition == 'alike'").set_index("route")
    rates = costs["requests_per_s"]
    assert len(run.answer.rows) == len(costs) - 1
    for row in run.answer.rows:
        assert [row.before, row.value] == pytest.approx([rates["round-robin"], rates[row.label]])
        assert row.change == pytest.approx(costs["relative"][row.label])


@shares_samples
def test_commit_summary_chart_and_steps_use_the_latencies_of_the_table():
    run = open_sample("quorum-commit")
    p50 = quorum.load_round_results(run).groupby("label")["commit_p50_ms"].mean().to_dict()
    assert quorum.summarize_commit_costs(run).set_index("label")["commit_p50_ms"].to_dict() == pytest.approx(p50)
    assert {bar.label: bar.value for bar in run_answers.build_answer_chart(run).bars} == pytest.approx(p50)
    for row in run.answer.rows:
        assert [row.before, row.value] == pytest.approx([p50["async/local"], p50[row.label]])
    for step in quorum.latency_cost_per_level(run).itertuples():
        assert step.ratio == pytest.approx(p50[step.after] / p50[step.before])


@pytest.mark.parametrize(
    ("factor", "heading"),
    [(1.05, "Slightly higher commit latency."), (1.2, "A commit takes 20 % longer."), (0.8, "No cost was measured.")],
)
def test_waiting_for_a_replica_has_a_cost_only_from_ten_percent(factor, heading):
    row = paired_changes.build_paired_row("", "", "less", [1, 1, 1], factor * np.array([0.99, 1, 1.01]))
    assert row.significant_direction != "nothing"
    assert describe_sync_commit_cost([row])[0] == heading


def test_slight_cost_is_named_beside_a_setting_that_was_faster():
    rows = [
        paired_changes.build_paired_row("", "", "less", [1, 1, 1], factor * np.array([0.99, 1, 1.01]))
        for factor in (0.7, 1.05)
    ]
    assert "slightly longer in 1 of 2" in describe_sync_commit_cost(rows)[0]


@shares_samples
def test_cost_of_a_read_policy_is_the_ratio_of_the_rates_in_its_table():
    costs = compute_policy_costs(open_sample("read-consistency"))
    primary = costs.query("policy == 'primary-only'").set_index("scenario")["reads_per_s"]
    others = costs.query("policy != 'primary-only'")
    assert others["ratio"].tolist() == pytest.approx((others["reads_per_s"] / others["scenario"].map(primary)).tolist())


def test_interval_of_a_pooled_ratio_contains_the_ratio_and_the_interval_of_the_rounds():
    before, after = [10, 11, 9, 10], [10.5, 11, 9.5, 40]
    _, rounds_low, rounds_high = intervals.paired_ratio(before, after)
    for pooled in (2.0, 12.0, 400.0):
        ratio, low, high = intervals.pooled_ratio(before, after, [10.0, pooled])
        assert ratio == pooled / 10
        assert low <= min(ratio, rounds_low) < max(ratio, rounds_high) <= high


@pytest.mark.parametrize(
    ("change", "low", "high", "verb"),
    [
        (0.06, 0.02, 0.10, "was slightly higher"),
        (-0.09, -0.15, -0.04, "was slightly lower"),
        (-0.03, -0.08, 0.02, "did not change significantly"),
        (0.10, 0.05, 0.15, "rose"),
        (-0.12, -0.20, -0.01, "fell"),
        (0.12, -0.01, 0.14, "did not change significantly"),
        (0.09, 0.01, 0.18, "was slightly higher"),
        (-0.05, -0.25, 0.03, "did not change significantly"),
    ],
)
def test_only_a_significant_change_of_ten_percent_is_a_rise_or_a_fall(change, low, high, verb):
    row = KeyFigure(
        label="", measure="", before=1.0, value=1 + change, change=change, low=low, high=high, better="more"
    )
    assert paired_changes.choose_verb_for_change(row) == verb
