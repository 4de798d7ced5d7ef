"""Starts, inspects and stops a load balancer."""

import contextlib
import http.client
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol, Self, runtime_checkable

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.rows import dict_row

from labkit._internal import files
from labkit._internal.remedies import make_env_variable_remedy, make_text_remedy
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import SCRAM, Node, User
from labkit.clusters.system import local_ports, program_versions, server_account
from labkit.clusters.system.local_ports import HOST
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, ProviderUnavailable, WaitTimeout
from labkit.loadgen.routing.balancers import workdir
from labkit.loadgen.routing.balancers.spec import (
    READ,
    WRITE,
    BackendStatus,
    BalancerConfig,
    BalancerSpec,
    FrontendEndpoint,
    UpstreamNode,
)
from labkit.loadgen.routing.balancers.workdir import BalancerWorkdir

DEFAULT_MAX_CLIENTS = 100
"""The default limit on concurrent clients per endpoint."""
_READY_TIMEOUT_S, _CONNECT_TIMEOUT_S = 30.0, 5.0


class Balancer:
    """A load balancer that is not running yet. It can check its installation, and start on this machine."""

    def __init__(self, spec: BalancerSpec) -> None:
        self.spec = spec
        self.name, self.title, self.modes = spec.name, spec.title, spec.modes

    def check_installed_version(self, mode: str = "") -> str:
        """Return the installed version, without starting the balancer.

        Raises ProviderUnavailable, with installation advice, if the balancer is missing or too old for the mode. Raises
        BadInput for an unknown mode.
        """
        if mode and mode not in self.modes:
            raise BadInput(f"mode: {self.title} has no {mode!r}; there are: {', '.join(self.modes)}")
        spec, program = self.spec, workdir.find_executable(self.spec)
        version = program_versions.check_version(
            program,
            spec.title,
            spec.min_version,
            spec.package,
            spec.version_option,
            kind="packages" if spec.in_package else "system",
        )
        if spec.check:
            spec.check(version, mode or self.modes[0])
        if not (user := server_account.choose_server_account()).can_access(Path(str(program))):
            remedies = [
                make_text_remedy(f"install {self.title} where every user can run it"),
                make_env_variable_remedy("LABKIT_PG_USER", "another user"),
            ]
            raise ProviderUnavailable(f"user {user.name} cannot run {program}", remedy=remedies)
        return version

    def start(
        self,
        cluster: Cluster,
        folder: Path,
        mode: str = "",
        *,
        max_lag_bytes: int | None = None,
        connections: int = DEFAULT_MAX_CLIENTS,
        base_port: int = 0,
    ) -> RunningBalancer:
        """Start the balancer in front of a running cluster and wait until it is ready. Its log is written to `folder`.

        `max_lag_bytes`: replicas with more replay lag get no reads. None disables the lag check.
        `connections`: the limit on concurrent clients per endpoint. Further clients wait.
        `base_port`: the first of the endpoints' consecutive ports. 0 selects any free ports.

        Raises BadInput for an invalid argument, and ProviderUnavailable if the balancer is missing or too old. If the
        balancer rejects its configuration, raises ClusterError with the balancer's own message.
        """
        version, mode, nodes = self.check_installed_version(mode), mode or self.modes[0], _list_upstreams(cluster)
        if max_lag_bytes is not None and self.spec.health_checks == "none":
            raise ClusterError(f"{self.title} cannot detect replication lag", remedy=make_text_remedy("use HAProxy"))
        over_http = self.spec.health_checks == "http"
        with contextlib.ExitStack() as stack:
            directory = stack.enter_context(workdir.create_workdir(self.spec, mode, cluster, folder))
            ports = workdir.allocate_ports(2 if over_http else 1, base_port, self.title)
            health, sidecar_checks = _assign_health_ports(cluster, ports) if over_http else ({}, {})
            lag = "" if max_lag_bytes is None else f"?lag={max_lag_bytes}"
            config = BalancerConfig(
                version=version,
                mode=mode,
                host=HOST,
                endpoints=[
                    FrontendEndpoint(READ, ports[0], f"/replica{lag}"),
                    FrontendEndpoint(WRITE, ports[-1], "/primary"),
                ],
                nodes=nodes,
                health=health,
                connections=connections,
                max_lag_bytes=max_lag_bytes,
                folder=directory.folder,
                run_admin_statements=lambda *statements, **keywords: _run_statements(
                    _build_endpoint_conninfo(cluster, ports[0], "admin", keywords), statements
                ),
            )
            stack.enter_context(workdir.run_sidecar(directory, sidecar_checks))
            for program in self.spec.build_processes(config):
                directory.start_process(program)
            running = RunningBalancer(cluster, directory, config, stack.pop_all().close)
            stack.callback(running.stop)  # Stop the balancer if it does not become ready.
            running.wait_ready()
            stack.pop_all()
        return running


class RunningBalancer:
    """A running balancer. It stops at the end of the with-block, on `stop`, or soon after this process exits or dies.

    Attributes:
        name, version, mode: the balancer's name, installed version and mode.
        log: the log file, which is kept after the balancer stops.
        folder: the working directory, which is always removed when the balancer stops.
        pids: the balancer's process IDs, for measuring its resource usage.
        prepares: whether clients may use prepared statements.
    """

    def __init__(
        self, cluster: Cluster, directory: BalancerWorkdir, config: BalancerConfig, cleanup: Callable[[], None]
    ) -> None:
        self._cluster, self._workdir, self._config, self._cleanup = cluster, directory, config, cleanup
        self._spec = directory.balancer
        self.name, self.version, self.mode, self.log = self._spec.name, config.version, config.mode, directory.log
        self.pids: Sequence[int] = [process.pid for agent in directory.processes if (process := agent.process())]
        self.folder = directory.folder
        self.prepares = not self.mode.endswith("-unprepared")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self) -> None:
        """Stop the balancer and close its connections. Do nothing if it has already stopped."""
        self._cleanup()

    def read(self, user: User = "app") -> str:
        """Return the connection string of the endpoint that forwards to replicas."""
        return _build_endpoint_conninfo(self._cluster, self._config.read_port, user, {})

    def write(self, user: User = "app") -> str:
        """Return the connection string of the endpoint that forwards to the primary.

        Raises ClusterError if the balancer cannot detect which node is the primary.
        """
        if self._spec.health_checks == "none":
            raise ClusterError(
                f"{self._spec.title} does not know which node is primary: "
                "after a failover it would still route to the old one",
                remedy=make_text_remedy("connect to the primary itself, or through HAProxy"),
            )
        return _build_endpoint_conninfo(self._cluster, self._config.endpoints[1].port, user, self._spec.writer)

    def check_running(self) -> None:
        """Raise ClusterError, with the tail of the log, if the balancer has exited."""
        if not self._workdir.processes or not all(agent.running() for agent in self._workdir.processes):
            raise ClusterError(f"{self.name} has ended", log_tail=files.read_tail(self.log, 20))

    def wait_ready(self) -> None:
        """Wait until the balancer responds and has health-checked its nodes. Raises ClusterError, WaitTimeout."""
        last_error = ""

        def is_running_and_ready() -> bool:
            nonlocal last_error
            self.check_running()
            try:
                return all(backend.checked for backend in self._list_backends())
            except ClusterError as error:
                last_error = f"Last error: {error}"
                return False

        try:
            wait_until(is_running_and_ready, _READY_TIMEOUT_S, f"{self._spec.title} to respond and check its nodes")
        except WaitTimeout as error:
            error.log_tail = files.read_tail(self.log, 20)
            if last_error:
                error.add_note(last_error)
            raise

    def _list_backends(self) -> list[BackendStatus]:
        try:
            return list(self._spec.list_backends(self._config))
        except (OSError, http.client.HTTPException, ValueError, psycopg.Error) as error:
            raise ClusterError(f"{self._spec.title} does not respond: {error}") from error


def _list_upstreams(cluster: Cluster) -> list[UpstreamNode]:
    """Return the cluster's nodes with their current roles. Raises ClusterError if there is no replica."""
    if not (replicas := cluster.replicas()):
        raise ClusterError(
            f"cluster {cluster.name} has no replica that responds, so there is nothing to balance",
            remedy=cluster._make_remedy("up", "adds some", replicas=2),
        )

    def make_upstream(node: Node) -> UpstreamNode:
        app, admin = conninfo_to_dict(node.conninfo("app")), conninfo_to_dict(node.conninfo("admin"))
        private_host, application_name = workdir.get_socket_dir_or_host(node), node._application_name or ""
        return UpstreamNode(
            node.name, node.host, node.port, private_host, application_name, node in replicas, app, admin
        )

    return [make_upstream(node) for node in cluster.nodes]


@runtime_checkable
class _HasPatroniApi(Protocol):
    """A cluster managed by Patroni. `rest` maps each node to the port of its REST API."""

    rest: dict[str, int]


def _assign_health_ports(cluster: Cluster, taken: Sequence[int]) -> tuple[dict[str, int], dict[int, str]]:
    """Assign a health check port to each node.

    Returns two mappings. The first is node name -> port. The second is port -> connection string, for the checks that
    labkit's sidecar process must serve; it is empty if Patroni serves them.
    """
    if isinstance(cluster, _HasPatroniApi):
        return {node.name: cluster.rest[node.name] for node in cluster.nodes}, {}
    nodes = dict(zip(local_ports.find_free_ports(len(cluster.nodes), 0, [], taken=taken), cluster.nodes, strict=True))
    sidecar_checks = {port: node._own_conninfo("app") for port, node in nodes.items()}
    return {node.name: port for port, node in nodes.items()}, sidecar_checks


def _build_endpoint_conninfo(cluster: Cluster, port: int, user: User, keywords: Mapping[str, str]) -> str:
    return make_conninfo(cluster.nodes[0].conninfo(user), **{"host": HOST, "port": str(port), **keywords})


def _run_statements(conninfo: str, statements: Sequence[str]) -> list[list[dict[str, Any]]]:
    """Run statements over the simple query protocol, the only one that the balancers' admin consoles support.

    Uses `sql.connect_with_timeout`, because psycopg.connect does not accept abstract Unix sockets.
    """
    conninfo = make_conninfo(conninfo, require_auth=SCRAM)
    with contextlib.closing(sql.connect_with_timeout(conninfo, _CONNECT_TIMEOUT_S)) as connection:
        cursor = psycopg.ClientCursor(connection, row_factory=dict_row)
        return [cursor.execute(statement.encode()).fetchall() for statement in statements]
