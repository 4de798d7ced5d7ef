"""Recognition of the PostgreSQL servers among a project's containers, by their processes and data directories."""

import contextlib
import posixpath
import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

import yaml

from labkit.clusters.providers.compose.project import find_mount, read_environment
from labkit.clusters.providers.docker import engine
from labkit.clusters.providers.docker.engine import Container
from labkit.errors import ClusterError

_EMULATOR = re.compile(r"^(\S*/)?(rosetta|qemu[\w-]*|\w+-binfmt(-P)?) +")
_SERVER_PROCESS = re.compile(r"postgres: (.*: )?checkpointer|\S*bin/post(gres|master)( |$)")
"""Under Rosetta or QEMU, a server's processes have no titles, and keep the postmaster's command line."""
_STARTER = re.compile(r"patroni|pg_autoctl|repmgrd|^\S*postgres( |$)")
"""The processes of a running container whose server may be down or starting."""
_DATA_VARIABLES = ("PGDATA", "PATRONI_POSTGRESQL_DATA_DIR", "POSTGRESQL_DATA_DIR", "POSTGRES_DATA_DIR")
_MAX_SCRIPT_BYTES = 2**17
DIRECTORY_BIT = 1 << 31  # Docker reports file modes as Go defines them
_PORT_VARIABLES = ("PGPORT", "POSTGRESQL_PORT_NUMBER", "POSTGRES_PORT_NUMBER")
# A server process works in the data directory, and pg_control begins with the system identifier. In a container, even
# root cannot see the working directory of another user's process, so the script may print only the user's ID.
_DESCRIBE_SERVER = """
for file in $(grep -laE '^postgres: .*checkpointer|bin/post(gres|master)' /proc/[0-9]*/cmdline 2>/dev/null); do
  owner=$(stat -c %u "${file%/*}" 2>/dev/null) && [ "$owner" != 0 ] && user=$owner || continue
  cd -P "${file%/*}/cwd" 2>/dev/null && [ -e postmaster.pid ] || continue
  echo "$user"; pwd; sed -n 4p postmaster.pid; exec od -An -tx1 -N8 global/pg_control
done
echo "${user:?}"
"""


@dataclass(frozen=True)
class Server:
    """A PostgreSQL server in a container.

    Attributes:
        system_identifier: the same on a primary and its replicas.
        port: the port inside the container.
        os_user: the user who can read the data directory.
        patroni_settings: the section `postgresql` of Patroni's configuration; empty if there is none.
    """

    system_identifier: int
    data_directory: str
    port: int
    os_user: str
    patroni_settings: Mapping[str, Any] = field(repr=False)


def find_servers(containers: Mapping[str, Container]) -> dict[str, Server]:
    """Return the servers by service name, including those that are stopped or frozen."""
    with ThreadPoolExecutor(8) as pool:
        commands = dict(zip(containers, pool.map(list_commands, containers.values()), strict=True))
        running = pool.map(_inspect_running_server, containers.values(), commands.values())
        servers = {name: server for name, server in zip(containers, running, strict=True) if server}
        known_directories = [server.data_directory for server in servers.values()]
        others = {
            name: pool.submit(_inspect_data_directories, container, commands[name], known_directories)
            for name, container in containers.items()
            if name not in servers and (container.status != "running" or any(map(_STARTER.search, commands[name][1:])))
        }
    taken = {locate_on_host(containers[name], server.data_directory) for name, server in servers.items()}
    # A job that ran pg_basebackup shares its volume with a server. The server is the one that started later.
    for name in sorted(others, key=lambda name: containers[name].attrs["State"]["StartedAt"], reverse=True):
        server = others[name].result()
        if server and (location := locate_on_host(containers[name], server.data_directory)) not in taken:
            servers[name] = server
            taken.add(location)
    return dict(sorted(servers.items()))


def list_commands(container: Container) -> list[str]:
    """Return the container's configured command and the command lines of its processes, without any emulator."""
    commands = [" ".join([container.attrs["Path"], *container.attrs["Args"]])]
    if container.status in ("running", "paused"):
        with contextlib.suppress(ClusterError), engine.translate_errors():  # the container may have exited meanwhile
            top: Any = container.top()
            commands += [_EMULATOR.sub("", process[-1]) for process in top["Processes"] or ()]
    return commands


def has_server_process(commands: Sequence[str]) -> bool:
    """Return whether a result of `list_commands` shows a PostgreSQL server."""
    return any(map(_SERVER_PROCESS.match, commands[1:]))


def _read_patroni_settings(container: Container, commands: Iterable[str]) -> Mapping[str, Any]:
    environment = read_environment(container)
    texts = [environment.get("PATRONI_CONFIGURATION"), environment.get("SPILO_CONFIGURATION")]
    for path in dict.fromkeys(re.findall(r"[\w./-]+\.ya?ml\b", " ".join(commands))):
        texts.append(read_file(container, path).decode(errors="replace"))
    for text in filter(None, texts):
        with contextlib.suppress(yaml.YAMLError, TypeError, KeyError, ValueError):
            return dict(yaml.safe_load(text)["postgresql"])
    return {}


def read_file(container: Container, path: str) -> bytes:
    """Read a file of a container, running or not; empty if it cannot be read."""
    with contextlib.suppress(ClusterError):
        return engine.read_bytes(container, _make_absolute(container, path)) or b""
    return b""


def read_small_file(container: Container, path: str) -> bytes:
    """Read a file as `read_file` does, unless it is a folder or is larger than any script."""
    stat = engine.read_stat(container, _make_absolute(container, path))
    is_small_file = stat and stat["size"] <= _MAX_SCRIPT_BYTES and not stat["mode"] & DIRECTORY_BIT
    return read_file(container, path) if is_small_file else b""


def read_system_identifier(container: Container, directory: str) -> int:
    """Return the system identifier in a data directory's pg_control; 0 if that file cannot be read."""
    return int.from_bytes(read_file(container, f"{directory}/global/pg_control")[:8], sys.byteorder)


def _make_absolute(container: Container, path: str) -> str:
    return posixpath.normpath(posixpath.join(container.attrs["Config"].get("WorkingDir") or "/", path))


def _inspect_running_server(container: Container, commands: Sequence[str]) -> Server | None:
    if container.status != "running" or not has_server_process(commands):
        return None
    with contextlib.suppress(ClusterError, ValueError):  # the server may have exited meanwhile
        lines = engine.execute_in_container(container, ["sh", "-c", _DESCRIBE_SERVER], "").splitlines()
        if len(lines) == 1:
            lines = engine.execute_in_container(container, ["sh", "-c", _DESCRIBE_SERVER], lines[0]).splitlines()
        user, directory, port, control = lines
        identifier = int.from_bytes(bytes.fromhex(control), sys.byteorder)
        return Server(identifier, directory, int(port), user, _read_patroni_settings(container, commands))
    return None


def _inspect_data_directories(
    container: Container, commands: Sequence[str], known_directories: Iterable[str]
) -> Server | None:
    """Look for the data directory of a server that is not running, in the places that its configuration suggests."""
    environment, patroni = read_environment(container), _read_patroni_settings(container, commands)
    configured = [
        *re.findall(r"(?:-D|--pgdata)[ =]?['\"]?(/[^\s'\";]+)", commands[0]),
        patroni.get("data_dir"),
        *map(environment.get, _DATA_VARIABLES),
    ]
    mounts = [] if any(configured) else [mount["Destination"] for mount in container.attrs["Mounts"] if mount["RW"]]
    candidates = [*configured, *known_directories, *mounts]
    for directory in dict.fromkeys(_make_absolute(container, path) for path in candidates if path):
        # A base backup has no postmaster.opts until a server has started on it.
        options = read_file(container, f"{directory}/postmaster.opts").decode(errors="replace")
        if options and (identifier := read_system_identifier(container, directory)):
            ports = [
                *read_file(container, f"{directory}/postmaster.pid").decode(errors="replace").splitlines()[3:4],
                *re.findall(r'(?:"-p" "|\bport=)(\d+)', options),
                *_read_configured_ports(container, directory),
                *(environment.get(name, "") for name in _PORT_VARIABLES),
            ]
            port = next((int(port) for port in ports if port.isdecimal()), 5432)
            return Server(identifier, directory, port, "0", patroni)
    return None


def _read_configured_ports(container: Container, directory: str) -> list[str]:
    """Return the values of `port` in the data directory's configuration files, the effective one first."""
    text = b"\n".join(read_file(container, f"{directory}/postgresql{kind}.conf") for kind in ("", ".auto"))
    return re.findall(r"(?m)^\s*port\s*=?\s*'?(\d+)", text.decode(errors="replace"))[::-1]


def locate_on_host(container: Container, directory: str) -> str:
    """Return a name for a directory that is the same in all containers that share it."""
    mount = find_mount(container, directory) or {"Source": "", "Destination": ""}
    return f"{mount['Source'] or container.id}{directory.removeprefix(mount['Destination'])}"
