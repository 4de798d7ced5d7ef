"""`Node.disconnect` and `Node.reconnect`: stop a replica's streaming without a restart, and resume it.

A disconnected replica's primary_slot_name has `DISCONNECTED_PREFIX` before its own value. No such slot exists,
so the upstream refuses the replica. Unlike an empty primary_conninfo, this keeps the login, and works if the command
line sets primary_conninfo. The replica's own slot retains its WAL meanwhile. If it uses none, labkit holds one for it.

All state is on the servers, so any process can reconnect a replica.
"""

from __future__ import annotations

import contextlib
import re
import zlib
from collections.abc import Collection, Iterable, Iterator
from typing import TYPE_CHECKING

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit._internal.names import DISCONNECTED_PREFIX
from labkit._internal.notices import log, log_notice
from labkit._internal.remedies import make_text_remedy
from labkit.clusters import sql
from labkit.clusters.capabilities import SupportsOfflineFileAccess
from labkit.clusters.operation_events import announce_operation
from labkit.clusters.replication import timeline_history, topology
from labkit.clusters.replication.replication_password import explain_password_on_timeout
from labkit.clusters.replication.streaming_check import StreamingCheck
from labkit.clusters.waiting import becomes_true_within, wait_until
from labkit.errors import ClusterError, Declined, WaitTimeout

if TYPE_CHECKING:
    from labkit.clusters.node import Node

HELD_SLOT_PREFIX = "labkit_held_"
_SETTING = "primary_slot_name"
_MAX_OWN_SLOT_LENGTH = 63 - len(DISCONNECTED_PREFIX)
_RECEIVER_EXIT_S = 0.5
_CATCHUP_S = 10.0  # twice the default wal_retrieve_retry_interval
_HAS_FREE_SLOT_QUERY = """
SELECT count(*) < current_setting('max_replication_slots')::int FROM pg_replication_slots WHERE slot_name <> %s"""
_IS_REPLAY_STALLED_QUERY = """
SELECT pg_is_wal_replay_paused() OR EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'RecoveryApplyDelay')"""


def format_held_slot_name(replica: str) -> str:
    """Return the name of the slot held for a replica. The checksum distinguishes `db-1` from `DB_1`."""
    return f"{HELD_SLOT_PREFIX}{re.sub('[^a-z0-9]', '_', replica.lower())[:40]}_{zlib.crc32(replica.encode()):08x}"


def disconnect(node: Node, deadline_s: float) -> None:
    """Stop a replica's streaming, or change nothing. See `Node.disconnect`."""
    if not isinstance(node.control, SupportsOfflineFileAccess):
        raise Declined("labkit does not disconnect an attached server", node=node.name)
    with node._own_session() as connection:
        _check_can_disconnect(connection)
        own_slot = read_own_slot(connection)
        holder = None if own_slot else _find_slot_holder(node, connection)
        missing_slot = DISCONNECTED_PREFIX + own_slot
        with contextlib.ExitStack() as operation, contextlib.ExitStack() as on_failure:
            if not has_disconnect_setting(connection):
                operation.enter_context(announce_operation(node, "disconnect", node.name))
                node.configure({_SETTING: missing_slot})  # the first change, because a provider may refuse it
                on_failure.callback(sql.reload_configuration, connection)
                on_failure.callback(_write_slot_setting, connection, own_slot)
            if holder:
                with holder._own_session() as source:
                    sql.create_slot(source, format_held_slot_name(node.name))
            _stop_wal_receiver(node, connection, missing_slot, deadline_s)
            on_failure.pop_all()


def _check_can_disconnect(connection: sql.Connection) -> None:
    if sql.read_role(connection) == "primary":
        raise Declined("a primary cannot be disconnected", remedy=make_text_remedy("disconnect its replicas"))
    if connection.info.parameter_status("is_superuser") != "on":
        raise Declined(f"only a superuser can disconnect a replica, and {connection.info.user} is not one")
    if sql.fetch_row(connection, "SELECT source FROM pg_settings WHERE name = %s", [_SETTING]) == ("command line",):
        remedy = make_text_remedy("move that option to postgresql.conf, and restart the replica")
        raise Declined(f"the replica cannot be disconnected: its command line sets {_SETTING}", remedy=remedy)
    if len(read_own_slot(connection)) > _MAX_OWN_SLOT_LENGTH:
        remedy = make_text_remedy(f"use a slot whose name has at most {_MAX_OWN_SLOT_LENGTH} characters")
        raise Declined(f"the replica cannot be disconnected: its {_SETTING} is too long", remedy=remedy)


def _find_slot_holder(node: Node, connection: sql.Connection) -> Node:
    """Return the upstream of a replica that uses no slot. Raises Declined unless it can hold one."""
    if (upstream := _find_responsive_upstream(node, connection)) is None:
        raise Declined("the replica cannot be disconnected: no upstream responds that could retain its WAL")
    with upstream._own_session() as source:
        if not sql.fetch_row(source, _HAS_FREE_SLOT_QUERY, [format_held_slot_name(node.name)])[0]:
            remedy = make_text_remedy("drop an unused slot, or raise max_replication_slots and restart the server")
            raise Declined(f"no replication slot is free to retain the WAL that {node.name} will need", remedy=remedy)
    return upstream


def _stop_wal_receiver(node: Node, connection: sql.Connection, missing_slot: str, deadline_s: float) -> None:
    def list_receivers() -> list[int]:  # Every few seconds, a short-lived receiver requests the missing slot.
        query = "SELECT pid FROM pg_stat_wal_receiver WHERE slot_name IS DISTINCT FROM %s"
        return [pid for (pid,) in connection.execute(query, [missing_slot])]

    if not becomes_true_within(lambda: not list_receivers(), _RECEIVER_EXIT_S):
        # PostgreSQL restarts the receiver only once replay needs more WAL, and replay may be paused or far behind.
        # pg_terminate_backend() does not signal a WAL receiver.
        for pid in list_receivers():
            connection.execute(f"COPY (SELECT) TO PROGRAM 'read -r _; kill {pid:d} || true'")
        wait_until(lambda: not list_receivers(), deadline_s, "the WAL receiver to stop", node)


def reconnect(node: Node, deadline_s: float) -> None:
    """Undo `disconnect`, and wait for the missed WAL if the upstream responds. See `Node.reconnect`."""
    with node._own_session() as connection:
        if not has_disconnect_setting(connection):
            _finish_reconnect(node, connection, deadline_s)
            return
        if not isinstance(node.control, SupportsOfflineFileAccess):
            raise Declined("labkit does not reconnect an attached server")
        upstream = _find_responsive_upstream(node, connection) if sql.read_role(connection) == "replica" else None
        if upstream and (own_slot := read_own_slot(connection)):
            with upstream._own_session() as source:
                sql.create_slot(source, own_slot)
        with announce_operation(node, "reconnect", node.name):
            restore_slot_setting(connection)
            sql.reload_configuration(connection)
            wait_until(lambda: not has_disconnect_setting(connection), _CATCHUP_S, "the configuration reload", node)
            if upstream:
                _wait_for_missed_wal(node, connection, upstream, deadline_s)
    release_held_slots(node._cluster_nodes, [node])


def _finish_reconnect(node: Node, connection: sql.Connection, deadline_s: float) -> None:
    """Take the steps of `reconnect` that follow the reload, in case an earlier call was interrupted there."""
    is_superuser = connection.info.parameter_status("is_superuser") == "on"
    if not is_superuser or not isinstance(node.control, SupportsOfflineFileAccess):
        return
    before = sql.read_wal_position(connection)
    if before.role == "replica" and (upstream := _find_responsive_upstream(node, connection)):
        # Only a held slot proves that the replica was disconnected. Without one, wait longer only if WAL arrives.
        is_held = format_held_slot_name(node.name) in _list_held_slots(upstream)
        first_wait_s = deadline_s if is_held else min(deadline_s, _CATCHUP_S)
        try:
            _wait_for_missed_wal(node, connection, upstream, first_wait_s)
        except ClusterError as error:
            if is_held:
                raise
            if isinstance(error, WaitTimeout) and sql.read_wal_position(connection).highest_lsn > before.highest_lsn:
                _wait_for_missed_wal(node, connection, upstream, deadline_s - first_wait_s)
            else:
                log.warning("%s is not disconnected, but receives no WAL: %s", node.name, error.reason)
    release_held_slots(node._cluster_nodes, [node])


def _wait_for_missed_wal(node: Node, connection: sql.Connection, upstream: Node, deadline_s: float) -> None:
    with upstream._own_session() as source:
        check, target = StreamingCheck(node.name, connection, source, set()), _read_sendable_lsn(source)

        def is_done() -> bool:
            if problem := check.explain_failure(upstream.name):
                raise ClusterError(problem, node=node.name)
            if sql.read_upstream_address(connection):
                return sql.read_wal_position(connection).highest_lsn >= target
            if is_stalled := bool(sql.fetch_row(connection, _IS_REPLAY_STALLED_QUERY)[0]):
                log.warning("%s streams once it has replayed its backlog: its replay is paused or delayed", node.name)
            return is_stalled

        with explain_password_on_timeout(node, upstream):
            wait_until(is_done, deadline_s, f"WAL streaming from {upstream.name}", node)


def _read_sendable_lsn(source: sql.Connection) -> int:
    position = sql.read_wal_position(source)
    return position.flushed or position.replayed or 0


def find_named_upstream(node: Node, primary_conninfo: str) -> Node | None:
    """Return the other node that a replica's primary_conninfo names, with or without the default port."""
    with_port = make_conninfo("port=5432", **conninfo_to_dict(primary_conninfo))
    return topology.find_upstream(with_port, (other for other in node._cluster_nodes if other.name != node.name))


def _find_responsive_upstream(node: Node, connection: sql.Connection) -> Node | None:
    """Return the node that a replica is configured to stream from; None if it is unresponsive or unknown."""
    if not (conninfo := sql.read_settings(connection, ["primary_conninfo"])["primary_conninfo"]):
        return None
    others = [other for other in node._cluster_nodes if other.name != node.name]
    named = find_named_upstream(node, conninfo)
    # primary_conninfo may name an alias or a proxy. Then look for the replica's slot or its WAL sender.
    slot, roles = read_own_slot(connection) or format_held_slot_name(node.name), {}
    for other in [named] if named else others:
        with contextlib.suppress(ClusterError), _open_session(other) as source:
            clients = {row["client_addr"] for row in sql.read_pg_stat_replication(source)}
            if named or slot in sql.list_physical_slots(source) or clients & {*node._list_client_addresses()}:
                return other
            roles[other] = sql.read_role(source)
    primaries = [other for other, role in roles.items() if role == "primary"]
    return primaries[0] if len(primaries) == 1 and len(roles) == len(others) else None


@contextlib.contextmanager
def _open_session(node: Node) -> Iterator[sql.Connection]:
    if node.is_frozen():
        raise ClusterError("the node is frozen", node=node.name)
    with node._own_session(connect_timeout=2) as connection:
        yield connection


def has_disconnect_setting(connection: sql.Connection) -> bool:
    """Return whether a server's primary_slot_name is the one that `disconnect` sets."""
    return sql.read_settings_fast(connection, [_SETTING])[_SETTING].startswith(DISCONNECTED_PREFIX)


def has_connected_wal_receiver(connection: sql.Connection) -> bool:
    """Return whether a server has a WAL receiver, other than the short-lived ones of a disconnected replica.

    pg_stat_wal_receiver shows each of those as `streaming` until the upstream has refused its slot.
    """
    return sql.has_wal_receiver(connection) and not has_disconnect_setting(connection)


def is_disconnected(node: Node) -> bool:
    """Return whether `node` is a responsive replica that `disconnect` has stopped."""
    with contextlib.suppress(ClusterError), _open_session(node) as connection:
        return has_disconnect_setting(connection) and sql.read_role(connection) == "replica"
    return False


def read_own_slot(connection: sql.Connection) -> str:
    """Return the primary_slot_name that a replica has while it is connected; empty if it uses no slot."""
    return topology.parse_own_slot(sql.read_settings_fast(connection, [_SETTING])[_SETTING])


def restore_slot_setting(connection: sql.Connection) -> None:
    """Restore primary_slot_name if the replica is disconnected. The caller reloads, after any change of upstream."""
    if has_disconnect_setting(connection):
        _write_slot_setting(connection, read_own_slot(connection))


def _write_slot_setting(connection: sql.Connection, slot: str) -> None:
    """Set primary_slot_name, with no entry in postgresql.auto.conf if the other files give that value."""
    query = """
        SELECT setting FROM pg_file_settings WHERE lower(name) = %s AND sourcefile !~ 'postgresql.auto.conf$'
        ORDER BY seqno DESC"""
    (inherited,) = connection.execute(query, [_SETTING]).fetchone() or ("",)
    sql.alter_system(connection, _SETTING, None if slot == inherited else slot)


def release_held_slots(holders: Iterable[Node], replicas: Collection[Node]) -> None:
    """On each responsive holder, drop the slots held for those `replicas` that no longer need the WAL.

    Waits a few seconds for a reconnected replica to fetch the WAL, and warns if its slot has to stay.
    """
    by_slot = {format_held_slot_name(replica.name): replica for replica in replicas}
    for holder in holders:
        for slot in _list_held_slots(holder) if isinstance(holder.control, SupportsOfflineFileAccess) else ():
            if slot in by_slot and not is_disconnected(by_slot[slot]):
                try:
                    _drop_slot_after_catchup(holder, slot, by_slot[slot])
                except ClusterError:
                    log_notice("%s", _describe_held_slot(holder, slot))


def _drop_slot_after_catchup(holder: Node, slot: str, replica: Node) -> None:
    with _open_session(holder) as source, _open_session(replica) as connection:
        replayed = sql.read_wal_position(connection).replayed or 0
        common_end = timeline_history.find_common_wal_end(source, connection)
        if common_end is None or replayed <= common_end:  # or else the replica cannot use the WAL of `holder`
            target = _read_sendable_lsn(source)
            wait_until(lambda: sql.read_wal_position(connection).highest_lsn >= target, _CATCHUP_S, "the missed WAL")
        sql.drop_slot(source, slot)


def _list_held_slots(node: Node) -> list[str]:
    with contextlib.suppress(ClusterError), _open_session(node) as connection:
        return [slot for slot in sql.list_physical_slots(connection) if slot.startswith(HELD_SLOT_PREFIX)]
    return []


def _describe_held_slot(holder: Node, slot: str) -> str:
    call = f""".node({holder.name!r}).sql("SELECT pg_drop_replication_slot('{slot}')")"""
    problem = f"{holder.name} retains WAL for a replica that was disconnected, which can fill its disk"
    return f"{problem}; once that replica has caught up or is gone, `{call}` frees the WAL."


def describe_disconnected(node: Node) -> str:
    problem = f"{node.name} is disconnected, and the WAL retained for it can fill its upstream's disk"
    return f"{problem}; `.node({node.name!r}).reconnect()` reconnects it."


def describe_leftovers(nodes: Collection[Node]) -> list[str]:
    """Return a sentence for each disconnected replica and each forgotten slot, with the call that undoes it.

    Unresponsive nodes are skipped. The queries need no privileges.
    """
    disconnected = [node for node in nodes if is_disconnected(node)]
    needed = {format_held_slot_name(node.name) for node in disconnected}
    slots = [_describe_held_slot(node, slot) for node in nodes for slot in _list_held_slots(node) if slot not in needed]
    return [*map(describe_disconnected, disconnected), *slots]
