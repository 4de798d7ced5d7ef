"""The second backend of lab 4, which keeps reading from the primary while the first reads from the replicas."""

from __future__ import annotations

import contextlib
import copy
import shlex
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import PurePosixPath, PureWindowsPath
from urllib.parse import urlsplit

from labkit._internal.optional_readings import OptionalReading
from labkit._internal.remedies import make_text_remedy
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.compose.cluster import ComposeCluster
from labkit.clusters.providers.compose.profiles import find_dependency_profiles
from labkit.clusters.providers.compose.project import ProjectEngine
from labkit.clusters.providers.compose.project_paths import PROJECT_LABEL
from labkit.clusters.providers.docker.engine import SERVICE_LABEL, Container, translate_errors
from labkit.clusters.system import local_ports
from labkit.clusters.system.socket_holders import is_forwarder
from labkit.course.labs.own_stack.discovery import rejected_requests
from labkit.course.labs.own_stack.discovery.backend_api import BackendApi
from labkit.course.labs.own_stack.probe import measure_throughput
from labkit.errors import BadInput, ClusterError, Declined
from labkit.kit.http_api import ApiRequest
from labkit.metrics.host_probes import is_local_host

_CONNECTIONS = "SELECT count(*) FROM pg_stat_activity WHERE datid IS NOT NULL AND usesysid IS NOT NULL"
_CONNECTION_LIMITS = """
SELECT current_setting('max_connections')::int,
       current_setting('superuser_reserved_connections')::int
           + coalesce(current_setting('reserved_connections', true)::int, 0)"""  # the latter exists from PostgreSQL 16
_FILL_S, _POLL_S = 1.0, 0.05
_PORTS = range(8081, 32768)  # Docker assigns the higher ones in order, so the next container could take the chosen one
_SHRINK_POOLS = make_text_remedy(
    "limit both backends to smaller pools of the same size, or raise max_connections on the replicas and then on the "
    "primary; restart both backends, and run this cell again"
)
_CHECK_SECOND = make_text_remedy(
    "start the second backend, or correct before_url or set it to None, and run the cells again from the top"
)


def define_reads(
    api: BackendApi, before_url: str, define: Callable[[BackendApi], list[ApiRequest]] = BackendApi.define_reads
) -> list[ApiRequest]:
    """Log in to the second backend, and return its reads once they succeed. Raises BadInput."""
    second = copy.copy(api)
    second.url = before_url
    try:
        return rejected_requests.wait_for_backend(lambda: define(second))
    except BadInput as error:
        raise BadInput([f"before_url: {problem}" for problem in error.problems], remedy=_CHECK_SECOND) from None


def check_connection_limit(stack: Cluster, requests: Sequence[ApiRequest], vus: int) -> None:
    """Fill the backends' pools with `requests`. Raises Declined if that takes all connections of the primary.

    Only the primary serves both backends. The requests run one after the other, as they will in turns.
    """
    primary = stack.primary()
    with primary.session() as connection, ThreadPoolExecutor(1) as executor:
        limit, reserved = sql.fetch_row(connection, _CONNECTION_LIMITS)
        probes = [executor.submit(measure_throughput, request, min(vus, limit), _FILL_S) for request in requests]
        peak, is_finished = 0, False
        while not is_finished:  # A probe ends at its response timeout, at the latest.
            is_finished = probes[-1].done()
            peak = max(peak, sql.fetch_row(connection, _CONNECTIONS)[0])
            time.sleep(_POLL_S)
    if peak >= limit - reserved:
        reason = (
            f"the lab stops before the turns, because the two backends leave no connection free: {peak} were "
            f"open, and max_connections is {limit}, of which {reserved} are reserved"
        )
        raise Declined(reason, node=primary.name, remedy=_SHRINK_POOLS)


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
            "and run the cells again from the top."
        )
    return ""


def _list_services(stack: ComposeCluster) -> set[str]:
    return {each.labels[SERVICE_LABEL] for each in ProjectEngine().containers(stack.name).values()}


def describe_removal(before_url: str) -> str:
    """Explain how to remove the second backend, with a command if `docker compose run` started it. Never raises."""
    with OptionalReading():
        if name := _find_one_off_container(before_url):
            return f"`docker compose down` leaves the second backend running. Remove it with:\n    docker rm -f {name}"
    return "Stop the second backend when you no longer need it."


def _find_one_off_container(url: str) -> str:
    """Return the name of the container of `docker compose run` that publishes the port of `url`; "" if none does."""
    address = urlsplit(url)
    if not is_local_host(address.hostname or ""):
        return ""
    for container in ProjectEngine().client.api.containers(filters={"label": "com.docker.compose.oneoff=True"}):
        if (address.port or 80) in (binding.get("PublicPort") for binding in container["Ports"] or ()):
            return str(container["Names"][0]).removeprefix("/")
    return ""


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
