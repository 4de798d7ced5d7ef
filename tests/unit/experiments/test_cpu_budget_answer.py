"""The cpu-budget summary claims a gain or a loss only if the confidence interval supports it."""

import numpy as np
import pytest
from fixtures.synthetic_runs import MakeRun, as_if_asked, sample_of
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from labkit.analysis import run_answers
from labkit.analysis.summaries import paired_changes
from labkit.experiments.cpu_budget import figures, findings
from labkit.experiments.cpu_budget.summary import build_summary_chart, summarize_run
from labkit.results.store import Run

pytestmark = pytest.mark.slow

RATIOS = st.lists(st.floats(0.5, 2.0), min_size=1, max_size=8)


@pytest.fixture(scope="module")
def sample() -> Run:
    return sample_of("cpu-budget")


@pytest.mark.quick
def test_summary_matches_the_speedup_table(sample: Run) -> None:
    table = findings.compute_speedups(sample).query("arm != 'primary-only'")
    said = sample.answer
    assert [1 + (row.change or 0) for row in said.rows] == pytest.approx(table["ratio"].tolist())
    assert [1 + (row.low or 0) for row in said.rows] == pytest.approx(table["low"].tolist())
    assert f"CPU each, 3 nodes served {table['ratio'].iloc[-1]:.2f} times" in said.says
    assert "shared CPU" in said.adds


@pytest.mark.before_release
@settings(max_examples=25, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(limited=RATIOS, shared=RATIOS)
def test_summary_claims_a_speedup_per_cpu_budget_only_if_its_interval_supports_it(
    sample: Run, limited: list[float], shared: list[float]
) -> None:
    labels = findings.compute_speedups(sample)["workload"].unique()
    rows = [
        paired_changes.build_paired_row(label, "requests/s", "more", np.ones(len(ratios)), ratios)
        for label, ratios in zip(labels, (shared, limited), strict=True)
    ]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(paired_changes, "build_arm_comparison_rows", lambda *_: rows)
        said = summarize_run(sample)
    for sentence, row in zip((said.adds, said.says), rows, strict=True):
        assert ("times as many" in sentence) == (row.substantial_direction == "better")
        assert ("fewer" in sentence) == (row.substantial_direction == "worse")
        assert ("the same" in sentence) == row.is_about_the_same


def test_two_rounds_give_no_speedup_estimate(make_run: MakeRun) -> None:
    rates = {("get-user", "replicas-round-robin"): 2000.0}
    run = as_if_asked(make_run(rounds=2, workloads=("get-user",), rates=rates), "cpu-budget")
    assert run.answer.heading.startswith("Inconclusive. 2 rounds")
    assert [row.change for row in run.answer.rows] == [None]
    drawn = build_summary_chart(run)
    assert drawn is not None
    assert drawn.html().count("×</b>") == 1, "only the primary alone has a speedup factor"
    assert findings.tabulate_results(run)["× primary alone"].tolist() == ["1", "–"]
    heights = [bar.get_height() for bar in figures.plot_speedup_by_budget(run).axes[0].patches]
    assert heights[0] == 1.0
    assert np.isnan(heights[1])


@pytest.mark.before_release
def test_summary_heading_names_its_workload_when_there_are_several(make_run: MakeRun) -> None:
    run = as_if_asked(make_run(rounds=4, rates={("get-user", "replicas-round-robin"): 2000.0}), "cpu-budget")
    assert "get-user" in run.answer.says
    assert [row.label.partition(",")[0] for row in run.answer.rows] == ["get-user", "search-users"]


@pytest.mark.before_release
def test_attached_servers_are_not_compared_with_the_reference_report(make_run: MakeRun) -> None:
    run = as_if_asked(make_run(rounds=4, workloads=("get-user",)), "cpu-budget")
    assert "2023" in str(run_answers.verdicts(run))
    run.update(provider="attach")
    assert "2023" not in str(run_answers.verdicts(run))


@pytest.mark.before_release
def test_nothing_is_compared_without_the_primary_only_arm(make_run: MakeRun) -> None:
    run = as_if_asked(make_run(rounds=4, workloads=("get-user",)), "cpu-budget")
    run.update(blocks=[block for block in run.blocks if block.arm != "primary-only"])
    assert run.answer.says == "Nothing was compared."
    assert findings.compute_speedups(run)["ratio"].isna().all()
