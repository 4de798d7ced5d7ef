"""What a cluster that Patroni runs is made of, and how that is started: etcd, relays, a Patroni for each node."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping

from labkit._internal import paths
from labkit._internal.remedies import Remedy
from labkit.clusters import synchronize
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded import state
from labkit.clusters.providers.embedded.server import server_of
from labkit.clusters.system import account, agents, local_ports, owned_files
from labkit.errors import ClusterError
from labkit.ha.managers import links, record
from labkit.ha.managers.declared import FASTEST, PATRONI
from labkit.ha.managers.giving_back import keep_settings, restore
from labkit.ha.managers.patroni import configuration, etcd, interpreter
from labkit.ha.managers.patroni.cluster import PatroniCluster
from labkit.ha.managers.patroni.etcd import Etcd
from labkit.ha.managers.record import ManagerRecord

SECRETS = [configuration.REST_USER, "etcd"]
_STARTING = {**PATRONI.presets[FASTEST].timings, "primary_start_timeout": 300}  # the leader may take its time
_LEADS_S, _WHOLE_S = 60, 180.0
# A Patroni sends its API's password with each question to another, and so to whoever listens on a dead one's port,
# unless it has this other login for that. Questions need none.
_ANONYMOUS = {"PATRONI_CTL_USERNAME": "anonymous", "PATRONI_CTL_PASSWORD": "none"}


def ports(nodes: list[str], stores: int, taken: list[int]) -> dict[str, int]:
    """Free ports for all that listens beside the servers. Raises ClusterError."""
    purposes = [f"{node}.rest" for node in nodes]
    purposes += [f"etcd{n}.{whom}" for n in range(1, stores + 1) for whom in ("client", "peer")]
    return dict(zip(purposes, local_ports.free_ports(len(purposes), 0, purposes, taken), strict=True))


def begin(found: Cluster, known: ManagerRecord) -> Parts:
    """Start etcd, and relays if there are to be any, unless they run. Raises ClusterError, WaitTimeout."""
    looked = Parts(found, known)
    looked.check_ports()
    if known.links:
        links.up(looked.folder, {node.name: node.port for node in found.nodes}, looked.etcd.ports, looked.cluster.rest)
    made = Parts(found, known)
    made.etcd.start(etcd.installed()[0], account.choose())
    return made


class Parts:
    """Everything of one cluster, running or not. `found` is the cluster as the embedded provider finds it."""

    def __init__(self, found: Cluster, known: ManagerRecord) -> None:
        self.known, self.folder = known, record.servers(found.name).servers
        self._passwords = state.read_passwords(paths.clusters(), found.name)
        self._relays = links.find(self.folder) if known.links else None
        rest = {node.name: known.ports[f"{node.name}.rest"] for node in found.nodes}
        self.etcd = self._etcd()
        rest_password = self._passwords[configuration.REST_USER]
        self.cluster = PatroniCluster(found, rest, self.etcd.agents, self._relays, rest_password)

    def _etcd(self) -> Etcd:
        members = range(1, self.known.stores + 1)
        anybody = next(name.partition(".")[0] for name in self.known.ports if name.endswith(".rest"))
        relays = [self._relays.store(anybody, n - 1) for n in members] if self._relays else []
        return Etcd(
            self.folder,
            [self.known.ports[f"etcd{n}.client"] for n in members],
            [self.known.ports[f"etcd{n}.peer"] for n in members],
            self._passwords["etcd"],
            [f"{host}:{port}" for host, port in relays],
        )

    def _key(self, name: str) -> str:
        return f"/service/{self.cluster.name}/{name}"

    def leader_lease(self) -> tuple[str | None, int]:
        """The node that holds the leader's lease, and the whole seconds that are left of it. Raises ClusterError."""
        return self.etcd.leased(self._key("leader"))

    def has_synchronous(self) -> bool:
        """Whether etcd names a replica that has every commit. Raises ClusterError."""
        return bool(json.loads(self.etcd.get(self._key("sync")) or "{}").get("sync_standby"))

    def configure(self, changes: Mapping[str, object]) -> None:
        """Change the cluster's configuration in etcd itself, which needs no Patroni to answer. Raises ClusterError."""
        config = json.loads(self.etcd.get(self._key("config")) or "{}")
        self.etcd.put(self._key("config"), json.dumps(configuration.merged(config, changes)))

    # --- taken over, and given back ---------------------------------------------------------------------------------

    def is_told(self) -> bool:
        """Whether etcd has the cluster's configuration: from then on it is Patroni's."""
        return self.etcd.get(self._key("config")) is not None

    def take_over(self) -> None:
        """Stop the servers, which run, and put into etcd how they are to be run. Commits go on waiting as they did."""
        with self.cluster.primary().session() as connection:
            replication = synchronize.current(connection)
        parameters = self.cluster.primary().settings(configuration.PARAMETERS)
        for node in self.cluster.nodes:
            keep_settings(node, self.known.manager)
            # What is set by ALTER SYSTEM overrides Patroni.
            node.configure({"synchronous_standby_names": None, "synchronous_commit": None})
        for node in sorted(self.cluster.nodes, key=lambda node: not server_of(node).is_primary_by_data):
            node.control.stop()
        self.etcd.put(self._key("config"), json.dumps(configuration.of_all(_STARTING, parameters, replication)))

    def give_back(self) -> None:
        """End all that is not the embedded provider's, and leave the servers stopped, as that can start them."""
        agents.end_all(self.folder)
        for node in self.cluster.nodes:
            node.control.stop()
        for agent in self.etcd.agents:
            owned_files.remove(agent.folder)
        restore(self.cluster.name, self.known.manager)

    # --- started ----------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start each Patroni that does not run, and wait until the cluster is whole. Raises ClusterError, WaitTimeout.

        If none runs, and one node is primary by its data, that one is to lead again: among equals any might win. The
        timings are then the fastest, so that the cluster is whole soon; `retime` sets those that are asked for.
        """
        self._check_identifier()
        idle = [node for node in self.cluster.nodes if not self.cluster.agents[node.name].running()]
        first = [node for node in idle if server_of(node).is_primary_by_data]
        if len(idle) == len(self.cluster.nodes) and len(first) == 1:
            self.configure(_STARTING)
            self.etcd.put(self._key("leader"), first[0].name, _LEADS_S)
        for node in idle:
            self._start(node)
        try:
            self.cluster.wait_whole(_WHOLE_S)
        except ClusterError:
            ended = [node for node in self.cluster.nodes if not self.cluster.agents[node.name].running()]
            if not ended or any(node in idle for node in ended):
                raise
            for node in ended:  # it was about to end when it was looked at
                self._start(node)
            self.cluster.wait_whole(_WHOLE_S)

    def _start(self, node: Node) -> None:
        user, server = account.choose(), server_of(node)
        python, known = interpreter.find(user), server.state
        if not server.running():
            server.write_settings()
        rest_port = self.known.ports[f"{node.name}.rest"]
        text = configuration.of_node(
            self.cluster.name,
            known,
            server.binaries,
            self._passwords,
            rest_port=rest_port,
            etcd=self.etcd.addresses,
            etcd_user=etcd.USER,
            etcd_tls=self.etcd.tls,
            server=node.peer,
            socket=server.socket,
            rest=self._relays.rest(node.name) if self._relays else (local_ports.HOST, rest_port),
        )
        owned_files.write_secret(configuration.file(known.folder), text, user)
        starter = configuration.wrapper(known.folder)
        starter.write_text(configuration.wrapper_text(known, server.binaries), encoding="utf-8")
        starter.chmod(0o700)
        known.log.touch()
        for file in (starter, known.log):
            user.give(file)
        command = [*python.command, str(configuration.file(known.folder))]
        # Its log is in local time: that of the server, which is in UTC, stands beside it.
        self.cluster.agents[node.name].start(command, user, {**python.environment, **_ANONYMOUS})

    # --- looked at before -------------------------------------------------------------------------------------------

    def check_ports(self) -> None:
        """Raises ClusterError if something else listens where a part that does not run is to listen."""
        for node in self.cluster.nodes:
            if not self.cluster.agents[node.name].running():
                local_ports.check_port(node.name, self.known.ports[f"{node.name}.rest"])
                if not node.control.running():
                    local_ports.check_port(node.name, node.port)
        for agent in self.etcd.agents:
            if not agent.running():
                for whom in ("client", "peer"):
                    local_ports.check_port(agent.name, self.known.ports[f"{agent.name}.{whom}"])

    def _check_identifier(self) -> None:
        """Raises ClusterError if what etcd has under this name is another cluster's."""
        there = self.etcd.get(self._key("initialize"))
        node = self.cluster.nodes[0]
        told = server_of(node).program("pg_controldata", "-D", server_of(node).data)
        found = re.search(r"system identifier:\s+(\d+)", told)
        if there and found and there != found[1]:
            raise ClusterError(
                f"etcd has another cluster under the name {self.cluster.name}: its system identifier is {there}, that "
                f"of these servers {found[1]}",
                remedy=Remedy("recreate", "begins again, with an empty etcd", name=self.cluster.name),
            )
