"""The command that starts lab 4's second backend, which keeps reading from the primary after the move."""

import contextlib
import shlex
from collections.abc import Iterator, Mapping
from pathlib import PurePosixPath, PureWindowsPath
from urllib.parse import urlsplit

from labkit.clusters.providers.compose.cluster import ComposeCluster
from labkit.clusters.providers.compose.profiles import find_dependency_profiles
from labkit.clusters.providers.compose.project import ProjectEngine
from labkit.clusters.providers.compose.project_paths import PROJECT_LABEL
from labkit.clusters.providers.docker.engine import SERVICE_LABEL, Container, translate_errors
from labkit.clusters.system import local_ports
from labkit.clusters.system.socket_holders import is_forwarder
from labkit.errors import ClusterError
from labkit.metrics.host_probes import is_local_host

_PORTS = range(8081, 32768)  # Docker assigns the higher ones in order, so the next container could take the chosen one


def describe_start(stack: ComposeCluster, url: str) -> str:
    """Explain how to start a copy of the service behind `url`, or why none can start; "" if it is no service."""
    address = urlsplit(url)
    if not is_local_host(address.hostname or ""):
        return ""
    for container, inner_port in _find_publishing_services(stack, address.port or 80):
        service = container.labels[SERVICE_LABEL]
        if obstacle := _explain_obstacle(container):
            return (
                f"The lab has no command for a second backend, because the service {service} {obstacle}. "
                "For a comparison with a confidence interval, set repeats = 3, and run the cells again from the top."
            )
        port = _choose_port(address.port or 80)
        profiles = find_dependency_profiles(container.labels, _list_services(stack))
        project = " ".join([*_list_project_options(container.labels), *(f"--profile {p}" for p in profiles or ())])
        settings = "environment variables and any --profile options" if profiles is None else "environment variables"
        # Without -T, the backend gets a terminal, which makes each line of its log cost more CPU.
        options = f"-d -T --no-deps --name {service}-before -p 127.0.0.1:{port}:{inner_port} {service}"
        return (
            "For a comparison with a confidence interval, start a second backend now. Run this on the host, in the "
            f"project's folder, with the {settings} with which you started the stack:\n\n"
            f"    docker compose {project} run {options}\n\n"
            f'Then set before_url = "{address.scheme}://127.0.0.1:{port}{address.path}", '
            f"and run the cells again from the top. `docker rm -f {service}-before` removes it."
        )
    return ""


def _list_services(stack: ComposeCluster) -> set[str]:
    return {each.labels[SERVICE_LABEL] for each in ProjectEngine().containers(stack.name).values()}


def _explain_obstacle(container: Container) -> str:
    """Say why `docker compose run` cannot start a second backend from a service; "" if it can."""
    if _is_proxy(container):
        return "is a proxy, and a backend that bypasses it would be no fair comparison"
    for network in (container.attrs["NetworkSettings"]["Networks"] or {}).values():
        for version in ("4", "6"):
            if (network.get("IPAMConfig") or {}).get(f"IPv{version}Address"):
                return f"has a fixed ipv{version}_address, which two containers cannot share"
    return ""


def _find_publishing_services(stack: ComposeCluster, port: int) -> Iterator[tuple[Container, int]]:
    """Yield each Compose service that publishes `port`, with its inner port."""
    for service in stack.containers.values():
        container = service.container()
        if SERVICE_LABEL not in container.labels:
            continue
        for inner, bindings in (container.attrs["NetworkSettings"]["Ports"] or {}).items():
            if inner.endswith("/tcp") and str(port) in (binding["HostPort"] for binding in bindings or ()):
                yield container, int(inner.removesuffix("/tcp"))


def _is_proxy(container: Container) -> bool:
    config = container.attrs["Config"]
    image = PurePosixPath(config["Image"].partition("@")[0]).name.partition(":")[0]
    programs = [PurePosixPath(word).name for word in (config["Cmd"] or ())[:1]]
    return any(map(is_forwarder, [image, *programs]))


def _choose_port(first_port: int) -> int:
    """Return the next port that no container publishes, and that is free where labkit runs."""
    with translate_errors():
        containers = ProjectEngine().client.api.containers()
    published = {binding.get("PublicPort") for container in containers for binding in container["Ports"] or ()}
    for port in sorted(_PORTS, key=lambda port: port <= first_port):
        with contextlib.suppress(ClusterError):
            if port not in published:
                local_ports.check_port_free("backend", port)
                return port
    raise ClusterError("no TCP port is free")


def _list_project_options(labels: Mapping[str, str]) -> Iterator[str]:
    """Yield the options with which `docker compose` finds a container's project from any folder of the host."""
    yield f"-p {labels[PROJECT_LABEL]}"
    options = {"--project-directory": "working_dir", "-f": "config_files", "--env-file": "environment_file"}
    for option, label in options.items():
        value = labels.get(f"{PROJECT_LABEL}.{label}", "")
        for path in filter(None, [value] if label == "working_dir" else value.split(",")):
            yield f'{option} "{path}"' if PureWindowsPath(path).drive else f"{option} {shlex.quote(path)}"
