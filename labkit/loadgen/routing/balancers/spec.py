"""The types that declare a load balancer and the inputs for its configuration files. Imports no database driver."""

import signal
import socket
import tempfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

READ, WRITE = "read", "write"
ADMIN_SOCKET = "admin.sock"
"""The name of the admin socket in a balancer's folder. Keep it private: anyone who can connect to it can stop Envoy."""
_ADMIN_TIMEOUT_S = 2.0


@dataclass(frozen=True, kw_only=True)
class BalancerSpec:
    """The declaration of a load balancer or pooler that runs between clients and servers.

    Attributes:
        name: the name of the executable, also used in commands and route names.
        title: the display name.
        position: the sort order in lists.
        package: the Debian or Python package that installs it.
        in_package: for a Python package, the path of the executable within it.
        min_version: the oldest version that accepts the generated configuration.
        version_option: the option that prints the version.
        modes: the balancing or pooling modes. The first is the default.
        routes: the modes that the `routing` experiment offers.
        default_routes: the modes that the experiment measures by default.
        health_checks: how it detects roles and lag. `http`: by the API in health_checks.py, with one port for reads and
            one for writes. `sql`: by querying the servers, with one port. `none`: not at all, with one read-only port.
        writer: extra connection keywords for the write endpoint.
        stop_signal: the signal that stops it immediately, even with clients connected.
        build_processes: returns the processes to start, with their configuration files.
        list_backends: returns its backends. Raises OSError, HTTPException or ValueError if it is unresponsive.
        check: raises ProviderUnavailable if the given version and mode cannot work on this machine.
    """

    name: str
    title: str
    position: int = 100
    package: str
    in_package: str = ""
    min_version: tuple[int, int]
    version_option: str = "--version"
    modes: tuple[str, ...]
    routes: tuple[str, ...]
    default_routes: tuple[str, ...] = ()
    health_checks: Literal["http", "sql", "none"]
    writer: Mapping[str, str] = field(default_factory=dict)
    stop_signal: signal.Signals = signal.SIGTERM
    build_processes: Callable[[BalancerConfig], Iterable[ProcessSpec]]
    list_backends: Callable[[BalancerConfig], Iterable[BackendStatus]]
    check: Callable[[str, str], None] | None = None


@dataclass(frozen=True)
class ProcessSpec:
    """The arguments and configuration files of one balancer process.

    `files` maps file names to contents; only the balancer's user can read them. `part` is a label for this process,
    needed if the balancer runs several.
    """

    arguments: Sequence[str]
    files: Mapping[str, str]
    part: str = ""


@dataclass(frozen=True)
class BackendStatus:
    """A node behind an endpoint, as the balancer reports it. `checked` is false until the balancer knows its role."""

    endpoint: str
    node: str
    connections: int
    is_up: bool = True
    checked: bool = True


@dataclass(frozen=True)
class FrontendEndpoint:
    """An endpoint for clients. It forwards to the nodes that return 200 for `health_check_path`."""

    name: str
    port: int
    health_check_path: str


@dataclass(frozen=True)
class UpstreamNode:
    """The details of a node that a balancer configuration needs.

    `private_host` is the node's Unix socket directory, if it has one. PgBouncer and Pgpool-II connect there, because
    over TCP they would send their stored password in cleartext to any listener that requests it. `app` and `admin` hold
    the connection keywords of the application user and the admin user.
    """

    name: str
    host: str
    port: int
    private_host: str
    application_name: str
    is_replica: bool
    app: Mapping[str, object] = field(repr=False)
    admin: Mapping[str, object] = field(repr=False)


@dataclass(frozen=True, kw_only=True)
class BalancerConfig:
    """The values that go into a balancer's configuration files, and helpers to query the running balancer.

    `connections` is the client limit of each endpoint. `health` maps each node to the port of its health check.
    `run_admin_statements(*statements, **keywords)` connects to the read endpoint as the admin user, runs the
    statements, and returns the rows of each. The `keywords` override connection keywords such as `dbname`.
    """

    version: str
    mode: str
    host: str
    endpoints: Sequence[FrontendEndpoint]
    nodes: Sequence[UpstreamNode]
    health: Mapping[str, int]
    connections: int
    max_lag_bytes: int | None
    folder: Path
    run_admin_statements: Callable[..., Sequence[Sequence[Mapping[str, str]]]]

    @property
    def read_port(self) -> int:
        """The port of the read endpoint."""
        return self.endpoints[0].port

    @property
    def replicas(self) -> list[UpstreamNode]:
        """The nodes that were replicas when the balancer started."""
        return [node for node in self.nodes if node.is_replica]

    def connect_admin_socket(self) -> socket.socket:
        """Connect to the balancer's admin socket. Raises OSError."""
        # Use a short symlink: a socket path is limited to 103 bytes, and the folder's path may be longer.
        with tempfile.TemporaryDirectory(dir="/tmp") as short_dir, ExitStack() as on_error:
            Path(short_dir, ADMIN_SOCKET).symlink_to(self.folder / ADMIN_SOCKET)
            connection = on_error.enter_context(socket.socket(socket.AF_UNIX))
            connection.settimeout(_ADMIN_TIMEOUT_S)
            connection.connect(f"{short_dir}/{ADMIN_SOCKET}")
            on_error.pop_all()
        return connection


def quote_config_value(text: str) -> str:
    """Quote a string for the configuration files of PgBouncer and Pgpool-II."""
    return "'" + text.replace("'", "''") + "'"
