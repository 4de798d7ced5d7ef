"""The processes of a Patroni cluster and their startup: etcd, the relays, and one Patroni per node."""

import json
import re
from collections.abc import Mapping

from labkit._internal import paths
from labkit._internal.remedies import Remedy
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded import state
from labkit.clusters.providers.embedded.server import get_embedded_server
from labkit.clusters.relays import control
from labkit.clusters.replication import sync_replication
from labkit.clusters.system import background_agents, local_ports, server_account, server_account_files
from labkit.errors import ClusterError
from labkit.managers import manager_record
from labkit.managers.adoption_rollback import restore_cluster, save_node_state
from labkit.managers.manager_metadata import FASTEST_PRESET, PATRONI
from labkit.managers.manager_record import ManagerRecord
from labkit.managers.patroni import configuration, etcd, python_interpreter
from labkit.managers.patroni.cluster import PatroniCluster
from labkit.managers.patroni.etcd import Etcd

PASSWORD_NAMES = [configuration.REST_USER, "etcd"]
# While the cluster starts, use the `fastest` preset, but give the primary 300 s to start before Patroni fails over.
_STARTUP_TIMINGS = {**PATRONI.presets[FASTEST_PRESET].timings, "primary_start_timeout": 300}
_LEADER_KEY_TTL_S, _HEALTHY_TIMEOUT_S = 60, 180.0
# Give Patroni a dummy `ctl` login for its requests to other members, which are read-only and need no password.
# Otherwise Patroni would send the real REST API password, which another user could capture by listening on a dead
# member's port.
_ANONYMOUS_CTL_LOGIN = {"PATRONI_CTL_USERNAME": "anonymous", "PATRONI_CTL_PASSWORD": "none"}


def allocate_ports(nodes: list[str], stores: int, taken: list[int]) -> dict[str, int]:
    """Allocate free ports for the REST APIs and the etcd members. Raises ClusterError."""
    purposes = [f"{node}.rest" for node in nodes]
    purposes += [f"etcd{n}.{role}" for n in range(1, stores + 1) for role in ("client", "peer")]
    return dict(zip(purposes, local_ports.find_free_ports(len(purposes), 0, purposes, taken), strict=True))


def start_etcd_and_relays(cluster: Cluster, stored: ManagerRecord) -> PatroniDeployment:
    """Start etcd and any relays if necessary, and return the deployment. Raises ClusterError, WaitTimeout."""
    without_relays = PatroniDeployment(cluster, stored)
    without_relays.check_ports()
    if stored.links:
        control.start_relays(
            without_relays.folder,
            {node.name: node.port for node in cluster.nodes},
            without_relays.etcd.ports,
            without_relays.cluster.rest,
        )
    deployment = PatroniDeployment(cluster, stored)
    deployment.etcd.start(etcd.find_etcd()[0], server_account.choose_server_account())
    return deployment


class PatroniDeployment:
    """All processes of one Patroni cluster, running or not. `cluster` comes from the embedded provider."""

    def __init__(self, cluster: Cluster, stored: ManagerRecord) -> None:
        self.record, self.folder = stored, manager_record.read_embedded_provider_state(cluster.name).servers
        self._passwords = state.read_passwords(paths.clusters_folder(), cluster.name)
        self._relays = control.find_relays(self.folder) if stored.links else None
        rest = {node.name: stored.ports[f"{node.name}.rest"] for node in cluster.nodes}
        self.etcd = self._build_etcd()
        rest_password = self._passwords[configuration.REST_USER]
        self.cluster = PatroniCluster(cluster, rest, self.etcd.member_processes, self._relays, rest_password)

    def _build_etcd(self) -> Etcd:
        members = range(1, self.record.stores + 1)
        any_node = next(name.partition(".")[0] for name in self.record.ports if name.endswith(".rest"))
        relays = [self._relays.dcs_address(any_node, n - 1) for n in members] if self._relays else []
        return Etcd(
            self.folder,
            [self.record.ports[f"etcd{n}.client"] for n in members],
            [self.record.ports[f"etcd{n}.peer"] for n in members],
            self._passwords["etcd"],
            [f"{host}:{port}" for host, port in relays],
        )

    def _build_etcd_key(self, name: str) -> str:
        return f"/service/{self.cluster.name}/{name}"

    def read_leader_lease(self) -> tuple[str | None, int]:
        """Return the holder of the leader lease and its remaining whole seconds. Raises ClusterError."""
        return self.etcd.get_with_ttl(self._build_etcd_key("leader"))

    def has_sync_standby(self) -> bool:
        """Return whether the sync key in etcd names a synchronous standby. Raises ClusterError."""
        return bool(json.loads(self.etcd.get(self._build_etcd_key("sync")) or "{}").get("sync_standby"))

    def update_config_in_etcd(self, changes: Mapping[str, object]) -> None:
        """Change the dynamic configuration directly in etcd, so Patroni need not be running. Raises ClusterError."""
        config = json.loads(self.etcd.get(self._build_etcd_key("config")) or "{}")
        self.etcd.put(self._build_etcd_key("config"), json.dumps(configuration.merge_config(config, changes)))

    # --- adoption and its rollback ----------------------------------------------------------------------------------

    def has_config_in_etcd(self) -> bool:
        """Return whether etcd holds Patroni's dynamic configuration. Once it does, Patroni is in charge."""
        return self.etcd.get(self._build_etcd_key("config")) is not None

    def adopt(self) -> None:
        """Stop the servers and write their configuration to etcd, keeping the synchronous replication setting."""
        with self.cluster.primary()._own_session() as connection:
            replication = sync_replication.read_sync_setting(connection)
        parameters = self.cluster.primary().settings(configuration.COMMAND_LINE_SETTINGS)
        for node in self.cluster.nodes:
            save_node_state(node, self.record.manager)
            # Values set by ALTER SYSTEM would override Patroni's.
            node.configure({"synchronous_standby_names": None, "synchronous_commit": None})
        for node in sorted(self.cluster.nodes, key=lambda node: not get_embedded_server(node).starts_as_primary):
            node.control.stop()
        config = configuration.build_dynamic_config(_STARTUP_TIMINGS, parameters, replication)
        self.etcd.put(self._build_etcd_key("config"), json.dumps(config))

    def roll_back_adoption(self) -> None:
        """Stop Patroni, etcd and the relays, and leave the servers stopped and ready for the embedded provider."""
        background_agents.kill_all_agents(self.folder)
        for node in self.cluster.nodes:
            node.control.stop()
        for agent in self.etcd.member_processes:
            server_account_files.kill_processes_and_delete_folder(agent.folder)
        restore_cluster(self.cluster.name, self.record.manager)

    # --- startup ----------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start each Patroni that is not running, and wait until the cluster is healthy.

        If the whole cluster is stopped and exactly one data directory is a primary's, that node is written to etcd as
        the leader, because a replica with equal WAL could otherwise win the election. In that case the cluster also
        starts with the timings of the `fastest` preset, so the caller must apply the requested timings afterwards with
        `PatroniCluster.set_timings`.

        Raises ClusterError, WaitTimeout.
        """
        self._check_system_identifier()
        without_agent = [node for node in self.cluster.nodes if not self.cluster.agents[node.name].running()]
        primaries = [node for node in without_agent if get_embedded_server(node).starts_as_primary]
        if len(without_agent) == len(self.cluster.nodes) and len(primaries) == 1:
            self.update_config_in_etcd(_STARTUP_TIMINGS)
            self.etcd.put(self._build_etcd_key("leader"), primaries[0].name, _LEADER_KEY_TTL_S)
        for node in without_agent:
            self._start_agent(node)
        try:
            self.cluster.wait_healthy(_HEALTHY_TIMEOUT_S)
        except ClusterError:
            exited = [node for node in self.cluster.nodes if not self.cluster.agents[node.name].running()]
            if not exited or any(node in without_agent for node in exited):
                raise
            for node in exited:  # these agents were still shutting down above, so they were not started
                self._start_agent(node)
            self.cluster.wait_healthy(_HEALTHY_TIMEOUT_S)

    def _start_agent(self, node: Node) -> None:
        user, server = server_account.choose_server_account(), get_embedded_server(node)
        python, node_state = python_interpreter.find_interpreter(user), server.state
        if not server.running():
            server.write_settings()
        rest_port = self.record.ports[f"{node.name}.rest"]
        text = configuration.render_node_config(
            self.cluster.name,
            node_state,
            server.binaries,
            self._passwords,
            rest_port=rest_port,
            etcd=self.etcd.addresses,
            etcd_user=etcd.USER,
            etcd_tls=self.etcd.tls_files,
            server=node._peer,
            socket=server.socket_folder,
            rest=self._relays.rest_address(node.name) if self._relays else (local_ports.HOST, rest_port),
        )
        server_account_files.write_secret(configuration.get_config_path(node_state.folder), text, user)
        script = configuration.get_wrapper_script_path(node_state.folder)
        script_text = configuration.render_wrapper_script(node_state, server.binaries)
        server_account_files.replace_file(script, script_text, user, 0o700)
        node_state.log_file.touch()
        user.chown(node_state.log_file)
        command = [*python.command, str(configuration.get_config_path(node_state.folder))]
        # Patroni logs in local time. Agents run with TZ=UTC, so its log can be merged with the server's.
        self.cluster.agents[node.name].start(command, user, {**python.environment, **_ANONYMOUS_CTL_LOGIN})

    # --- preflight checks -------------------------------------------------------------------------------------------

    def check_ports(self) -> None:
        """Raise ClusterError if another process listens on the port of a component that is not running."""
        for node in self.cluster.nodes:
            if not self.cluster.agents[node.name].running():
                local_ports.check_port_free(node.name, self.record.ports[f"{node.name}.rest"], self.cluster.name)
                if not node.control.running():
                    local_ports.check_port_free(node.name, node.port, self.cluster.name)
        for agent in self.etcd.member_processes:
            if not agent.running():
                for role in ("client", "peer"):
                    local_ports.check_port_free(
                        agent.name, self.record.ports[f"{agent.name}.{role}"], self.cluster.name
                    )

    def _check_system_identifier(self) -> None:
        """Raise ClusterError if etcd records a different PostgreSQL system identifier for this cluster name."""
        in_etcd = self.etcd.get(self._build_etcd_key("initialize"))
        node = self.cluster.nodes[0]
        control_data = get_embedded_server(node).run_program(
            "pg_controldata", "-D", get_embedded_server(node).data_directory_path
        )
        match = re.search(r"system identifier:\s+(\d+)", control_data)
        if in_etcd and match and in_etcd != match[1]:
            raise ClusterError(
                f"etcd has another cluster under the name {self.cluster.name}: its system identifier is {in_etcd}, "
                f"but these servers have {match[1]}",
                remedy=Remedy("recreate", "starts over with an empty etcd", name=self.cluster.name),
            )
