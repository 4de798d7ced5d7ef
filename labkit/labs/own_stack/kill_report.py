"""The evidence of lab 4's loss experiments, as its hand-in shows it."""

from collections.abc import Mapping, Sequence

import pandas as pd
from psycopg.sql import quote

from labkit._internal.number_formatting import format_quantity, join_with_and
from labkit.labs import kill_finding
from labkit.labs.own_stack import loss_report
from labkit.labs.own_stack.kill_chart import plot_acknowledged_writes
from labkit.labs.own_stack.step_runs import RunsByName, get_primary_name, get_start
from labkit.results.schema.events import UserOperation
from labkit.results.store import Run

Evidence = tuple[pd.DataFrame, pd.DataFrame, str]
"""pg_stat_replication before a kill, the WAL positions after it, and the failover as Markdown, or "" without one."""


def show_kills(kills: RunsByName, evidence: Mapping[str, Evidence], modes: Sequence[str]) -> None:
    """Display the kills of `modes`, and a table that also has those of other modes. `evidence` is by run id."""
    from IPython.display import Markdown, display  # the slim distribution has no IPython

    described_faults = set[str]()
    for mode in (mode for mode in modes if mode in kills):
        run = kills[mode]
        display(Markdown(f"## Killing the primary with {kill_finding.name_mode(mode)}\n\n{_describe_mode(run, mode)}"))
        if run.id in evidence:
            replication, positions, failover = evidence[run.id]
            display(Markdown("### `pg_stat_replication` in this mode"), replication)
            display(Markdown("### WAL positions after `docker kill` of the primary"), positions.rename_axis("replica"))
            if failover:
                display(Markdown(f"### Failover\n\n{failover}"))
        heading = f"### Result with {format_quantity(run.parameter('vus', int), 'writer')}"
        fault = "" if mode == "keep" else _describe_fault(run)
        introduction = heading if fault in described_faults else f"{heading}\n\n{fault}"
        described_faults.add(fault)
        display(Markdown(introduction), plot_acknowledged_writes(run, mode))
        display(Markdown(f"{loss_report.describe_audit(run, mode)} {_describe_undo(run, kills)}".rstrip()))
    display(Markdown("## Acknowledged and lost rows"), loss_report.tabulate_losses(kills, modes))


def _describe_undo(run: Run, kills: RunsByName) -> str:
    """Explain why a later experiment had the same primary despite this one's failover; otherwise return ""."""
    primary = get_primary_name(run)
    later_primaries = [get_primary_name(other) for other in kills.values() if get_start(other) > get_start(run)]
    if primary in later_primaries and "promoted node" in loss_report.list_audited_roles(run):
        return f"This failover was then undone, so {primary} was the primary again."
    return ""


def _describe_mode(run: Run, mode: str) -> str:
    """Return the primary's two settings as Markdown: the statements that set them, or for "keep" their values."""
    primary = next(node for node in run.record.nodes if node.role == "primary")
    names = ("synchronous_standby_names", "synchronous_commit")
    lines = [f"{name} = {quote(primary.settings[name])}" for name in names]
    if mode == "keep":
        return "\n".join(["The lab kept the primary's own settings:", "", "```ini", *lines, "```"])
    statements = [*(f"ALTER SYSTEM SET {line};" for line in lines), "SELECT pg_reload_conf();"]
    return "\n".join(["```sql", f"-- on {primary.name}, and likewise on the replicas", *statements, "```"])


def _describe_fault(run: Run) -> str:
    """Say how the replicas lost their connections during a write load, and name those that kept streaming."""
    clauses = []
    if disconnected := _list_targets(run, "disconnect"):
        order = " and then ".join(disconnected)
        clauses.append(f"disconnected {order}, by setting `primary_slot_name` to a slot that does not exist")
    if stopped := _list_targets(run, "stop"):
        clauses.append(f"stopped {join_with_and(stopped)}")
    sentences = [f"To cause replication lag, the lab {', and '.join(clauses)}."] if clauses else []
    replicas = [node.name for node in run.record.nodes if node.role == "replica"]
    if streaming := [name for name in replicas if name not in (*disconnected, *stopped)]:
        sentences.append(f"**Warning: {join_with_and(streaming)} kept streaming until the kill.**")
    return " ".join(sentences)


def _list_targets(run: Run, verb: str) -> list[str]:
    return [name for event in run._events_of(UserOperation) if event.verb == verb for name in event.targets]
