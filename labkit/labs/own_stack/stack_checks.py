"""What lab 4 needs of a stack: before the first loads, before the move, and before a kill."""

import json
import shlex
import sys
from collections.abc import Mapping
from typing import Any

from labkit._internal.notebook_context import is_interactive_notebook, is_unattended_notebook
from labkit._internal.notices import print_notice
from labkit._internal.number_formatting import join_with_and
from labkit._internal.remedies import make_text_remedy
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.compose import checks, managers
from labkit.clusters.providers.compose.cluster import ComposeCluster
from labkit.clusters.providers.compose.project import LISTED_PROJECT
from labkit.clusters.providers.compose.records import StackRecords
from labkit.clusters.providers.compose.replication import REBUILD_ADVICE, get_control
from labkit.clusters.replication import disconnection
from labkit.errors import BadInput, Declined
from labkit.failover.compose_undo import FailoverUndo
from labkit.kit.backend.discovery.trial_commits import warn_about_missing_replicas

CANNOT_ASK = "move_reads: papermill cannot wait for you; give a command to move the reads"
_UNDO = "undo_failover(discard_writes=True)"
_LATER_STEPS = (
    "then restart the backend with its writes and reads on the primary, by hand or with move_reads_back, "
    "and run all cells again"
)
_LIST_REPLICAS = "add streaming replicas to `project`, and run all cells with the reads on the primary"
_ADD_REPLICAS = (
    "add streaming replicas, run the cell with `labkit.compose` again, and go on at “Replication set-up”; in a new "
    "kernel, run all cells, which keeps the stored loads if the replicas already serve the reads and move_reads_back "
    "is empty"
)


def check_moves_are_possible(stack: Cluster, p: Mapping[str, Any]) -> None:
    """Raise BadInput if the lab would have to stop after its first loads, for want of a move or a replica."""
    if p["repeats"] > 1:
        commands = () if is_interactive_notebook() else ("move_reads", "move_reads_back")  # a person can move them
        missing = [name for name in commands if not p[name]]
        if not stack.replicas():
            missing.append("a streaming replica")
        if missing:
            reason = f"repeats: alternating between the primary and the replicas needs {join_with_and(missing)}"
            raise BadInput(reason, remedy=make_text_remedy("add what is missing, or set repeats = 1"))
    if is_unattended_notebook() and stack.replicas() and not p["move_reads"]:
        raise BadInput(CANNOT_ASK)


def check_replicas(stack: ComposeCluster, *, is_listed: bool) -> None:
    """Raise Declined unless there are replicas, and all of them stream. `is_listed` is for a list of containers."""
    if len(stack.nodes) == 1:
        remedy = make_text_remedy(_LIST_REPLICAS if is_listed else _ADD_REPLICAS)
        raise Declined("the stack has no replica yet, and the next steps need one", remedy=remedy)
    check_streaming(stack)
    warn_about_missing_replicas(stack.primary())


def check_streaming(stack: ComposeCluster) -> None:
    """Raise Declined, with the remedies of `check()`, unless there are replicas and all of them stream."""
    replicas = stack.replicas()
    is_healthy = 0 < len(replicas) == len(stack.nodes) - 1 and all(map(_is_streaming, replicas))
    if not is_healthy or "primary" not in stack.roles().values():
        _check_not_failed_over(stack)
        rows = "".join(f"\n  - {row.node}: {row.problem}; {row.remedy}" for row in stack.check().itertuples())
        raise Declined(f"the lab needs a primary from which all other nodes stream; restore `stack` first{rows}")


def _is_streaming(replica: Node) -> bool:
    with replica._own_session() as connection:
        return disconnection.has_connected_wal_receiver(connection)


def check_failover(stack: ComposeCluster, mode: str) -> None:
    """Raise Declined if a loss experiment in a mode would fail."""
    if mode != "keep":
        try:
            managers.check_unmanaged(stack.nodes, "synchronous")
        except Declined as error:
            raise Declined(error.reason, remedy=make_text_remedy('set mode = "keep"')) from None
    if problems := checks.find_problems(stack.nodes, failover_only=True):
        rows = "".join(f"\n  - {problem}" for problem in problems)
        raise Declined(f"the lab stops before the kill, because the failover would fail{rows}")


def print_problems(stack: ComposeCluster, mode: str) -> None:
    """Warn of what would stop the lab before a kill, or else list the other problems of `stack.check()`."""
    try:
        check_failover(stack, mode)
    except Declined as error:
        print_notice(f"Warning: only the read loads can run until you correct this: {error}")
    else:
        for row in stack.check().itertuples():
            print_notice(f"{row.node}: {row.problem}; {row.remedy}")


def _check_not_failed_over(stack: ComposeCluster) -> None:
    """Raise Declined, with every step back to a run of the lab, if a failover has left the old primary behind."""
    old = next((node for node in stack.nodes if checks.is_replaced_primary(get_control(node))), None)
    record = StackRecords.of(get_control(old)).read_failover() if old else None
    if record is None or record.connection:  # `check()` explains an unfinished undo
        return
    undo, rebuild = _describe_undo_call(stack), REBUILD_ADVICE.format(node=record.old)
    try:
        finding = FailoverUndo(stack, record, deadline_s=0).check()
        first_step = f"{undo}, or to keep those writes, {rebuild}"
    except Declined as obstacle:
        finding = obstacle.reason
        first_step = f"{rebuild}, or correct that and {undo}, which discards the writes since the failover"
    reason = f"the lab needs all nodes, but a failover has replaced {record.old}; {finding}"
    raise Declined(reason, remedy=make_text_remedy(f"{first_step}; {_LATER_STEPS}"))


def _describe_undo_call(stack: ComposeCluster) -> str:
    """Name the call, or for a job, whose variable `stack` ends with it, a shell command."""
    if not is_unattended_notebook():
        return f"call `stack.{_UNDO}`"
    containers = [*(node.name for node in stack.nodes), *stack.containers]
    project = containers if stack.name == LISTED_PROJECT else stack.name
    arguments = ", ".join(json.dumps(each, ensure_ascii=False) for each in (project, stack.database))
    command = shlex.join([sys.executable, "-c", f"import labkit; labkit.compose({arguments}).{_UNDO}"])
    return f"run `{command}` in the job's environment"
