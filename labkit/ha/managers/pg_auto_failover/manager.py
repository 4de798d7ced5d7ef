"""Has pg_auto_failover take clusters over, and finds them again.

    the embedded provider makes the cluster -> a monitor is made -> the servers are stopped -> the primary's pg_autoctl
    registers it and starts it -> those of the replicas do the same, with the data that they have

From the moment that the monitor says that the cluster is whole, it is pg_auto_failover's.
"""

from __future__ import annotations

import contextlib
import shutil
import time

from labkit._internal import paths
from labkit._internal.remedies import setting
from labkit.clusters import sql, synchronize
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import USERS
from labkit.clusters.providers.embedded import state
from labkit.clusters.providers.embedded.server import server_of
from labkit.clusters.system import account, agents, binaries, local_ports, owned_files
from labkit.clusters.system.local_ports import HOST
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, WaitTimeout
from labkit.ha.managers import links, record, requirements
from labkit.ha.managers.declared import PG_AUTO_FAILOVER
from labkit.ha.managers.embedded_manager import EmbeddedManager
from labkit.ha.managers.giving_back import keep_settings, restore
from labkit.ha.managers.links import Relays
from labkit.ha.managers.managed_cluster import ManagedSpec
from labkit.ha.managers.pg_auto_failover.cluster import PgAutoFailoverCluster
from labkit.ha.managers.pg_auto_failover.monitor import EXTENSION, NODE_USER, STARTING, Monitor
from labkit.ha.managers.pg_auto_failover.server import (
    HEALTH_USER,
    PROGRAM,
    REPLICATION_USER,
    SOCKET_BYTES,
    Keeper,
    WatchedServer,
)
from labkit.ha.managers.record import ManagerRecord

MONITOR = "monitor"
_LEAST = (2, 0)
_WHOLE_S, _FIRST_S, _SERVES_S = 120.0, 60.0, 30.0


class PgAutoFailoverManager(EmbeddedManager[PgAutoFailoverCluster]):
    """A cluster that it gives back is stopped."""

    declared = PG_AUTO_FAILOVER
    extension = EXTENSION

    def check(self) -> str:
        return requirements.everything([_program, _postgresql])

    def accepted(self, spec: ManagedSpec) -> ManagedSpec:
        if spec.stores != 1:
            reason = f"stores: pg_auto_failover has one monitor, not {spec.stores}"
            raise BadInput(reason, subject="cluster specification")
        spec = self.guarded(spec)
        _check_depth(spec)
        return spec

    def planned(self, made: Cluster, spec: ManagedSpec) -> dict[str, object]:  # noqa: ARG002
        return {"ports": {MONITOR: local_ports.free_ports(1, 0, [MONITOR], [node.port for node in made.nodes])[0]}}

    def managed(self, found: Cluster, known: ManagerRecord) -> PgAutoFailoverCluster:
        recorded = record.servers(found.name)
        user, there = account.choose(), links.find(recorded.servers) if known.links else None
        program = shutil.which(PROGRAM) or PROGRAM
        for node in found.nodes:
            keeper = Keeper(program, server_of(node).state, recorded.binaries, user)
            node.control = WatchedServer(keeper, recorded.settings)
            node.application_name = keeper.slot
        password = state.read_passwords(paths.clusters(), found.name)[USERS["admin"]]
        return PgAutoFailoverCluster(found, Monitor(recorded.servers, known.ports[MONITOR], password), there)

    def take_over(self, made: Cluster, known: ManagerRecord) -> PgAutoFailoverCluster:
        """With a new monitor, and a pg_autoctl for each node; commits wait as they did.

        Raises BadInput if pg_auto_failover does not support how they wait, ClusterError, WaitTimeout.
        """
        recorded, user = record.servers(made.name), account.choose()
        primary = made.primary()
        replicas = [node for node in made.nodes if node is not primary]
        with primary.session() as connection:
            replication = synchronize.current(connection)
        if impossible := PG_AUTO_FAILOVER.waits(replication, len(replicas)):
            raise BadInput(f"commits of cluster {made.name} wait for {replication}: {impossible}", subject="cluster")
        there = _relays(made, known) if known.links else None
        passwords = state.more_passwords(paths.clusters(), made.name, [NODE_USER, REPLICATION_USER])
        with primary.session() as connection:
            sql.put_login(connection, REPLICATION_USER, passwords[REPLICATION_USER], "SUPERUSER REPLICATION")
            # pg_autoctl would make it, with a password that everybody knows. Nobody needs to log in as this one.
            connection.execute(
                f"DO $$ BEGIN CREATE ROLE {HEALTH_USER}; EXCEPTION WHEN duplicate_object THEN NULL; END $$"
            )
        made.wait_for_catchup()
        for node in made.nodes:
            keep_settings(node, known.manager)
            # Set there, they would override what pg_autoctl sets.
            node.configure({"synchronous_standby_names": None, "primary_conninfo": None, "primary_slot_name": None})
        for node in [primary, *replicas]:
            node.control.stop()
        result = self.managed(made, known)
        monitor = result.monitor
        chosen = binaries.Binaries(recorded.binaries, recorded.version, "")
        monitor.create(chosen, user, passwords[NODE_USER], STARTING)
        logins = {name: passwords[name] for name in (USERS["admin"], REPLICATION_USER, NODE_USER)}
        for node in [primary, *replicas]:
            server = result.server(node.name)
            server.adopt(logins)
            store = there.store(node.name) if there else (HOST, monitor.port)
            server.keeper.register(store, there.peer(node.name)[0] if there else HOST)
            if node is primary:
                server.wait_started()
                what = f"{node.name} to be the monitor's first node"
                wait_until(lambda: [row["reported"] for row in monitor.nodes()] == ["single"], _FIRST_S, what, node)
        result.wait_whole(_WHOLE_S)
        for row in monitor.nodes():
            result.server(row["name"]).keeper.note_slot(row["slot"])
            result.node(row["name"]).application_name = row["slot"]
        with primary.session() as connection:
            for node in replicas:
                sql.drop_slot(connection, node.name)
        if replication.mode != "off":
            result.synchronous(replication.mode, replication.k, replication.level)
        result.retime(known.all_timings)
        return result

    def resume(self, there: Cluster, known: ManagerRecord) -> PgAutoFailoverCluster | None:
        if not known.ready:
            self.give_back(there, known)
            return None
        if known.links:
            _relays(there, known)
        found = self.managed(there, known)
        try:
            if not all(agent.running() for agent in [*found.stores, *found.agents.values()]):
                _start(found)
            found.wait_whole(_WHOLE_S)
        finally:
            found.retime(known.all_timings)
        return found

    def give_back(self, made: Cluster, known: ManagerRecord) -> None:
        """End all that is not the embedded provider's, and leave the servers stopped, as that can start them."""
        agents.end_all(server_of(made.nodes[0]).state.folder.parent)
        result = self.managed(made, known)
        for node in made.nodes:
            server = result.server(node.name)
            server.stop()
            server.release()
        owned_files.remove(result.monitor.state.folder)
        restore(made.name, known.manager)


def _relays(found: Cluster, known: ManagerRecord) -> Relays:
    """Start the relays, unless they run. Raises ClusterError if nodes cannot be reached by their own ports there."""
    servers = {node.name: node.port for node in found.nodes}
    made = links.up(server_of(found.nodes[0]).state.folder.parent, servers, [known.ports[MONITOR]])
    if any(made.peer(name)[1] != port for name, port in servers.items()):
        raise ClusterError("pg_auto_failover needs a loopback address for each node, and this system has only one")
    return made


def _start(found: PgAutoFailoverCluster) -> None:
    """Start what does not run: the primary before the others, which would replace it if they came first.

    Raises ClusterError, with nothing started, if a port is taken.
    """
    if not found.monitor.agent.running():
        local_ports.check_port(MONITOR, found.monitor.port)
    for node in found.nodes:
        if not node.control.running():
            local_ports.check_port(node.name, node.port)
    found.monitor.configure(STARTING)
    found.start_stores()
    began_s, primary = time.time(), found.leader()
    others = [node.name for node in found.nodes if node.name != primary]
    for group in ([primary] if primary else [], others):
        for name in group:
            found.start_agent(name)

        def serve(group: list[str] = group) -> bool:
            heard = {row["name"] for row in found.monitor.nodes() if row["runs"] and row["heard_s"] > began_s}
            return heard.issuperset(group)

        with contextlib.suppress(WaitTimeout):  # the monitor knows what to do without them
            wait_until(serve, _SERVES_S, f"{', '.join(group)} to report that their servers run", interval_s=0.05)


def _check_depth(spec: ManagedSpec) -> None:
    """Raises BadInput if pg_autoctl could not reach a server through a socket in its folder."""
    servers = account.server_folder(state.folder(paths.clusters(), spec.name) / "servers", account.choose())
    socket = f"{servers}/pg{spec.replicas + 1}/.s.PGSQL.65535"
    if len(socket.encode()) > SOCKET_BYTES:
        raise BadInput(
            f"the cluster's folder is too deep: the path of a Unix socket has at most {SOCKET_BYTES} bytes, {socket} "
            f"has {len(socket.encode())}",
            subject="cluster specification",
            remedy=setting("LABKIT_DATA", "a folder with a shorter path"),
        )


def _program() -> str:
    """The version of pg_autoctl. Raises ProviderUnavailable if there is none, or one too old."""
    found = requirements.version(shutil.which(PROGRAM), PROGRAM, _LEAST, "pg-auto-failover-cli")
    return f"pg_auto_failover {found}"


def _postgresql() -> str:
    """Raises ProviderUnavailable if no PostgreSQL has the extension."""
    found = binaries.find(EXTENSION)
    return f"PostgreSQL {found.version} in {found.folder}"
