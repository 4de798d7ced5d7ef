"""One server in a container: start, stop, kill, pause, isolate, limit and measure it."""

from __future__ import annotations

import datetime as dt
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from labkit._internal import files
from labkit._internal.remedies import advice
from labkit._internal.units import MIB
from labkit.clusters.powers import MIN_CPUS, KillScope, Signalled, StopMode, Usage
from labkit.clusters.providers.docker import engine, stats
from labkit.clusters.providers.docker.engine import Container, Engine
from labkit.errors import ClusterError, WaitTimeout

VOLUME = "/var/lib/postgresql"
DATA = f"{VOLUME}/labkit"
PASSFILE = "/run/labkit/pgpass"
"""Where configs/postgresql/node.sh puts the passwords that the node gets as a secret."""
EXPERIMENT_FILE = "experiment.conf"
REBUILD_FILE = "rebuild"
"""Its presence tells configs/postgresql/node.sh to copy the data from the primary again."""
STOP_DEADLINE_S = 60.0
_SIGNALS = {"smart": "SIGTERM", "fast": "SIGINT", "immediate": "SIGQUIT"}
_POSTGRES = 999  # user and group of the server in the official image
_SIGKILLED = 137  # 128 + SIGKILL


class ContainerServer:
    """NodeControl, Killable, Isolatable, Limitable, Measurable, Repairable and Damageable for one node of
    docker-compose.yaml."""

    def __init__(self, source: Engine, cluster: str, name: str) -> None:
        self._engine, self.cluster, self.name = source, cluster, name
        self._stats = stats.StatsStream(
            lambda: self._engine.stats(self.container()), lambda: self._engine.stats_stream(self.container())
        )
        self._cpu_limit: float | None = None
        self._limit_of = ""
        self._fetched: dict[tuple[str | int, ...], tuple[str, bytes]] = {}

    def container(self) -> Container:
        """The node's container as it is now. Raises ClusterError if it is gone."""
        return self._engine.container(self.cluster, self.name)

    def ended_at(self) -> float:
        """When the container last ended, as `time.time` counts. Raises ClusterError."""
        return dt.datetime.fromisoformat(self.container().attrs["State"]["FinishedAt"]).timestamp()

    @property
    def network(self) -> str:
        return f"labkit-{self.cluster}_cluster"

    # --- NodeControl ----------------------------------------------------------------------------------------------

    def running(self) -> bool:
        """Whether the container runs; a paused one does."""
        found = self._engine.find(self.cluster, self.name)
        return found is not None and found.status in ("running", "paused")

    def start(self) -> None:
        """Start the container, as whatever its data says; no error if it runs. Raises ClusterError."""
        container = self.container()
        with engine.refusals(self.name):
            if container.status == "paused":
                container.unpause()
            elif container.status != "running":
                container.start()

    def stop(self, mode: StopMode = "fast") -> None:
        """Stop the server and wait until its container has ended. Raises WaitTimeout, ClusterError."""
        container = self.container()
        if container.status not in ("running", "paused"):
            return
        try:
            with engine.refusals(self.name):
                if container.status == "paused":
                    container.unpause()
                container.kill(signal=_SIGNALS[mode])
        except ClusterError:
            if self.running():  # else it has ended by itself meanwhile
                raise
        self._wait_ended(STOP_DEADLINE_S, f"the server to stop ({mode})")

    def log_tail(self, lines: int = 20) -> str:
        """The last lines that the node wrote; before them why its container ended, if it was killed."""
        found = self._engine.find(self.cluster, self.name)
        if found is None:
            return ""
        with engine.refusals(self.name):
            text = found.logs(tail=lines).decode("utf-8", "replace")
        return "\n".join([*_end(found), *text.splitlines()])

    def describe(self) -> Mapping[str, str | int | None]:
        found = self._engine.find(self.cluster, self.name)
        return {
            "container": found.name if found else None,
            "pid": found.attrs["State"]["Pid"] or None if found else None,
            "data_directory": f"volume labkit-{self.cluster}_{self.name}",
            "log": f"docker logs {found.name}" if found else None,
        }

    # --- Killable -------------------------------------------------------------------------------------------------

    def kill(self, scope: KillScope = "tree") -> Signalled:
        """SIGKILL to the whole container, or to the postmaster alone, and wait until the container has ended.

        A container ends with its postmaster, and the kernel then kills the backends: they outlive it for
        milliseconds only. Raises ClusterError if the node is not running.
        """
        container = self._running()
        asked_ns = time.monotonic_ns()
        if scope == "postmaster":
            engine.execute(container, ["sh", "-c", f'kill -KILL "$(head -n 1 {DATA}/postmaster.pid)"'])
        else:
            with engine.refusals(self.name):
                container.kill(signal="SIGKILL")
        self._wait_ended(10.0, "the container to end")
        return Signalled(asked_ns)

    def end_orphans(self) -> bool:
        """There are none: a container ends with its postmaster, and has then no process."""
        return False

    def pause(self) -> Signalled:
        """Freeze every process of the container: connections stay open and nothing answers. Raises ClusterError."""
        container = self._running()
        asked_ns = time.monotonic_ns()
        with engine.refusals(self.name):
            if container.status != "paused":
                container.pause()
        return Signalled(asked_ns)

    def is_paused(self) -> bool:
        return self.container().status == "paused"

    def resume(self) -> None:
        """Undo `pause`. Raises ClusterError if the node is not running."""
        container = self._running()
        with engine.refusals(self.name):
            if container.status == "paused":
                container.unpause()

    # --- Isolatable, Limitable ------------------------------------------------------------------------------------

    def isolate(self) -> None:
        """Cut the node off from the other nodes and from clients; the server runs on. Raises ClusterError."""
        self._engine.disconnect(self._running(), self.network)

    def is_isolated(self) -> bool:
        return self.network not in engine.networks(self.container())

    def rejoin_network(self) -> None:
        """Undo `isolate`. Raises ClusterError."""
        self._engine.connect(self.container(), self.network, [self.name, "nodes"])

    def limit(self, cpus: float | None) -> None:
        """Let the node use at most so many CPUs from now on; None: as many as the engine has. Raises ClusterError."""
        available = self._engine.capacity().cpus
        if cpus is not None and not MIN_CPUS <= cpus <= available:
            raise ClusterError(f"it cannot be limited to {cpus:g} CPUs: the engine has {available}", node=self.name)
        self._engine.limit_cpus(self.container(), float(available) if cpus is None else cpus)
        self._limit_of = ""

    def cpu_limit(self) -> float | None:
        cpus = int(self.container().attrs["HostConfig"].get("NanoCpus") or 0) / 1e9
        return cpus if 0 < cpus < self._engine.capacity().cpus else None

    # --- Measurable -----------------------------------------------------------------------------------------------

    @property
    def not_measured(self) -> Mapping[str, str]:
        if self.running() and stats.block_bytes(self._stats.newest(), "write") is None:
            return {"read_bytes": stats.NO_BLOCK_IO, "written_bytes": stats.NO_BLOCK_IO}
        return {}

    def usage(self) -> Usage:
        """What the container has used since it started. Raises ClusterError if it is not running."""
        return self._usage(self._stats.newest_at)

    def usage_now(self) -> Usage:
        return self._usage(self._stats.read_now if self._engine.has_stats_on_demand else self._stats.newest_at)

    def _usage(self, read: Callable[[], tuple[stats.Reading, int]]) -> Usage:
        try:
            reading, read_at_ns = read()
        except ClusterError as error:
            error.node = error.node or self.name
            raise
        if self._limit_of != reading.get("id"):
            self._cpu_limit = self.cpu_limit() or float(self._engine.capacity().cpus)
            self._limit_of = str(reading.get("id"))
        return stats.usage(reading, self._cpu_limit, read_at_ns)

    def disk_usage(self) -> Mapping[str, int]:
        """Bytes allocated on disk, counted inside the container. Raises ClusterError if it is not running."""
        # Files that the server removes while they are being counted make du complain and exit with 1.
        count = f"for folder in {DATA} {DATA}/pg_wal; do du -s --block-size=1 $folder 2>/dev/null || true; done"
        counted = engine.execute(self._running(), ["sh", "-c", count]).splitlines()
        if len(counted) != 2:
            raise ClusterError(f"its data directory cannot be counted: {' '.join(counted)}", node=self.name)
        data, wal = (int(line.split()[0]) for line in counted)
        return {"data_directory_bytes": data, "pg_wal_bytes": wal}

    # --- Repairable -----------------------------------------------------------------------------------------------

    @property
    def data(self) -> str:
        return DATA

    def put(self, name: str, text: str, *, append: bool = False) -> None:
        """Write a file of the data directory, as the server's user. Raises ClusterError."""
        container = self.container()
        before = (engine.read(container, f"{DATA}/{name}") or "") if append else ""
        engine.write(container, DATA, name, before + text, owner=_POSTGRES)

    def remove(self, name: str) -> None:
        """Delete a file of the data directory, if it is there. Raises ClusterError."""
        engine.execute_beside(self.container(), ["rm", "-f", f"{DATA}/{name}"])

    def names(self, folder: str) -> list[str]:
        """The entries of a folder in the data directory. Raises ClusterError."""
        container, path = self.container(), f"{DATA}/{folder}"
        listing = self._cached(container, path, lambda: engine.execute_beside(container, ["ls", path]).encode())
        return listing.decode().split()

    def read(self, name: str, offset: int, length: int) -> bytes:
        """Bytes of a file of the data directory; none if there is no such file. Raises ClusterError."""
        container, path, end = self.container(), f"{DATA}/{name}", offset + length
        # Even a whole WAL segment is copied out in less time than a container takes to start.
        return self._cached(
            container, path, lambda: (engine.read_bytes(container, path) or b"")[offset:end], offset, end
        )

    def _cached(self, container: Container, path: str, fetch: Callable[[], bytes], *span: int) -> bytes:
        """Fetch a listing or a part of a file, unless the path is unchanged: a failover reads the same ones often.

        The fingerprint is taken first. A change that it misses falls into the same tick of the kernel's clock, which
        has passed before the engine has started the process that fetches.
        """
        key, fingerprint = (path, *span), engine.fingerprint(container, path)
        if fingerprint is None:
            return fetch()
        if key not in self._fetched or self._fetched[key][0] != fingerprint:
            self._fetched[key] = fingerprint, fetch()
        return self._fetched[key][1]

    def program(self, name: str, *arguments: str, password: str = "") -> str:
        """Run one of PostgreSQL's programs as the server's user, while the server is down; returns its output.

        Only with a `password` can it reach other nodes. Raises ClusterError with its message if it fails.
        """
        if not password:
            return engine.execute_beside(self.container(), [name, *arguments])
        return engine.execute_beside(self.container(), [name, *arguments], self.network, PGPASSWORD=password)

    def setting(self, name: str) -> str:
        """A setting's value by the files that the server runs with. Raises ClusterError, also if its data is gone."""
        return self.program("postgres", "-D", DATA, "-C", name).strip()  # node.sh keeps the configuration in the data

    def copy_to(self, folder: Path) -> None:
        """Copy the data directory out of the container; the lab's user owns the copy. Raises BadInput if the folder
        exists, ClusterError."""
        with files.new_folder(folder, f"a copy of {self.name}") as made:
            engine.copy_out(self.container(), f"{DATA}/.", made)
            (made / "postmaster.pid").unlink(missing_ok=True)  # it would keep a server from starting there

    def clear(self) -> None:
        """Delete the data directory. Raises ClusterError if the server runs."""
        if self.running():
            raise ClusterError("the server runs", node=self.name, remedy=advice("stop it before its data is deleted"))
        engine.execute_beside(self.container(), ["rm", "-rf", DATA])

    # --- Damageable -----------------------------------------------------------------------------------------------

    @property
    def owner(self) -> int:
        return _POSTGRES

    def as_root(self, script: str) -> None:
        """Run a shell script as root in the data directory, running or not. Raises ClusterError if it fails."""
        engine.execute_as_root(self.container(), DATA, script)

    # --- what the provider asks -----------------------------------------------------------------------------------

    def is_primary_by_data(self) -> bool | None:
        """What the server would be if it started now; None if it has no data yet."""
        container = self.container()
        if not engine.exists(container, f"{DATA}/PG_VERSION"):
            return None
        return not any(engine.exists(container, f"{DATA}/{name}") for name in ("standby.signal", "backup_label"))

    def settings_text(self) -> str:
        """The experiment's settings that the node has now, as its configuration file holds them."""
        return engine.read(self.container(), f"{VOLUME}/{EXPERIMENT_FILE}") or ""

    def write_settings(self, text: str) -> None:
        """Give the node the experiment's settings; a running server reads them on reload."""
        engine.write(self.container(), VOLUME, EXPERIMENT_FILE, text)

    def check_settings(self) -> None:
        """Have the server check its whole configuration. Raises ClusterError with its message if it would refuse it."""
        try:
            engine.execute(self._running(), ["postgres", "-D", DATA, "-C", "max_connections"])
        except ClusterError as error:
            raise ClusterError("the server refuses its settings", node=self.name, log_tail=str(error)) from error

    def discard_data(self) -> None:
        """Stop the node, and have its next start replace its data by a copy of the primary's."""
        self.stop("immediate")
        engine.write(self.container(), VOLUME, REBUILD_FILE, "")

    def _running(self) -> Container:
        container = self.container()
        if container.status not in ("running", "paused"):
            raise ClusterError("the server is not running", node=self.name, log_tail=self.log_tail(5))
        return container

    def _wait_ended(self, deadline_s: float, what: str) -> None:
        give_up = time.monotonic() + deadline_s
        while self.running():
            if time.monotonic() >= give_up:
                raise WaitTimeout(
                    f"timed out after {deadline_s:g} s waiting for {what}", node=self.name, log_tail=self.log_tail()
                )
            time.sleep(0.02)


def _end(container: Container) -> list[str]:
    """Why a container that was killed is not running, in words."""
    state = container.attrs["State"]
    if state["Running"]:
        return []
    limit = int(container.attrs["HostConfig"].get("Memory") or 0)
    if state.get("OOMKilled"):
        of = f" of {limit // MIB}m" if limit else ""
        again = "raise LABKIT_NODE_MEMORY and bring the cluster up again"
        return [f"the kernel killed it: out of memory, beyond its limit{of}; {again}"]
    return ["the container was killed (exit 137)"] if state["ExitCode"] == _SIGKILLED else []
