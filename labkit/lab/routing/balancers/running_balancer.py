"""What a balancer can do, and one that runs."""

from __future__ import annotations

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from psycopg.conninfo import make_conninfo

from labkit import files, names
from labkit.errors import BadInput, ClusterError, WaitTimeout
from labkit.lab.cluster.cluster import Cluster
from labkit.lab.cluster.node import Node, User
from labkit.lab.cluster.waiting import wait_until
from labkit.lab.routing.balancers import workplace
from labkit.lab.routing.balancers.workplace import Workplace
from labkit.lab.system.local_ports import HOST

CONNECTIONS = 100
"""How many clients an endpoint serves at a time, unless it is told otherwise."""
_READY_S = 30.0


@dataclass(frozen=True)
class BalancerSpec:
    """What a balancer is started for, as `Balancer.start` takes it. `replicas`: the nodes that are replicas now."""

    version: str
    mode: str
    cluster: Cluster
    replicas: Sequence[Node]
    max_lag_bytes: int | None
    connections: int
    base_port: int


class Balancer(ABC):
    """A program that stands between clients and servers, and chooses the server.

    Attributes:
        title: its name as people write it.
        modes: how it can choose or pool; the first is the one that it has unless another is asked for.
    """

    name: names.Balancer
    title: str
    modes: tuple[str, ...]

    @abstractmethod
    def check(self, mode: str = "") -> str:
        """The version that is installed. Starts nothing.

        Raises ProviderUnavailable if there is none, or it is too old for the mode, with what installs another; BadInput
        for a mode that it does not have.
        """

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
        version, mode = self.check(mode), chosen(self, mode)
        replicas = workplace.replicas(cluster)
        asked = BalancerSpec(version, mode, cluster, replicas, max_lag_bytes, connections, base_port)
        with contextlib.ExitStack() as opened:
            place = opened.enter_context(workplace.opened(self.name, mode, cluster, folder))
            return self.run(asked, place, opened)

    @abstractmethod
    def run(self, asked: BalancerSpec, place: Workplace, opened: contextlib.ExitStack) -> Running:
        """Start it in its place, and wait until it serves. It takes over what is open, and closes that when it ends."""


def chosen(balancer: Balancer, mode: str) -> str:
    """The mode that is asked for, or the balancer's first. Raises BadInput for one that it does not have."""
    if mode and mode not in balancer.modes:
        raise BadInput(f"mode: {balancer.title} has no {mode!r}; there are: {', '.join(balancer.modes)}")
    return mode or balancer.modes[0]


class Running(ABC):
    """A balancer that runs. It ends with the with-block or by `stop`, and soon after this process, however that ends.

    Attributes:
        name, version, mode: which one it is.
        log: what it has to say; the file stays.
        pids: its processes, for the sampler.
        prepares: whether clients may use prepared statements.
    """

    prepares = True

    def __init__(self, place: Workplace, version: str, end: Callable[[], None]) -> None:
        self.name, self.version, self.mode, self.log = place.name, version, place.mode, place.log
        self._place, self._end = place, end
        self.pids: Sequence[int] = [found.pid for agent in place.agents if (found := agent.process())]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self) -> None:
        """End it, and the connections through it. No error if it has ended."""
        self._end()

    @abstractmethod
    def read(self, user: User = "app") -> str:
        """The connection string of the endpoint that leads to replicas."""

    @abstractmethod
    def write(self, user: User = "app") -> str:
        """The connection string of the endpoint that leads to the primary.

        Raises ClusterError where the balancer does not know which node that is: it says what to do instead.
        """

    @abstractmethod
    def connections(self) -> Mapping[str, int]:
        """Node -> how many connections it holds there, as it reports. Raises ClusterError if it does not answer."""

    def check_runs(self) -> None:
        """Raises ClusterError with the end of its log if it has ended."""
        if not self._place.agents or not all(agent.running() for agent in self._place.agents):
            raise ClusterError(f"{self.name} has ended", log_tail=files.tail(self.log, 20))

    def wait(self, ready: Callable[[], bool], what: str) -> Self:
        """Return this as soon as it is ready. Raises ClusterError, WaitTimeout; it is ended then."""
        refused = ""

        def runs_and_is_ready() -> bool:
            nonlocal refused
            self.check_runs()
            try:
                return ready()
            except ClusterError as error:
                refused = f"The last answer: {error}"
                return False

        with contextlib.ExitStack() as failed:
            failed.callback(self.stop)
            try:
                wait_until(runs_and_is_ready, _READY_S, what)
            except WaitTimeout as error:
                error.log_tail = files.tail(self.log, 20)
                if refused:
                    error.add_note(refused)
                raise
            failed.pop_all()
        return self

    def _endpoint(self, port: int, user: User, **options: str) -> str:
        return make_conninfo(
            self._place.cluster.nodes[0].conninfo(user), **({"host": HOST, "port": str(port)} | options)
        )
