"""Moving a cluster from the embedded provider to pg_auto_failover, and back if that fails."""

from __future__ import annotations

import shutil

from labkit import paths
from labkit.errors import BadInput, ClusterError
from labkit.lab.cluster import sql, synchronize
from labkit.lab.cluster.cluster import Cluster
from labkit.lab.cluster.node import USERS
from labkit.lab.cluster.waiting import wait_until
from labkit.lab.managers import giving_back, links
from labkit.lab.managers.declared import PG_AUTO_FAILOVER
from labkit.lab.managers.giving_back import control_of
from labkit.lab.managers.links import Relays
from labkit.lab.managers.pg_auto_failover.cluster import PgAutoFailoverCluster
from labkit.lab.managers.pg_auto_failover.monitor import NODE_USER, STARTING, Monitor
from labkit.lab.managers.pg_auto_failover.server import HEALTH_USER, PROGRAM, REPLICATION_USER, Keeper, WatchedServer
from labkit.lab.managers.record import ManagerRecord
from labkit.lab.providers.embedded import state
from labkit.lab.system import account, agents, binaries, owned_files
from labkit.lab.system.local_ports import HOST

MONITOR = "monitor"
_FIRST_S = 60.0


def managed(found: Cluster, known: ManagerRecord) -> PgAutoFailoverCluster:
    """The cluster as pg_auto_failover has it, running or not. `found`: as the embedded provider finds it."""
    recorded = state.read(paths.clusters(), found.name)
    assert recorded is not None
    user, there = account.choose(), links.find(recorded.servers) if known.links else None
    program = shutil.which(PROGRAM) or PROGRAM
    for node in found.nodes:
        keeper = Keeper(program, control_of(node).state, recorded.binaries, user)
        node.control = WatchedServer(keeper, recorded.settings)
        node.application_name = keeper.slot
        if there is not None:
            node.peer = there.peer(node.name)
    password = state.read_passwords(paths.clusters(), found.name)[USERS["admin"]]
    return PgAutoFailoverCluster(found, Monitor(recorded.servers, known.ports[MONITOR], password), there)


def relays(found: Cluster, known: ManagerRecord) -> Relays:
    """Start the relays, unless they run. Raises ClusterError if nodes cannot be reached by their own ports there."""
    servers = {node.name: node.port for node in found.nodes}
    made = links.up(control_of(found.nodes[0]).state.folder.parent, servers, [known.ports[MONITOR]])
    if any(made.peer(name)[1] != port for name, port in servers.items()):
        raise ClusterError("pg_auto_failover needs a loopback address for each node, and this system has only one")
    return made


def take_over(made: Cluster, known: ManagerRecord, deadline_s: float) -> PgAutoFailoverCluster:
    """Have a new monitor and a pg_autoctl for each node run the cluster, whose servers run; commits wait as they did.

    Raises BadInput if pg_auto_failover does not support how they wait, ClusterError, WaitTimeout.
    """
    recorded, user = state.read(paths.clusters(), made.name), account.choose()
    assert recorded is not None
    primary = made.primary()
    replicas = [node for node in made.nodes if node is not primary]
    with primary.session() as connection:
        replication = synchronize.current(connection)
    if impossible := PG_AUTO_FAILOVER.waits(replication, len(replicas)):
        raise BadInput(f"commits of cluster {made.name} wait for {replication}: {impossible}", subject="cluster")
    there = relays(made, known) if known.links else None
    passwords = state.more_passwords(paths.clusters(), made.name, [NODE_USER, REPLICATION_USER])
    with primary.session() as connection:
        sql.put_login(connection, REPLICATION_USER, passwords[REPLICATION_USER], "SUPERUSER REPLICATION")
        # pg_autoctl would make it, with a password that everybody knows. Nobody needs to log in as this one.
        connection.execute(f"DO $$ BEGIN CREATE ROLE {HEALTH_USER}; EXCEPTION WHEN duplicate_object THEN NULL; END $$")
    made.wait_for_catchup()
    for node in made.nodes:
        giving_back.keep_settings(node, known.manager)
        # Set there, they would override what pg_autoctl sets.
        node.configure({"synchronous_standby_names": None, "primary_conninfo": None, "primary_slot_name": None})
    for node in [primary, *replicas]:
        node.control.stop()
    result = managed(made, known)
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
    result.wait_whole(deadline_s)
    for row in monitor.nodes():
        result.server(row["name"]).keeper.note_slot(row["slot"])
        result.node(row["name"]).application_name = row["slot"]
    with primary.session() as connection:
        for node in replicas:
            sql.drop_slot(connection, node.name)
    if replication.mode != "off":
        result.synchronous(replication.mode, replication.k, replication.level)
    return result


def give_back(made: Cluster, known: ManagerRecord) -> None:
    """End all that is not the embedded provider's, and leave the servers stopped, as that can start them."""
    agents.end_all(control_of(made.nodes[0]).state.folder.parent)
    result = managed(made, known)
    for node in made.nodes:
        server = result.server(node.name)
        server.stop()
        server.release()
    owned_files.remove(result.monitor.state.folder)
    giving_back.finish(made.name, known.manager)
