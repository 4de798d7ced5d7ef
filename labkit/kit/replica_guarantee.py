"""Checks whether synchronous replication guarantees that an audited node has every commit that waited for a replica.

If such a node lacks an acknowledged row, the backend has acknowledged it without that wait.
"""

import datetime as dt

import psycopg

from labkit._internal.sync_replication_setting import REMOTE_LEVELS
from labkit.clusters import sql
from labkit.clusters.node import Node
from labkit.clusters.replication import timeline_history
from labkit.errors import ClusterError
from labkit.results.schema.events import UserOperation
from labkit.results.store import Run

_SETTINGS = ("synchronous_standby_names", "synchronous_commit")
# A replica that has restarted may have been rewound, and one that holds back its replay hides a divergence.
_SHOWS_ITS_WAL_SQL = """
SELECT now() - pg_postmaster_start_time() > %s AND current_setting('recovery_min_apply_delay') = '0'
       AND CASE WHEN pg_is_in_recovery() THEN NOT pg_is_wal_replay_paused() ELSE false END"""


def was_synchronous_throughout(run: Run, primary: str) -> bool:
    """Return whether the primary's settings made commits wait for a replica, and did not change during the load."""
    settings = next((node.settings for node in run.record.nodes if node.name == primary), {})
    names, level = map(settings.get, _SETTINGS)
    if not names or level not in REMOTE_LEVELS:
        return False
    if any(change.node == primary and change.name in _SETTINGS for change in run.record.setting_changes):
        return False
    return not any(map(_changes_synchronous_replication, run._events_of(UserOperation)))


def _changes_synchronous_replication(operation: UserOperation) -> bool:
    """Return whether an operation changes the settings, or the primary whose settings apply."""
    return operation.verb in ("synchronous", "switchover") or any(name in operation.arguments for name in _SETTINGS)


def is_proven_freshest(run: Run, primary: str, node: Node, connection: sql.Connection) -> bool:
    """Return whether every other replica of the load responds, and none has WAL of `primary` that `node` lacks."""
    names = {each.name for each in run.record.nodes} - {primary, node.name}
    others = [other for other in node._cluster_nodes if other.name in names]
    if len(others) < len(names) or any(other.is_frozen() for other in others):
        return False
    load_age = dt.datetime.now(dt.UTC) - dt.datetime.fromisoformat(run.record.epoch.utc)
    try:
        return all(_has_no_further_wal(other, connection, load_age) for other in others)
    except ClusterError, psycopg.Error:
        return False


def _has_no_further_wal(replica: Node, audited: sql.Connection, load_age: dt.timedelta) -> bool:
    with replica._own_session(connect_timeout=2) as session:
        if not sql.fetch_row(session, _SHOWS_ITS_WAL_SQL, [load_age])[0]:
            return False
        if sql.read_role(audited) == "replica":
            return not timeline_history.is_fresher(session, audited)
        can_read_history = session.info.parameter_status("is_superuser") == "on"
        return can_read_history and not timeline_history.has_diverged(session, audited)
