"""`labkit.audit`: check that a node has every row that a load test wrote, with "insert" or through an HTTP API."""

import contextlib
import datetime as dt
import math
from collections import Counter
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np
import psycopg

from labkit._internal.notices import log
from labkit._internal.number_formatting import format_quantity
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.replication import subscriptions, timeline_history
from labkit.errors import BadInput, ClusterError
from labkit.failover import readback
from labkit.kit import key_lookup, primary_outages, reissued_keys, replica_guarantee, rows_in_transit
from labkit.kit.measuring import notebook_runs
from labkit.results import client_write_log, key_log, stored_audits
from labkit.results.checkers.audit import Keys, audit_writes
from labkit.results.run_selection import RunReference, open_run
from labkit.results.schema.events import InsertWorkloadTarget, KeyedWritesTarget
from labkit.results.store import Run

_UNDO_WARNING = (
    "a failover was undone after this load began, which brought any lost rows back and discarded later ones, "
    "so this audit does not show what the failover lost; repeat the load, and audit it before the undo"
)
_KEYLESS_REMEDY = "make the backend respond to a failed write with status 500, and repeat the load"
_UNIQUE_KEY_REMEDY = "give the request a `key` or a `sent_key` that is unique in the table, and repeat the load"


@dataclass(frozen=True, eq=False)
class RowAudit:
    """The result of looking up a load's rows on one node. It is true if the audit passed.

    Attributes:
        node: the node's name.
        acknowledged: rows whose commit the server, or the HTTP API, reported.
        lost: acknowledged rows that are not on the node.
        unknown: rows whose outcome the writer never learned, usually because the connection broke. With a request's
            `key` these rows have no known key, so they are in neither `unknown_keys` nor `recovered`. An HTTP write
            that was sent while no primary was up is also unknown, unless it reported success and its row is found.
        recovered: rows with an unknown outcome that are on the node.
        acknowledged_keys, lost_keys, unknown_keys, recovered_keys: the keys of those rows, as sorted arrays.
        passed: whether some rows were acknowledged, no row is lost, duplicated or unexpected, and there is no warning.
        reason: why the audit passed or failed.
        warnings: why `lost` cannot be trusted, for example because a new primary may have issued a lost id again.
        cause: why rows were lost although commits had to wait for a replica; empty unless the audit can prove that.
    """

    node: str
    acknowledged: int
    lost: int
    unknown: int
    recovered: int
    passed: bool
    reason: str
    acknowledged_keys: Keys = field(repr=False)
    lost_keys: Keys = field(repr=False)
    unknown_keys: Keys = field(repr=False)
    recovered_keys: Keys = field(repr=False)
    warnings: tuple[str, ...] = field(default=(), repr=False)
    cause: str = field(default="", repr=False)

    def __bool__(self) -> bool:
        return self.passed

    def __str__(self) -> str:
        unknown = f"; the outcome of {self.unknown:,} was unknown" if self.unknown else ""
        if len(self.unknown_keys):
            unknown += f", and {self.recovered:,} of these are present"
        rows = format_quantity(self.acknowledged, "acknowledged row")
        warnings = "".join(f" Warning: {warning}." for warning in self.warnings)
        cause = f" Cause: {self.cause}." if self.cause else ""
        return f"{self.node} lacks {self.lost:,} of {rows}{unknown}.{cause}{warnings}"


class _Findings(NamedTuple):
    """An audit's result, and how far the run's summary may rely on it."""

    result: RowAudit
    rows_verified: bool = True  # the rows that were found are the acknowledged ones, not others with their keys
    may_be_wrong_column: bool = False
    skipped_wait: bool = False  # the backend acknowledged a lost row without waiting for a synchronous replica


@dataclass(frozen=True)
class _HttpWrites:
    """The writes of one HTTP request, according to the run's key log."""

    successes: list[key_log.LoggedWrite]
    acknowledged: Counter[str]  # key -> the number of successful responses with that key
    unknown_count: int  # writes with an unknown outcome, with or without a key
    unknown_keys: list[str]
    missing: list[key_log.LoggedWrite]  # the successes whose key is not on the audited node
    first_outage_ns: float  # infinite if labkit did not take the primary down
    has_false_successes: bool  # the API reported success while no primary was up, for rows that are missing

    @property
    def has_loss_before_outage(self) -> bool:
        return any(write.response_ns < self.first_outage_ns for write in self.missing)

    @property
    def successes_without_key(self) -> int:
        return len(self.successes) - self.acknowledged.total()

    @property
    def repeated_keys(self) -> list[str]:
        return [key for key, count in self.acknowledged.items() if count > 1]


def audit(
    run: RunReference,
    on: Node | Cluster,
    *,
    table: str | None = None,
    column: str | None = None,
    request: str | None = None,
) -> RowAudit:
    """Look up every acknowledged row of a write load on a node, and return the counts and the keys.

        audit = labkit.audit(writes.run, on=cluster.primary())
        assert audit.passed, audit

    The counts are stored with the run, for its summary, its report and `run.audits()`. If missing rows arrive
    later, for example from the backend's queue, another audit on the same node and timeline corrects the summary.

    Args:
        run: a finished run of `load_test` or `background_load`, or its name. Its workload is "insert", or HTTP requests
            with a `key` or a `sent_key`.
        on: the node to query, or a cluster for its primary. A replica first replays the WAL that it has received.
            If the primary is up, a streaming replica or a logical subscriber also gets up to 10 s to catch up.
        table: for HTTP requests, the name of the table that the API writes to, such as "users" or "app.Users".
        column: for HTTP requests, the column that holds the key.
        request: the name of the HTTP request to audit, if several have a key.

    Raises BadInput for a run of another workload or cluster, and ClusterError if the node does not respond.
    """
    run = open_run(run)
    node = on.primary() if isinstance(on, Cluster) else on
    target = _require_write_target(run, node, table, column, request)
    with node.session() as connection:
        if not _belongs_to_cluster(node, connection, target.system_identifier):
            raise BadInput(f"on: {node.name} does not belong to the cluster that {run.id} has written to")
        # Read this once. The audit does not wait for a replica that connects later, so its missing rows prove no loss.
        wal_source = rows_in_transit.find_wal_source(node, connection)
        is_streaming = wal_source is not None
        lag_warning = rows_in_transit.wait_for_arrival(node, connection, wal_source)
        rows_in_transit.wait_for_replay(node, connection)
        history = _read_history(connection)
        if isinstance(target, KeyedWritesTarget):
            key_column = key_lookup.find_key_column(connection, str(table), str(column))
            request, column = request or target.requests[0], key_column.name
            findings = _audit_http_writes(run, target, request, node, connection, key_column)
        else:
            findings = _Findings(_audit_inserts(run, target, node, connection))
        role = _read_audited_role(run, node, connection, is_streaming=is_streaming, is_behind=bool(lag_warning))
    result = findings.result
    if result.lost and lag_warning:
        result = _add_warning(result, lag_warning)
    if _was_failover_undone_since(run, node):
        role = "restored node"
        result = _add_warning(result, _UNDO_WARNING)
    for warning in result.warnings:  # A program that reads only the counts must not miss these.
        log.warning("%s: %s", run.id, warning)
    has_several_requests = isinstance(target, KeyedWritesTarget) and len(target.requests) > 1
    # The other warnings mean that more rows may be lost than were counted, so they leave a loss proven.
    is_misleading = findings.may_be_wrong_column or bool(lag_warning) or role == "restored node"
    if not is_misleading:
        result = _add_cause(result, findings, role)
    stored = _build_stored_audit(result, role, str(request) if has_several_requests else "", is_misleading)
    _store_audit(run, stored.with_changes(column=column or "", rows_verified=findings.rows_verified), history)
    notebook_runs.record_after_cell(run)
    return result


def _require_write_target(
    run: Run, node: object, table: str | None, column: str | None, request: str | None
) -> InsertWorkloadTarget | KeyedWritesTarget:
    """Return the run's record of where it wrote. Raises BadInput with every problem in the arguments of `audit`."""
    target = next(iter(run._events_of(InsertWorkloadTarget)), None) or next(
        iter(run._events_of(KeyedWritesTarget)), None
    )
    problems = []
    if not isinstance(node, Node):
        problems.append(f"on: {node!r:.60} is not a node; use one such as `cluster.node('pg2')`")
    if target is None:
        problems.append(
            f"run: {run.id} is not a load test with the workload 'insert', or with an HTTP request that has a `key` or "
            "a `sent_key`, so it has recorded no keys"
        )
    elif run.state == "running":
        problems.append("run: the load is still running; audit it after its with-block")
    if isinstance(target, KeyedWritesTarget):
        problems += _check_http_arguments(target, table, column, request)
    elif target is not None and (table, column, request) != (None, None, None):
        problems.append("table, column and request are for HTTP requests; the workload 'insert' has a table of its own")
    if problems or target is None:
        raise BadInput(problems, subject="arguments")
    return target


def _add_warning(result: RowAudit, warning: str) -> RowAudit:
    """Return `result` with one more warning. An audit with a warning does not pass."""
    return replace(result, passed=False, reason=f"{result.reason}; {warning}", warnings=(*result.warnings, warning))


def _add_cause(result: RowAudit, findings: _Findings, role: stored_audits.AuditedRole) -> RowAudit:
    """Return `result` with the cause of its loss, if the backend skipped the wait for a replica before a failover."""
    if not findings.skipped_wait or role not in stored_audits.FAILOVER_ROLES:
        return result
    cause = stored_audits.SKIPPED_WAIT_CAUSE
    return replace(result, cause=cause, reason=f"{result.reason}; {cause}")


def _was_failover_undone_since(run: Run, node: Node) -> bool:
    return node._read_undo_time() > dt.datetime.fromisoformat(run.record.epoch.utc).timestamp()


def _store_audit(run: Run, stored: stored_audits.StoredAudit, history: timeline_history.TimelineHistory | None) -> None:
    """Save an audit with the node's timeline in the run's directory. Only warn if the directory is not writable."""
    if history:
        fork = history.forks.get(history.timeline)
        stored = stored.with_changes(timeline=history.timeline, fork_lsn=fork.lsn if fork else None)
    try:
        stored_audits.save_audit(run.path, stored)
    except OSError as error:
        log.warning("%s: the audit cannot be stored (%s), so the report will not show it", run.id, error.strerror)


def _read_history(connection: sql.Connection) -> timeline_history.TimelineHistory | None:
    """Read the timeline history. A role that is no superuser gets only the timeline ID, and None on a replica."""
    with contextlib.suppress(psycopg.errors.InsufficientPrivilege):
        return timeline_history.read_server_history(connection)
    if sql.read_role(connection) == "replica":
        return None
    return timeline_history.TimelineHistory(sql.read_primary_timeline(connection), {})


def _read_audited_role(
    run: Run, node: Node, connection: sql.Connection, *, is_streaming: bool, is_behind: bool
) -> stored_audits.AuditedRole:
    """Compare the node's role and WAL position with those of the other nodes, and with its role before the load."""
    old_primaries = _list_primaries_before_load(run)
    has_other_primary = rows_in_transit.find_live_primary(node) is not None
    position = sql.read_wal_position(connection)
    if (node.is_standalone and has_other_primary) or subscriptions.subscribes_to_cluster(node, connection):
        return "standalone node"
    if has_other_primary and is_streaming:
        return "lagging replica" if is_behind else "streaming replica"
    if node.name in old_primaries:
        return "old primary" if has_other_primary or position.role == "replica" else "original primary"
    if position.role == "primary":
        return "promoted node"
    if has_other_primary:
        return "disconnected replica"
    return "lagging replica" if _has_fresher_replica(node, connection, old_primaries) else "freshest replica"


def _list_primaries_before_load(run: Run) -> set[str]:
    return {node.name for node in run.record.nodes if node.role == "primary" and not node.is_standalone}


def _has_fresher_replica(node: Node, connection: sql.Connection, old_primaries: set[str]) -> bool:
    """Return whether another responsive replica of the cluster has more recent WAL than `node`."""
    for other in node._cluster_nodes:
        if other.name not in (node.name, *old_primaries) and not other.is_standalone and not other.is_frozen():
            with contextlib.suppress(ClusterError), other._own_session(connect_timeout=2) as session:
                if timeline_history.is_fresher(session, connection):
                    return True
    return False


def _build_stored_audit(
    result: RowAudit, role: stored_audits.AuditedRole, request: str, is_misleading: bool
) -> stored_audits.StoredAudit:
    return stored_audits.StoredAudit(
        node=result.node,
        time=dt.datetime.now(dt.UTC),
        role=role,
        request=request,
        acknowledged=result.acknowledged,
        lost=result.lost,
        unknown=result.unknown,
        passed=result.passed,
        valid=not is_misleading if result.lost else result.acknowledged > 0 and not result.warnings,
        skipped_wait=bool(result.cause),
        remarks=result.warnings or (() if result.passed or result.lost else (result.reason,)),
    )


def _belongs_to_cluster(node: Node, connection: sql.Connection, system_identifier: object) -> bool:
    """Return whether `node` is a member, a copy or a subscriber of the cluster that the run has written to."""
    if not subscriptions.subscribes_to_cluster(node, connection):
        return sql.read_system_identifier(connection) == system_identifier
    if (primary := rows_in_transit.find_live_primary(node)) is None:
        return True  # Only the publisher knows its system identifier.
    with primary._own_session() as publisher:
        return sql.read_system_identifier(publisher) == system_identifier


def _audit_inserts(run: Run, target: InsertWorkloadTarget, node: Node, connection: sql.Connection) -> RowAudit:
    """Compare the write log of the workload "insert" with the rows in its table."""
    present: Keys = np.empty(0, np.int64)
    if connection.execute("SELECT to_regclass(%s)", [target.table]).fetchone() != (None,):
        present, _ = readback.read_rows(connection, target.table, target.load)
    result = audit_writes(client_write_log.read_writes(run), present)
    acknowledged, unknown = np.union1d(result.kept, result.lost), np.union1d(result.recovered, result.gone)
    keys = (acknowledged, result.lost, unknown, result.recovered)
    counts = (len(acknowledged), len(result.lost), len(unknown), len(result.recovered))
    return RowAudit(node.name, *counts, bool(result.verdict), result.reason, *keys)


def _check_http_arguments(target: KeyedWritesTarget, table: object, column: object, request: object) -> list[str]:
    problems = [
        f"{argument}: name the {argument} in which the API stores its keys, such as {argument}={example!r}"
        for argument, value, example in (("table", table, "users"), ("column", column, "id"))
        if not isinstance(value, str) or not value
    ]
    requests = target.requests
    if request not in requests and (request is not None or len(requests) > 1):
        problems.append(f"request: name the request to audit, one of {', '.join(map(repr, requests))}")
    return problems


def _had_keys_before(run: Run, request: str, column: key_lookup.KeyColumn) -> bool:
    """Return whether an earlier audit, on any node, has shown that the request's keys belong in `column`."""
    return any(
        earlier.rows_verified and earlier.lost < earlier.acknowledged
        for earlier in stored_audits.read_audits(run.path)
        if earlier.column == column.name and earlier.request in ("", request)
    )


def _has_missed_load(target: KeyedWritesTarget, connection: sql.Connection, column: key_lookup.KeyColumn) -> bool:
    """Return whether replication cannot have brought the server any row that the load wrote on its first primary."""
    history = _read_history(connection)
    if not history or target.start_lsn is None or sql.read_system_identifier(connection) != target.system_identifier:
        return False
    if history.timeline == target.timeline:
        position = sql.read_wal_position(connection)
        return position.role == "replica" and position.highest_lsn <= target.start_lsn
    if fork := next((fork for fork in history.forks.values() if fork.parent == target.timeline), None):
        return fork.lsn <= target.start_lsn or key_lookup.is_unlogged(connection, column)
    return history.timeline < target.timeline or bool(history.forks)  # It was never on the load's timeline.


def _audit_http_writes(
    run: Run,
    target: KeyedWritesTarget,
    request: str,
    node: Node,
    connection: sql.Connection,
    column: key_lookup.KeyColumn,
) -> _Findings:
    """Look up the keys of one HTTP request in `column`, and check whether the count of lost rows can be trusted."""
    writes, rows = _look_up_writes(run, target, request, connection, column)
    lost = [key for key in writes.acknowledged if key not in rows]

    defies_quorum = writes.has_loss_before_outage and _must_have_every_commit(run, target, node, connection, column)
    warnings = _warn_of_responses_without_key(writes) + _warn_of_false_successes(writes, defies_quorum=defies_quorum)
    lacks_every_key = bool(lost) and len(lost) == len(writes.acknowledged)
    may_be_wrong_column = (
        lacks_every_key
        and not _had_keys_before(run, request, column)
        and not _is_total_loss_expected(run, target, writes, connection, column)
    )
    if may_be_wrong_column:
        warnings.append(f"{column.name} has none of the keys, such as {lost[0]!r}; {reissued_keys.WRONG_COLUMN_ADVICE}")
    warnings += _warn_of_duplicate_rows(writes, rows, column)

    check = reissued_keys.RowCheck(may_be_reissued=False, warnings=[])
    may_come_from_sequence = request in target.response_keys and not reissued_keys.are_uuids(writes.acknowledged)
    if may_come_from_sequence:
        check = reissued_keys.check_rows(run, target, node, connection, column, writes.successes, rows)
    if check.may_be_reissued:
        lost += _list_losses_hidden_by_reissue(writes, rows)
    warnings += check.warnings
    warnings += _warn_of_repeated_keys(writes)

    recovered = [key for key in writes.unknown_keys if key in rows]
    return _Findings(
        _build_http_audit(node, column, writes, lost, recovered, warnings),
        rows_verified=not check.warnings,
        may_be_wrong_column=may_be_wrong_column or check.has_older_rows,
        skipped_wait=defies_quorum and not writes.has_false_successes,
    )


def _must_have_every_commit(
    run: Run, target: KeyedWritesTarget, node: Node, connection: sql.Connection, column: key_lookup.KeyColumn
) -> bool:
    """Return whether synchronous replication guarantees that a replica, promoted or not, has the table's commits."""
    if key_lookup.is_unlogged(connection, column):
        return False
    is_synchronous = replica_guarantee.was_synchronous_throughout(run, target.primary)
    return is_synchronous and replica_guarantee.is_proven_freshest(run, target.primary, node, connection)


def _look_up_writes(
    run: Run, target: KeyedWritesTarget, request: str, connection: sql.Connection, column: key_lookup.KeyColumn
) -> tuple[_HttpWrites, dict[str, key_lookup.FoundRows]]:
    """Return the logged writes of one request, and their rows. During an outage, the rows decide the outcome."""
    outages = primary_outages.list_primary_outages(run, target.primary)
    logged = [write for write in key_log.read_logged_writes(run.path) if write.request == request]
    presumed = primary_outages.mark_unknown_writes(logged, outages)
    keys = [write.key for write in presumed if write.key is not None and write.outcome != "fail"]
    rows = key_lookup.look_up_keys(connection, column, keys)
    return _group_by_outcome(logged, outages, rows), rows


def _group_by_outcome(
    logged: Sequence[key_log.LoggedWrite], outages: Sequence[primary_outages.PrimaryOutage], found_keys: Container[str]
) -> _HttpWrites:
    writes = primary_outages.mark_unknown_writes(logged, outages, found_keys)
    successes = [write for write in writes if write.outcome == "ok"]
    unknown = [write for write in writes if write.outcome == "unknown"]
    return _HttpWrites(
        successes=successes,
        acknowledged=Counter(write.key for write in successes if write.key is not None),
        unknown_count=len(unknown),
        unknown_keys=[write.key for write in unknown if write.key is not None],
        missing=[write for write in successes if primary_outages.lacks_row(write, found_keys)],
        first_outage_ns=outages[0].from_ns if outages else math.inf,
        has_false_successes=any(outage.has_false_success(logged, found_keys) for outage in outages),
    )


def _is_total_loss_expected(
    run: Run, target: KeyedWritesTarget, writes: _HttpWrites, connection: sql.Connection, column: key_lookup.KeyColumn
) -> bool:
    """Return whether every write went to the load's first primary, and none can have been replicated to the server."""
    has_one_source = reissued_keys.were_sent_to_first_primary(run, target, writes.successes)
    return has_one_source and _has_missed_load(target, connection, column)


def _warn_of_responses_without_key(writes: _HttpWrites) -> list[str]:
    """Return a warning if the API acknowledged a write without returning its key."""
    if not writes.successes_without_key:
        return []
    responses = format_quantity(writes.successes_without_key, "successful response")
    return [f"{responses} had no key, so those writes were not looked up and count as unknown; {_KEYLESS_REMEDY}"]


def _warn_of_false_successes(writes: _HttpWrites, *, defies_quorum: bool) -> list[str]:
    """Return a warning if the API reports failed writes as successful, and replication does not explain a loss."""
    has_loss_after_outage = any(write.sent_ns > writes.first_outage_ns for write in writes.missing)
    if not writes.has_false_successes or not (defies_quorum or has_loss_after_outage):
        return []
    cause = "the backend reported success while no primary was up"
    return [f"{cause}, so missing rows may be failed writes; {_KEYLESS_REMEDY}"]


def _warn_of_duplicate_rows(
    writes: _HttpWrites, rows: Mapping[str, key_lookup.FoundRows], column: key_lookup.KeyColumn
) -> list[str]:
    """Return a warning if a key is in more rows than the load's writes account for."""
    duplicated = [key for key, found in rows.items() if found.rows > max(1, writes.acknowledged[key])]
    if not duplicated:
        return []
    keys = format_quantity(len(duplicated), "key")
    return [f"{column.name} has {keys} in several rows, such as {duplicated[0]!r}; {_UNIQUE_KEY_REMEDY}"]


def _warn_of_repeated_keys(writes: _HttpWrites) -> list[str]:
    """Return a warning if several writes were acknowledged with the same key."""
    repeated = writes.repeated_keys
    if not repeated:
        return []
    keys = format_quantity(len(repeated), "key was", "keys were")
    return [f"{keys} acknowledged more than once, such as {repeated[0]!r}; {_UNIQUE_KEY_REMEDY}"]


def _list_losses_hidden_by_reissue(writes: _HttpWrites, rows: Mapping[str, key_lookup.FoundRows]) -> list[str]:
    """Return a key for each further lost write: if two writes were given one id, only one of them can have the row."""
    lost = []
    for key in writes.repeated_keys:
        accounted_for = rows[key].rows if key in rows else 1  # A missing key already counts as one lost write.
        lost += [key] * (writes.acknowledged[key] - accounted_for)
    return lost


def _build_http_audit(
    node: Node,
    column: key_lookup.KeyColumn,
    writes: _HttpWrites,
    lost: Sequence[str],
    recovered: Sequence[str],
    warnings: Sequence[str],
) -> RowAudit:
    """Build the result, which passes if some rows were acknowledged, none is lost, and there is no warning."""
    problems = [f"{len(lost):,} lost"] if lost else []
    problems += warnings
    if not writes.acknowledged:
        problems.append("no row was acknowledged, so none could be lost; repeat the load with writes that succeed")
    return RowAudit(
        node=node.name,
        acknowledged=writes.acknowledged.total(),
        lost=len(lost),
        unknown=writes.successes_without_key + writes.unknown_count,
        recovered=len(recovered),
        passed=not problems,
        reason="; ".join(problems) or f"{column.name} has every acknowledged row",
        acknowledged_keys=_sort_keys(writes.acknowledged.elements(), column),
        lost_keys=_sort_keys(lost, column),
        unknown_keys=_sort_keys(writes.unknown_keys, column),
        recovered_keys=_sort_keys(recovered, column),
        warnings=tuple(warnings),
    )


def _sort_keys(keys: Iterable[str], column: key_lookup.KeyColumn) -> Any:
    """Return the keys as a sorted array: of integers for an integer column, and of strings otherwise."""
    if column.is_integer:
        return np.sort(np.array([int(key) for key in keys], np.int64))
    return np.sort(np.array(list(keys), object))
