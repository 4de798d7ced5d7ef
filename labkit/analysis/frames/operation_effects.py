"""The errors and outages that each recorded cluster operation, such as a kill, can cause: which, where and when.

A load test stays valid despite these. Any other error or outage counts against the run, as if there were no operation.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

import numpy as np
import pandas as pd

from labkit._internal.faults import NODE_FAULTS
from labkit._internal.names import API
from labkit._internal.sync_replication_setting import ASYNC
from labkit.analysis.frames.per_run_cache import cache_per_run
from labkit.analysis.frames.service_periods import list_tenures
from labkit.results.schema import CANNOT_CONNECT, CLIENT_TIMEOUT_SQLSTATES, SQLSTATE_DROPPED, LoadBlock
from labkit.results.schema.events import ProbeRecovered, UserOperation
from labkit.results.store import Run

RECONNECT_NS = 2_000_000_000
"""How long after a node's return its clients may still be waiting to reconnect."""
_SIGNAL_TOLERANCE_NS = 250_000_000  # The time of an operation may be read just after its signal was sent.
_NEVER = sys.maxsize

# The groups of errors below hold SQLSTATEs, or classes of them. docs/run_format.md lists those of class LK.
_TIMEOUTS = (*CLIENT_TIMEOUT_SQLSTATES, SQLSTATE_DROPPED, "LK004", "55P03", "53300", CANNOT_CONNECT)
"""Errors from waiting: timeouts, dropped requests, a cancelled wait for a replica, and connections that run out."""
_UNAVAILABLE = ("08", "57P01", "57P02", "57P03", *_TIMEOUTS)
_READ_ONLY = ("25006",)
_HTTP_5XX, _HTTP_STATUSES = ("LK5",), ("LK2", "LK3", "LK4", "LK5")
_ERRORS_BY_SETTING = {
    "statement_timeout": ("57014",),
    "lock_timeout": ("55P03",),
    "deadlock_timeout": ("40P01",),
    "transaction_timeout": ("25P04", "08006"),
    "idle_in_transaction_session_timeout": ("25P03", "08006"),
    "idle_session_timeout": ("57P05", "08006"),
    "default_transaction_read_only": _READ_ONLY,
    "default_transaction_isolation": ("40001", "0A000"),  # a hot standby does not support serializable
    "hot_standby_feedback": ("40001", "40P01"),
    "max_standby_streaming_delay": ("40001", "40P01"),
    "max_standby_archive_delay": ("40001", "40P01"),
    "max_connections": ("53300", CANNOT_CONNECT),
    "max_locks_per_transaction": ("53200",),
    "temp_file_limit": ("53400",),
    "synchronous_standby_names": _TIMEOUTS,
    "synchronous_commit": _TIMEOUTS,
}
_FAULT_BY_VERB = {fault.operation or name: fault for name, fault in NODE_FAULTS.items()}
_UNDONE_BY = {
    **{verb: (fault.heal, "start", "rejoin") for verb, fault in _FAULT_BY_VERB.items()},
    "partition": ("heal", "rejoin"),
    "delay": ("delay", "heal", "rejoin"),
    "disconnect": ("reconnect", "repoint", "rejoin", "failover", "switchover"),
    "limit": ("limit", "lift"),
    "synchronous": ("synchronous",),
}
"""The operations whose effect lasts, and the later operations that end or replace the effect."""


@dataclass(frozen=True)
class OperationEffect:
    """The errors that an operation can cause on some nodes between two times, in ns since the run's epoch."""

    nodes: Collection[str]
    from_ns: int
    to_ns: int
    sqlstates: tuple[str, ...]
    blocks_commits: bool = False  # Commits may wait for a synchronous replica that is missing.

    @property
    def stops_nodes(self) -> bool:
        """Whether the operation can make the nodes unavailable."""
        return self.sqlstates == _UNAVAILABLE


@cache_per_run
def list_operation_effects(run: Run) -> list[OperationEffect]:
    """List the possible effects of all operations that were recorded during a run."""
    operations = run._events_of(UserOperation)
    return [
        effect
        for number, operation in enumerate(operations)
        for effect in _derive_effects(run, operation, operations[:number], operations[number + 1 :])
    ]


def count_explained_errors(run: Run, block: LoadBlock) -> Counter[str]:
    """Count, by SQLSTATE, the failed requests of a block's measured part that an operation can have caused."""
    counts, effects = Counter[str](), list_operation_effects(run)
    if not effects or not block.sqlstates:
        return counts
    tenures = list_tenures(run, block)
    for rows in run.iter_table_batches("ops", ["node", "start_ns", "latency_ns", "outcome", "sqlstate"], block.block):
        ok = rows["outcome"] == "ok"
        failed = rows[~ok & block.counted_mask(rows["start_ns"], rows["latency_ns"], ok)]
        if tenures:
            # Clients that search for the primary fail because of the last primary, whichever node they tried last.
            index = np.searchsorted([tenure.from_ns for tenure in tenures[1:]], failed["start_ns"], side="right")
            failed = failed.assign(primary=np.array([tenure.node for tenure in tenures])[index])
        is_explained = np.logical_or.reduce([_select_affected_requests(failed, effect) for effect in effects])
        counts.update(failed.loc[is_explained, "sqlstate"].tolist())
    return counts


def _select_affected_requests(failed: pd.DataFrame, effect: OperationEffect) -> pd.Series[bool]:
    """Select the failures that `effect` explains.

    A user's API may query any node. It can report an outage with any status, but otherwise only a 5xx is excused.
    """
    is_outage = effect.stops_nodes or effect.blocks_commits
    causable = (*effect.sqlstates, *(_HTTP_STATUSES if is_outage else _HTTP_5XX))
    sqlstates = [state for state in failed["sqlstate"].unique() if state.startswith(causable)]
    # Allow as much time for working off the queued requests as they had to accumulate.
    recovery_ns = max(RECONNECT_NS, effect.to_ns - effect.from_ns)
    return (
        failed["sqlstate"].isin(sqlstates)
        & failed.filter(["node", "primary"]).isin([*effect.nodes, API]).any(axis="columns")
        & (failed["start_ns"] + failed["latency_ns"] >= effect.from_ns)
        & (failed["start_ns"] <= min(effect.to_ns + recovery_ns, _NEVER))
    )


def _derive_effects(
    run: Run, operation: UserOperation, earlier: Sequence[UserOperation], later: Sequence[UserOperation]
) -> list[OperationEffect]:
    """List an operation's direct effects, followed by that on commits which wait for a synchronous replica."""
    from_ns, to_ns = operation.at_ns - _SIGNAL_TOLERANCE_NS, _find_end_of_effect(run, operation, later)
    effects = _list_direct_effects(run, operation, from_ns, to_ns)
    if _can_disturb_replication(run, operation) and _may_wait_for_replicas(run, earlier):
        until_ns = _NEVER if operation.verb == "promote" else to_ns
        effects.append(OperationEffect(_list_node_names(run), from_ns, until_ns, _TIMEOUTS, blocks_commits=True))
    return effects


def _list_direct_effects(run: Run, operation: UserOperation, from_ns: int, to_ns: int) -> list[OperationEffect]:
    verb, nodes = operation.verb, _list_targets(run, operation)
    outage = OperationEffect(nodes, from_ns, to_ns, _UNAVAILABLE)
    timeouts = OperationEffect(nodes, from_ns, to_ns, _TIMEOUTS)
    if verb == "failover":
        old_primaries = _find_primaries(run, operation.at_ns)
        effects = [timeouts, OperationEffect(old_primaries, from_ns, _NEVER, _READ_ONLY)]
        for old in old_primaries:  # The old primary is fenced, and stays down.
            effects.append(OperationEffect({old}, from_ns, _find_recovery(run, {old}, to_ns), _UNAVAILABLE))
        return effects
    if verb == "switchover":
        return [outage, OperationEffect(_find_primaries(run, operation.at_ns), from_ns, _NEVER, _READ_ONLY)]
    if verb in _FAULT_BY_VERB:  # The node may also be brought back without a recorded operation.
        back_ns = min(to_ns, _find_recovery(run, nodes, operation.t_ns))
        effects = [replace(outage, to_ns=back_ns)]
        if sqlstates := _FAULT_BY_VERB[verb].sqlstates:
            effects.append(OperationEffect(nodes, from_ns, back_ns, sqlstates))
        return effects
    if verb == "partition" and run.record.provider == "embedded":
        # Clients still reach an embedded server, but an HA manager stops a partitioned primary.
        return [replace(outage, nodes=nodes & _find_primaries(run, operation.at_ns))]
    if verb in ("partition", "start"):
        return [outage]
    if verb == "rejoin":
        return [outage, OperationEffect(nodes, from_ns, _NEVER, _READ_ONLY)]
    if verb == "configure":  # `configure` may restart the server.
        settings = _ERRORS_BY_SETTING.keys() & operation.arguments.keys()
        return [outage, *(OperationEffect(nodes, from_ns, _NEVER, _ERRORS_BY_SETTING[name]) for name in settings)]
    if verb == "limit":
        return [timeouts]
    if verb == "synchronous" and operation.arguments.get("mode") != ASYNC:
        return [timeouts]
    return []


def _can_disturb_replication(run: Run, operation: UserOperation) -> bool:
    if operation.verb in _FAULT_BY_VERB:  # No commit waits for a container such as the backend.
        return not _list_targets(run, operation).isdisjoint(_list_node_names(run))
    return operation.verb in ("partition", "delay", "limit", "promote", "repoint", "disconnect", "rejoin", "configure")


def _list_node_names(run: Run) -> set[str]:
    return {node.name for node in run.record.nodes}


def _list_targets(run: Run, operation: UserOperation) -> set[str]:
    """Return the nodes or containers that an operation concerns: all nodes if it has no target, such as `failover`."""
    targets = set(operation.targets)
    if operation.is_legacy:  # Keep the run's verdict: its release ignored targets that were not nodes.
        targets &= _list_node_names(run)
    return targets or _list_node_names(run)


def _find_end_of_effect(run: Run, operation: UserOperation, later: Sequence[UserOperation]) -> int:
    verb, nodes = operation.verb, _list_targets(run, operation)
    if verb not in _UNDONE_BY or operation.arguments.get("delay_ms") == "0":
        return operation.t_ns
    for other in later:
        if other.verb in _UNDONE_BY[verb] and nodes <= _list_targets(run, other):
            return other.t_ns
    return _NEVER


def _find_recovery(run: Run, nodes: Collection[str], after_ns: int) -> int:
    """Return when the sampler next reached one of `nodes` again."""
    recoveries = (event for event in run._events_of(ProbeRecovered) if event.probe == "server" and event.node in nodes)
    return next((event.t_ns for event in recoveries if event.t_ns > after_ns), _NEVER)


def _find_primaries(run: Run, at_ns: int) -> set[str]:
    """Return the nodes whose last pg_is_in_recovery() before `at_ns` was false, or else their role at the start."""
    is_primary = {node.name: node.role == "primary" for node in run.record.nodes}
    columns = ["t_ns", "node", "metric", "value"]
    for rows in run.iter_table_batches("samples", columns) if run.has_table("samples") else ():
        roles = rows[(rows["metric"] == "in_recovery") & (rows["t_ns"] < at_ns)]
        is_primary |= dict(zip(roles["node"], roles["value"] == 0, strict=True))
    return {node for node, primary in is_primary.items() if primary}


def _may_wait_for_replicas(run: Run, earlier: Sequence[UserOperation]) -> bool:
    """Return whether synchronous_standby_names may be set after the `earlier` operations."""
    for operation in reversed(earlier):
        if operation.verb == "synchronous" or "synchronous_standby_names" in operation.arguments:
            return operation.arguments.get("mode") != ASYNC
    return any(node.settings.get("synchronous_standby_names") for node in run.record.nodes)
