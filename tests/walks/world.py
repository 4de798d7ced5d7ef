"""The cluster under test in a walk: its servers, its clients, and the labkit commands run so far."""

import contextlib
import re
import time
from collections.abc import Callable, Collection, Iterator
from functools import partial

import psutil
import psycopg
import pytest
from fixtures.clusters import make_new_servers_cheap, prepare, restart

from labkit._internal import paths
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters import fault_injection, sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.embedded.server import EmbeddedServer
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.sql import Role
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError, LabkitError, WaitTimeout
from labkit.failover import progress_journal
from walks.commands import Commands, Ended, Surprise
from walks.writers import TABLE, Writers

SETTINGS = {
    "fsync": "off",  # walks kill processes, never the machine
    "synchronous_commit": "on",
    "shared_buffers": "16MB",
    "max_connections": "30",
    "wal_level": "logical",
    "wal_keep_size": "32MB",
    "wal_receiver_timeout": "5s",
    "wal_sender_timeout": "5s",
    "min_wal_size": "32MB",
    "max_wal_size": "64MB",
}
MORE = {"max_connections": "50"}
SOON_S = 8.0
SUBSCRIBER = "subscriber"
_LOG = re.compile(r"(?:^ {4}\S.*(?:\n|\Z))+", re.MULTILINE)
"""A server's log as labkit quotes it."""


class World:
    """The state of a walk. `asked` is the last requested synchronous replication setting; `said` is the log."""

    def __init__(self, name: str, cluster: Cluster, commands: Commands, writers: Writers) -> None:
        self.name, self.cluster, self.writers = name, cluster, writers
        self._commands, self._began = commands, time.monotonic()
        self.asked = SyncReplicationSetting("off", 1, "on")
        self.leader: Node = cluster.nodes[0]
        """The last node that was the only primary."""
        self.initial_nodes = len(cluster.nodes)
        self.guaranteed_since: float | None = None
        """The time since which a synchronous subscriber or a replica has had to acknowledge every commit."""
        self.roles: dict[str, Role | None] = {}
        self.following: set[str] = set()
        self.last: Ended | None = None
        """The result of this step's labkit command; None if the step ran none."""
        self.said: list[str] = []
        self._enlarged = self.has_recovery_targets = False
        self._crowd: list[sql.Connection] = []
        self._readers: list[sql.Connection] = []
        self.look()

    # --- queries --------------------------------------------------------------------------------------------------

    def look(self) -> None:
        """Query the role of every server, without waiting for suspended ones."""
        self.roles = {node.name: self._role(node) for node in self.cluster._member_nodes}
        if len(primaries := self.primaries()) == 1:
            self.leader = primaries[0]
        self.following = self.streaming() if primaries else set()

    def _role(self, node: Node) -> Role | None:
        if not node.control.running() or self.hangs(node):
            return None
        with contextlib.suppress(ClusterError, psycopg.Error), node.session(connect_timeout=2) as connection:
            return sql.read_role(connection)
        return None

    def primaries(self) -> list[Node]:
        return [node for node in self.cluster._member_nodes if self.roles[node.name] == "primary"]

    def replicas(self) -> list[Node]:
        return [node for node in self.cluster._member_nodes if self.roles[node.name] == "replica"]

    def primary(self) -> Node | None:
        """Return the primary if there is exactly one."""
        return self.primaries()[0] if len(self.primaries()) == 1 else None

    def runs(self, node: Node) -> bool:
        return node.control.running()

    def hangs(self, node: Node) -> bool:
        pid = server(node).pid()
        with contextlib.suppress(psutil.Error):
            return pid is not None and psutil.Process(pid).status() == psutil.STATUS_STOPPED
        return False

    @property
    def crowded(self) -> bool:
        return bool(self._crowd)

    def streaming(self, since: int = 0) -> set[str]:
        """Return the replicas that were sent the primary's WAL up to LSN `since`, directly or through a cascade."""
        found, senders = set[str](), [self.leader]
        while senders:
            names = self.streaming_from(senders.pop(), since) - found
            found |= names
            senders += [node for node in self.replicas() if node.name in names]
        return found

    def streaming_from(self, upstream: Node, since: int = 0) -> set[str]:
        with contextlib.suppress(ClusterError), upstream.session(connect_timeout=2) as connection:
            return sql.list_streaming_replicas(connection, since) - {SUBSCRIBER}
        return set()

    def has_node(self, name: str) -> bool:
        return any(node.name == name for node in self.cluster.nodes)

    def left_behind(self, nodes: Collection[str], deadline_s: float = SOON_S) -> set[str]:
        """Return the nodes that are not sent the primary's current WAL before the deadline."""
        left = set(nodes)
        with contextlib.suppress(ClusterError, WaitTimeout):
            with self.leader.session() as connection:
                since = sql.flush_wal(connection)

            def all_have_it() -> bool:
                left.difference_update(self.streaming(since))
                return not left

            wait_until(all_have_it, deadline_s, "all to stream")
        return left

    def will_come_back(self) -> bool:
        """Return whether a node that cannot acknowledge commits now would stream again without a rejoin."""
        others = {node.name for node in self.cluster._member_nodes} - {self.leader.name}
        return bool(others - self._counted() - self.cluster._find_non_replicating_nodes().keys())

    def _counted(self) -> set[str]:
        """Return the streaming replicas whose replay is neither delayed nor paused."""
        found = set()
        for node in self.replicas():
            with contextlib.suppress(ClusterError), node.session() as connection:
                delay = sql.read_settings(connection, ["recovery_min_apply_delay"])["recovery_min_apply_delay"]
                if node.name in self.following and delay == "0" and not sql.is_replay_paused(connection):
                    found.add(node.name)
        return found

    def unfinished(self) -> bool:
        """Return whether a failover was interrupted."""
        return progress_journal.read_failover_progress(self.cluster) is not None

    # --- actions --------------------------------------------------------------------------------------------------

    def settle(self) -> None:
        """Give the writers time to notice the last change."""
        before = len(self.writers.acknowledged)
        with contextlib.suppress(WaitTimeout):
            wait_until(lambda: len(self.writers.acknowledged) > before + 5, 0.15, "commits")

    def labkit(self, *words: str, surprise: Surprise | None = None) -> Ended:
        """Run a command on this cluster; `up` gets the original replica count and settings."""
        more = [
            f"--replicas={self.initial_nodes - 1}",
            *(f"--set={name}={value}" for name, value in SETTINGS.items()),
        ]
        if "--accept-data-loss" in words:
            self.guaranteed_since = None
        known = more if words[0] == "up" else []
        self.last = self._commands.run(*words, *known, "--name", self.name, surprise=surprise)
        heard = (self.last.output + self.last.said).rstrip()
        self.say(f"$ labkit {' '.join(words)}   (exit {self.last.code})\n{_LOG.sub(_few_lines, heard)}")
        return self.last

    def say(self, words: str) -> None:
        """Append a timestamped line to the log of the walk."""
        self.said.append(f"{time.monotonic() - self._began:6.2f} s  {words}")

    def try_to(self, does: Callable[[], object]) -> None:
        """Call a labkit function, and log a refusal instead of raising it."""
        try:
            does()
        except LabkitError as error:
            self.say(f"refused: {error}")

    def promise(self, wanted: SyncReplicationSetting) -> None:
        def apply() -> None:
            self.cluster.synchronous(wanted.mode, wanted.k, wanted.level, deadline_s=5.0)
            self.asked = wanted

        self.guaranteed_since = None
        self.try_to(apply)

    def add_replica(self, name: str) -> None:
        """Build a replica with pg_basebackup, as a user would, with a slot that is not named after the node."""
        node = self.cluster.add_node(name)
        try:
            source = self.leader.conninfo("replication")
            node.run("pg_basebackup", "-d", source, "-D", node.data_directory, "-RCN", "-S", "by_hand", "-c", "fast")
            node.start()
        except ClusterError:
            self.cluster.remove_node(node)
            raise
        self.writers.add(node)

    def add_subscriber(self) -> None:
        subscriber = self.cluster.add_node(SUBSCRIBER, initdb=True)
        with self.leader.session() as connection:
            connection.execute("SET synchronous_commit = local")
            connection.execute("DROP PUBLICATION IF EXISTS commits; CREATE PUBLICATION commits FOR TABLE commits")
        with subscriber.session() as connection:
            connection.execute(f"{TABLE}; SET statement_timeout = '{SOON_S:g}s'")
            connection.execute(
                f"CREATE SUBSCRIPTION {SUBSCRIBER} CONNECTION '{self.leader.conninfo()}' PUBLICATION commits "
                "WITH (copy_data = off, synchronous_commit = local)"
            )

    def let_subscriber_acknowledge(self, *, alone: bool) -> None:
        """Make commits wait for any one standby, including the subscriber. `alone` stops the WAL receivers."""
        self.promise(wanted := SyncReplicationSetting("ANY", 1, "on"))
        if self.asked is wanted:
            self.leader.configure({"synchronous_standby_names": "ANY 1 (*)"})
            self.guaranteed_since = time.monotonic()
            for node in self.replicas() if alone else ():
                fault_injection.stop_wal_receiver(node)

    def deafen(self, node: Node) -> None:
        """Stop a replica's WAL receiver in mid-transaction, so that it lacks only the commit record."""
        source = self.leader
        with node.session() as replica, source.session() as other, self.writers.transaction(source):
            there = sql.flush_wal(other)
            wait_until(lambda: (sql.read_wal_position(replica).received or 0) >= there, SOON_S, "its WAL", node)
            fault_injection.stop_wal_receiver(node)

    def hear(self, node: Node) -> None:
        """Make the replica stream again, from the current primary."""
        with self.leader.session() as source, node.session() as connection:
            node._repoint_without_waiting(self.leader, connection, source)

    def switch_over_by_hand(self, new: Node) -> None:
        """Stop the primary, promote a replica and repoint the others, and use labkit's command only for the rejoin."""
        old = self.leader
        self.cluster.wait_for_catchup(2.0)
        old.stop()
        self.try_to(lambda: new.promote(20.0))
        if self._role(new) == "primary":
            for node in set(self.replicas()) - {new}:
                self.try_to(partial(node.repoint, new, 5.0))
            self.labkit("rejoin", old.name)

    def set_recovery_target(self, node: Node) -> None:
        """Give a replica a recovery target in WAL that it receives, but does not replay before a promotion."""
        name = f"point {len(self.said)}"
        self.has_recovery_targets = True
        node.configure({"recovery_target_name": name}, restart=True)
        wait_until(lambda: node.name in self.streaming(), SOON_S, "streaming", node)
        with node.session() as replica, self.leader.session() as primary:
            replica.execute("SELECT pg_wal_replay_pause()")
            primary.execute("SELECT pg_create_restore_point(%s)", [name])

    def remove_recovery_targets(self) -> None:
        for node in (*self.replicas(), *self.primaries()) if self.has_recovery_targets else ():
            if any(node.settings(["recovery_target_name"]).values()):
                node.configure({"recovery_target_name": None}, restart=True)

    def commit_alone(self) -> None:
        """Clear synchronous_standby_names while the writers commit, then restore it, as an operator might."""
        self.guaranteed_since = None
        before = self.leader.settings(["synchronous_standby_names"])
        self.leader.configure({"synchronous_standby_names": ""})
        self.settle()
        self.leader.configure(before)

    def block_replay(self, node: Node) -> None:
        """Block a replica's replay with a reader's lock, until the server ends the idle transaction after 3 s."""
        with self.leader.session() as primary:
            primary.execute("SET synchronous_commit = local")
            primary.execute("CREATE TABLE IF NOT EXISTS locked ()")
            reader = node.connect()
            self._readers.append(reader)
            with contextlib.suppress(psycopg.Error):  # the replica does not have the table yet
                reader.execute("SET idle_in_transaction_session_timeout = '3s'; BEGIN; SELECT FROM locked")
            primary.execute("TRUNCATE locked")

    def recycle(self) -> None:
        """Write enough WAL on the primary that it recycles all older segments."""
        with self.leader.session() as connection:
            connection.execute("SET synchronous_commit = local")
            for _ in range(6):
                connection.execute("SELECT pg_logical_emit_message(true, 'filler', 'x'), pg_switch_wal()")
            connection.execute("CHECKPOINT")

    def enlarge(self) -> None:
        """Restart the primary with a higher max_connections, which pauses replay on replicas with a lower one."""
        self.leader.configure(MORE)
        self._enlarged = True
        restart(self.leader)

    def enlarge_others(self) -> None:
        """Raise max_connections on every node to the primary's value, so that replay can continue."""
        if self._enlarged:
            self._enlarged = False
            for node in self.cluster._member_nodes:
                lines = [f"{name} = '{value}'\n" for name, value in MORE.items()]
                server(node).write_file("postgresql.auto.conf", "".join(lines), append=True)
                if self.roles[node.name] == "replica":
                    restart(node)

    def crowd(self, node: Node) -> None:
        """Take every connection that the server allows."""
        with contextlib.suppress(ClusterError):
            while True:
                self._crowd.append(node.connect())

    def disperse(self) -> None:
        while self._crowd:
            self._crowd.pop().close()
        while self._readers:
            self._readers.pop().close()


def server(node: Node) -> EmbeddedServer:
    assert isinstance(node.control, EmbeddedServer)
    return node.control


def _few_lines(log: re.Match[str]) -> str:
    return "".join(log[0].splitlines(keepends=True)[-4:])


class Worlds:
    """Creates one `World` at a time from a template cluster. It forks, so create it before starting any thread."""

    def __init__(self, name: str) -> None:
        self.name, self._commands = name, Commands()
        self._prepared = prepare(f"{name}-spare", 3, SETTINGS, small=True)
        make_new_servers_cheap(pytest.MonkeyPatch(), paths.data_folder())  # for subscribers, until this process ends

    @contextlib.contextmanager
    def new(self, nodes: int) -> Iterator[World]:
        provider = EmbeddedProvider()
        provider.down(self.name, purge=True)
        self._prepared.create_clone(paths.clusters_folder(), self.name, nodes - 1)
        cluster = provider.up(ClusterSpec(self.name, nodes - 1, settings=SETTINGS))
        with cluster.primary().session() as connection:
            connection.execute(TABLE)
        with Writers(cluster) as writers:
            world = World(self.name, cluster, self._commands, writers)
            try:
                yield world
            finally:
                world.disperse()
                provider.down(self.name, purge=True)  # before the writers end: they may wait for a response
