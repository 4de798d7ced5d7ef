"""Where a balancer works: its folder, its user, its ports, and the program beside it that ends it after the lab.

The folder is among those of the cluster's servers, where `down` finds what was left running. The lab starts a program
beside each balancer (`python -m labkit.lab.routing.balancers`) which ends it as soon as the lab has ended, also by
SIGKILL. Should both be killed, the next start ends what they left.
"""

from __future__ import annotations

import contextlib
import json
import select
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from labkit import files, names, paths
from labkit.errors import ClusterError, LabkitError
from labkit.lab.cluster.cluster import Cluster
from labkit.lab.cluster.node import Node
from labkit.lab.providers.declared import DECLARED, EMBEDDED
from labkit.lab.providers.embedded import state
from labkit.lab.providers.embedded.server import EmbeddedServer
from labkit.lab.system import account, agents, local_ports, owned_files
from labkit.lab.system.account import Account
from labkit.lab.system.agents import Agent
from labkit.remedies import advice

_SYSTEM = ("/usr/sbin", "/usr/local/sbin")
"""Where Debian installs such programs, outside its users' PATH."""
_STARTED_S, _STOPPED_S = 30.0, 10.0
_ENDED_BY = {"haproxy": signal.SIGTERM, "envoy": signal.SIGTERM, "pgbouncer": signal.SIGKILL, "pgpool": signal.SIGINT}
"""The signal that ends each at once. Other signals make PgBouncer (from 1.23) and Pgpool-II wait for their clients;
Pgpool-II has shared memory to give back, PgBouncer has nothing."""


@dataclass(frozen=True)
class Workplace:
    """The folder of one balancer, which belongs to the user that it runs as. All its processes write one log."""

    name: names.Balancer
    mode: str
    cluster: Cluster
    folder: Path
    user: Account
    log: Path

    @property
    def agents(self) -> list[Agent]:
        """The balancer's programs: one, or one for each of several servers."""
        return agents.found_in(self.folder)

    def start(self, command: Sequence[str], files: Mapping[str, str], part: str = "") -> None:
        """Start a program of the balancer, or one of several, distinguished by `part`.

        `files`: name -> text, for its user alone to read. Raises ClusterError if it cannot be run.
        """
        agent = Agent(f"{self.name}-{part}" if part else self.name, self.folder)
        for name, text in files.items():
            owned_files.write_secret(self.folder / name, text, self.user)
        agent.log.symlink_to(self.log)
        agent.start(command, self.user)


def end(folder: Path) -> None:
    """End the balancer that works in a folder, whoever is connected to it. No error if it has ended."""
    for agent in agents.found_in(folder):
        agent.stop(_STOPPED_S, _ENDED_BY[agent.name.partition("-")[0]])


def program(name: str) -> str | None:
    """The path of an installed program; None if there is none."""
    return shutil.which(name) or shutil.which(name, path=":".join(_SYSTEM))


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


def host(node: Node) -> str:
    """Where a balancer that holds passwords reaches a node: the folder of its socket, if it has one.

    PgBouncer and Pgpool-II send a password in clear text to whoever listens on a port and asks for that.
    """
    return (node.control.socket if isinstance(node.control, EmbeddedServer) else None) or node.host


def quoted(text: str) -> str:
    """As the files of PgBouncer and Pgpool-II take it."""
    return "'" + text.replace("'", "''") + "'"


def replicas(cluster: Cluster) -> list[Node]:
    """The nodes that are replicas now. Raises ClusterError if there is none."""
    if found := cluster.replicas():
        return found
    helps = cluster.remedy("up", "adds some", replicas=2)
    raise ClusterError(
        f"cluster {cluster.name} has no replica that answers, so there is nothing to balance", remedy=helps
    )


@contextlib.contextmanager
def opened(name: names.Balancer, mode: str, cluster: Cluster, logs: Path) -> Iterator[Workplace]:
    """A new, empty folder for a balancer, for as long as the with-block; what runs there ends with it.

    Its log is written to `logs`. Raises ClusterError if one of that name and mode runs in front of the cluster already.
    """
    user, log = account.choose(), logs.resolve() / f"{name}-{mode}.log"
    folder = _folder(cluster, f"{name}-{mode}", user)

    def busy(process: str) -> ClusterError:
        running = f"{name} runs in front of cluster {cluster.name} already, in mode {mode} (process {process})"
        return ClusterError(running, remedy=advice("stop that one first"))

    with files.locked(folder.with_name(f".{folder.name}.lock"), busy):
        owned_files.remove(folder)  # what a killed lab left
        owned_files.make_folder(folder, user)
        log.parent.mkdir(parents=True, exist_ok=True)
        try:
            yield Workplace(name, mode, cluster, folder, user, log)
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
            [sys.executable, "-P", "-m", "labkit.lab.routing.balancers"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=output,
            start_new_session=True,  # Ctrl-C is for this process, which then ends the other
        )
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        # Passwords go this way: every user can read a command line.
        process.stdin.write(f"{json.dumps({'folder': str(place.folder), 'health': health})}\n".encode())
        process.stdin.flush()
        if health:  # else there is nothing to wait for: it ends the balancer also if it finds the lab gone already
            _check_started(process.stdout, place)
        yield
    finally:
        end(place.folder)
        process.stdin.close()
        try:
            process.wait(_STOPPED_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        process.stdout.close()


def _check_started(answer: IO[bytes], place: Workplace) -> None:
    if not select.select([answer], [], [], _STARTED_S)[0]:
        raise ClusterError(f"timed out after {_STARTED_S:g} s waiting for the health checks of {place.name}")
    said: dict[str, Any] = json.loads(answer.readline() or '{"ended": true}')
    if "error" in said:
        raise LabkitError.from_dict(said["error"])
    if said:
        raise ClusterError("its health checks ended while they were starting", log_tail=files.tail(place.log, 20))
