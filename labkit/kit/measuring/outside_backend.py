"""The search for an API's backend outside the Compose project. labkit only reads that backend's counters."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import psutil

from labkit._internal.names import API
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
from labkit.results.schema.run_record import ArmBackend, ContainerLimits, OutsideBackend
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
    service: str = ""
    """The backend's name in the samples, if it is a container of the project."""

    @property
    def name(self) -> str:
        """The backend's name in the samples; "" if it is unknown."""
        return self.record.name if self.record else self.service


def find_backends(run: Run, cluster: Cluster, origins: Mapping[str, Origin]) -> list[FoundBackend]:
    """Find and record the backend of each arm, and its container's limits. Return a backend of several arms once."""
    process_names: dict[int, str] = {}
    found = {arm: find_outside_backend(cluster, origin, process_names) for arm, origin in origins.items()}
    if list(found) == [API]:
        if record := found[API].record:
            run.update(outside_backend=record)
    elif found:
        backends = {
            arm: ArmBackend(url=origins[arm].url, name=each.name, outside=each.record) for arm, each in found.items()
        }
        run.update(arm_backends=backends)
    by_name = {each.name: each for each in found.values()}
    for name, each in by_name.items():
        if each.limits and (each.limits.memory_bytes or each.limits.cpuset):
            run.update(container_limits={**run.record.container_limits, name: each.limits})
    return list(by_name.values())


def label_container(name: str) -> str:
    """Return a container's name in the samples, where names such as "service" stand for labkit's own processes."""
    return f"{name} container" if name in NON_SERVERS else name


def find_outside_backend(cluster: Cluster, origin: Origin, process_names: dict[int, str] | None = None) -> FoundBackend:
    """Find the container or the processes that listen at an API's address, or the reason why they are invisible.

    `process_names` has the names of the processes that earlier searches have found, by pid. A new one is added.
    """
    process_names = {} if process_names is None else process_names
    with OptionalReading() as search, contextlib.suppress(LabkitError):  # The load reports an unreachable address.
        server = origin.find_route(may_join=True) or origin
        return _BackendSearch(cluster, resolve_addresses(server.host), server.port, process_names).find()
    if search.failure:
        reason = f"the search for its process failed with {search.failure}"
        return _record_unmeasured(reason, may_be_in_project=cluster.provider == "compose")
    return FoundBackend()


class _BackendSearch:
    def __init__(self, cluster: Cluster, addresses: Sequence[str], port: int, process_names: dict[int, str]) -> None:
        self._cluster, self._addresses, self._port, self._process_names = cluster, addresses, port, process_names
        self._is_local = any(map(is_local_host, addresses))
        self._services = getattr(cluster, "containers", {})
        self._service_ids = {each.container().id: name for name, each in self._services.items() if each.running()}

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
        if container.id in self._service_ids and not is_forwarder(container.program):
            return FoundBackend(service=label_container(self._service_ids[container.id]))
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
        new_name = f"backend {len(self._process_names) + 1}" if self._process_names else "backend"
        name = self._process_names.setdefault(listeners[0].pid, self._choose_name(new_name))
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
