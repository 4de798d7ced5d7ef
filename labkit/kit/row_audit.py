"""`labkit.audit`: check that a node has every row that a load test wrote, with "insert" or through an HTTP API."""

from __future__ import annotations

import contextlib
import datetime as dt
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import psycopg

from labkit._internal.number_formatting import format_quantity
from labkit._internal.progress import log
from labkit.clusters import sql, subscriptions, timeline_history
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.errors import BadInput, ClusterError
from labkit.ha.failover import readback
from labkit.kit import key_lookup, reissued_keys, rows_in_transit
from labkit.kit.measuring import notebook_runs
from labkit.results import client_write_log, key_log, stored_audits
from labkit.results.checkers.audit import Keys, audit_writes
from labkit.results.run_selection import RunReference, open_run
from labkit.results.schema.events import InsertWorkloadTarget, KeyedWritesTarget
from labkit.results.store import Run

_UNDO_WARNING = (
    "a failover was undone after this load began, which brought any lost rows back and discarded later ones, "
    "so this audit does not show what the failover lost"
)


@dataclass(frozen=True, eq=False)
class RowAudit:
    """The result of looking up a load's rows on one node. It is true if the audit passed.

    Attributes:
        node: the node's name.
        acknowledged: rows whose commit the server, or the HTTP API, reported.
        lost: acknowledged rows that are not on the node.
        unknown: rows whose outcome the writer never learned, usually because the connection broke. With a request's
            `key` these rows have no known key, so they are in neither `unknown_keys` nor `recovered`.
        recovered: rows with an unknown outcome that are on the node.
        acknowledged_keys, lost_keys, unknown_keys, recovered_keys: the keys of those rows, as sorted arrays.
        passed: whether some rows were acknowledged, no row is lost, duplicated or unexpected, and there is no warning.
        reason: why the audit passed or failed.
        warnings: why `lost` cannot be trusted, for example because a new primary may have issued a lost id again.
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

    def __bool__(self) -> bool:
        return self.passed

    def __str__(self) -> str:
        unknown = f"; the outcome of {self.unknown:,} was unknown" if self.unknown else ""
        if len(self.unknown_keys):
            unknown += f", and {self.recovered:,} of these are present"
        rows = format_quantity(self.acknowledged, "acknowledged row")
        warnings = "".join(f" Warning: {warning}." for warning in self.warnings)
        return f"{self.node} lacks {self.lost:,} of {rows}{unknown}.{warnings}"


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
    target = next(iter(run.events_of(InsertWorkloadTarget)), None) or next(iter(run.events_of(KeyedWritesTarget)), None)
    problems = (
        [] if isinstance(node, Node) else [f"on: {on!r:.60} is not a node; use one such as `cluster.node('pg2')`"]
    )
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
    with node.session() as connection:
        if not _belongs_to_cluster(node, connection, target.system_identifier):
            raise BadInput(f"on: {node.name} does not belong to the cluster that {run.id} has written to")
        lag_warning = rows_in_transit.wait_for_arrival(node, connection)
        rows_in_transit.wait_for_replay(node, connection)
        history = _read_history(connection)
        if isinstance(target, KeyedWritesTarget):
            key_column = key_lookup.find_key_column(connection, str(table), str(column))
            request, column = request or target.requests[0], key_column.name
            result, rows_verified, is_misleading = _audit_http_writes(
                run, target, request, node, connection, key_column
            )
        else:
            result, rows_verified, is_misleading = _audit_inserts(run, target, node, connection), True, False
        role = _read_audited_role(run, node, connection, is_behind=bool(lag_warning))
    if result.lost and lag_warning:
        result = replace(result, reason=f"{result.reason}; {lag_warning}", warnings=(*result.warnings, lag_warning))
    if node._read_undo_time() > dt.datetime.fromisoformat(run.record.epoch.utc).timestamp():
        role = "restored node"
        warnings = (*result.warnings, _UNDO_WARNING)
        result = replace(result, passed=False, reason=f"{result.reason}; {_UNDO_WARNING}", warnings=warnings)
    for warning in result.warnings:  # A program that reads only the counts must not miss these.
        log.warning("%s: %s", run.id, warning)
    has_several_requests = isinstance(target, KeyedWritesTarget) and len(target.requests) > 1
    # The other warnings mean that more rows may be lost than were counted, so they leave a loss proven.
    is_misleading = is_misleading or bool(lag_warning) or role == "restored node"
    stored = _build_stored_audit(result, role, str(request) if has_several_requests else "", is_misleading)
    if history:
        fork = history.forks.get(history.timeline)
        stored = stored.with_changes(timeline=history.timeline, fork_lsn=fork.lsn if fork else None)
    try:
        stored_audits.save_audit(run.path, stored.with_changes(column=column or "", rows_verified=rows_verified))
    except OSError as error:
        log.warning("%s: the audit cannot be stored (%s), so the report will not show it", run.id, error.strerror)
    notebook_runs.record_after_cell(run)
    return result


def _read_history(connection: sql.Connection) -> timeline_history.TimelineHistory | None:
    """Read the timeline history. A role that is no superuser gets only the timeline ID, and None on a replica."""
    with contextlib.suppress(psycopg.errors.InsufficientPrivilege):
        return timeline_history.read_server_history(connection)
    if sql.read_role(connection) == "replica":
        return None
    return timeline_history.TimelineHistory(sql.read_primary_timeline(connection), {})


def _read_audited_role(
    run: Run, node: Node, connection: sql.Connection, *, is_behind: bool
) -> stored_audits.AuditedRole:
    """Compare the node's role and WAL position with those of the other nodes, and with its role before the load."""
    old_primaries = {other.name for other in run.record.nodes if other.role == "primary" and not other.is_standalone}
    has_other_primary = rows_in_transit.find_live_primary(node) is not None
    position = sql.read_wal_position(connection)
    if (node.is_standalone and has_other_primary) or subscriptions.subscribes_to_cluster(node, connection):
        return "standalone node"
    if has_other_primary and rows_in_transit.is_receiving_wal(node, connection):
        return "lagging replica" if is_behind else "streaming replica"
    if node.name in old_primaries:
        return "old primary" if has_other_primary or position.role == "replica" else "original primary"
    if position.role == "primary":
        return "promoted node"
    if has_other_primary:
        return "disconnected replica"
    for other in node.cluster_nodes:
        if other.name not in (node.name, *old_primaries) and not other.is_standalone and not other.is_frozen():
            with contextlib.suppress(ClusterError), other.own_session(connect_timeout=2) as session:
                if timeline_history.is_fresher(session, connection):
                    return "lagging replica"
    return "freshest replica"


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
        remarks=result.warnings or (() if result.passed or result.lost else (result.reason,)),
    )


def _belongs_to_cluster(node: Node, connection: sql.Connection, system_identifier: object) -> bool:
    """Return whether `node` is a member, a copy or a subscriber of the cluster that the run has written to."""
    if not subscriptions.subscribes_to_cluster(node, connection):
        return sql.read_system_identifier(connection) == system_identifier
    if (primary := rows_in_transit.find_live_primary(node)) is None:
        return True  # Only the publisher knows its system identifier.
    with primary.own_session() as publisher:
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
) -> tuple[RowAudit, bool, bool]:
    """Look up the keys in the run's key log.

    Also return whether the rows with those keys are the acknowledged ones, and whether the column may be the wrong one.
    """
    writes = [write for write in key_log.read_logged_writes(run.path) if write.request == request]
    successes = [write for write in writes if write.outcome == "ok"]
    acknowledged = Counter(write.key for write in successes if write.key is not None)
    unknown_keys = [write.key for write in writes if write.outcome == "unknown" and write.key is not None]
    rows = key_lookup.look_up_keys(connection, column, [*acknowledged, *unknown_keys])
    lost = [key for key in acknowledged if key not in rows]
    warnings, check, may_be_wrong_column = [], reissued_keys.RowCheck(False, []), False
    if without_key := len(successes) - acknowledged.total():
        responses = format_quantity(without_key, "successful response")
        warnings.append(f"{responses} had no key, so those writes were not looked up and count as unknown")
    if acknowledged and len(lost) == len(acknowledged) and not _had_keys_before(run, request, column):
        has_one_source = reissued_keys.were_sent_to_first_primary(run, target, successes)
        if may_be_wrong_column := not (has_one_source and _has_missed_load(target, connection, column)):
            advice = reissued_keys.WRONG_COLUMN_ADVICE
            warnings.append(f"{column.name} has none of the keys, such as {lost[0]!r}; {advice}")
    if duplicated := [key for key, found in rows.items() if found.rows > max(1, acknowledged[key])]:
        keys = format_quantity(len(duplicated), "key")
        warnings.append(f"{column.name} has {keys} in several rows, such as {duplicated[0]!r}")
    repeated = [key for key, count in acknowledged.items() if count > 1]
    if request in target.response_keys and not reissued_keys.are_uuids(acknowledged):
        check = reissued_keys.check_rows(run, target, node, connection, column, successes, rows)
        warnings += check.warnings
        if check.may_be_reissued:  # If two writes were given one id, only one of them can have the row.
            for key in repeated:
                lost += [key] * (acknowledged[key] - (rows[key].rows if key in rows else 1))
    if repeated:
        keys = format_quantity(len(repeated), "key was", "keys were")
        warnings.append(f"{keys} acknowledged more than once, such as {repeated[0]!r}")

    def sort_keys(keys: Iterable[str]) -> Any:
        return np.sort(
            np.array([int(key) for key in keys], np.int64) if column.is_integer else np.array([*keys], object)
        )

    recovered = [key for key in unknown_keys if key in rows]
    findings = [f"{len(lost):,} lost", *warnings] if lost else warnings
    if not acknowledged:
        findings = [*findings, "no row was acknowledged, so none could be lost"]
    reason = "; ".join(findings) or f"{column.name} has every acknowledged row"
    unknown = without_key + sum(write.outcome == "unknown" for write in writes)
    counts = (acknowledged.total(), len(lost), unknown, len(recovered))
    key_arrays = (sort_keys(acknowledged.elements()), sort_keys(lost), sort_keys(unknown_keys), sort_keys(recovered))
    result = RowAudit(node.name, *counts, not findings, reason, *key_arrays, warnings=tuple(warnings))
    return result, not check.warnings, may_be_wrong_column or check.has_older_rows
