"""A wrapper for the Docker Engine API, and the only module that imports `docker`.

`Engine` only ever inspects or changes containers, volumes and networks that have one of labkit's labels.
"""

import base64
import contextlib
import hashlib
import io
import json
import os
import posixpath
import subprocess
import tarfile
import tempfile
from collections.abc import Generator, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import docker
import requests
from docker.context.config import get_current_context_name
from docker.credentials.errors import StoreError
from docker.errors import APIError, DockerException, NotFound
from docker.models.containers import Container
from docker.tls import TLSConfig

from labkit._internal.remedies import Remedy, make_env_variable_remedy, make_text_remedy
from labkit.clusters.providers.docker.container_limits import (
    DEFAULT_CPU_PERIOD_US,
    EngineCapacity,
    has_cpu_limit,
    has_cpu_quota,
    parse_cpu_limit,
)
from labkit.clusters.system.external_commands import FIXED_LOCALE
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError, ProviderUnavailable

__all__ = ["CLUSTER_LABEL", "USE_EMBEDDED_REMEDY", "Container", "Engine", "translate_errors"]

USE_EMBEDDED_REMEDY = make_text_remedy("use the provider embedded, which needs no Docker")
"""The remedy for every error that is caused by a missing or unusable Docker."""

CLUSTER_LABEL = "labkit"
"""The Docker label of a cluster's containers and volumes. Its value is the name of the cluster."""
SIDECAR_LABEL = "labkit.program"
"""The Docker label of sidecars: short-lived containers that run one program, such as pg_rewind, on a node's files.

The label's value is the name of the cluster, or empty if the sidecar belongs to no node.
"""
SERVICE_LABEL = "com.docker.compose.service"
MIN_API_VERSION = (1, 41)
MIN_ENGINE_VERSION = "20.10"
_EARLY_HEALTH_CHECK_API = (1, 46)  # Docker 27
_STATS_ON_DEMAND_API = (1, 44)  # Docker 25; older engines make a stats request wait for their next 1 s sample
TIMEOUT_S = 60
# A container starts faster with network_disabled than with network_mode alone.
_NO_NETWORK: Mapping[str, object] = {"network_mode": "none", "network_disabled": True}


class Engine:
    """A connection to the Docker engine. Raises ProviderUnavailable if the engine is unreachable or too old."""

    def __init__(self) -> None:
        self._client = _connect()
        self._container_ids: dict[tuple[str, str], str] = {}
        version_info = self._client.version()
        version = str(version_info["ApiVersion"])
        endpoint = _find_endpoint()
        self.description = f"engine {version_info['Version']} at {endpoint.host} ({endpoint.source})"
        self.kernel_release = str(version_info.get("KernelVersion") or "")
        api = tuple(int(part) for part in version.split("."))
        # Podman responds to a request for statistics at once, but streams them only every 5 s.
        is_podman = any(component["Name"] == "Podman Engine" for component in version_info.get("Components") or ())
        self._is_podman = is_podman
        self.has_stats_on_demand = is_podman or api >= _STATS_ON_DEMAND_API
        # From Docker 27, a starting container's health is checked every 5 s, whatever its interval is.
        self.checks_health_early = not is_podman and api >= _EARLY_HEALTH_CHECK_API
        if api < MIN_API_VERSION:
            raise ProviderUnavailable(
                f"the Docker engine speaks API {version}, labkit needs {'.'.join(map(str, MIN_API_VERSION))} "
                f"(Docker {MIN_ENGINE_VERSION}) or later",
                remedy=[make_text_remedy("upgrade Docker"), USE_EMBEDDED_REMEDY],
            )

    @property
    def client(self) -> docker.DockerClient:
        """The SDK's client, for containers that have none of labkit's labels."""
        return self._client

    def containers(self, cluster: str) -> dict[str, Container]:
        """Return a cluster's containers, running or not, by node name and in node order."""
        with translate_errors():
            labelled = self._list_labelled_containers(f"{CLUSTER_LABEL}={cluster}")
        by_node = {str(container.labels[SERVICE_LABEL]): container for container in labelled}
        self._container_ids.update({(cluster, node): str(container.id) for node, container in by_node.items()})
        return dict(sorted(by_node.items(), key=lambda item: int(item[0].removeprefix("pg"))))

    def find_container(self, cluster: str, node: str) -> Container | None:
        """Inspect a node's container; None if it has none. The ID is cached, because listing is slow."""
        if container_id := self._container_ids.get((cluster, node)):
            # On NotFound, list the containers again: this one may have been recreated with a new ID.
            with translate_errors(), contextlib.suppress(NotFound):
                return self._client.containers.get(container_id)
        return self.containers(cluster).get(node)

    def container(self, cluster: str, node: str) -> Container:
        """Return a node's container. Raises ClusterError if it has been removed."""
        container = self.find_container(cluster, node)
        if container is None:
            raise ClusterError(
                "its container is gone: it was removed",
                node=node,
                remedy=Remedy("up", "recreates the container from its volume", name=cluster, provider="docker"),
            )
        return container

    def list_cluster_names(self) -> list[str]:
        """Return the sorted names of the clusters that have containers or volumes."""
        with translate_errors():
            containers = self._list_labelled_containers(CLUSTER_LABEL)
            volumes = self._client.volumes.list(filters={"label": CLUSTER_LABEL})
        labels = [container.labels for container in containers] + [volume.attrs["Labels"] or {} for volume in volumes]
        return sorted({str(label_set[CLUSTER_LABEL]) for label_set in labels})

    def list_volumes(self, cluster: str) -> list[str]:
        with translate_errors():
            volumes = self._client.volumes.list(filters={"label": f"{CLUSTER_LABEL}={cluster}"})
        return sorted(str(volume.name) for volume in volumes)

    def has_network(self, name: str) -> bool:
        with translate_errors():
            return any(network["Name"] == name for network in self._client.api.networks(names=[name]))

    def list_published_ports(self) -> set[int]:
        """Return the ports of the engine's host that its running containers have taken."""
        with translate_errors():
            ports = [port for summary in self._client.api.containers() for port in summary["Ports"] or ()]
        return {port["PublicPort"] for port in ports if "PublicPort" in port}

    def remove_container_and_volume(self, container: Container, volume: str) -> None:
        """Remove a container, running or not, and the volume with its data."""
        with translate_errors():
            container.remove(force=True)
            data_volume = self._client.volumes.get(volume)
            if CLUSTER_LABEL in (data_volume.attrs["Labels"] or {}):
                data_volume.remove()

    def _list_labelled_containers(self, label: str) -> list[Container]:
        """List the containers, running or not, that have `label`, skipping any that are removed meanwhile."""
        containers: list[Container] = self._client.containers.list(
            all=True, ignore_removed=True, filters={"label": label}
        )
        return containers

    def remove_sidecars(self, cluster: str) -> None:
        """Remove the sidecar containers that a killed labkit process left behind for a cluster."""
        with translate_errors():
            for sidecar in self._list_labelled_containers(f"{SIDECAR_LABEL}={cluster}"):
                sidecar.remove(force=True, v=True)

    def ensure_image(self, image: str) -> None:
        """Pull an image unless it is already present. Raises ProviderUnavailable if the pull fails."""
        with translate_errors():
            try:
                self._client.images.get(image)
            except NotFound:
                self._pull_image(image)

    def _pull_image(self, image: str) -> None:
        # A pull that fails midway has the status 200, and its error is in the progress, which images.pull() discards.
        try:
            for progress in self._client.api.pull(image, stream=True, decode=True):
                if failure := (progress.get("errorDetail") or {}).get("message") or progress.get("error"):
                    raise _make_pull_error(image, failure)
            self._client.images.get(image)
        except APIError as error:
            raise _make_pull_error(image, _format_api_error(error)) from error
        except DockerException as error:
            if not isinstance(error.__cause__, StoreError):
                raise
            advice = "repair the credential helper, or remove it from credsStore or credHelpers in Docker's config.json"
            raise _make_pull_error(image, str(error.__cause__), advice) from error

    def check_server_image(self, image: str) -> None:
        """Raise ProviderUnavailable if an image lacks the tools that configs/postgresql/node.sh needs."""
        command = ["sh", "-c", "[ ! -e /etc/alpine-release ] && setpriv --version"]
        options: dict[str, Any] = {"labels": {SIDECAR_LABEL: "", "com.docker.compose.project": ""}, **_NO_NETWORK}
        with translate_errors(), contextlib.ExitStack() as cleanup:
            sidecar = self._client.containers.create(image, entrypoint=command, **options)
            cleanup.callback(sidecar.remove, force=True, v=True)
            sidecar.start()
            if sidecar.wait()["StatusCode"]:
                raise ProviderUnavailable(
                    f"the image {image} is not supported: it is based on Alpine or BusyBox, or cannot run setpriv",
                    remedy=make_env_variable_remedy("LABKIT_PG_IMAGE", "an image based on Debian, such as postgres:18"),
                )

    def read_capacity(self) -> EngineCapacity:
        """Return the CPUs and memory of the engine's host, and whether its kernel can limit them."""
        with translate_errors():
            info = self._client.info()
        # Podman derives CpuCfsQuota from a file that only cgroup v1 has.
        is_quota_unknown = self._is_podman and info.get("CgroupVersion") != "1"
        return EngineCapacity(
            cpus=int(info["NCPU"]),
            memory_bytes=int(info["MemTotal"]),
            limits_cpus=is_quota_unknown or bool(info.get("CpuCfsQuota", True)),
            limits_memory=bool(info.get("MemoryLimit", True)),
        )

    def limit_cpus(self, container: Container, cpus: float) -> None:
        """Limit a container to `cpus` CPUs, and read the limit back. Raises ClusterError."""
        config = container.attrs["HostConfig"]
        # An unset CpuPeriod stays unset (0), or Docker would refuse the user's later `docker update --cpus`.
        period_us = config.get("CpuPeriod") or 0
        limits = [{"CpuQuota": round(cpus * (period_us or DEFAULT_CPU_PERIOD_US)), "CpuPeriod": period_us}]
        # Only CpuQuota can be removed again, but Docker rejects it once NanoCpus is set. Podman ignores NanoCpus.
        if config.get("NanoCpus") and not has_cpu_quota(config):
            cpus = min(cpus, self.read_capacity().cpus)  # The engine may have lost CPUs since a limit was saved.
            limits.insert(0, {"NanoCpus": round(cpus * 1e9)})
        for limit in limits:
            self._update_container(container, limit)
            if has_cpu_limit(container.attrs["HostConfig"], cpus):
                return
        raise ClusterError(
            f"the engine accepted a limit of {cpus:g} CPUs for {container.name}, but did not apply it",
            remedy=make_text_remedy("use an engine that has the cpu controller of cgroups"),
        )

    def lift_cpu_limit(self, container: Container) -> None:
        """Remove a container's CpuQuota. An update cannot remove NanoCpus, so raise that to all CPUs instead."""
        if has_cpu_quota(container.attrs["HostConfig"]):
            self._update_container(container, {"CpuQuota": -1})
        if 0 < parse_cpu_limit(container.attrs["HostConfig"]) < (available := self.read_capacity().cpus):
            self.limit_cpus(container, available)

    def _update_container(self, container: Container, resources: Mapping[str, int]) -> None:
        # Call the HTTP API directly, because the SDK's update() cannot set NanoCpus.
        api = self._client.api
        with translate_errors():
            url = f"{api.base_url}/containers/{container.id}/update"
            response = api.post(url, json=resources, timeout=TIMEOUT_S)
            if not response.ok:
                raise APIError(response.text, response=response, explanation=response.json().get("message"))
            container.reload()

    def disconnect_from_network(self, container: Container, network: str) -> None:
        """Disconnect a container from a network, if it is connected."""
        with translate_errors():
            if network in read_container_networks(container):
                self._client.networks.get(network).disconnect(container)

    def connect_to_network(self, container: Container, network: str, aliases: list[str]) -> None:
        """Connect a container to a network under these aliases, unless it is already connected."""
        with translate_errors():
            if network not in read_container_networks(container):
                self._client.networks.get(network).connect(container, aliases=aliases)

    def read_container_stats(self, container: Container) -> dict[str, Any]:
        """Return one reading of a container's statistics, without waiting for a second sample."""
        with translate_errors():
            reading: dict[str, Any] = self._client.api.stats(str(container.id), stream=False, one_shot=True)
        return reading

    def stream_stats(self, container: Container) -> Generator[dict[str, Any]]:
        """Yield one reading of a container's statistics per second, for as long as it runs."""
        # Use a separate client: the stream, which another thread reads, keeps its connection busy.
        client = _connect()
        try:
            with translate_errors():
                yield from client.api.stats(str(container.id), stream=True, decode=True)
        finally:
            client.close()


def execute_in_container(
    container: Container, command: list[str], user: str = "postgres", variables: Mapping[str, str] | None = None
) -> str:
    """Run a command as `user` in a running container, and return its output. Raises ClusterError."""
    with translate_errors():
        code, output = container.exec_run(command, user=user, environment={**FIXED_LOCALE, **(variables or {})})
    assert isinstance(output, bytes)
    text = output.decode("utf-8", "replace")
    if code:
        raise ClusterError(f"{command[0]} failed inside the container (exit {code}): {text.strip()}")
    return text


def execute_in_sidecar(container: Container, command: list[str], network: str = "", **environment: str) -> str:
    """Run a command as user postgres in a sidecar container with a stopped container's volumes; return its output.

    Omit `network` if possible: the call is then over twice as fast. Raises ClusterError if the command fails.
    """
    network_options = {"network": network} if network else _NO_NETWORK
    return _run_sidecar(
        container, command, user="postgres", environment={**FIXED_LOCALE, **environment}, **network_options
    )


def execute_as_root(container: Container, folder: str, script: str) -> None:
    """Run a shell script as root in a container's folder, with the Linux capabilities that mount and chattr need.

    The container may be stopped. If it is running, the script runs in its mount namespace. Raises ClusterError if the
    script fails, or if the engine cannot grant these capabilities.
    """
    command = ["sh", "-ec", f"cd {folder}\n{script}"]
    options: dict[str, Any] = {"cap_add": ["SYS_ADMIN", "SYS_PTRACE", "LINUX_IMMUTABLE"], **_NO_NETWORK}
    options["security_opt"] = ["apparmor=unconfined"]
    if container.status == "running":
        # Enter the container from a sidecar. Under `docker exec`, even a privileged one, Docker blocks system calls
        # such as mount.
        command = ["nsenter", "--target", "1", "--mount", *command]
        options["pid_mode"] = f"container:{container.id}"
    _run_sidecar(container, command, user="root", **options)


def _run_sidecar(container: Container, command: list[str], **options: Any) -> str:
    assert container.client is not None
    with translate_errors():
        sidecar = container.client.containers.create(
            str(container.attrs["Config"]["Image"]),
            command[1:],
            entrypoint=command[:1],
            volumes_from=[str(container.id)],
            labels={SIDECAR_LABEL: str(container.labels[CLUSTER_LABEL])},
            **options,
        )
        try:
            sidecar.start()
            code = int(sidecar.wait()["StatusCode"])
            output = sidecar.logs(stdout=not code, stderr=bool(code)).decode("utf-8", "replace")
        finally:
            sidecar.remove(force=True, v=True)
    if code:
        raise ClusterError(f"{command[0]} failed (exit {code}): {output.strip()}")
    return output


def remove_temporary_volume(container: Container, name: str) -> None:
    """Remove one of labkit's volumes from the engine of `container`, with the sidecars that use it, if it exists."""
    assert container.client is not None
    api = container.client.api
    with translate_errors():
        for sidecar in api.containers(all=True, filters={"volume": name, "label": SIDECAR_LABEL}):
            with contextlib.suppress(APIError):  # it is removing itself
                api.remove_container(sidecar["Id"], v=True, force=True)

        def is_removed() -> bool:
            try:
                api.remove_volume(name)
            except APIError as error:
                return isinstance(error, NotFound)  # otherwise a sidecar has not released it yet
            return True

        wait_until(is_removed, TIMEOUT_S, f"`docker volume rm {name}` to succeed", interval_s=0.1)


def file_exists(container: Container, path: str) -> bool:
    """Return whether a file exists in a container, running or not."""
    with translate_errors(), contextlib.suppress(NotFound):
        container.get_archive(path)
        return True
    return False


def read_stat_signature(container: Container, path: str) -> str | None:
    """Return a path's size, mode and modification time as a string that changes whenever the path does.

    Return None if that is unreliable: for a missing path, a symbolic link, or a modification time in whole seconds.
    Raises ClusterError.
    """
    stat = read_stat(container, path)
    return json.dumps(stat) if stat and "." in stat["mtime"] and not stat.get("linkTarget") else None


def read_stat(container: Container, path: str) -> dict[str, Any]:
    """Return a path's name, size, mode, mtime and linkTarget; empty if it does not exist. Raises ClusterError."""
    assert container.client is not None
    api = container.client.api
    with translate_errors():
        url = f"{api.base_url}/containers/{container.id}/archive"
        response = api.head(url, params={"path": path}, timeout=TIMEOUT_S)
    header: str = response.headers.get("X-Docker-Container-Path-Stat", "")
    return dict(json.loads(base64.b64decode(header))) if header else {}


def write_file(container: Container, folder: str, name: str, text: str, owner: int = 0) -> None:
    """Write a file into a container, running or not. `owner` is its user and group ID in the container."""
    tar = io.BytesIO()
    with tarfile.open(fileobj=tar, mode="w") as archive:
        entry = tarfile.TarInfo(name)
        entry.size, entry.mode = len(text.encode()), 0o644
        entry.uid = entry.gid = owner
        archive.addfile(entry, io.BytesIO(text.encode()))
    with translate_errors():
        container.put_archive(folder, tar.getvalue())


def copy_from_container(container: Container, path: str, folder: Path) -> None:
    """Copy the contents of a folder of a container, running or not, into `folder`. Raises ClusterError."""
    with translate_errors(), tempfile.TemporaryFile(dir=folder) as tar:
        chunks, _ = container.get_archive(path)
        tar.writelines(chunks)
        tar.seek(0)
        # Use tar instead of the module tarfile, whose extraction filters and warnings differ between Python versions.
        result = subprocess.run(["tar", "-xf", "-", "-C", str(folder)], stdin=tar, capture_output=True, check=False)
    if result.returncode:
        message = result.stderr.decode("utf-8", "replace").strip().splitlines()[-1]
        raise ClusterError(f"its data cannot be copied: {message}")


def read_text(container: Container, path: str) -> str | None:
    """Read a text file in a container, running or not; None if it does not exist."""
    content = read_bytes(container, path)
    return None if content is None else content.decode()


def read_bytes(container: Container, path: str) -> bytes | None:
    """Read a file inside a container, running or not; None if there is none. Raises ClusterError."""
    with translate_errors():
        try:
            chunks, _ = container.get_archive(path)
        except NotFound:
            return None
        tar = io.BytesIO(b"".join(chunks))
    try:
        with tarfile.open(fileobj=tar) as archive:
            entry = archive.getmembers()[0]
            if entry.issym():
                return read_bytes(container, posixpath.join(posixpath.dirname(path), entry.linkname))
            content = archive.extractfile(entry)
            return content.read() if content else None
    except (tarfile.TarError, IndexError) as error:
        raise ClusterError(f"{path} changed while it was being read") from error


@contextlib.contextmanager
def translate_errors(node: str | None = None, cluster: str = "") -> Iterator[None]:
    """Translate Docker API errors into ClusterError, and a lost connection to the engine into ProviderUnavailable."""
    try:
        yield
    except NotFound as error:
        remedy = make_text_remedy("bring the cluster up again")
        raise ClusterError(f"{_format_api_error(error)}: it was removed", node=node, remedy=remedy) from error
    except APIError as error:
        reason = f"the Docker engine rejected the request: {_format_api_error(error)}"
        recreate = [Remedy("recreate", "on other ports", name=cluster, provider="docker", base_port=0)]
        remedies = suggest_port_remedies(_format_api_error(error), recreate if cluster else [])
        raise ClusterError(reason, node=node, remedy=remedies) from error
    except (DockerException, requests.exceptions.RequestException) as error:
        reason = f"the Docker engine no longer responds ({error})"
        raise ProviderUnavailable(reason, node=node, remedy=make_text_remedy("start Docker and try again")) from error


@dataclass(frozen=True)
class _EngineEndpoint:
    """The address of the Docker engine, and the variable or context that specifies it."""

    host: str
    source: str
    tls: TLSConfig | bool = False


def _connect() -> docker.DockerClient:
    endpoint = _find_endpoint()
    _check_engine_is_local(endpoint)
    try:
        if os.environ.get("DOCKER_HOST"):
            return docker.DockerClient.from_env(timeout=TIMEOUT_S)
        return docker.DockerClient(base_url=endpoint.host, tls=endpoint.tls, version="auto", timeout=TIMEOUT_S)
    except (DockerException, requests.exceptions.RequestException) as error:
        raise _make_unavailable_error(f"{endpoint.source}, {endpoint.host}: {' '.join(str(error).split())}") from error


def _find_endpoint() -> _EngineEndpoint:
    """Find the engine as the docker command does: DOCKER_HOST, then DOCKER_CONTEXT, then the current context."""
    if host := os.environ.get("DOCKER_HOST"):
        return _EngineEndpoint(host, "DOCKER_HOST")
    try:
        name = os.environ.get("DOCKER_CONTEXT") or get_current_context_name()
        context = docker.ContextAPI.get_context(name)
    except (DockerException, ValueError) as error:
        raise _make_unavailable_error(f"the current Docker context cannot be read: {error}") from error
    if context is not None and context.Host:
        tls = context.TLSConfig
        return _EngineEndpoint(str(context.Host), f"context {name}", tls if isinstance(tls, TLSConfig) else False)
    # Read the context's file directly. The SDK finds no context unless Docker's config.json exists, and
    # `docker context create` does not write that file.
    folder = Path(os.environ.get("DOCKER_CONFIG") or Path.home() / ".docker")
    meta_file = folder / "contexts" / "meta" / hashlib.sha256(name.encode()).hexdigest() / "meta.json"
    if not meta_file.exists():
        remedy = Remedy("list_contexts", "lists the contexts")
        raise _make_unavailable_error(f"there is no context {name}", remedy)
    return _EngineEndpoint(
        json.loads(meta_file.read_text(encoding="utf-8"))["Endpoints"]["docker"]["Host"], f"context {name}"
    )


def _check_engine_is_local(endpoint: _EngineEndpoint) -> None:
    """Raise ProviderUnavailable if the engine is on another machine."""
    parts = urlsplit(endpoint.host)
    if parts.scheme in ("unix", "http+unix", "npipe") or parts.hostname in ("localhost", "127.0.0.1", "::1"):
        return
    if parts.scheme in ("ssh", "tcp", "http", "https"):
        raise ProviderUnavailable(
            f"the Docker engine at {endpoint.host} ({endpoint.source}) is on another machine, where neither "
            "configs/postgresql/ nor the nodes' ports on 127.0.0.1 can be reached",
            remedy=[
                make_text_remedy("use an engine on this machine"),
                make_text_remedy("run labkit on that machine"),
                make_text_remedy("use the provider attach for servers that run there"),
            ],
        )


def _make_unavailable_error(reason: str, *remedies: Remedy) -> ProviderUnavailable:
    return ProviderUnavailable(
        f"no Docker engine responds ({reason})",
        remedy=[
            *remedies,
            make_text_remedy("start Docker"),
            make_env_variable_remedy("DOCKER_HOST", "the address of a running engine"),
            Remedy("use_context", "selects that context's engine", context="CONTEXT"),
            USE_EMBEDDED_REMEDY,
        ],
    )


def _make_pull_error(image: str, reason: str, advice: str = "check the network") -> ProviderUnavailable:
    if "no space left on device" in reason.lower():
        advice = "free space on the engine's disk, whose use `docker system df` shows"
    return ProviderUnavailable(
        f"the image {image} is not on this machine and cannot be pulled: {reason}",
        remedy=[
            make_text_remedy(advice),
            make_env_variable_remedy("LABKIT_PG_IMAGE", "an image that is on this machine"),
        ],
    )


def read_container_networks(container: Container) -> Mapping[str, Any]:
    container.reload()
    networks: Mapping[str, Any] = container.attrs["NetworkSettings"]["Networks"]
    return networks


def _format_api_error(error: APIError) -> str:
    return str(error.explanation or error).strip()


def suggest_port_remedies(docker_error: str, use_other_port: list[Remedy]) -> list[Remedy]:
    """Return the remedies for an error of the engine or Compose; none unless a port could not be published."""
    text = docker_error.lower()
    remedies = [make_text_remedy("stop the process that holds the port"), *use_other_port]
    if "forbidden by its access permissions" in text:
        command = "netsh int ipv4 show excludedportrange protocol=tcp"
        return [*remedies, make_text_remedy(f"avoid the ports that Windows has reserved, which `{command}` lists")]
    phrases = ("port is already allocated", "address already in use", "ports are not available", "only one usage of")
    return remedies if any(phrase in text for phrase in phrases) else []
