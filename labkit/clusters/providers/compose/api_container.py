"""The container behind an API's address, in any Compose project or in none."""

import contextlib
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from labkit.clusters.providers.compose.containers import ServiceControl
from labkit.clusters.providers.compose.project import ProjectEngine
from labkit.clusters.providers.docker.engine import translate_errors
from labkit.clusters.system import containerization, procfs
from labkit.clusters.system.socket_holders import list_accepting_addresses, resolve_addresses


class ApiContainer(NamedTuple):
    """A running container. `program` is its image without registry and tag, such as "nginx"."""

    id: str
    name: str
    program: str
    published_ports: frozenset[int]


class RunningContainers:
    """The engine's running containers, other than labkit's own. Raises ClusterError, ProviderUnavailable."""

    def __init__(self) -> None:
        self._engine = ProjectEngine()
        own = self._engine.labkit_container
        with translate_errors():
            self._summaries = [each for each in self._engine.client.api.containers() if not own or each["Id"] != own.id]

    def find_by_address(self, addresses: Sequence[str], port: int, *, is_local: bool) -> ApiContainer | None:
        """Return the container that has one of these addresses, or that publishes `port` on one of them."""
        is_engine_host = is_local
        if self._engine.network_container:
            host = containerization.find_host_address()
            is_engine_host = bool(host and set(resolve_addresses(host)).intersection(addresses))
        bound = ["", *list_accepting_addresses(addresses)] if is_engine_host else []
        matches = (each for each in self._summaries if _has_address(each, addresses) or _publishes(each, bound, port))
        return next(map(_parse_summary, matches), None)

    def find_by_process(self, pid: int) -> ApiContainer | None:
        """Return the container in which a process of this machine runs, as with `network_mode: host`."""
        with contextlib.suppress(OSError):
            cgroups = procfs.read_proc_file(f"/proc/{pid}/cgroup").decode()
            return next((_parse_summary(each) for each in self._summaries if each["Id"] in cgroups), None)
        return None

    def has_shared_network(self, ids: Collection[str]) -> bool:
        """Return whether one of these containers can listen in another's network or the host's, unpublished."""
        modes = [each["HostConfig"]["NetworkMode"] for each in self._summaries if each["Id"] in ids]
        return any(mode.partition(":")[0] in ("host", "container") for mode in modes)

    def create_control(self, container: ApiContainer) -> ServiceControl:
        """Return a controller that finds the container by its name, so also after it has been recreated."""
        return ServiceControl(self._engine, self._engine.resolve_project([container.name]), container.name)


def _has_address(summary: Mapping[str, Any], addresses: Collection[str]) -> bool:
    networks = ((summary.get("NetworkSettings") or {}).get("Networks") or {}).values()
    return any(network.get(key) in addresses for network in networks for key in ("IPAddress", "GlobalIPv6Address"))


def _publishes(summary: Mapping[str, Any], addresses: Collection[str], port: int) -> bool:
    bindings = (each for each in summary["Ports"] or () if each["Type"] == "tcp")
    return any(each.get("PublicPort") == port and each.get("IP", "") in addresses for each in bindings)


def _parse_summary(summary: Mapping[str, Any]) -> ApiContainer:
    name = min(summary["Names"], key=lambda name: name.count("/"))  # `--link` adds names
    program = summary["Image"].partition("@")[0].rpartition("/")[2].partition(":")[0]
    ports = frozenset(each["PublicPort"] for each in summary["Ports"] or () if "PublicPort" in each)
    return ApiContainer(summary["Id"], name.removeprefix("/"), program, ports)
