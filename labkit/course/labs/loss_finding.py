"""Lab 2's finding: the rows that each replication mode lost, what its commits did without a replica, and their cost."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from labkit._internal.number_formatting import format_number, format_quantity, join_with_and
from labkit.analysis.charts.notebook_output import CellOutput
from labkit.analysis.frames.block_timeline import tabulate_operations
from labkit.course.labs import kill_finding, lab_report
from labkit.course.labs.control_experiment import ControlExperiment
from labkit.kit.row_audit import RowAudit
from labkit.results.store import Run

_MIN_SPEED_S = 0.25  # a shorter time shows mostly the start of the writers
_ISOLATED_COMMITS = {
    "went on": "went on until the kill",
    "stopped": "stopped, which is the price of synchronous replication",
    "waited": "waited, which is the price of synchronous replication",
}


@dataclass(frozen=True)
class _AuditedKill:
    run: Run
    audit: RowAudit

    @property
    def mode(self) -> str:
        return kill_finding.read_mode(self.run)

    @property
    def short_name(self) -> str:
        return _name_mode_briefly(self.mode)

    @property
    def has_promoted_stale_replica(self) -> bool:
        return kill_finding.is_stale_replica(self.run, self.audit.node)

    def describe_loss(self, unit: str = "", *, names_replica: bool) -> str:
        rows = f"{self.audit.lost:,} of {self.audit.acknowledged:,} {unit}".rstrip()
        loss = f"{kill_finding.name_mode(self.mode)} lost {rows}"
        if not names_replica:
            return loss
        return f"{loss} after the {'stale' if self.has_promoted_stale_replica else 'freshest'} replica was promoted"


def build_loss_finding(run: Run, audit: RowAudit, control: ControlExperiment, fault: str, cluster: str) -> CellOutput:
    """Render lab 2's finding. `fault` describes the kill in `run`, and `cluster` is the name of the lab's cluster."""
    kills = [_AuditedKill(run, audit)]
    other_mode = ""
    if control.failure:
        other_mode = f"The experiment ended with this error: {control.failure}."
    elif control.run is None or control.audit is None:
        other_mode = kill_finding.cite_other_mode(cluster, kills[0].mode)
    else:
        kills.append(_AuditedKill(control.run, control.audit))
        fault += f" The other mode had the same load and fault on its own cluster, and promoted {control.audit.node}."
        if kills[0].has_promoted_stale_replica != kills[1].has_promoted_stale_replica:
            fault += " Only one mode promoted its stale replica, so the lost rows do not compare the modes."
    lines = {
        "Uncertain count": _describe_uncertain_counts(kills),
        "Other mode": other_mode,
        "Fault": fault.strip(),
        "Without a replica": _describe_isolated_commits(kills),
        "Cost" if len(kills) > 1 else "Speed": _describe_speeds(kills),
    }
    runs = {kill_finding.title_mode(kill.mode): kill.run for kill in kills}
    return lab_report.build_finding_list(lines, runs, _describe_losses(kills, control))


def describe_failover(run: Run, promoted: str, rows_by_replica: Mapping[str, int]) -> str:
    """Say which primary was killed, and how many rows the promoted replica had more or fewer than each other one."""
    killed = join_with_and(node.name for node in run.record.nodes if node.role == "primary")
    sentence = f"The primary {killed} was killed under write load"
    if promoted not in rows_by_replica:  # a student may audit any node
        return f"{sentence}."
    leads = {name: rows_by_replica[promoted] - rows for name, rows in rows_by_replica.items() if name != promoted}
    comparison = join_with_and(
        f"{format_quantity(abs(lead), 'row')} {'behind' if lead < 0 else 'ahead of'} {name}"
        for name, lead in leads.items()
    )
    mode = _name_mode_briefly(kill_finding.read_mode(run))
    return f"{sentence}. With {mode}, the promoted replica, {promoted}, was {comparison}."


def _name_mode_briefly(mode: str) -> str:
    return kill_finding.name_mode(mode) if mode == "async" else f"`{mode}`"


def _describe_losses(kills: Sequence[_AuditedKill], control: ControlExperiment) -> str:
    """Return the answer to the lab's title, as one sentence."""
    first, *others = kills
    names_replica = any(kill.has_promoted_stale_replica for kill in kills)
    sentence = first.describe_loss("acknowledged rows", names_replica=names_replica)
    for kill in others:
        sentence += f", and {kill.describe_loss(names_replica=names_replica)}"
    if control.failure:
        sentence += f"; the experiment with {kill_finding.name_mode(control.mode)} failed"
    # A joint hand-in quotes only this sentence, and without the disconnection the loss would pass for the usual one.
    if all(kill_finding.find_isolation_s(kill.run) for kill in kills):
        return f"With the replicas disconnected before the kill, {sentence}."
    return f"{sentence[0].upper()}{sentence[1:]}."


def _describe_uncertain_counts(kills: Sequence[_AuditedKill]) -> str:
    return " ".join(
        f"With {kill.short_name}, the count of {kill.audit.lost:,} is uncertain: {warning}."
        for kill in kills
        for warning in kill.audit.warnings
    )


def _describe_isolated_commits(kills: Sequence[_AuditedKill]) -> str:
    """Say what each mode's commits did after the last disconnection; empty if no run shows it."""
    sentences = []
    for kill in kills:
        if verdict := kill_finding.judge_isolated_commits(kill.run, kill.mode):
            subject = "Asynchronous" if kill.mode == "async" else kill.short_name
            sentences.append(f"{subject} commits {_ISOLATED_COMMITS[verdict]}.")
    return " ".join(sentences)


def _describe_speeds(kills: Sequence[_AuditedKill]) -> str:
    """Say how fast each mode committed while all replicas were connected; empty if that is unknown."""
    speeds = [(kill.short_name, *map(format_number, speed)) for kill in kills if (speed := _measure_speed(kill.run))]
    if not speeds:
        return ""
    name, rate, latency_ms = speeds[0]
    sentence = f"Before the fault, {name} wrote {rate} rows/s with a median commit latency of {latency_ms} ms"
    if len(speeds) == 1:
        return f"{sentence}."
    name, rate, latency_ms = speeds[1]
    caution = "These are two loads in a row, so noise can outweigh the cost of waiting for a replica."
    return f"{sentence}, and {name} {rate} rows/s with {latency_ms} ms. {caution}"


def _measure_speed(run: Run) -> tuple[float, float] | None:
    """Return the rows per second and the median latency in ms before a run's first fault; None if it came too soon."""
    acknowledged = run.requests().query("outcome == 'ok'")
    fault_s = tabulate_operations(run)["second"].min()
    early = acknowledged[acknowledged["second"] + acknowledged["latency_ms"] / 1000 <= fault_s]
    duration_s = fault_s - early["second"].min()
    return (len(early) / duration_s, early["latency_ms"].median()) if duration_s >= _MIN_SPEED_S else None
