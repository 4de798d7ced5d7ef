"""Diagnosis of waits that would never end: commits that lack a synchronous replica, and replicas that lag behind."""

from collections.abc import Sequence

from labkit._internal.number_formatting import format_quantity, join_with_and
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit._internal.sync_replication_setting import ASYNC, list_standby_names
from labkit.clusters import sql
from labkit.clusters.node import Node
from labkit.clusters.replication import sync_replication
from labkit.clusters.waiting import becomes_true_within
from labkit.errors import BadInput, ClusterError, Declined

GRACE_PERIOD_S = 2.0
"""How long to wait for a replica to connect or catch up before looking for a cause. A healthy one needs less time."""
MAX_AWAITED_DELAY_S = 5.0
"""The longest recovery_min_apply_delay that labkit waits out after it has loaded data."""
_REPLICA_STATUS_QUERY = """
SELECT pg_is_wal_replay_paused(),
       EXISTS (SELECT FROM pg_stat_wal_receiver WHERE coalesce(status = 'streaming', true)), -- NULL if unprivileged
       (SELECT setting::float8 / 1000 FROM pg_settings WHERE name = 'recovery_min_apply_delay'),
       coalesce(extract(epoch FROM now() - pg_last_xact_replay_timestamp())::float8, 0)"""


def check_enough_sync_replicas(primary: Node, deadline_s: float = GRACE_PERIOD_S) -> None:
    """Raise Declined if commits would hang, because too few synchronous replicas connect by the deadline."""
    with primary._own_session() as connection:
        needed = sync_replication.read_sync_setting(connection).guaranteed_replicas

        def count_standbys() -> int:  # assume that a replica is synchronous if this user cannot see its sync_state
            return sum(row["sync_state"] != ASYNC for row in sql.read_pg_stat_replication(connection))

        if becomes_true_within(lambda: not needed or count_standbys() >= needed, deadline_s):
            return
        (names,) = sql.read_settings(connection, ["synchronous_standby_names"]).values()
        connected = sorted({row["application_name"] for row in sql.read_pg_stat_replication(connection)})
        reason = (
            f"commits hang: each commit waits for {format_quantity(needed, 'replica')} "
            f"(synchronous_standby_names = '{names}'), "
            f"and the primary has {count_standbys() or 'none'} of them; {_describe_connected_replicas(connected)}"
        )
        raise Declined(reason, remedy=_suggest_remedies(names, connected))


def diagnose_waiting_commits(primary: Node, deadline_s: float = GRACE_PERIOD_S) -> Declined | None:
    """Return the error of `check_enough_sync_replicas`; None if commits would not hang, or if that is unknown."""
    try:
        check_enough_sync_replicas(primary, deadline_s)
    except Declined as error:
        return error
    except BadInput, ClusterError:
        return None
    return None


def _quote_names(names: Sequence[str]) -> list[str]:
    return ['"{}"'.format(name.replace('"', '""')) for name in names]


def _describe_connected_replicas(connected: Sequence[str]) -> str:
    if not connected:
        return "no replica is connected"
    return f"the connected replicas have the application_name {join_with_and(_quote_names(connected))}"


def _suggest_remedies(standby_names: str, connected: Sequence[str]) -> list[Remedy]:
    """Return the fixes for hanging commits. The setting comes first if it omits a connected replica."""
    reconnect = make_text_remedy("start, resume or reconnect the replicas that do not stream")
    listed = {name.lower() for name in list_standby_names(standby_names)}  # PostgreSQL ignores their case
    if "*" in listed or listed.issuperset(map(str.lower, connected)):
        return [reconnect, make_text_remedy("change synchronous_standby_names")]
    names = ", ".join(_quote_names(connected))
    return [make_text_remedy(f"list {names} in synchronous_standby_names and reload the configuration"), reconnect]


def read_apply_delay_s(connection: sql.Connection) -> float:
    """Return the server's recovery_min_apply_delay, in seconds."""
    query = "SELECT setting::float8 / 1000 FROM pg_settings WHERE name = 'recovery_min_apply_delay'"
    ((delay_s,),) = connection.execute(query)
    return float(delay_s)


def describe_apply_delay(delay_s: float) -> str:
    return f"the replica replays changes {delay_s:,.10g} s late (recovery_min_apply_delay)"


def _wait_for_replay(connection: sql.Connection, target: int, deadline_s: float) -> bool:
    """Wait up to `deadline_s` for a replica to replay up to LSN `target`. Return whether it did."""
    return becomes_true_within(lambda: _read_replay_lsn(connection) >= target, deadline_s)


def explain_replica_lag(
    connection: sql.Connection, target: int, deadline_s: float, max_age_s: float | None = None
) -> str:
    """Return why a replica will not reach LSN `target` within `deadline_s`, such as "its WAL replay is paused".

    Return "" if the replica catches up within GRACE_PERIOD_S, or if no reason is found. With `max_age_s`, also report a
    replica whose last replayed transaction is older than that many seconds.
    """
    lsn_before = _read_replay_lsn(connection)
    if _wait_for_replay(connection, target, min(GRACE_PERIOD_S, deadline_s)):
        return ""
    ((paused, is_streaming, delay_s, age_s),) = connection.execute(_REPLICA_STATUS_QUERY)
    if paused:
        return "its WAL replay is paused"
    if delay_s >= deadline_s > 0:
        return describe_apply_delay(delay_s)
    if not is_streaming and _read_replay_lsn(connection) == lsn_before:
        return "it does not stream, and its replay is stalled"
    if max_age_s is not None and age_s > max_age_s:
        return f"the replica is behind: the last transaction that it has replayed is {age_s:,.0f} s old"
    return ""


def _read_replay_lsn(connection: sql.Connection) -> int:
    return sql.read_wal_position(connection).replayed or 0
