"""Failover steps: their order, their descriptions, and findings that are requested too early."""

import inspect
from collections.abc import Callable
from pathlib import Path

import pytest

from labkit.errors import RunUnreadable
from labkit.experiments.failover import findings
from labkit.experiments.failover.drill import FailoverDrill
from labkit.experiments.failover.parameters import Failover
from labkit.experiments.failover.summary import summarize_run
from labkit.experiments.failover.trial import FailoverTrialSteps
from labkit.failover import FailoverSteps
from labkit.results import failover_steps
from labkit.results.event_types import build_event
from labkit.results.store import Run, RunStore


def test_each_step_depends_only_on_earlier_steps_and_has_a_completion_event() -> None:
    for place, step in enumerate(failover_steps.FAILOVER):
        assert set(step.needs) <= set(failover_steps.FAILOVER[:place])
        assert step.name in [moment.default_kind() for moment in step.event_classes]
    kinds = [moment.default_kind() for moment in failover_steps.list_event_classes()]
    assert len(set(kinds)) == len(kinds)


def test_each_step_has_an_implementation_and_a_documented_drill_method() -> None:
    for step in failover_steps.TRIAL:
        assert hasattr(FailoverSteps if step in failover_steps.FAILOVER else FailoverTrialSteps, step.name)
        assert step.name in dir(FailoverDrill)
        verb = getattr(FailoverDrill, step.name)
        assert (verb.__name__, verb.__qualname__) == (step.name, f"FailoverDrill.{step.name}")
        assert inspect.getdoc(verb)
        assert f"\n    {step.name}() " in str(inspect.getdoc(FailoverDrill))
    assert "accept_data_loss" in inspect.signature(FailoverDrill.decide).parameters


@pytest.mark.parametrize(
    ("found", "expected"),
    [
        ({}, "nothing to repair"),
        ({"synchronous_standby_names": "", "synchronous_commit": "on"}, ": commits wait for no replica"),
        (
            {"synchronous_standby_names": "ANY 1 (pg3, pg1)", "synchronous_commit": "on"},
            ": commits wait for ANY 1 (pg3, pg1), synchronous_commit = on",
        ),
        ({"synchronous_standby_names": "ANY 1 (pg3)", "synchronous_commit": "local"}, ": commits wait for no replica"),
    ],
)
def test_failover_repair_step_reports_the_current_settings_when_it_changes_none(
    found: dict[str, str], expected: str
) -> None:
    """A failover that resumes an interrupted one finds the settings already applied."""
    repaired = build_event(failover_steps.REPAIR.name, took_ms=1.0, settings={}, found=found)
    assert repaired.describe() == (f"nothing to repair{expected}" if found else expected)


@pytest.mark.parametrize(
    ("table", "first"),
    [
        (findings.tabulate_writes_by_outcome, "read_back"),
        (findings.tabulate_results, "read_back"),
        (findings.list_lost_rows, "read_back"),
        (findings.compute_acknowledged_write_rate, "read_back"),
        (findings.tabulate_main_metrics, "read_back"),
        (findings.find_validity_problems, "read_back"),
        (summarize_run, "read_back"),
        *((getattr(findings, name), "lose_primary") for name in ("load_step_times", "tabulate_step_times")),
        (findings.tabulate_promotion_candidates, "decide"),
        (findings.tabulate_unreplicated_transactions, "rejoin"),
    ],
    ids=lambda each: getattr(each, "__name__", each),
)
def test_result_table_requested_too_early_names_the_required_failover_step(
    tmp_path: Path, table: Callable[[Run], object], first: str
) -> None:
    run = RunStore(tmp_path).create("failover", Failover().as_dict())
    with run.hold_lock(), pytest.raises(RunUnreadable, match=rf"{first}\(\) comes first"):
        table(run)
    run.set_status("failed", "the disk is full")
    if table is findings.tabulate_unreplicated_transactions:  # as after a run without its rejoin: none was found
        assert len(findings.tabulate_unreplicated_transactions(run)) == 0
        return
    with pytest.raises(RunUnreadable, match=r"ended before.*disk is full"):
        table(run)
