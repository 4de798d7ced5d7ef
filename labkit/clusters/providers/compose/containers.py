"""Control of a Compose project's containers: those of the nodes, and the others, such as the backend."""

import contextlib
import time
from collections.abc import Collection, Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Self

from labkit._internal import files
from labkit._internal.remedies import make_text_remedy
from labkit._internal.secret_masking import redact_passwords
from labkit.clusters.capabilities import KillScope, SignalTiming, StopMode
from labkit.clusters.node import Node
from labkit.clusters.operation_events import announce_operation, mark_effect
from labkit.clusters.providers.compose import logins
from labkit.clusters.providers.compose.project import ProjectEngine, list_ip_addresses
from labkit.clusters.providers.compose.servers import Server
from labkit.clusters.providers.crashes import StopMarker
from labkit.clusters.providers.docker import engine
from labkit.clusters.providers.docker.container import ContainerControl
from labkit.clusters.providers.provider_metadata import COMPOSE
from labkit.clusters.system import private_folders
from labkit.errors import ClusterError, Declined

WITHOUT_RM = "save any data that is not in a named volume or a mounted folder, and run it without --rm"
_SERVER_STOP_TIMEOUT_S = 30


class ServiceControl(ContainerControl):
    """The controller of a service's container, which is looked up by its service name on every call.

    Implements NodeControl, Killable, CpuLimitable and SupportsUsageMetrics. `cluster` is the project's name.
    """

    _engine: ProjectEngine
    _out_of_memory_hint = "raise the service's memory limit"

    def __init__(self, source: ProjectEngine, project: str, name: str, secrets: Collection[str] = ()) -> None:
        super().__init__(source, project, name)
        self._secrets = secrets

    def kill(self, scope: KillScope = "tree") -> SignalTiming:
        """Run `docker kill`, after which no restart policy restarts the container. Raises ClusterError."""
        if scope != "tree":
            reason = "in a Compose project, labkit kills only whole containers"
            raise ClusterError(reason, node=self.name, remedy=make_text_remedy("call `kill()`"))
        self._check_survives_exit()
        is_restarting = self.container().status == "restarting"
        container = self.container() if is_restarting else self._require_running_container()
        requested_ns = time.monotonic_ns()
        mark_effect(requested_ns)
        with engine.translate_errors(self.name):
            container.kill()
        self._wait_for_exit(10.0, "the container to exit")
        return SignalTiming(requested_ns)

    def stop(self, mode: StopMode = "fast") -> None:  # noqa: ARG002
        """Run `docker stop`, with the container's own stop signal and grace period. Raises ClusterError."""
        self._check_survives_exit()
        mark_effect()
        self._stop_container(None)

    def _check_survives_exit(self) -> None:
        container = self.container()
        if container in (self._engine.labkit_container, self._engine.network_container):
            reason = "labkit runs in this container or shares its network, so it would lose all its connections"
            remedy = make_text_remedy("run labkit in a container of its own, without `network_mode: service:…`")
            raise Declined(reason, node=self.name, remedy=remedy)
        if container.attrs["HostConfig"].get("AutoRemove"):
            reason = "it was started with --rm, so Docker would delete the container when it exits"
            raise Declined(reason, node=self.name, remedy=make_text_remedy(WITHOUT_RM))

    def _stop_container(self, timeout_s: int | None) -> None:
        container = self.container()
        with engine.translate_errors(self.name):
            if container.status == "paused":
                container.unpause()
            container.stop(timeout=timeout_s)

    def set_cpu_limit(self, cpus: float | None) -> None:
        """Limit the container to `cpus` CPUs; None restores the limit that it had before labkit first changed it."""
        original = self._original_limit_file()
        if cpus is None:
            if original.exists():
                self._apply_cpu_limit(float(original.read_text(encoding="utf-8")) or None)
                original.unlink()
            return
        if is_first_change := not original.exists():
            private_folders.create_private_folder(original.parent)
            files.write_atomically(original, str(self._read_configured_cpus()), durable=False)
        try:
            super().set_cpu_limit(cpus)
        except ClusterError:
            if is_first_change and float(original.read_text(encoding="utf-8")) == self._read_configured_cpus():
                original.unlink()  # There is nothing to restore.
            raise

    def is_limited_by_labkit(self) -> bool:
        """Return whether `set_cpu_limit` has changed the container's limit, and has not restored it yet."""
        return self.running() and self._original_limit_file().exists()

    def _original_limit_file(self) -> Path:
        return COMPOSE.root() / f"{self.container().id}.cpus"

    def log_tail(self, lines: int = 20) -> str:
        """Return the last lines of the container's log for display, without passwords."""
        container = self._engine.find_container(self.cluster, self.name)
        if container is None or container.attrs["HostConfig"]["LogConfig"]["Type"] == "none":
            return ""
        return redact_passwords(super().log_tail(lines), self.list_secrets())

    def list_secrets(self) -> set[str]:
        """Return the project's passwords and the secrets in the container's variables, to be masked in its log."""
        container = self._engine.find_container(self.cluster, self.name)
        in_variables = logins.list_secrets(container) if container else []
        return logins.select_distinctive_secrets([*self._secrets, *in_variables])

    def describe_location(self) -> Mapping[str, str | int | None]:
        container = self._engine.find_container(self.cluster, self.name)
        if container is None:
            return {}
        pid = container.attrs["State"]["Pid"] or None
        return {"container": container.name, "pid": pid, "log": f"docker logs {container.name}"}

    def describe_state(self) -> str:
        """Return "down", "frozen" or the CPU limit, according to Docker; empty if the container runs unhindered."""
        if not self.running():
            return "down"
        cpus = self.cpu_limit()
        states = ["frozen" if self.is_paused() else "", f"limited to {cpus:g} CPU" if cpus else ""]
        return " and ".join(filter(None, states))

    def disk_usage(self) -> Mapping[str, int]:
        """Return an empty dict, because the container has no data directory."""
        return {}


class ServerControl(ServiceControl):
    """The controller of a container that runs a PostgreSQL server."""

    def __init__(
        self, source: ProjectEngine, project: str, name: str, server: Server, secrets: Collection[str] = ()
    ) -> None:
        super().__init__(source, project, name, secrets)
        self.server = server
        self.last_addresses: list[str] = []
        """The server's addresses in the project's networks when labkit last saw it running."""

    def find_address(self) -> tuple[str, int] | None:
        """Return the server's current address for this machine; None if it has none, because it is down."""
        if (container := self._engine.find_container(self.cluster, self.name)) is None:
            return None
        owner = self._engine.find_network_owner(container)
        self.last_addresses = list_ip_addresses(owner) or self.last_addresses
        return self._engine.reach_port(owner, self.server.port)

    def list_other_containers(self, nodes: Collection[Node]) -> dict[str, engine.Container]:
        """Return the project's containers that are not among `nodes`, including jobs that have exited."""
        names = {node.name for node in nodes}
        return {name: each for name, each in self._engine.containers(self.cluster).items() if name not in names}

    def advise_on_access(self) -> str:
        """Return the remedy for a running server that labkit cannot connect to."""
        if self._engine.network_container:
            return "check that listen_addresses and pg_hba.conf admit other containers"
        host_config = self._engine.find_network_owner(self.container()).attrs["HostConfig"]
        is_published = f"{self.server.port}/tcp" in (host_config.get("PortBindings") or ())
        if is_published or host_config.get("PublishAllPorts") or host_config["NetworkMode"] == "host":
            return "check that the server has finished starting, and that its listen_addresses is '*'"
        return f"publish port {self.server.port}, because container addresses are reachable only on Linux"

    def list_ip_addresses(self) -> list[str]:
        """Return the server's current addresses in the project's networks."""
        container = self._engine.find_container(self.cluster, self.name)
        return list_ip_addresses(self._engine.find_network_owner(container)) if container else []

    def stop(self, mode: StopMode = "fast") -> None:  # noqa: ARG002
        """Stop the container, with a fast shutdown of its server. Raises ClusterError."""
        self._check_survives_exit()
        mark_effect()
        with ThreadPoolExecutor(1) as pool:
            stopping = pool.submit(self._stop_container, _SERVER_STOP_TIMEOUT_S)
            # Docker's signal may end at a wrapper script, or be SIGTERM, after which the server waits for its clients.
            if not wait([stopping], timeout=1.0).done:
                command = ["sh", "-c", 'kill -INT "$(head -n 1 "$0/postmaster.pid")"', self.server.data_directory]
                with contextlib.suppress(ClusterError):  # the server has exited meanwhile
                    engine.execute_in_container(self.container(), command, self.server.os_user)
            stopping.result()
        self._record_stop()

    def kill(self, scope: KillScope = "tree") -> SignalTiming:
        """Kill the container as `ServiceControl.kill` does, and record that it has not crashed. Raises ClusterError."""
        timing = super().kill(scope)
        self._record_stop()
        return timing

    def locate_stop_marker(self) -> StopMarker:
        """Return the marker for the container's last start. Raises ClusterError."""
        file = COMPOSE.root() / self.cluster / f"{self.name}.stopped"
        return StopMarker(file, self.container().attrs["State"]["StartedAt"])

    def _record_stop(self) -> None:
        marker = self.locate_stop_marker()
        private_folders.create_private_folder(marker.file.parent)
        marker.write()

    def disk_usage(self) -> Mapping[str, int]:
        """Return the bytes allocated on disk, from `du` in the container. Raises ClusterError if it is not running."""
        return self._measure_data_directory(self.server.data_directory, self.server.os_user)


class ServiceContainer(ServiceControl):
    """A container of the project that is not a node, such as `stack.containers["backend"]`.

    A running load records `kill`, `stop` and `start` as operations.
    """

    def __init__(self, source: ProjectEngine, project: str, name: str, cluster_node: Node) -> None:
        super().__init__(source, project, name)
        self._cluster_node = cluster_node  # The loads that listen to this node record the operations.

    def __repr__(self) -> str:
        return f"ServiceContainer({self.name!r})"

    @property
    def control(self) -> Self:
        """The container itself, so that probes can measure it as they measure a node."""
        return self

    def kill(self, scope: KillScope = "tree") -> SignalTiming:
        """Kill the container. It stays down until `start()`, whatever its restart policy.

        Raises ClusterError, also for a `scope` other than "tree".
        """
        with announce_operation(self._cluster_node, "kill", self.name):
            return super().kill(scope)

    def stop(self, mode: StopMode = "fast") -> None:
        """Stop the container with its own stop signal, as `docker stop` does, whatever `mode`. Raises ClusterError."""
        with announce_operation(self._cluster_node, "stop", self.name):
            super().stop(mode)

    def start(self) -> None:
        """Start or unpause this container alone, without waiting until its program is ready. Raises ClusterError."""
        with announce_operation(self._cluster_node, "start", self.name):
            super().start()
