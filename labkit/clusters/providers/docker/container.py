"""Control of servers in Docker containers: starting, stopping, killing, pausing, partitioning and measuring them."""

import datetime as dt
import functools
import platform
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from labkit._internal import files, paths
from labkit._internal.number_formatting import MIB
from labkit._internal.optional_readings import OptionalReading
from labkit._internal.remedies import make_text_remedy
from labkit.clusters.capabilities import MIN_CPUS, KernelReader, KillScope, ResourceUsage, SignalTiming, StopMode
from labkit.clusters.operation_events import mark_effect
from labkit.clusters.providers.config_files import EXPERIMENT_FILE
from labkit.clusters.providers.crashes import StopMarker
from labkit.clusters.providers.docker import container_limits, engine, file_volumes, stats
from labkit.clusters.providers.docker.engine import Container, Engine
from labkit.clusters.providers.docker.engine_kernel import EngineKernel
from labkit.clusters.providers.docker.sidecar_image import find_sidecar_image
from labkit.clusters.providers.docker.stats_reader import StatsReader, TimedReading
from labkit.clusters.providers.docker.task_reader import ContainerTaskReader
from labkit.clusters.providers.provider_metadata import DOCKER
from labkit.errors import ClusterError, WaitTimeout
from labkit.results.schema.run_record import ContainerLimits

VOLUME_MOUNT_POINT = "/var/lib/postgresql"
DATA_DIRECTORY = f"{VOLUME_MOUNT_POINT}/labkit"
PASSFILE = "/run/labkit/pgpass"
"""The file to which configs/postgresql/node.sh writes the passwords from the node's Docker secret."""
REBUILD_FILE = "rebuild"
"""If this file exists, configs/postgresql/node.sh replaces the data by a new base backup of the primary."""
STOP_DEADLINE_S = 60.0
_SIGNALS = {"smart": "SIGTERM", "fast": "SIGINT", "immediate": "SIGQUIT"}
_POSTGRES_UID = 999  # user and group of the server in the official image
_SIGKILLED = 137  # 128 + SIGKILL


def format_network_name(cluster: str) -> str:
    return f"labkit-{cluster}_cluster"


class ContainerControl:
    """The operations that apply to any container: start, pause, limit and measure it, and read its log."""

    _out_of_memory_hint = "raise node_memory or LABKIT_NODE_MEMORY, and bring the cluster up again"

    def __init__(self, source: Engine, cluster: str, name: str) -> None:
        self._engine, self.cluster, self.name = source, cluster, name
        self._stats = StatsReader(source, self.container)
        self._cpu_limit: float | None = None
        self._cpu_limit_container_id = ""
        self._volume_devices: set[tuple[int, int]] = set()

    def container(self) -> Container:
        """Return the node's container in its current state. Raises ClusterError if it has been removed."""
        return self._engine.container(self.cluster, self.name)

    def read_exit_time(self) -> float:
        """Return the Unix time at which the container last exited, on the engine's clock. Raises ClusterError."""
        return dt.datetime.fromisoformat(self.container().attrs["State"]["FinishedAt"]).timestamp()

    def read_clock_offset_s(self) -> float:
        """Return how far the engine's clock is ahead of labkit's, as in a virtual machine. Raises ClusterError."""
        with engine.translate_errors(self.name):
            sent_s, stamp, received_s = time.time(), self._engine.client.info()["SystemTime"], time.time()
        engine_s = dt.datetime.fromisoformat(stamp).timestamp()
        return 0.0 if sent_s <= engine_s <= received_s else engine_s - (sent_s + received_s) / 2

    def read_limits(self) -> ContainerLimits:
        """Return the container's memory limit, and its cpuset unless that has all cores. Raises ClusterError."""
        host_config = self.container().attrs["HostConfig"]
        cpuset = container_limits.parse_cpuset(host_config.get("CpusetCpus") or "")
        if cpuset and len(cpuset) >= self._engine.read_capacity().cpus:
            cpuset = []
        return ContainerLimits(memory_bytes=host_config.get("Memory") or None, cpuset=cpuset)

    def find_separate_kernel(self) -> KernelReader | None:
        """Return a reader of the engine's kernel; None if labkit runs on it too, as in a container or under WSL2."""
        if self._engine.kernel_release in ("", platform.release()):
            return None
        return EngineKernel(self._engine, find_sidecar_image(self.container()))

    def open_task_reader(self, controls: Mapping[str, ContainerControl]) -> ContainerTaskReader:
        """Return a reader of these containers' tasks. Raises ClusterError if the engine refuses its sidecar."""
        return ContainerTaskReader(self._engine, {name: control.container for name, control in controls.items()})

    # --- NodeControl ----------------------------------------------------------------------------------------------

    def running(self) -> bool:
        """Return whether the container is running or paused."""
        container = self._engine.find_container(self.cluster, self.name)
        return container is not None and container.status in ("running", "paused")

    def start(self) -> None:
        """Start or unpause the container. The server keeps its previous role. Raises ClusterError."""
        container = self.container()
        if container.status not in ("running", "paused"):
            self._prepare_start(container)
        mark_effect()
        # labkit can recreate only its own clusters on other ports.
        with engine.translate_errors(self.name, self.cluster if isinstance(self, ContainerServer) else ""):
            if container.status == "paused":
                container.unpause()
            elif container.status != "running":
                container.start()

    def _prepare_start(self, container: Container) -> None:
        """Update the files that a stopped container reads when it starts."""

    def log_tail(self, lines: int = 20) -> str:
        """Return the last lines of the container's log, preceded by the cause of its exit if it was killed."""
        container = self._engine.find_container(self.cluster, self.name)
        if container is None:
            return ""
        with engine.translate_errors(self.name):
            text = container.logs(tail=lines).decode("utf-8", "replace")
        return "\n".join([*_describe_kill(container, self._out_of_memory_hint), *text.splitlines()])

    def read_timestamped_log(self, lines: int, since_s: float | None = None) -> list[tuple[float, str]]:
        """Return the last lines of the container's log, with Unix times on the engine's clock. Raises ClusterError."""
        container = self._engine.find_container(self.cluster, self.name)
        if container is None:
            return []
        with engine.translate_errors(self.name):
            text = container.logs(tail=lines, since=since_s, timestamps=True).decode("utf-8", "replace")
        stamped = (line.removesuffix("\r").partition(" ") for line in text.split("\n") if line)
        return [(dt.datetime.fromisoformat(stamp).timestamp(), line) for stamp, _, line in stamped]

    # --- Killable -------------------------------------------------------------------------------------------------

    def kill_orphaned_backends(self) -> bool:
        """Return False: a container's backends cannot outlive its postmaster."""
        return False

    def pause(self) -> SignalTiming:
        """Freeze every process of the container: connections stay open but get no response. Raises ClusterError."""
        container = self._require_running_container()
        requested_ns = time.monotonic_ns()
        with engine.translate_errors(self.name):
            if container.status != "paused":
                container.pause()
        return SignalTiming(requested_ns)

    def is_paused(self) -> bool:
        return self.container().status == "paused"

    def resume(self) -> None:
        """Undo `pause`. Raises ClusterError if the node is not running."""
        container = self._require_running_container()
        mark_effect()
        with engine.translate_errors(self.name):
            if container.status == "paused":
                container.unpause()

    # --- CpuLimitable ---------------------------------------------------------------------------------------------

    def set_cpu_limit(self, cpus: float | None) -> None:
        """Limit the node to `cpus` CPUs; None allows all CPUs of the Docker host. Raises ClusterError."""
        available = self._engine.read_capacity().cpus
        if cpus is not None and not MIN_CPUS <= cpus <= available:
            raise ClusterError(
                f"the node cannot be limited to {cpus:g} CPUs: the engine has {available}", node=self.name
            )
        self._apply_cpu_limit(cpus)

    def _apply_cpu_limit(self, cpus: float | None) -> None:
        if cpus:
            self._engine.limit_cpus(self.container(), cpus)
        else:
            self._engine.lift_cpu_limit(self.container())
        self._cpu_limit_container_id = ""

    def _read_configured_cpus(self) -> float:
        """Return the container's limit, even if that allows all CPUs of the engine; 0 if it has none."""
        return container_limits.parse_cpu_limit(self.container().attrs["HostConfig"])

    def cpu_limit(self) -> float | None:
        cpus = self._read_configured_cpus()
        return cpus if 0 < cpus < self._engine.read_capacity().cpus else None

    # --- SupportsUsageMetrics -------------------------------------------------------------------------------------

    @property
    def unmeasured_metrics(self) -> Mapping[str, str]:
        with OptionalReading():
            if self.running():
                return stats.explain_unmeasured_metrics(self._drop_uncounted_io(self._stats.read_fresh()[0]))
        return {}

    def _drop_uncounted_io(self, reading: stats.StatsReading) -> stats.StatsReading:
        """Remove empty I/O statistics if cgroup v2 lacks the io controller: they do not mean 0 bytes then."""
        if reading.get("blkio_stats", {}).get("io_service_bytes_recursive") or self._has_io_controller:
            return reading
        return {key: value for key, value in reading.items() if key != "blkio_stats"}

    @functools.cached_property
    def _has_io_controller(self) -> bool:
        with engine.translate_errors(self.name):  # The API has no field for this.
            return not any("No io.max" in warning for warning in self._engine.client.info().get("Warnings") or ())

    def read_resource_usage(self) -> ResourceUsage:
        """Return the container's resource usage since its start. Raises ClusterError if it is not running."""
        return self._read_usage(self._stats.read_recent)

    @property
    def min_usage_span_s(self) -> float:
        """The shortest period for a rate. Before Docker 25, the statistics are updated at most once a second."""
        return 1.0 if self._engine.has_stats_on_demand else 2.5

    def read_fresh_resource_usage(self) -> ResourceUsage:
        return self._read_usage(self._stats.read_fresh)

    def _read_usage(self, read: Callable[[], TimedReading]) -> ResourceUsage:
        try:
            reading, read_at_ns = read()
        except ClusterError as error:
            error.node = error.node or self.name
            raise
        if self._cpu_limit_container_id != reading.get("id"):
            self._cpu_limit = self.cpu_limit() or float(self._engine.read_capacity().cpus)
            self._cpu_limit_container_id = str(reading.get("id"))
        is_local = self._engine.kernel_release == platform.release()
        reading = self._drop_uncounted_io(reading)
        return stats.parse_usage(reading, self._cpu_limit, read_at_ns, is_local=is_local, volumes=self._volume_devices)

    def _measure_data_directory(self, path: str, user: str) -> Mapping[str, int]:
        # Ignore du's errors: it exits with 1 if the server removes a file while du is running.
        script = 'for folder in "$0/" "$0/pg_wal/"; do du -sk "$folder" 2>/dev/null || true; done'
        container = self._require_running_container()
        lines = engine.execute_in_container(container, ["sh", "-c", script, path], user).splitlines()
        if len(lines) != 2:
            raise ClusterError(f"its data directory cannot be measured: {' '.join(lines)}", node=self.name)
        data, wal = (int(line.split()[0]) * 1024 for line in lines)
        return {"data_directory_bytes": data, "pg_wal_bytes": wal}

    def _require_running_container(self) -> Container:
        container = self.container()
        if container.status not in ("running", "paused"):
            raise ClusterError("the server is not running", node=self.name, log_tail=self.log_tail(5))
        return container

    def _wait_for_exit(self, deadline_s: float, awaited: str) -> None:
        deadline = time.monotonic() + deadline_s
        while self.running():
            if time.monotonic() >= deadline:
                raise WaitTimeout(
                    f"timed out after {deadline_s:g} s waiting for {awaited}", node=self.name, log_tail=self.log_tail()
                )
            time.sleep(0.02)


class ContainerServer(ContainerControl):
    """The controller of one PostgreSQL server that runs in a container of docker-compose.yaml.

    Implements NodeControl, Killable, Isolatable, CpuLimitable, SupportsUsageMetrics, SupportsOfflineFileAccess,
    SupportsFileDamage and SupportsCrashDetection.
    """

    def __init__(self, source: Engine, cluster: str, name: str) -> None:
        super().__init__(source, cluster, name)
        self._file_cache: dict[tuple[str, tuple[int, ...]], tuple[str, bytes]] = {}

    @property
    def network_name(self) -> str:
        return format_network_name(self.cluster)

    def _prepare_start(self, container: Container) -> None:
        file_volumes.refresh_copy(self._engine, container, "/etc/labkit", paths.configs_folder() / "postgresql")

    def stop(self, mode: StopMode = "fast") -> None:
        """Stop the server and wait until its container has ended. Raises WaitTimeout, ClusterError."""
        container = self.container()
        if container.status not in ("running", "paused"):
            return
        try:
            with engine.translate_errors(self.name):
                if container.status == "paused":
                    container.unpause()
                mark_effect()
                container.kill(signal=_SIGNALS[mode])
        except ClusterError:
            if self.running():  # ignore the error if the server has exited meanwhile
                raise
        self.locate_stop_marker().write()
        self._wait_for_exit(STOP_DEADLINE_S, f"the server to stop ({mode})")

    def locate_stop_marker(self) -> StopMarker:
        """Return the marker for the container's last start. Raises ClusterError."""
        file = DOCKER.root() / self.cluster / f"{self.name}.stopped"
        return StopMarker(file, self.container().attrs["State"]["StartedAt"])

    def describe_location(self) -> Mapping[str, str | int | None]:
        container = self._engine.find_container(self.cluster, self.name)
        return {
            "container": container.name if container else None,
            "pid": container.attrs["State"]["Pid"] or None if container else None,
            "data_directory": f"volume labkit-{self.cluster}_{self.name}",
            "log": f"docker logs {container.name}" if container else None,
        }

    def kill(self, scope: KillScope = "tree") -> SignalTiming:
        """Send SIGKILL to the whole container, or only to the postmaster, and wait until the container has exited.

        A container exits with its postmaster, and the kernel then kills the backends within milliseconds. Raises
        ClusterError if the node is not running.
        """
        container = self._require_running_container()
        requested_ns = time.monotonic_ns()
        if scope == "postmaster":
            engine.execute_in_container(
                container, ["sh", "-c", f'kill -KILL "$(head -n 1 {DATA_DIRECTORY}/postmaster.pid)"']
            )
        else:
            with engine.translate_errors(self.name):
                container.kill(signal="SIGKILL")
        self.locate_stop_marker().write()
        self._wait_for_exit(10.0, "the container to exit")
        return SignalTiming(requested_ns)

    def isolate(self) -> None:
        """Disconnect the node from the other nodes and from clients; the server keeps running. Raises ClusterError."""
        container = self._require_running_container()
        mark_effect()
        self._engine.disconnect_from_network(container, self.network_name)

    def is_isolated(self) -> bool:
        return self.network_name not in engine.read_container_networks(self.container())

    def rejoin_network(self) -> None:
        """Undo `isolate`. Raises ClusterError."""
        container = self.container()
        if self.network_name not in engine.read_container_networks(container):
            mark_effect()
        self._engine.connect_to_network(container, self.network_name, [self.name, "nodes"])

    def disk_usage(self) -> Mapping[str, int]:
        """Return the bytes allocated on disk, from `du` in the container. Raises ClusterError if it is not running."""
        return self._measure_data_directory(DATA_DIRECTORY, "postgres")

    # --- SupportsOfflineFileAccess --------------------------------------------------------------------------------

    @property
    def data_directory_path(self) -> str:
        return DATA_DIRECTORY

    def write_file(self, name: str, text: str, *, append: bool = False) -> None:
        container = self.container()
        existing_text = (engine.read_text(container, f"{DATA_DIRECTORY}/{name}") or "") if append else ""
        engine.write_file(container, DATA_DIRECTORY, name, existing_text + text, owner=_POSTGRES_UID)

    def remove_file(self, name: str) -> None:
        engine.execute_in_sidecar(self.container(), ["rm", "-f", f"{DATA_DIRECTORY}/{name}"])

    def list_files(self, folder: str) -> list[str]:
        container, path = self.container(), f"{DATA_DIRECTORY}/{folder}"
        listing = self._fetch_with_cache(
            container, path, lambda: engine.execute_in_sidecar(container, ["ls", path]).encode()
        )
        return listing.decode().split()

    def read_file(self, name: str, offset: int, length: int) -> bytes:
        container, path, end = self.container(), f"{DATA_DIRECTORY}/{name}", offset + length
        # Download the whole file, even a WAL segment. Reading only a part needs a helper container, which is slower.
        return self._fetch_with_cache(
            container, path, lambda: (engine.read_bytes(container, path) or b"")[offset:end], offset, end
        )

    def _fetch_with_cache(self, container: Container, path: str, fetch: Callable[[], bytes], *span: int) -> bytes:
        """Call `fetch`, or return its cached result if `path` is unchanged. A failover rereads the same files often.

        `path` counts as unchanged if its size and modification time are the same as just before the last fetch. Two
        writes within one tick of the kernel's clock get the same modification time, so the second would go unnoticed.
        That is harmless: Docker takes longer than a tick to start a fetch, so the fetched data includes both writes.
        """
        key, fingerprint = (path, span), engine.read_stat_signature(container, path)
        if fingerprint is None:
            return fetch()
        if key not in self._file_cache or self._file_cache[key][0] != fingerprint:
            self._file_cache[key] = fingerprint, fetch()
        return self._file_cache[key][1]

    def run_program(self, name: str, *arguments: str, password: str = "") -> str:
        """Run one of PostgreSQL's programs as the server's user while the server is down, and return its output.

        The program has network access only if `password` is given. Raises ClusterError with its message if it fails.
        """
        if not password:
            return engine.execute_in_sidecar(self.container(), [name, *arguments])
        return engine.execute_in_sidecar(self.container(), [name, *arguments], self.network_name, PGPASSWORD=password)

    def read_setting(self, name: str) -> str:
        """Read a setting from the configuration files. Raises ClusterError on failure or without a data directory."""
        # -D is enough, because the container's entrypoint, node.sh, puts postgresql.conf into the data directory.
        return self.run_program("postgres", "-D", DATA_DIRECTORY, "-C", name).strip()

    def copy_data_directory_to(self, folder: Path) -> None:
        """Copy the data directory out of the container, into a new folder that the current user owns.

        Raises BadInput if the folder exists, and ClusterError if the copy fails.
        """
        with files.create_folder_atomically(folder, f"a copy of {self.name}") as target:
            engine.copy_from_container(self.container(), f"{DATA_DIRECTORY}/.", target)
            (target / "postmaster.pid").unlink(missing_ok=True)  # PostgreSQL may refuse to start if it exists

    def delete_data_directory(self) -> None:
        """Delete the data directory. Raises ClusterError if the server runs."""
        if self.running():
            raise ClusterError(
                "the server is running", node=self.name, remedy=make_text_remedy("stop it before its data is deleted")
            )
        engine.execute_in_sidecar(self.container(), ["rm", "-rf", DATA_DIRECTORY])

    # --- SupportsFileDamage ---------------------------------------------------------------------------------------

    @property
    def owner_uid(self) -> int:
        return _POSTGRES_UID

    def run_shell_script(self, script: str) -> None:
        """Run a shell script as root in the data directory, even if the server is down. Raises ClusterError."""
        engine.execute_as_root(self.container(), DATA_DIRECTORY, script)

    # --- used by the provider -------------------------------------------------------------------------------------

    def starts_as_primary(self) -> bool | None:
        """Return whether the server would start as a primary; None if it has no data yet."""
        container = self.container()
        if not engine.file_exists(container, f"{DATA_DIRECTORY}/PG_VERSION"):
            return None
        return not any(
            engine.file_exists(container, f"{DATA_DIRECTORY}/{name}") for name in ("standby.signal", "backup_label")
        )

    def read_experiment_settings(self) -> str:
        """Return the text of the node's experiment.conf."""
        return engine.read_text(self.container(), f"{VOLUME_MOUNT_POINT}/{EXPERIMENT_FILE}") or ""

    def write_settings(self, text: str) -> None:
        """Write the node's experiment.conf; a running server applies it on reload."""
        engine.write_file(self.container(), VOLUME_MOUNT_POINT, EXPERIMENT_FILE, text)

    def check_settings(self) -> None:
        """Validate the server's configuration with `postgres -C`. Raises ClusterError with the server's message."""
        try:
            engine.execute_in_container(
                self._require_running_container(), ["postgres", "-D", DATA_DIRECTORY, "-C", "max_connections"]
            )
        except ClusterError as error:
            raise ClusterError("the server rejects its settings", node=self.name, log_tail=str(error)) from error

    def stop_and_mark_for_rebuild(self) -> None:
        """Stop the node, and make its next start replace its data by a base backup of the primary."""
        self.stop("immediate")
        engine.write_file(self.container(), VOLUME_MOUNT_POINT, REBUILD_FILE, "")


def _describe_kill(container: Container, hint: str) -> list[str]:
    """Return a line each if a stopped container was killed, and if one of its processes ran out of memory.

    Docker sets OOMKilled for any process and keeps it until the next start, so it need not be the cause of the exit.
    """
    state = container.attrs["State"]
    if state["Running"]:
        return []
    lines = ["the container was killed (exit 137)"] if state["ExitCode"] == _SIGKILLED else []
    if state.get("OOMKilled"):
        limit = int(container.attrs["HostConfig"].get("Memory") or 0)
        advice = f", with a limit of {limit // MIB}m; {hint}" if limit else ""
        lines.append(f"since the container's last start, the kernel killed one of its processes: out of memory{advice}")
    return lines


class ContainerNetwork:
    """Network faults for a cluster's containers. Partitioning a node disconnects it from the Docker network."""

    def __init__(self, servers: Mapping[str, ContainerServer]) -> None:
        self._servers = servers

    def partition(self, node: str) -> None:
        self._servers[node].isolate()

    def delay(self, node: str, delay_ms: float) -> None:
        if delay_ms:
            reason = "containers cannot be delayed: that needs tc and NET_ADMIN, and labkit's containers have neither"
            remedies = [
                make_text_remedy("use embedded servers"),
                make_text_remedy("set recovery_min_apply_delay to delay replay alone"),
            ]
            raise ClusterError(reason, node=node, remedy=remedies)

    def heal(self, node: str = "") -> None:
        for name in [node] if node else self._servers:
            self._servers[name].rejoin_network()

    def partitioned(self) -> set[str]:
        return {name for name, server in self._servers.items() if server.is_isolated()}
