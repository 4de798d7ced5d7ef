"""Lab 2's finding: the rows that each replication mode lost, what its commits did without a replica, and their cost."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from labkit._internal.number_formatting import format_quantity, join_with_and
from labkit.analysis.html_charts.notebook_output import CellOutput
from labkit.kit.row_audit import RowAudit
from labkit.labs import kill_finding, lab_report, quorum_cost
from labkit.labs.control_experiment import ControlExperiment
from labkit.results.store import Run


@dataclass(frozen=True)
class _AuditedKill:
    run: Run
    audit: RowAudit

    @property
    def mode(self) -> str:
        return kill_finding.read_mode(self.run)

    @property
    def has_promoted_stale_replica(self) -> bool:
        return kill_finding.is_stale_replica(self.run, self.audit.node)

    def describe_loss(self, total: str) -> str:
        """Return a phrase such as "0 of 202 with `ANY 1`". `total` is the text for the acknowledged rows."""
        loss = f"{self.audit.lost:,} of {total} with {kill_finding.name_mode_briefly(self.mode)}"
        if self.has_promoted_stale_replica:
            loss += " and the stale replica promoted"
        return f"{loss} (an uncertain count)" if self.audit.warnings else loss


def build_loss_finding(run: Run, audit: RowAudit, control: ControlExperiment, fault: str, cluster: str) -> CellOutput:
    """Render lab 2's finding. `fault` describes the kills, and `cluster` is the name of the lab's cluster."""
    kills = _list_kills(run, audit, control)
    other_mode = ""
    if control.failure:
        other_mode = f"The experiment ended with this error: {control.failure}."
    elif len(kills) == 1:
        other_mode = kill_finding.cite_other_mode(cluster, kills[0].mode)
    if len({kill.has_promoted_stale_replica for kill in kills}) > 1:
        fault += " Only one mode promoted its stale replica, so the lost rows do not compare the modes."
    lines = {
        "Uncertain count": _describe_uncertain_counts(kills),
        "Other mode": other_mode,
        "Fault": fault.strip(),
        "Without a replica": _describe_isolated_commits(kills),
        "Cost": quorum_cost.describe_cost(control.cost) if control.cost else "",
    }
    return lab_report.build_finding_list(lines, control.name_runs(run), _describe_losses(kills, control))


def describe_failover(run: Run, audit: RowAudit, control: ControlExperiment, rows_by_replica: Mapping[str, int]) -> str:
    """Describe the fault and the promotion. If they were not as the lab plans them, compare the replicas' rows."""
    kills, promoted = _list_kills(run, audit, control), audit.node
    if promoted not in rows_by_replica:  # a student may audit any node
        return "The primary was killed under write load."
    leads = {name: rows_by_replica[promoted] - rows for name, rows in rows_by_replica.items() if name != promoted}
    is_stale = any(lead < 0 for lead in leads.values()) or any(kill.has_promoted_stale_replica for kill in kills)
    if kill_finding.were_replicas_disconnected(kill.run for kill in kills) and not is_stale:
        return (
            f"{'Both times, the' if len(kills) > 1 else 'The'} replicas were disconnected, "
            "the primary was killed under write load, and the freshest replica was promoted."
        )
    comparison = join_with_and(
        f"{format_quantity(abs(lead), 'row')} {'behind' if lead < 0 else 'ahead of'} {name}"
        for name, lead in leads.items()
    )
    mode = kill_finding.name_mode_briefly(kill_finding.read_mode(run))
    return f"The primary was killed under write load. With {mode}, the promoted replica, {promoted}, was {comparison}."


def _list_kills(run: Run, audit: RowAudit, control: ControlExperiment) -> list[_AuditedKill]:
    """Return the kill by hand, and the control's if it has finished. The asynchronous one comes first."""
    kills = [_AuditedKill(run, audit)]
    if control.run is not None and control.audit is not None and not control.failure:
        kills.append(_AuditedKill(control.run, control.audit))
    return sorted(kills, key=lambda kill: kill.mode != "async")


def _describe_losses(kills: Sequence[_AuditedKill], control: ControlExperiment) -> str:
    """Return the answer to the lab's title."""
    first, *others = kills
    losses = [first.describe_loss(format_quantity(first.audit.acknowledged, "acknowledged row"))]
    losses += [kill.describe_loss(f"{kill.audit.acknowledged:,}") for kill in others]
    answer = kill_finding.describe_losses(losses, [kill.run for kill in kills])
    if control.failure:
        return f"{answer} The experiment with {kill_finding.name_mode_briefly(control.mode)} failed."
    return answer


def _describe_uncertain_counts(kills: Sequence[_AuditedKill]) -> str:
    sentences = []
    for kill in kills:
        sentences += [
            f"With {kill_finding.name_mode_briefly(kill.mode)}, {warning}." for warning in kill.audit.warnings
        ]
    return " ".join(sentences)


def _describe_isolated_commits(kills: Sequence[_AuditedKill]) -> str:
    """Say what each mode's commits did after the last disconnection; empty if no run shows it."""
    verdicts = {kill_finding.judge_isolated_commits(kill.run, kill.mode) for kill in kills}
    went_on, waited = "went on" in verdicts, bool(verdicts & {"stopped", "waited"})
    if went_on and waited:
        return "Asynchronous commits went on, and synchronous ones waited."
    if went_on:
        return "Asynchronous commits went on."
    return "Synchronous commits waited." if waited else ""
