"""Has repmgr take clusters over, and finds them again.

    the embedded provider makes the cluster, or starts it -> repmgr gets a database of its own, and its configuration at
    every node -> nodes are registered, and replicas follow with repmgr's own settings -> one repmgrd per node starts

Whatever is so already is left alone: taking over, and `up` of a cluster that is repmgr's, are the same steps.
"""

from __future__ import annotations

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from psycopg.conninfo import conninfo_to_dict

from labkit._internal import paths
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import USERS, Node
from labkit.clusters.providers.embedded import state
from labkit.clusters.providers.embedded.provider import READY_DEADLINE_S, EmbeddedProvider
from labkit.clusters.providers.embedded.server import server_of
from labkit.clusters.system import account, agents, binaries
from labkit.errors import BadInput
from labkit.ha.managers import links, record, requirements
from labkit.ha.managers.declared import REPMGR
from labkit.ha.managers.embedded_manager import EmbeddedManager
from labkit.ha.managers.giving_back import newest_timeline
from labkit.ha.managers.managed_cluster import ManagedSpec
from labkit.ha.managers.record import ManagerRecord
from labkit.ha.managers.repmgr.cluster import RepmgrCluster
from labkit.ha.managers.repmgr.programs import DATABASE, SENDER_TIMEOUT, Programs, slot
from labkit.ha.managers.repmgr.server import SharedServer

EXTENSION = "repmgr"
_LEAST = (5, 3)
_WHOLE_S = 60.0


class RepmgrManager(EmbeddedManager[RepmgrCluster]):
    """A cluster that it gives back goes on running."""

    declared = REPMGR
    extension = EXTENSION

    def check(self) -> str:
        chosen = account.reachable(binaries.find(EXTENSION), account.choose())
        found = requirements.version(chosen.program("repmgr"), "repmgr", _LEAST, f"postgresql-{chosen.major}-repmgr")
        return f"repmgr {found}, PostgreSQL {chosen.version} in {chosen.folder}"

    def accepted(self, spec: ManagedSpec) -> ManagedSpec:
        if spec.stores != 1:
            raise BadInput("stores: repmgr keeps what it knows in the database itself", subject="cluster specification")
        return replace(self.guarded(spec), settings=_settings(spec, record.read(spec.name)))

    def managed(self, found: Cluster, known: ManagerRecord) -> RepmgrCluster:
        recorded, user, programs = record.servers(found.name), account.choose(), {}
        relays = links.find(recorded.servers) if known.links else None
        for number, node in enumerate(found.nodes, 1):
            node.control = SharedServer(server_of(node).state, recorded.binaries, user, recorded.settings)
            programs[node.name] = Programs(number, node.control, relays.peer(node.name) if relays else node.peer)
        return RepmgrCluster(found, programs, relays, known.all_timings["monitor_interval_secs"])

    def take_over(self, made: Cluster, known: ManagerRecord) -> RepmgrCluster:
        managed = self._linked(made, known)
        _watch(managed, known.all_timings)
        managed.wait_whole(_WHOLE_S)
        return managed

    def resume(self, there: Cluster, known: ManagerRecord) -> None:
        """Only the servers: the rest is the same as taking over."""
        _start(self._linked(there, known))

    def give_back(self, made: Cluster, known: ManagerRecord) -> None:  # noqa: ARG002
        """Have the cluster run as it did before repmgr was there."""
        agents.end_all(record.servers(made.name).servers)
        there = EmbeddedProvider().find(made.name)
        assert there is not None
        stopped = [
            node for node in there.nodes if not node.control.running() and not server_of(node).is_primary_by_data
        ]
        for node in stopped:  # it would go on looking for repmgr's slot, behind a relay that is gone
            node.control.start()
            node.wait_ready(READY_DEADLINE_S)
        primary = there.primary()
        for replica in there.replicas():
            replica.repoint(primary)
        record.forget(made.name)  # not before: if this is cut off, the next `up` has to start the relays again
        with primary.session(dbname="postgres") as connection:
            connection.execute(f"DROP DATABASE IF EXISTS {DATABASE} WITH (FORCE)")
            for number in range(1, len(there.nodes) + 1):
                sql.drop_slot(connection, slot(number))

    def _linked(self, found: Cluster, known: ManagerRecord) -> RepmgrCluster:
        """`managed`, with the relays between its nodes started, if it has any."""
        if known.links:
            recorded = record.servers(found.name)
            links.up(recorded.servers, {node.name: node.port for node in recorded.nodes})
        return self.managed(found, known)


def _settings(spec: ManagedSpec, known: ManagerRecord | None) -> dict[str, str]:
    """Those asked for, with what repmgr and its fence need, and without what an earlier fence had set."""
    settings = {**spec.settings, "shared_preload_libraries": ", ".join(_preloaded(spec.settings))}
    before = known.all_timings.get(SENDER_TIMEOUT) if known else None
    if before and settings.get(SENDER_TIMEOUT) == f"{before}ms":
        del settings[SENDER_TIMEOUT]
    if now := REPMGR.timings(spec.preset, spec.timings).get(SENDER_TIMEOUT):
        settings[SENDER_TIMEOUT] = f"{now}ms"
    return settings


def _preloaded(settings: Mapping[str, str]) -> list[str]:
    asked = [name.strip() for name in settings.get("shared_preload_libraries", "").split(",") if name.strip()]
    return [*asked, *({EXTENSION} - set(asked))]


def _start(there: RepmgrCluster) -> None:
    """Start the servers that do not run, and have all follow the newest primary: repmgr would let an old one be too."""
    old = _old_primaries(there)
    for node in there.nodes:
        if node.name not in old:
            node.control.start()
    for node in there.nodes:
        if node.name not in old:
            node.wait_ready(READY_DEADLINE_S)
    for name in [*old, *there.diverged()]:
        there.rejoin(name)
    registered = _registered(there.primary())
    for node in there.replicas():
        if node.name in registered:
            _follow(there, node)  # it may have been stopped before repmgrd had it do so


def _old_primaries(there: RepmgrCluster) -> list[str]:
    """The nodes that would be, or are, a primary beside one with a newer timeline."""
    timelines = {
        name: newest_timeline(at.server) for name, at in there.programs.items() if at.server.is_primary_by_data
    }
    newest = max(timelines.values(), default=0)
    return [name for name, timeline in timelines.items() if timeline < newest]


def _watch(managed: RepmgrCluster, timings: Mapping[str, int]) -> None:
    """Have repmgr know every node, and watch it."""
    passwords = state.read_passwords(paths.clusters(), managed.name)
    logins = {name: passwords[name] for name in (USERS["admin"], USERS["replication"])}
    for at in managed.programs.values():
        at.configure(timings, logins)
    primary = managed.primary()
    if not _has_database(primary):
        with primary.session(dbname="postgres") as connection:
            connection.execute(f"CREATE DATABASE {DATABASE}")
            connection.execute(f"REVOKE ALL ON DATABASE {DATABASE} FROM PUBLIC")
    registered = _registered(primary)
    new = [name for name, at in managed.programs.items() if registered.get(name) != at.conninfo]
    if primary.name in new:
        managed.programs[primary.name].tell("primary", "register", "--force")

    def join(replica: Node) -> None:
        if replica.name in new:
            managed.programs[replica.name].tell("standby", "register", "--force", "--wait-sync=60")
        _follow(managed, replica)

    with ThreadPoolExecutor() as pool:  # repmgr looks once a second whether it is done
        list(pool.map(join, managed.replicas()))
    with primary.session() as connection:
        for node in managed.nodes:  # the slots that labkit's own replicas had
            sql.drop_slot(connection, node.name)
    for at in managed.programs.values():
        at.watch()


def _has_database(primary: Node) -> bool:
    with primary.session(dbname="postgres") as connection:
        return bool(connection.execute("SELECT 1 FROM pg_database WHERE datname = %s", (DATABASE,)).fetchone())


def _registered(primary: Node) -> dict[str, str]:
    """Node -> how repmgr reaches it; empty before it knows any."""
    if not _has_database(primary):
        return {}
    with primary.session(dbname=DATABASE) as connection:
        if connection.execute("SELECT to_regclass('repmgr.nodes')").fetchone() == (None,):
            return {}
        return dict(connection.execute("SELECT node_name, conninfo FROM repmgr.nodes").fetchall())


def _follow(managed: RepmgrCluster, replica: Node) -> None:
    """Have a replica follow the primary through repmgr's slot, if it does not."""
    at, (host, port) = managed.programs[replica.name], managed.primary().peer
    told = replica.settings(["primary_conninfo", "primary_slot_name"])
    source = conninfo_to_dict(told["primary_conninfo"])
    if (source.get("host"), source.get("port"), told["primary_slot_name"]) != (host, str(port), at.slot):
        at.tell("standby", "follow")
