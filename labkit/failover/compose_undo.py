"""`stack.undo_failover()`: make the old primary the primary again, and refill the other nodes from it.

Every step can be repeated, and the progress is on disk, so a second call completes an undo that was killed.
"""

import contextlib
import re
from collections.abc import Iterator, Sequence
from typing import Any

import psycopg
from psycopg.conninfo import conninfo_to_dict

from labkit._internal.notices import log, log_notice
from labkit._internal.number_formatting import format_quantity, join_with_and
from labkit._internal.remedies import make_text_remedy
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node, query_role_or_none
from labkit.clusters.providers.compose import checks, entrypoints, replication, replication_access
from labkit.clusters.providers.compose.base_backup import BaseBackup
from labkit.clusters.providers.compose.project import list_host_names
from labkit.clusters.providers.compose.records import FailoverRecord, StackRecords
from labkit.clusters.providers.compose.replication import get_control
from labkit.clusters.replication import disconnection
from labkit.clusters.replication.replication_password import explain_password_on_timeout
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError, Declined, LabkitError
from labkit.failover import progress_journal
from labkit.failover.undo_scope import UndoScope

_SLOT = "labkit_undo"
_NOT_EMPTY = "exists but is not empty"
_SLOT_EXISTS = re.compile(r'replication slot "(\w+)" already exists')
# An entrypoint may need an empty directory, and then its slot dropped.
_MAX_STARTS = 3


class FailoverUndo:
    """One undo. The cluster must include the nodes that have lost their data since the failover."""

    def __init__(self, cluster: Cluster, record: FailoverRecord, deadline_s: float) -> None:
        self._cluster, self._record, self._deadline_s = cluster, record, deadline_s
        self._old = cluster.node(record.old)
        self._kept: list[Node] = []
        self._records, self._backup = StackRecords.of(get_control(self._old)), BaseBackup(get_control(self._old))
        self._first_xid: int | None = None

    @property
    def _replicas(self) -> list[Node]:
        return [node for node in self._cluster.nodes if node is not self._old and node not in self._kept]

    @property
    def _pending(self) -> list[Node]:
        return [node for node in self._replicas if node.name not in self._record.restored]

    def run(self) -> Node:
        """Execute the undo, and return the primary. Raises Declined, ClusterError and WaitTimeout."""
        with progress_journal.hold_failover_lock(self._cluster):
            log.info("%s", self.check())
            self._backup.remove()
            try:
                self._backup.check_is_possible([get_control(node) for node in self._pending])
                with self._handle_failure():
                    self._start_old_primary()
                    self._refill_replicas()
                    self._wait_for_streaming()
                    self._remove_added_hba_lines()
            finally:
                self._backup.remove()
            self._finish()
        return self._old

    def check(self) -> str:
        """Say what the undo would discard, without changing a node. Raises Declined if the undo cannot work."""
        scope = self._check_scope()
        self._check_nodes()
        return scope.describe()

    def _check_scope(self) -> UndoScope:
        """Raise Declined unless the undo discards only the writes since one promotion."""
        scope = UndoScope(self._cluster.nodes, self._record)
        if scope.contradictions:
            if self._record.connection:  # an interrupted undo that cannot be completed must not block failovers
                self._record.connection = {}
                self._records.write_failover(self._record)
                self._backup.remove()
            raise describe_refusal(scope.contradictions)
        self._kept = scope.kept
        return scope

    def _check_nodes(self) -> None:
        """Raise Declined with every reason why the undo cannot work, or could harm the old primary's data."""
        old = get_control(self._old)
        problems = [
            f"{node.name} would remain as a second primary; call `.node({node.name!r}).stop()`"
            for node in self._cluster.nodes
            if node not in (self._old, *self._pending) and query_role_or_none(node) == "primary"
        ]
        problems += self._find_stale_clone_sources()
        if query_role_or_none(self._old) != "primary" and (hazard := old.find_hazard_to_primary()):
            problems.append(f"{old.name}: {hazard}; {hazard.describe_edit()}")
        for control in map(get_control, (self._old, *self._pending)):
            problems += map(str, checks.find_storage_problems(control))
            if control is not old and f"{old.locate_data()}/".startswith(f"{control.locate_data()}/"):
                problems.append(f"the data directory of {control.name} holds that of {old.name}")
            if control.container().attrs["HostConfig"].get("AutoRemove"):
                problems.append(f"{control.name} was started with --rm, so it cannot be restarted")
            if control.name not in self._record.nodes:
                problems.append(f"{control.name} was added after the failover; remove its container first")
        if problems:
            raise Declined(describe_refusal(problems).reason)

    def _find_stale_clone_sources(self) -> list[str]:
        """Return a problem for each replica whose entrypoint may copy a node that the undo does not restore."""
        problems = []
        kept_hosts = {host for node in self._kept for host in list_host_names(get_control(node).container())}
        for control in map(get_control, self._pending):
            names_kept_node = kept_hosts and kept_hosts & entrypoints.list_mentioned_hosts(control.container())
            if names_kept_node and (hazard := control.find_start_hazard()) and hazard.may_change_data:
                problems.append(f"{control.name} may copy an earlier primary: {hazard}; {hazard.describe_edit()}")
        return problems

    @contextlib.contextmanager
    def _handle_failure(self) -> Iterator[None]:
        """Mark the undo as begun. After an error or an interrupt, roll it back unless data has been replaced."""
        was_serving = not self._record.connection and query_role_or_none(self._old) == "primary"
        login = conninfo_to_dict(self._old.conninfo()) | {"version": self._cluster.version}
        self._record.connection = {key: str(login.get(key, "")) for key in ("user", "password", "dbname", "version")}
        self._records.write_failover(self._record)
        try:
            yield
        except BaseException as error:
            outcome = f"the undo is unfinished, and {checks.UNDO_CALL} continues it"
            if not self._record.is_replacing:
                with contextlib.suppress(LabkitError):
                    outcome = self._roll_back(fence=not was_serving)
            if isinstance(error, ClusterError):
                error.reason += f"; {outcome}"
            else:
                error.add_note(outcome)
            raise

    def _start_old_primary(self) -> None:
        # Pause the others: they must accept no writes, and their entrypoints may not survive a restart.
        for control in map(get_control, self._pending):
            if control.running():
                control.pause()
            elif control.container().status == "restarting":
                control.kill()
        control = get_control(self._old)
        log.info("starting %s as the primary", control.name)
        if control.has_standby_signal():
            if control.running():
                control.stop()
            control.remove_file("standby.signal")
        control.start()
        self._old._wait_ready(self._deadline_s)
        with self._old._own_session() as connection:
            identifier = int(sql.read_system_identifier(connection)) % 2**64
            if sql.read_role(connection) != "primary" or identifier != control.server.system_identifier:
                reason = "it has not started as the primary of this cluster"
                raise ClusterError(reason, node=control.name, log_tail=control.log_tail())
            self._first_xid = int(
                sql.fetch_row(connection, "SELECT split_part(next_xid, ':', 2) FROM pg_control_checkpoint()")[0]
            )
            # If no slot is free, the replicas' own slots keep the WAL.
            with contextlib.suppress(psycopg.errors.ConfigurationLimitExceeded):
                if sql.read_settings_fast(connection, ["max_replication_slots"])["max_replication_slots"] != "0":
                    sql.create_slot(connection, _SLOT)

    def _take_backup(self) -> None:
        """Take one base backup for all replicas: with a replica's login, or else with labkit's, over loopback."""
        old, attempts = get_control(self._old), []
        for control in map(get_control, self._pending):
            keywords: dict[str, Any] = {}
            with contextlib.suppress(ClusterError, psycopg.ProgrammingError):
                saved = self._record.nodes[control.name].primary_conninfo
                keywords = conninfo_to_dict(control.read_setting("primary_conninfo") if saved is None else saved)
            if keywords:
                keywords.pop("hostaddr", None)
                attempts.append(
                    (control if control.running() else old, keywords | replication.find_upstream_address(self._old))
                )
        login = {key: self._record.connection[key] for key in ("user", "password")}
        errors = []
        log.info("taking a base backup of %s", old.name)
        for client, keywords in (*attempts, (old, {**login, "host": "127.0.0.1", "port": old.server.port})):
            try:
                self._backup.take(client, keywords)
            except ClusterError as error:
                errors.append(error)
            else:
                return
        raise errors[0]

    def _get_auto_conf(self, name: str) -> bytes:
        return self._record.nodes[name].auto_conf.encode("latin-1")

    def _refill_replicas(self) -> None:
        if self._pending:
            self._take_backup()
        self._record.is_replacing = True
        self._records.write_failover(self._record)
        self._records.write_undo_time()
        for node in self._pending:  # one at a time, so that each gets its address back
            log.info("refilling %s", node.name)
            _kill(node)
            self._backup.refill(get_control(node), self._get_auto_conf(node.name))
            self._start_replica(node)
            self._record.restored.append(node.name)
            self._records.write_failover(self._record)

    def _start_replica(self, node: Node) -> None:
        """Start a refilled replica. If its entrypoint takes a base backup of its own, clear the way for that."""
        control = get_control(node)
        for _ in range(_MAX_STARTS):
            role, output = self._try_start(node)
            if role == "replica":
                return
            _kill(node)
            if role is None and (slots := _SLOT_EXISTS.findall(output)):
                with self._old._own_session() as connection:
                    sql.drop_slot(connection, slots[-1])
            elif role is None and _NOT_EMPTY in output:
                self._backup.empty(control)
            else:
                break
        raise ClusterError(
            "its entrypoint has not started it as a replica", node=node.name, log_tail=control.log_tail()
        )

    def _try_start(self, node: Node) -> tuple[sql.Role | None, str]:
        """Start a container, and wait until its server responds or its entrypoint fails. Return the role and output."""
        control = get_control(node)
        stopped_s = max(1.0, control.read_exit_time())  # a container that never ran has the year 1
        control.start()

        def read_outcome() -> tuple[sql.Role | None, str] | None:
            role, is_running, output = query_role_or_none(node), control.running(), ""
            with contextlib.suppress(ClusterError):  # the logging driver may keep no log
                output = "\n".join(line for _, line in control.read_timestamped_log(200, stopped_s))
            # After a single complaint, the entrypoint may still go on to start the server.
            keeps_failing = max(output.count(_NOT_EMPTY), len(_SLOT_EXISTS.findall(output))) > 1
            return (role, output) if role or keeps_failing or not is_running else None

        return wait_until(read_outcome, self._deadline_s, "the replica to start", node, interval_s=0.2)

    def _wait_for_streaming(self) -> None:
        """Wait until every replica streams, from its upstream of before the failover, and has the primary's WAL."""
        with self._old._own_session() as connection:
            target = sql.read_wal_position(connection).flushed or 0
        for node in self._replicas:
            node.control.start()  # it may have been stopped since an earlier call restored it
            node._wait_ready(self._deadline_s)
            node.reconnect()
            settings = node.settings(["primary_conninfo", "primary_slot_name"])
            upstream = replication.find_upstream(node, settings["primary_conninfo"]) or self._old
            if upstream in self._kept or not settings["primary_conninfo"]:  # it was rebuilt after the failover
                node.repoint(self._old, self._deadline_s)
            elif settings["primary_slot_name"]:  # a base backup has no slots, so a refilled upstream lacks this one
                with upstream._own_session() as connection:
                    sql.create_slot(connection, settings["primary_slot_name"])
        for node in self._replicas:

            def has_caught_up(node: Node = node) -> bool:
                with node._own_session() as connection:
                    is_streaming = sql.read_upstream_address(connection) is not None
                    return is_streaming and sql.read_wal_position(connection).highest_lsn >= target

            with explain_password_on_timeout(node, self._old):
                wait_until(has_caught_up, self._deadline_s, "WAL streaming", node, interval_s=0.1)

    def _remove_added_hba_lines(self) -> None:
        for node in self._replicas:
            if added := self._record.added_hba_lines.get(node.name):
                replication_access.remove_added_lines(get_control(node), added)
                node.reload()

    def _finish(self) -> None:
        with self._old._own_session() as connection:
            for slot in sql.list_physical_slots(connection):
                if slot == _SLOT or slot.startswith(disconnection.HELD_SLOT_PREFIX):
                    sql.drop_slot(connection, slot)
        nodes = [self._old, *self._replicas]
        replication.read_standby_names(nodes)
        progress_journal.remove_failover_progress(self._cluster)
        for node in nodes:
            progress_journal.remove_rejoin_state(self._cluster, node.name)
            before, now = self._record.nodes[node.name].addresses, get_control(node).list_ip_addresses()
            if before and set(before) != set(now):
                change = f"{node.name} has moved from {join_with_and(before)} to {join_with_and(now)}"
                log_notice("%s; restart any proxy that keeps the old address, as HAProxy does", change)
        for node in self._kept:
            advice = replication.REBUILD_ADVICE.format(node=node.name)
            log_notice("%s is unchanged, because it may have rows that no other node has; %s", node.name, advice)
        self._records.remove_failover()

    def _roll_back(self, *, fence: bool) -> str:
        """Fence the old primary again, resume the others, and describe the result."""
        control, writes = get_control(self._old), ""
        if self._first_xid is not None:
            writes = f"; any rows that clients wrote meanwhile are only on {control.name}"
            with contextlib.suppress(ClusterError), self._old._own_session() as connection:
                sql.drop_slot(connection, _SLOT)
                # A checkpoint also counts the transactions that still wait for a synchronous replica.
                connection.execute("CHECKPOINT")
                (xid,) = sql.fetch_row(connection, "SELECT split_part(next_xid, ':', 2) FROM pg_control_checkpoint()")
                if count := (int(xid) - self._first_xid) % 2**32:
                    writes += f" ({format_quantity(count, 'write transaction')})"
        if fence:
            control.write_file("standby.signal", "")
            _kill(self._old)
        for node in self._pending:
            if node.control.running():
                node.control.resume()
        self._record.connection = {}
        self._records.write_failover(self._record)
        return f"the undo was rolled back, and no data was replaced{writes}"


def describe_refusal(problems: Sequence[str]) -> Declined:
    """Return, without raising it, the error for a failover that cannot be undone."""
    advice = replication.REBUILD_ADVICE.format(node="each node that does not follow it")
    reason = "the failover cannot be undone:" + "".join(f"\n  - {problem}" for problem in problems)
    return Declined(reason, remedy=make_text_remedy(f"keep the primary that has your rows, and {advice}"))


def _kill(node: Node) -> None:
    control = get_control(node)
    try:
        control.kill()
    except ClusterError:
        if control.container().status not in ("exited", "created"):
            raise
