"""Objects that public functions return keep the members that they had in labkit 0.3.0."""

from __future__ import annotations

import importlib
import inspect
from typing import Any

import pytest

import labkit
from labkit._compat.import_hook import OldMember
from labkit.analysis.summaries.explain_diagnosis import TimingDiagnosis

MEMBERS_OF_0_3_0 = {
    "_internal.sync_replication_setting.SyncReplicationSetting": "at promises",
    "analysis.charts.panels.ChartTabs": "lines choose",
    "analysis.failover_playback.run_replay.Replay": "reels",
    "analysis.frames.measured_blocks.MeasuredBlock": "right named report rows spans",
    "analysis.frames.measured_blocks.RequestArrays": "came right asked_s at joined",
    "analysis.frames.percentile_algorithms.BucketCounts": "classes of together dense",
    "analysis.plots.panel_grid.Panel": "absence gap",
    "analysis.summaries.explain_diagnosis.TimingDiagnosis": "is_held_up",
    "analysis.thresholds.parser.Threshold": "is_counted",
    "analysis.thresholds.results.ThresholdReport": "applied_to",
    "clusters.relays.control.Relays": "peer rest store cut_off slow lossy mend reconnect are_cut wait_obeyed",
    "clusters.url.Url": "of",
    "experiments.failover.step_summary.StepSummary": "otherwise",
    "experiments.failover.step_summary.SummaryLine": "words",
    "ha.failover.rules.SurveyedReplica": "has why_paused resumes",
    "ha.managers.fault_types.FaultType": "does usual most serves needs",
    "ha.managers.fault_types.ManagedFault": "why_not",
    "loadgen.dataset.rows.UserNames": "of",
    "loadgen.routing.arms.Arm": "least_replicas nodes connections",
    "loadgen.routing.routes.ReadRoutingMethod": "looks_at_lag",
    "loadgen.workloads.script.steps.PipelineCommand": "does",
    "loadgen.workloads.script.steps.Script": "uses is_marked sleeps_s",
    "loadgen.workloads.script.steps.Statement": (
        "into first places marks rows written_with place copies sets changes_transaction"
    ),
    "results.failover_steps.StepDefinition": "moments failed missing",
    "results.schema.answer.KeyFigure": "shows",
    "results.schema.blocks.AuditRowCounts": "wrong",
    "results.schema.blocks.Block": "measured_ns cell waits is_whole has_figures",
    "results.schema.blocks.GeneratorSummary": "right",
    "results.schema.blocks.HostCpu": "crowded taken used_up",
    "results.schema.blocks.LoadBlock": "widening stands_for knows_waits knows_errors came shares asked_for counts",
    "results.schema.trial_events.StepEvent": "says named fact",
}


@pytest.mark.parametrize(("path", "members"), MEMBERS_OF_0_3_0.items(), ids=list(MEMBERS_OF_0_3_0))
def test_each_old_member_exists(path: str, members: str) -> None:
    module, _, name = f"labkit.{path}".rpartition(".")
    cls = getattr(importlib.import_module(module), name)
    assert all(isinstance(inspect.getattr_static(cls, old), OldMember) for old in members.split())


def test_old_members_return_the_current_values_with_a_warning() -> None:
    run = labkit.open_run("bda1f1")
    charts, panel, block = labkit.over_time(run), labkit.plots.THROUGHPUT, run.blocks[0]
    diagnosis = object.__new__(TimingDiagnosis)
    vars(diagnosis)["is_short_of_cpu"] = True
    expected: list[tuple[Any, str, Any]] = [
        (diagnosis, "is_held_up", True),
        (charts, "lines", charts.footnotes),
        (charts, "choose", charts.as_tabs),
        (panel, "absence", panel.explain_no_data),
        (panel, "gap", panel.explain_missing_nodes),
        (block, "measured_ns", (block["warm_until_ns"], block["to_ns"])),
    ]
    for owner, old, value in expected:
        with pytest.warns(DeprecationWarning, match=old):
            assert getattr(owner, old) == value
