"""Starts any balancer from its declaration, and is the handle of one that runs."""

from __future__ import annotations

import contextlib
import http.client
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol, Self, runtime_checkable

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.rows import dict_row

from labkit._internal import files
from labkit._internal.remedies import advice, setting
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import SCRAM, Node, User
from labkit.clusters.system import account, local_ports
from labkit.clusters.system.local_ports import HOST
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, ProviderUnavailable, WaitTimeout
from labkit.ha.managers import requirements
from labkit.loadgen.routing.balancers import workplace
from labkit.loadgen.routing.balancers.declared import READ, WRITE, Backend, DeclaredBalancer, Frontend, Plan, Upstream
from labkit.loadgen.routing.balancers.workplace import Workplace

CONNECTIONS = 100
"""How many clients an endpoint serves at a time, unless it is told otherwise."""
_READY_S, _CONNECT_S = 30.0, 5.0


class Balancer:
    """A declared balancer, on this machine."""

    def __init__(self, declared: DeclaredBalancer) -> None:
        self.declared = declared
        self.name, self.title, self.modes = declared.name, declared.title, declared.modes

    def check(self, mode: str = "") -> str:
        """The version that is installed. Starts nothing.

        Raises ProviderUnavailable if there is none, or it is too old for the mode, with what installs another; BadInput
        for a mode that it does not have.
        """
        if mode and mode not in self.modes:
            raise BadInput(f"mode: {self.title} has no {mode!r}; there are: {', '.join(self.modes)}")
        its, program = self.declared, workplace.program(self.declared)
        version = requirements.version(
            program,
            its.title,
            its.oldest,
            its.package,
            its.version_option,
            kind="packages" if its.in_package else "system",
        )
        if its.check:
            its.check(version, mode or self.modes[0])
        if not (user := account.choose()).reaches(Path(str(program))):
            helps = [
                advice(f"install {self.title} where every user can run it"),
                setting("LABKIT_PG_USER", "another user"),
            ]
            raise ProviderUnavailable(f"user {user.name} cannot run {program}", remedy=helps)
        return version

    def start(
        self,
        cluster: Cluster,
        folder: Path,
        mode: str = "",
        *,
        max_lag_bytes: int | None = None,
        connections: int = CONNECTIONS,
        base_port: int = 0,
    ) -> Running:
        """Start it in front of a cluster that runs, and wait until it serves. Its log is written into `folder`.

        `max_lag_bytes`: replicas whose replay is further behind get no reads; None: lag does not count.
        `connections`: how many clients each endpoint serves at a time, further ones wait. `base_port`: its endpoints
        listen there and on the ports that follow; 0 takes any that are free.

        Raises BadInput, ProviderUnavailable, and ClusterError with its own message if it does not take its
        configuration.
        """
        version, mode, nodes = self.check(mode), mode or self.modes[0], _upstreams(cluster)
        if max_lag_bytes is not None and self.declared.health_checks == "none":
            raise ClusterError(f"{self.title} does not know how far a replica is behind", remedy=advice("take HAProxy"))
        over_http = self.declared.health_checks == "http"
        with contextlib.ExitStack() as opened:
            place = opened.enter_context(workplace.opened(self.declared, mode, cluster, folder))
            ports = workplace.ports(2 if over_http else 1, base_port, self.title)
            health, answered = _health_checks(cluster, ports) if over_http else ({}, {})
            lag = "" if max_lag_bytes is None else f"?lag={max_lag_bytes}"
            plan = Plan(
                version=version,
                mode=mode,
                host=HOST,
                endpoints=[Frontend(READ, ports[0], f"/replica{lag}"), Frontend(WRITE, ports[-1], "/primary")],
                nodes=nodes,
                health=health,
                connections=connections,
                max_lag_bytes=max_lag_bytes,
                folder=place.folder,
                ask=lambda *statements, **keywords: _ask(_conninfo(cluster, ports[0], "admin", keywords), statements),
            )
            opened.enter_context(workplace.attended(place, answered))
            for program in self.declared.programs(plan):
                place.start(program)
            running = Running(cluster, place, plan, opened.pop_all().close)
            opened.callback(running.stop)  # unless it becomes ready
            running.wait_ready()
            opened.pop_all()
        return running


class Running:
    """A balancer that runs. It ends with the with-block or by `stop`, and soon after this process, however that ends.

    Attributes:
        name, version, mode: which one it is.
        log: what it has to say; the file stays.
        folder: where it works; it is removed when it ends, however that comes.
        pids: its processes, for the sampler.
        prepares: whether clients may use prepared statements.
    """

    def __init__(self, cluster: Cluster, place: Workplace, plan: Plan, end: Callable[[], None]) -> None:
        self._cluster, self._place, self._plan, self._end, self._declared = cluster, place, plan, end, place.balancer
        self.name, self.version, self.mode, self.log = place.balancer.name, plan.version, plan.mode, place.log
        self.pids: Sequence[int] = [found.pid for agent in place.agents if (found := agent.process())]
        self.folder = place.folder
        self.prepares = not self.mode.endswith("-unprepared")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self) -> None:
        """End it, and the connections through it. No error if it has ended."""
        self._end()

    def read(self, user: User = "app") -> str:
        """The connection string of the endpoint that leads to replicas."""
        return _conninfo(self._cluster, self._plan.port, user, {})

    def write(self, user: User = "app") -> str:
        """The connection string of the endpoint that leads to the primary.

        Raises ClusterError where the balancer does not know which node that is: it says what to do instead.
        """
        if self._declared.health_checks == "none":
            raise ClusterError(
                f"{self._declared.title} does not know which node is primary: "
                "after a failover it would still lead to the old one",
                remedy=advice("connect to the primary itself, or through HAProxy"),
            )
        return _conninfo(self._cluster, self._plan.endpoints[1].port, user, self._declared.writer)

    def connections(self) -> Mapping[str, int]:
        """Node -> how many connections it holds there, as it reports. Raises ClusterError if it does not answer."""
        found: Counter[str] = Counter()
        for backend in self._look():
            found[backend.node] += backend.connections
        return found

    def leads_to(self) -> dict[str, list[str]]:
        """Endpoint (`read`, `write`) -> the nodes that it gives connections to now. Raises ClusterError."""
        up = [backend for backend in self._look() if backend.is_up]
        return {name: [backend.node for backend in up if backend.endpoint == name] for name in (READ, WRITE)}

    def check_runs(self) -> None:
        """Raises ClusterError with the end of its log if it has ended."""
        if not self._place.agents or not all(agent.running() for agent in self._place.agents):
            raise ClusterError(f"{self.name} has ended", log_tail=files.tail(self.log, 20))

    def wait_ready(self) -> None:
        """Until it answers, and has checked its nodes. Raises ClusterError, WaitTimeout."""
        refused = ""

        def runs_and_is_ready() -> bool:
            nonlocal refused
            self.check_runs()
            try:
                return all(backend.checked for backend in self._look())
            except ClusterError as error:
                refused = f"The last answer: {error}"
                return False

        try:
            wait_until(runs_and_is_ready, _READY_S, f"{self._declared.title} to answer and know its nodes")
        except WaitTimeout as error:
            error.log_tail = files.tail(self.log, 20)
            if refused:
                error.add_note(refused)
            raise

    def _look(self) -> list[Backend]:
        try:
            return list(self._declared.look(self._plan))
        except (OSError, http.client.HTTPException, ValueError, psycopg.Error) as error:
            raise ClusterError(f"{self._declared.title} does not answer: {error}") from error


def _upstreams(cluster: Cluster) -> list[Upstream]:
    """Its nodes, with the roles that they have now. Raises ClusterError if none is a replica."""
    if not (replicas := cluster.replicas()):
        raise ClusterError(
            f"cluster {cluster.name} has no replica that answers, so there is nothing to balance",
            remedy=cluster.remedy("up", "adds some", replicas=2),
        )

    def upstream(node: Node) -> Upstream:
        app, admin = conninfo_to_dict(node.conninfo("app")), conninfo_to_dict(node.conninfo("admin"))
        private, known_as = workplace.private_host(node), node.application_name or ""
        return Upstream(node.name, node.host, node.port, private, known_as, node in replicas, app, admin)

    return [upstream(node) for node in cluster.nodes]


@runtime_checkable
class _HasPatroniApi(Protocol):
    """A cluster managed by Patroni. `rest` maps each node to the port of its REST API."""

    rest: dict[str, int]


def _health_checks(cluster: Cluster, taken: Sequence[int]) -> tuple[dict[str, int], dict[int, str]]:
    """Node -> the port of its health check; and where Patroni does not answer there, port -> connection string."""
    if isinstance(cluster, _HasPatroniApi):
        return {node.name: cluster.rest[node.name] for node in cluster.nodes}, {}
    nodes = dict(zip(local_ports.free_ports(len(cluster.nodes), 0, [], taken=taken), cluster.nodes, strict=True))
    answered = {port: node.own_conninfo("app") for port, node in nodes.items()}
    return {node.name: port for port, node in nodes.items()}, answered


def _conninfo(cluster: Cluster, port: int, user: User, keywords: Mapping[str, str]) -> str:
    return make_conninfo(cluster.nodes[0].conninfo(user), **{"host": HOST, "port": str(port), **keywords})


def _ask(conninfo: str, statements: Sequence[str]) -> list[list[dict[str, Any]]]:
    """By the simple protocol, which is all that consoles speak. psycopg.connect takes no socket that is not a file."""
    with contextlib.closing(sql.connect_within(make_conninfo(conninfo, require_auth=SCRAM), _CONNECT_S)) as connection:
        cursor = psycopg.ClientCursor(connection, row_factory=dict_row)
        return [cursor.execute(statement.encode()).fetchall() for statement in statements]
