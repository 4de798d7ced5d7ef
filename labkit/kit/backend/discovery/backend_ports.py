"""Lists the ports that may be the backend's: the project's, and those of the primary's clients. Sends no request."""

import ipaddress
import os
import re
import struct
from collections.abc import Collection
from pathlib import Path

import psutil

from labkit._internal.optional_readings import OptionalReading
from labkit.clusters.node import Node
from labkit.clusters.providers.compose.cluster import ComposeCluster
from labkit.clusters.providers.compose.node import ComposeNode
from labkit.clusters.providers.compose.project import ProjectEngine, find_address, list_ip_addresses
from labkit.clusters.providers.docker.engine import Container, translate_errors
from labkit.clusters.system import procfs
from labkit.clusters.system.socket_holders import is_forwarder, iter_tcp_sockets
from labkit.metrics.host_probes import is_local_host

_OTHER_IMAGE = re.compile(
    r"(.*/)?(grafana|adminer|pgadmin4|redis|valkey|prometheus|cadvisor|.*exporter|pgbouncer|pgpool|etcd|rabbitmq)([:@].*)?"
)
_OTHER_PORTS = (2181, 2379, 3301, 3306, 5432, 5433, 5672, 6379, 6432, 9092, 11211, 27017)
_TOOL = re.compile(
    # Database tools and poolers, as in "pgAdmin4.py" or "postgres_exporter":
    r"psql|pgbench|pgcli|pgweb.*|pgadmin.*|pghero|adminer|dbeaver.*|cloudbeaver|dbgate|tableplus|postico.*|beekeeper.*"
    r"|navicat.*|metabase.*|grafana.*|telegraf|.*exporter|patroni|pgbouncer|pgpool|pgcat|odyssey"
    # IDEs with a database console, as in "com.intellij.database.remote.RemoteJdbcServer":
    r"|datagrip|idea|pycharm|goland|rider|phpstorm|com\.intellij\.database\..*"
    # labkit, and other notebooks:
    r"|labkit(\..*)?|ipykernel.*|jupyter.*|papermill",
    re.IGNORECASE,
)
# pg_stat_activity shows client_addr as NULL for another role's session, unless the user may read all statistics.
_CLIENTS = """
SELECT DISTINCT host(client_addr) FROM pg_stat_activity
WHERE datname = current_database() AND usename IS NOT NULL AND pid <> pg_backend_pid() AND application_name <> 'labkit'
"""
_ESTABLISHED = "01"  # in /proc/net/tcp


def list_project_urls(stack: ComposeCluster) -> tuple[list[str], bool]:
    """Return the published ports that may be the backend's, and whether it may run on the host instead."""
    containers = [service.container() for service in stack.containers.values()]
    # HAProxy often balances only the database.
    may_be_on_host = all("haproxy" in each.attrs["Config"]["Image"] for each in containers if _list_ports(each))
    return [url for each in containers for url in _list_container_urls(each)], may_be_on_host


def list_client_urls(stack: ComposeCluster) -> list[str]:
    """List the ports of the containers outside the project, and of the user's processes, that use the primary."""
    primary = stack.primary()
    with primary.session() as connection:
        addresses = {address for (address,) in connection.execute(_CLIENTS)}
    if not addresses:
        return []
    # Docker's proxy and NAT replace client_addr and client_port, so look at the clients' ends of the connections too.
    pids: set[int] = set()
    with OptionalReading():
        pids = {pid for pid, socket in iter_tcp_sockets() if pid and _is_open_to(primary, socket.status, socket.raddr)}
    urls = [url for pid in pids for url in _list_process_urls(pid)]
    if isinstance(primary, ComposeNode):
        for container in _list_outside_containers(stack):
            if addresses.intersection(list_ip_addresses(container)) or _has_connection(container, primary, pids):
                urls += _list_container_urls(container)
    return sorted(set(urls))


def _is_open_to(primary: Node, status: str, remote: tuple[str, int]) -> bool:
    """Return whether a socket is connected to the primary's published port, or to its container's address."""
    if status != psutil.CONN_ESTABLISHED or not remote:
        return False
    host, port = _unmap_address(remote[0]), remote[1]
    if port == primary.port and is_local_host(primary.host) and is_local_host(host):
        return True
    return port == primary._peer[1] and host in primary._list_client_addresses()


def _unmap_address(host: str) -> str:
    """Return the IPv4 form of an address such as ::ffff:127.0.0.1, which the JVM uses."""
    return str(getattr(ipaddress.ip_address(host), "ipv4_mapped", None) or host)


def _format_url(host: str, port: int) -> str:
    return f"http://[{host}]:{port}" if ":" in host else f"http://{host}:{port}"


def _is_other_program(name: str, command: list[str]) -> bool:
    """Return whether a program is a forwarder or a tool, also if an interpreter runs it, as in `python -m labkit`."""
    scripts = [Path(word).name for word in command[:3]]
    java_classes = [word for word in command if word.startswith("com.")]
    return is_forwarder(name) or any(map(_TOOL.fullmatch, [name, *scripts, *java_classes]))


def _list_process_urls(pid: int) -> list[str]:
    """List a process's listening ports. A worker without any, as in Node.js, has those of its parent."""
    with OptionalReading():
        worker = psutil.Process(pid)
        for process in (worker, *worker.parents()[:1]):
            if not _may_be_backend(process) or process.exe() != worker.exe():
                break
            if urls := _list_listening_urls(process):
                return urls
    return []


def _may_be_backend(process: psutil.Process) -> bool:
    own = psutil.Process()
    if process in (own, *own.parents()) or process.uids().real != os.getuid():
        return False
    return not _is_other_program(process.name(), process.cmdline())


def _list_listening_urls(process: psutil.Process) -> list[str]:
    """List one URL for each listening port, with IPv4 if the port has both families."""
    bound = [each.laddr for each in process.net_connections("tcp") if each.status == psutil.CONN_LISTEN]
    hosts = {port: _unmap_address(host) for host, port in sorted(bound, key=lambda address: "." in address[0])}
    wildcards = {"0.0.0.0": "127.0.0.1", "::": "localhost"}  # "::" may or may not accept IPv4
    return [_format_url(wildcards.get(host, host), port) for port, host in hosts.items() if port not in _OTHER_PORTS]


def _list_ports(container: Container) -> list[int]:
    config, host_config = container.attrs["Config"], container.attrs["HostConfig"]
    if _OTHER_IMAGE.fullmatch(config["Image"]):
        return []
    uses_exposed_ports = host_config["NetworkMode"] == "host" or host_config.get("PublishAllPorts")
    names = config.get("ExposedPorts") if uses_exposed_ports else host_config["PortBindings"]
    ports = (int(name.removesuffix("/tcp")) for name in names or () if name.endswith("/tcp"))
    return [port for port in ports if port not in _OTHER_PORTS]


def _list_container_urls(container: Container) -> list[str]:
    ports = _list_ports(container) if container.status == "running" else []
    return [_format_url(*address) for port in ports if (address := find_address(container, port))]


def _list_outside_containers(stack: ComposeCluster) -> list[Container]:
    """List the running containers, without the project's, labkit's, forwarders and tools."""
    engine = ProjectEngine()
    known = [engine.labkit_container, *(service.container() for service in stack.containers.values())]
    node_addresses = {address for node in stack.nodes for address in node._list_client_addresses()}
    with translate_errors():
        running = engine.client.containers.list(ignore_removed=True)
    outside = [each for each in running if each not in known and node_addresses.isdisjoint(list_ip_addresses(each))]
    return [each for each in outside if not _runs_other_program(each)]


def _runs_other_program(container: Container) -> bool:
    image = re.split("[:@]", Path(container.attrs["Config"]["Image"]).name)[0]
    return _is_other_program(image, [container.attrs["Path"], *container.attrs["Args"]])


def _has_connection(container: Container, primary: Node, client_pids: Collection[int]) -> bool:
    """Return whether /proc shows a container's connection to the primary. It does only on the engine's Linux host."""
    if container.attrs["HostConfig"]["NetworkMode"] == "host":
        # The ports of the user's own processes are already listed.
        return any(_runs_in(container, pid) and not _list_process_urls(pid) for pid in client_pids)
    pid = container.attrs["State"]["Pid"]
    peers = _read_peers(pid) if _runs_in(container, pid) else []
    return any(_is_open_to(primary, psutil.CONN_ESTABLISHED, peer) for peer in peers)


def _runs_in(container: Container, pid: int) -> bool:
    with OptionalReading():
        return str(container.id) in procfs.read_proc_file(f"/proc/{pid}/cgroup").decode()
    return False


def _read_peers(pid: int) -> list[tuple[str, int]]:
    """Read the remote addresses of the connections that leave a process's network namespace."""
    rows: list[list[str]] = []
    for table in ("tcp", "tcp6"):
        with OptionalReading():
            rows += map(str.split, Path(f"/proc/{pid}/net/{table}").read_text().splitlines())
    peers = [_parse_proc_address(remote) for _, _, remote, state, *_ in rows if state == _ESTABLISHED]
    return [peer for peer in peers if not ipaddress.ip_address(peer[0]).is_loopback]


def _parse_proc_address(text: str) -> tuple[str, int]:
    """Parse an address such as "0100007F:1538", whose host has 32-bit words in the machine's byte order."""
    host, _, port = text.partition(":")
    packed = b"".join(struct.pack("=I", word) for (word,) in struct.iter_unpack(">I", bytes.fromhex(host)))
    return _unmap_address(str(ipaddress.ip_address(packed))), int(port, 16)
