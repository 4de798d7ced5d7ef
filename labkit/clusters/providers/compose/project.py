"""The containers of a stack, found by Compose's labels or by their names, and what their configuration says."""

import os
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import cached_property, partial
from typing import Any

from labkit._internal.notices import print_notice
from labkit._internal.remedies import make_text_remedy
from labkit.clusters.providers.compose.project_paths import PROJECT_LABEL, match_projects, translate_mount_source
from labkit.clusters.providers.docker import own_container
from labkit.clusters.providers.docker.engine import SERVICE_LABEL, Container, Engine, translate_errors
from labkit.clusters.system.containerization import read_default_gateway
from labkit.errors import BadInput, ClusterError

LISTED_PROJECT = "docker.run"
"""The name of a stack that is a list of containers. No Compose project can have a dot in its name."""
_LAB_ENTRYPOINT = "labkit.cli.lab_container"
_LOOPBACK = {"": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}


class ProjectEngine(Engine):
    """A connection to the Docker engine that looks containers up by Compose project and service name."""

    _listed_names: Sequence[str] = ()
    _networks: frozenset[str] = frozenset()  # remembered, because the project may be removed before labkit leaves them

    @cached_property
    def labkit_container(self) -> Container | None:
        """The container in which labkit runs; None on the engine's host."""
        return own_container.find_own_container(self)

    @cached_property
    def network_container(self) -> Container | None:
        """The container whose network labkit uses; None if it uses that of the engine's host."""
        return own_container.find_network_container(self)

    def resolve_project(self, project: str | os.PathLike[str] | Sequence[str]) -> str:
        """Return the name of the project with this name, folder or Compose file. Raises BadInput.

        A list of container names becomes the project LISTED_PROJECT.
        """
        existing = self._list_by_name()
        if not isinstance(project, str | os.PathLike):
            _check_containers_exist(project, existing)
            self._listed_names = list(project)
            return LISTED_PROJECT
        labels = self._list_project_labels(existing.values())
        names = sorted({label_set[PROJECT_LABEL] for label_set in labels})
        if isinstance(project, str) and project in names:
            return project
        path, own = os.fspath(project), self.labkit_container
        matches = match_projects(path, labels, partial(find_path_on_host, own) if own else None)
        if len(matches) == 1:
            return matches[0]
        if matches:
            raise BadInput(f"project: {path} has the projects {', '.join(matches)}; pass one of these names")
        raise self._explain_unknown_project(project, names, existing)

    def _list_project_labels(self, summaries: Iterable[Mapping[str, Any]]) -> list[dict[str, str]]:
        """Return the labels of each container that belongs to a Compose project, except those that run labkit."""
        labels = []
        for summary in summaries:
            if self._runs_labkit(summary["Id"], summary["Command"] or ""):
                continue
            if PROJECT_LABEL in (summary["Labels"] or ()):
                labels.append(summary["Labels"])
        return labels

    def _explain_unknown_project(
        self, project: str | os.PathLike[str], project_names: Sequence[str], existing: Mapping[str, Mapping[str, Any]]
    ) -> BadInput:
        """Return the error for a name or path that matches no project. `existing` has the containers by name."""
        path, own = os.fspath(project), self.labkit_container
        listing = ", ".join(project_names)
        if own and project in (own.name, own.labels.get(PROJECT_LABEL)):
            return BadInput(f"project: {path} only runs labkit itself; Docker has {listing or 'no other project'}")
        if project in existing:
            owner = (existing[path]["Labels"] or {}).get(PROJECT_LABEL)
            if owner:
                remedy = make_text_remedy(f"call `labkit.compose({owner!r})`")
            else:
                remedy = make_text_remedy(f"list all containers of the stack, as in `labkit.compose([{project!r}, …])`")
            return BadInput(f"project: {project} is a container, not a Compose project", remedy=remedy)
        return BadInput(
            f"project: no Compose project has the name or folder {path!r}; Docker has {listing or 'no projects'}",
            remedy=[
                make_text_remedy("start the project with `docker compose up -d`"),
                make_text_remedy("for containers of `docker run`, pass a list of their names"),
            ],
        )

    def _runs_labkit(self, container_id: str | None, command: str) -> bool:
        """Return whether a container runs this process or the service `lab`, whose embedded servers are not nodes."""
        own = self.labkit_container
        return _LAB_ENTRYPOINT in command or (own is not None and container_id == own.id)

    def _list_by_name(self) -> dict[str, dict[str, Any]]:
        """Return the summary of every container by its name. The further names that `--link` adds have two slashes."""
        with translate_errors():
            summaries = self._client.api.containers(all=True)
        return {name[1:]: each for each in summaries for name in each["Names"] or () if name.count("/") == 1}

    def containers(self, cluster: str) -> dict[str, Container]:
        """Return the project's containers, running or not, by service name, without those of `docker compose run`.

        The further containers of a scaled service have their number appended, as in `backend-2`. labkit's own
        container is left out.
        """
        with translate_errors():
            labelled = self._list_labelled_containers(f"{PROJECT_LABEL}={cluster}")
            listed = self._list_by_name().keys() & self._listed_names if self._listed_names else ()
            by_name = {name: self._client.containers.get(name) for name in listed}
        # While Compose recreates a service, it has two containers. The newer one wins.
        for container in sorted(labelled, key=lambda container: container.attrs["Created"]):
            if self._runs_labkit(container.id, " ".join(container.attrs["Args"])):
                continue
            labels = container.labels
            # Compose keeps the container of a failed or pending `pre_start` hook, with its service's labels.
            is_temporary = labels.get("com.docker.compose.oneoff") == "True" or "com.docker.compose.hook" in labels
            if SERVICE_LABEL in labels and not is_temporary:
                number = labels.get("com.docker.compose.container-number", "1")
                by_name[labels[SERVICE_LABEL] if number == "1" else f"{labels[SERVICE_LABEL]}-{number}"] = container
        self._container_ids.update({(cluster, name): str(container.id) for name, container in by_name.items()})
        self._networks = self._networks.union(*map(_read_networks, by_name.values()))
        return dict(sorted(by_name.items()))

    def container(self, cluster: str, node: str) -> Container:
        """Return a service's container. Raises ClusterError if it has been removed."""
        if container := self.find_container(cluster, node):
            return container
        if cluster == LISTED_PROJECT:
            remedy = make_text_remedy("repeat its `docker run`, and include it in the list of `labkit.compose()`")
            raise ClusterError("the stack has no container of this name", node=node, remedy=remedy)
        remedy = make_text_remedy(f"run `docker compose up -d --no-deps {node}`")
        raise ClusterError(f"project {cluster} no longer has a container for this service", node=node, remedy=remedy)

    def find_network_owner(self, container: Container) -> Container:
        """Return the container whose network `container` uses: itself, except with `network_mode: service:NAME`."""
        kind, _, owner_id = container.attrs["HostConfig"]["NetworkMode"].partition(":")
        project = LISTED_PROJECT if self._listed_names else container.labels[PROJECT_LABEL]
        others = [*self.containers(project).values(), self.labkit_container] if kind == "container" else []
        return next((other for other in others if other and owner_id in (other.id, other.name)), container)

    def reach_port(self, container: Container, port: int) -> tuple[str, int] | None:
        """Return the address at which this process reaches a container's `port`; None if it has none at present.

        From a container, that is the other container's own address, in a network that labkit joins if necessary.
        """
        if self.network_container is None:
            return find_address(container, port)
        if container.attrs["HostConfig"]["NetworkMode"] == "host":
            host = read_default_gateway()
        else:
            host = own_container.reach_container(self.network_container, container)
        return (host, port) if host else None

    def join_networks(self, containers: Iterable[Container]) -> None:
        """Join the networks that labkit's container needs to reach `containers`, and print how to release them."""
        if own := self.network_container:
            for container in containers:
                own_container.reach_container(own, self.find_network_owner(container))
            for network in sorted(self._networks.intersection(own_container.list_joined_networks(own))):
                print_notice(own_container.describe_joined_network(own, network, "stack.close()"))

    def leave_networks(self) -> None:
        """Leave the project's networks that labkit has joined, and print those that another process still uses."""
        if own := self.network_container:
            own_container.leave_networks(own, self._networks)
            for network in sorted(self._networks.intersection(own_container.list_joined_networks(own))):
                print_notice(f"labkit's container stays in the network {network}, which another kernel or script uses.")


def _read_networks(container: Container) -> Mapping[str, Any]:
    return container.attrs["NetworkSettings"]["Networks"] or {}


def read_environment(container: Container) -> dict[str, str]:
    variables: Iterable[str] = container.attrs["Config"].get("Env") or ()
    return {name: value for name, _, value in (variable.partition("=") for variable in variables)}


def find_mount(container: Container, path: str) -> Mapping[str, Any] | None:
    """Return the innermost mount that holds `path`; None if the path is in the container's own file system."""
    temporary = container.attrs["HostConfig"].get("Tmpfs") or ()
    mounts = [*({"Type": "tmpfs", "Source": "", "Destination": each} for each in temporary), *container.attrs["Mounts"]]
    holders = [mount for mount in mounts if f"{path}/".startswith(f"{mount['Destination']}/")]
    return max(holders, key=lambda mount: len(mount["Destination"]), default=None)


def find_path_on_host(container: Container, path: str) -> str:
    """Return the host's path of a file that is mounted from a folder of the user; empty for any other file."""
    if (mount := find_mount(container, path)) is None:
        return ""
    source = mount["Source"]
    if mount["Type"] == "volume":  # driver_opts can make a named volume a bind mount
        assert container.client is not None
        with translate_errors():
            options = container.client.api.inspect_volume(mount["Name"]).get("Options") or {}
        source = options.get("device", "") if "bind" in options.get("o", "") else ""
    source = source and translate_mount_source(source, mount["Destination"], container.labels)
    return f"{source}{path.removeprefix(mount['Destination'])}" if source else ""


def list_ip_addresses(container: Container) -> list[str]:
    """Return a container's addresses in its networks. A stopped container has none."""
    networks = _read_networks(container)
    return [ip for key in ("IPAddress", "GlobalIPv6Address") for each in networks.values() if (ip := each.get(key))]


def list_host_names(container: Container) -> set[str]:
    """Return the lower-case names under which other containers reach this one."""
    networks = _read_networks(container)
    aliases = [alias for network in networks.values() for alias in network.get("Aliases") or ()]
    names = (container.labels.get(SERVICE_LABEL), container.name, container.attrs["Config"]["Hostname"], *aliases)
    return {str(name).lower() for name in names if name}


def find_address(container: Container, port: int) -> tuple[str, int] | None:
    """Return the address at which the engine's host reaches a container's `port`; None if it has none at present.

    A published port is preferred, because container addresses are reachable only on Linux.
    """
    if container.attrs["HostConfig"]["NetworkMode"] == "host":
        return "127.0.0.1", port
    for ports in (container.attrs["NetworkSettings"]["Ports"], container.attrs["HostConfig"]["PortBindings"]):
        for binding in sorted((ports or {}).get(f"{port}/tcp") or (), key=lambda binding: ":" in binding["HostIp"]):
            if binding["HostPort"].isdecimal() and int(binding["HostPort"]):
                return _LOOPBACK.get(binding["HostIp"], binding["HostIp"]), int(binding["HostPort"])
    return next(((address, port) for address in list_ip_addresses(container)), None)


def _check_containers_exist(names: Sequence[str], existing: Collection[str]) -> None:
    unknown = [name for name in names if name not in existing]
    if unknown:
        listing = f"{' or '.join(map(repr, unknown))}; it has {', '.join(sorted(existing)) or 'none'}"
        raise BadInput(f"project: Docker has no container {listing}")
