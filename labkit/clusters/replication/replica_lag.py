"""The current lag of a node that sends the primary no feedback: a cascaded replica, or one that is partitioned or down.

For an unresponsive replica pg_stat_replication.replay_lag keeps its last value, until wal_sender_timeout ends the row.
"""

import contextlib
import re
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from labkit._internal.lsn import parse_lsn
from labkit.clusters import sql
from labkit.clusters.capabilities import SupportsOfflineFileAccess
from labkit.clusters.logs import server_log
from labkit.clusters.node import Node
from labkit.clusters.replication import timeline_history, wal
from labkit.errors import ClusterError

_RECENT_FEEDBACK_S = 0.2  # A replica that receives WAL reports its position at once.
_OVERDUE_FEEDBACK_S = 11.0  # An idle replica reports every wal_receiver_status_interval, by default 10 s.
_TRANSACTION_END = re.compile(r"desc: (?:COMMIT|ABORT)\D*(?:\d+: )?\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d+ UTC")
_FEEDBACK_QUERY = """
SELECT replay_lsn::text, extract(epoch FROM clock_timestamp() - reply_time)::float8
FROM pg_stat_replication WHERE (application_name = %s OR host(client_addr) = ANY(%s)) AND replay_lsn IS NOT NULL"""
_REPLAY_QUERY = """
SELECT pg_last_wal_replay_lsn()::text, CASE WHEN NOT EXISTS (SELECT FROM pg_stat_wal_receiver)
       THEN extract(epoch FROM clock_timestamp() - pg_last_xact_replay_timestamp())::float8 END
WHERE pg_is_in_recovery()"""
_SLOT_QUERY = "SELECT restart_lsn::text FROM pg_replication_slots WHERE slot_name = %s AND restart_lsn IS NOT NULL"
_WAL_END_QUERY = """
SELECT pg_current_wal_flush_lsn()::text, left(pg_walfile_name(pg_current_wal_lsn()), 8), setting::int,
       extract(epoch FROM clock_timestamp())::float8
FROM pg_settings WHERE name = 'wal_segment_size'"""


def match_replication_rows(nodes: Collection[Node], rows: Iterable[dict[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return each node's row of pg_stat_replication, matched by client_addr if possible, or else by application_name.

    Rows of other clients are skipped. If a node has several rows, the last one counts.
    """
    addresses = {node.name: node._list_client_addresses() for node in nodes}
    matched: dict[str, dict[str, Any]] = {}
    for row in rows:
        senders = [node for node in nodes if row["client_addr"] in addresses[node.name]]
        if len(senders) != 1:
            senders = [node for node in senders or nodes if node._application_name == row["application_name"]]
        matched |= {node.name: row for node in senders}
    return matched


def is_following(row: Mapping[str, Any] | None) -> bool:
    """Return whether a row of pg_stat_replication shows a streaming replica that has replayed only WAL sent to it."""
    if row is None or row["state"] != "streaming" or not row["replay_lsn"] or not row["sent_lsn"]:
        return False
    return parse_lsn(row["replay_lsn"]) <= parse_lsn(row["sent_lsn"])


def find_diverged_replicas(primary: Node, replicas: Iterable[Node]) -> list[Node]:
    """Return the replicas that have replayed WAL which the primary never had. Skip those that cannot be queried."""
    diverged = []
    for node in replicas:
        with contextlib.suppress(ClusterError), primary._own_session() as source, node._own_session() as connection:
            if timeline_history.has_diverged(connection, source):
                diverged.append(node)
    return diverged


def measure_connected_lag_s(primary: Node, replica: Node, replay_lag_s: float | None) -> float | None:
    """Return the lag in seconds of a replica that pg_stat_replication shows as behind, with this `replay_lag_s`."""
    with primary._own_session() as connection:
        row = connection.execute(
            _FEEDBACK_QUERY, [replica._application_name, replica._list_client_addresses()]
        ).fetchone()
    if row is None or row[1] is None or row[1] < _RECENT_FEEDBACK_S:
        return replay_lag_s
    replay_lsn, feedback_age_s = parse_lsn(row[0]), float(row[1])
    age_s = _read_missing_commit_age_s(primary, replay_lsn)
    if age_s is None and feedback_age_s > _OVERDUE_FEEDBACK_S:
        age_s = feedback_age_s
    return replay_lag_s if age_s is None else max(age_s, replay_lag_s or 0.0)


def measure_disconnected_lag(
    primary: Node, written_lsn: int, replica: Node, responsive: Collection[Node]
) -> tuple[int | None, float | None]:
    """Return the lag in bytes and seconds of a replica that pg_stat_replication does not list; None where unknown.

    The position is the replica's pg_last_wal_replay_lsn() if it is among the `responsive` replicas, and otherwise the
    restart_lsn of its slot, on the primary or on one of them.
    """
    row, last_commit_age_s = None, None
    if replica in responsive:
        with contextlib.suppress(ClusterError), replica._own_session() as connection:
            row = connection.execute(_REPLAY_QUERY).fetchone()
            last_commit_age_s = row[1] if row else None
    for upstream in (primary, *responsive):
        if row is None:
            with contextlib.suppress(ClusterError), upstream._own_session() as connection:
                row = connection.execute(_SLOT_QUERY, [replica.name]).fetchone()
    if row is None or row[0] is None:
        return None, None
    if (lsn := parse_lsn(row[0])) >= written_lsn:
        return 0, 0.0
    age_s = _read_missing_commit_age_s(primary, lsn)
    return written_lsn - lsn, last_commit_age_s if age_s is None else age_s


def measure_lag_at(primary: Node, written_lsn: int, lsn: int, reported_s: float | None) -> tuple[int, float | None]:
    """Return the lag in bytes and seconds of a cascaded replica or a subscriber that has applied WAL up to `lsn`.

    The seconds are the age of the oldest commit that the node lacks, or `reported_s` if that is higher.
    """
    if lsn >= written_lsn:
        return 0, 0.0
    ages_s = [age_s for age_s in (_read_missing_commit_age_s(primary, lsn), reported_s) if age_s is not None]
    return written_lsn - lsn, max(ages_s, default=None)


def read_cascaded_rows(
    nodes: Collection[Node], replicas: Collection[Node], direct: Mapping[str, dict[str, Any]]
) -> dict[str, dict[str, Any]]:
    """Return the row of each node in the pg_stat_replication of one of `replicas`, with its `upstream`.

    `direct` has the primary's rows. A replica measures replay_lag only from itself, so the flush_lag of each link up to
    the primary is added. The sum is None if a link is down or idle.
    """
    rows: dict[str, dict[str, Any]] = {}
    for replica in replicas:
        with contextlib.suppress(ClusterError), replica._own_session() as connection:
            matched = match_replication_rows(nodes, sql.read_pg_stat_replication(connection))
            rows |= {name: row | {"upstream": replica.name} for name, row in matched.items() if name not in direct}

    def add_upstream_lag(row: Mapping[str, Any], lag_s: float | None, depth: int = 0) -> float | None:
        if "upstream" not in row or lag_s is None:
            return lag_s
        link = direct.get(row["upstream"]) or rows.get(row["upstream"])
        if link is None or link["flush_lag_s"] is None or depth > len(rows):
            return None
        return add_upstream_lag(link, lag_s + link["flush_lag_s"], depth + 1)

    return {name: row | {"replay_lag_s": add_upstream_lag(row, row["replay_lag_s"])} for name, row in rows.items()}


def _read_missing_commit_age_s(primary: Node, replay_lsn: int) -> float | None:
    """Return the seconds since the first transaction ended after `replay_lsn`, from pg_waldump on the primary.

    Return 0 if none has ended, and None if the primary's WAL cannot be read, as on an attached server.
    """
    if not isinstance(primary.control, SupportsOfflineFileAccess):
        return None
    with primary._own_session() as connection:
        flushed, timeline, segment_bytes, now_s = connection.execute(_WAL_END_QUERY).fetchall()[0]
    if replay_lsn >= (flushed_lsn := parse_lsn(flushed)):
        return 0.0
    try:
        options = "--rmgr=Transaction", "--limit=10"  # not 1: some of these records do not end a transaction
        records = wal.run_waldump(
            primary.control, segment_bytes, int(timeline, 16), (replay_lsn, flushed_lsn), *options
        )
    except ClusterError:
        return None
    match = _TRANSACTION_END.search(records)
    if match is None or (ended_s := server_log.parse_timestamp(match[0])) is None:
        return None if "desc:" in records else 0.0
    return max(0.0, float(now_s) - ended_s)
