"""Where a balancer works: its folder, its user, its ports, and the program beside it that ends it after the lab.

The folder is among those of the cluster's servers, where `down` finds what was left running. The lab starts a program
beside each balancer (`python -m labkit.loadgen.routing.balancers`) which ends it as soon as the lab has ended, also by
SIGKILL. Should both be killed, the next start ends what they left.
"""

from __future__ import annotations

import contextlib
import importlib.util
import json
import select
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from labkit._internal import files, paths
from labkit._internal.remedies import advice
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.declared import DECLARED, EMBEDDED
from labkit.clusters.providers.embedded import state
from labkit.clusters.providers.embedded.server import EmbeddedServer
from labkit.clusters.system import account, agents, local_ports, owned_files
from labkit.clusters.system.account import Account
from labkit.clusters.system.agents import Agent
from labkit.errors import ClusterError, LabkitError
from labkit.loadgen.routing.balancers.declared import DeclaredBalancer, Program

_SYSTEM = ("/usr/sbin", "/usr/local/sbin")
"""Where Debian installs such programs, outside its users' PATH."""
_STARTED_S, _STOPPED_S = 30.0, 10.0


@dataclass(frozen=True)
class Workplace:
    """The folder of one balancer, which belongs to the user that it runs as. All its processes write one log."""

    balancer: DeclaredBalancer
    folder: Path
    user: Account
    log: Path

    @property
    def agents(self) -> list[Agent]:
        """The balancer's programs: one, or one for each of several servers."""
        return agents.found_in(self.folder)

    def start(self, started: Program) -> None:
        """Start a program of the balancer. Raises ClusterError if it cannot be run."""
        agent = Agent(f"{self.balancer.name}-{started.part}" if started.part else self.balancer.name, self.folder)
        for name, text in started.files.items():
            owned_files.write_secret(self.folder / name, text, self.user)
        agent.log.symlink_to(self.log)
        agent.start([str(program(self.balancer)), *started.arguments], self.user)


def end(folder: Path, by: signal.Signals) -> None:
    """End the balancer that works in a folder, whoever is connected to it. No error if it has ended."""
    for agent in agents.found_in(folder):
        agent.stop(_STOPPED_S, by)


def program(balancer: DeclaredBalancer) -> str | None:
    """The path of its program: the one in its Python package, else one on PATH; None if there is none."""
    package, _, path = balancer.in_package.partition("/")
    found = importlib.util.find_spec(package) if package else None
    for folder in (found.submodule_search_locations if found else None) or ():
        if Path(folder, path).exists():
            return str(Path(folder, path))
    return shutil.which(balancer.name) or shutil.which(balancer.name, path=":".join(_SYSTEM))


def ports(count: int, base_port: int, name: str) -> list[int]:
    """Ports for so many endpoints, from `base_port` on; any that are free if it is 0. Raises ClusterError."""
    try:
        return local_ports.free_ports(count, base_port, [name] * count)
    except ClusterError as error:
        if base_port:
            error.remedies = (
                advice("end that process"),
                advice("choose another first port (`--port`, `base_port`), or 0 for any free ones"),
            )
        raise


def private_host(node: Node) -> str:
    """The folder of its socket, if it has one; else its host."""
    return (node.control.socket if isinstance(node.control, EmbeddedServer) else None) or node.host


@contextlib.contextmanager
def opened(balancer: DeclaredBalancer, mode: str, cluster: Cluster, logs: Path) -> Iterator[Workplace]:
    """A new, empty folder for a balancer, for as long as the with-block; what runs there ends with it.

    Its log is written to `logs`. Raises ClusterError if one of that name and mode runs in front of the cluster already.
    """
    name, user = balancer.name, account.choose()
    log = logs.resolve() / f"{name}-{mode}.log"
    folder = _folder(cluster, f"{name}-{mode}", user)

    def busy(process: str) -> ClusterError:
        running = f"{name} runs in front of cluster {cluster.name} already, in mode {mode} (process {process})"
        return ClusterError(running, remedy=advice("stop that one first"))

    with files.locked(folder.with_name(f".{folder.name}.lock"), busy):
        owned_files.remove(folder)  # what a killed lab left
        owned_files.make_folder(folder, user)
        log.parent.mkdir(parents=True, exist_ok=True)
        try:
            yield Workplace(balancer, folder, user, log)
        finally:
            owned_files.remove(folder)


def _folder(cluster: Cluster, name: str, user: Account) -> Path:
    """Among the servers' folders, where there are any."""
    recorded = state.read(paths.clusters(), cluster.name) if cluster.provider == EMBEDDED.name else None
    if recorded is not None:
        return recorded.servers / name
    return account.server_folder(DECLARED[cluster.provider].root() / f"{cluster.name}-balancers" / name, user)


@contextlib.contextmanager
def attended(place: Workplace, health: Mapping[int, str]) -> Iterator[None]:
    """Have a program beside the balancer end it when this process has ended, and answer for the health of nodes.

    `health`: port on which it is asked about a node -> that node's connection string. Raises ClusterError.
    """
    with place.log.open("ab") as output:
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", "labkit.loadgen.routing.balancers"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=output,
            start_new_session=True,  # Ctrl-C is for this process, which then ends the other
        )
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        # Passwords go this way: every user can read a command line.
        asked = {"folder": str(place.folder), "ended_by": place.balancer.ended_by, "health": health}
        process.stdin.write(f"{json.dumps(asked)}\n".encode())
        process.stdin.flush()
        if health:  # else there is nothing to wait for: it ends the balancer also if it finds the lab gone already
            _check_started(process.stdout, place)
        yield
    finally:
        end(place.folder, place.balancer.ended_by)
        process.stdin.close()
        try:
            process.wait(_STOPPED_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        process.stdout.close()


def _check_started(answer: IO[bytes], place: Workplace) -> None:
    if not select.select([answer], [], [], _STARTED_S)[0]:
        raise ClusterError(f"timed out after {_STARTED_S:g} s waiting for the health checks of {place.balancer.name}")
    said: dict[str, Any] = json.loads(answer.readline() or '{"ended": true}')
    if "error" in said:
        raise LabkitError.from_dict(said["error"])
    if said:
        raise ClusterError("its health checks ended while they were starting", log_tail=files.tail(place.log, 20))
