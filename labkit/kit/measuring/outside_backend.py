"""The search for an API's backend outside the Compose project. labkit only reads that backend's counters."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import psutil

from labkit._internal.optional_readings import OptionalReading
from labkit.clusters.cluster import Cluster
from labkit.clusters.system.socket_holders import find_listeners, is_forwarder, resolve_addresses
from labkit.errors import ClusterError, LabkitError
from labkit.loadgen.http_api.origin import Origin
from labkit.metrics.backend_process_probe import BackendProcessProbe
from labkit.metrics.container_probe import ContainerProbe
from labkit.metrics.host_probes import is_local_host
from labkit.metrics.probe import Probe
from labkit.results.checkers.host_cpu import NON_SERVERS
from labkit.results.schema.run_record import ContainerLimits, OutsideBackend
from labkit.results.store import Run

if TYPE_CHECKING:
    from labkit.clusters.providers.compose.api_container import ApiContainer, RunningContainers


@dataclass(frozen=True)
class FoundBackend:
    """What to record and sample of a backend. It is empty if the project's own probes may cover the backend."""

    record: OutsideBackend | None = None
    probes: Sequence[Probe] = ()
    published_ports: Collection[int] = ()
    limits: ContainerLimits | None = None

    def store_in(self, run: Run) -> None:
        """Record the backend, and its container's memory limit and cpuset."""
        if self.record is None:
            return
        run.update(outside_backend=self.record)
        if self.limits and (self.limits.memory_bytes or self.limits.cpuset):
            run.update(container_limits={**run.record.container_limits, self.record.name: self.limits})


def find_outside_backend(cluster: Cluster, origin: Origin | None) -> FoundBackend:
    """Find the container or the processes that listen at an API's address, or the reason why they are invisible."""
    if origin is None:
        return FoundBackend()
    with OptionalReading() as search, contextlib.suppress(LabkitError):  # The load reports an unreachable address.
        server = origin.find_route(may_join=True) or origin
        return _BackendSearch(cluster, resolve_addresses(server.host), server.port).find()
    if search.failure:
        reason = f"the search for its process failed with {search.failure}"
        return _record_unmeasured(reason, may_be_in_project=cluster.provider == "compose")
    return FoundBackend()


class _BackendSearch:
    def __init__(self, cluster: Cluster, addresses: Sequence[str], port: int) -> None:
        self._cluster, self._addresses, self._port = cluster, addresses, port
        self._is_local = any(map(is_local_host, addresses))
        self._services = getattr(cluster, "containers", {})
        self._service_ids = {service.container().id for service in self._services.values() if service.running()}

    def find(self) -> FoundBackend:
        if self._cluster.provider not in ("docker", "compose"):
            return self._measure_processes(self._find_listeners())
        from labkit.clusters.providers.compose.api_container import RunningContainers  # the package docker is optional

        running = RunningContainers()
        if container := running.find_by_address(self._addresses, self._port, is_local=self._is_local):
            return self._measure_container(running, container)
        listeners = self._find_listeners()
        if listeners and (container := running.find_by_process(listeners[0].pid)):
            return self._measure_container(running, container)
        if not listeners and running.has_shared_network(self._service_ids):
            return _record_unmeasured(f"labkit cannot see who listens on port {self._port}", may_be_in_project=True)
        return self._measure_processes(listeners)

    def _find_listeners(self) -> list[psutil.Process]:
        return find_listeners(self._addresses, self._port) if self._is_local else []

    def _measure_container(self, running: RunningContainers, container: ApiContainer) -> FoundBackend:
        if container.id in self._service_ids or container.id in self._list_node_ids():
            return FoundBackend()
        if is_forwarder(container.program):
            return self._record_forwarder(container.program)
        name, control = self._choose_name(container.name), running.create_control(container)
        with OptionalReading():
            control.read_resource_usage()  # The first reading can take longer than a tick.
        record = OutsideBackend(kind="container", name=name)
        return FoundBackend(record, [ContainerProbe(name, control)], container.published_ports, control.read_limits())

    def _list_node_ids(self) -> list[str | None]:
        from labkit.clusters.providers.docker.container import ContainerControl  # the package docker is optional

        ids = []
        for node in self._cluster.nodes:
            if isinstance(node.control, ContainerControl):
                with contextlib.suppress(ClusterError):  # the container has been removed
                    ids.append(node.control.container().id)
        return ids

    def _measure_processes(self, listeners: Sequence[psutil.Process]) -> FoundBackend:
        if not self._is_local:
            return _record_unmeasured("it is outside labkit's machine or container")
        if not listeners:
            return _record_unmeasured(f"labkit cannot see who listens on port {self._port}")
        if is_forwarder(program := listeners[0].name()):
            return self._record_forwarder(program)
        if any(map(_contains_labkit, listeners)):
            return _record_unmeasured("its process also runs labkit")
        name = self._choose_name("backend")
        probe = BackendProcessProbe(name, listeners, functools.partial(_find_successors, self._addresses, self._port))
        return FoundBackend(OutsideBackend(kind="process", name=name), [probe])

    def _record_forwarder(self, program: str) -> FoundBackend:
        return _record_unmeasured(f"{program} forwards port {self._port}", may_be_in_project=bool(self._service_ids))

    def _choose_name(self, name: str) -> str:
        """Return a name for the samples. The project may have a stopped service `backend` too."""
        taken = {*NON_SERVERS, *self._services, *(node.name for node in self._cluster.nodes)}
        return f"outside {name}" if name in taken else name


def _record_unmeasured(reason: str, *, may_be_in_project: bool = False) -> FoundBackend:
    return FoundBackend(OutsideBackend(kind="unmeasured", reason=reason, may_be_in_project=may_be_in_project))


def _contains_labkit(process: psutil.Process) -> bool:
    own = psutil.Process()
    return process in (own, *own.parents())


def _find_successors(addresses: Sequence[str], port: int) -> list[psutil.Process]:
    return [
        each for each in find_listeners(addresses, port) if not (is_forwarder(each.name()) or _contains_labkit(each))
    ]
