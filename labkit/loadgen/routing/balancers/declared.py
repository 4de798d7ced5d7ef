"""How a balancer is declared, and what its declaration is given to make a configuration of. Imports no server."""

from __future__ import annotations

import signal
import socket
import tempfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

READ, WRITE = "read", "write"
ADMIN = "admin.sock"
"""The socket in a balancer's folder for questions about itself. Whoever reaches Envoy's can end it."""
_SILENT_S = 2.0


@dataclass(frozen=True, kw_only=True)
class DeclaredBalancer:
    """A program that stands between clients and servers, and chooses the server.

    Attributes:
        name: of the program, and of the balancer in commands and routes. title: as people write it.
        position: where it stands in lists.
        package: Debian's package that brings it; or Python's, if `in_package` is its path there.
        oldest: the first version that takes its configuration. version_option: makes it print its version.
        modes: how it can choose or pool; the first is the one that it has unless another is asked for.
        routes: the modes that the experiment `routing` offers. default_routes: those that it tries unless told.
        health_checks: how it learns roles and lag. `http`: it asks as health.py answers, and has a port for reads and
            one for writes. `sql`: it asks the servers, and has one port. `none`: it has one port, for reads only.
        writer: what a connection string for writes has beside the port.
        ended_by: the signal that ends it at once, whoever is connected.
        programs: what is started, with its configuration.
        look: what it reports of the nodes. Raises OSError, HTTPException or ValueError if it does not answer.
        check: given version and mode, raises ProviderUnavailable if they cannot work here.
    """

    name: str
    title: str
    position: int = 100
    package: str
    in_package: str = ""
    oldest: tuple[int, int]
    version_option: str = "--version"
    modes: tuple[str, ...]
    routes: tuple[str, ...]
    default_routes: tuple[str, ...] = ()
    health_checks: Literal["http", "sql", "none"]
    writer: Mapping[str, str] = field(default_factory=dict)
    ended_by: signal.Signals = signal.SIGTERM
    programs: Callable[[Plan], Iterable[Program]]
    look: Callable[[Plan], Iterable[Backend]]
    check: Callable[[str, str], None] | None = None


@dataclass(frozen=True)
class Program:
    """One process. `files`: name -> text, in its folder, for its user alone to read. `part` tells several apart."""

    arguments: Sequence[str]
    files: Mapping[str, str]
    part: str = ""


@dataclass(frozen=True)
class Backend:
    """A node behind an endpoint, as the balancer reports it. Until it is `checked`, its role may be wrong."""

    endpoint: str
    node: str
    connections: int
    is_up: bool = True
    checked: bool = True


@dataclass(frozen=True)
class Frontend:
    """An endpoint for clients. `asks`: the path of its health check; it leads to nodes that answer with 200."""

    name: str
    port: int
    asks: str


@dataclass(frozen=True)
class Upstream:
    """A node, as a configuration needs it.

    `private_host`: the folder of its socket, if it has one. A balancer that holds passwords connects there: PgBouncer
    and Pgpool-II send one in clear text to whoever listens on a port and asks for that. `app`, `admin`: the keywords
    of these users' connection strings.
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
class Plan:
    """What a configuration is made of, and how the balancer is reached afterwards.

    `connections`: how many clients each endpoint serves. `health`: node -> the port of its health check.
    `ask(*statements, **keywords)`: the rows of each statement, over one administrator's connection to its first port.
    """

    version: str
    mode: str
    host: str
    endpoints: Sequence[Frontend]
    nodes: Sequence[Upstream]
    health: Mapping[str, int]
    connections: int
    max_lag_bytes: int | None
    folder: Path
    ask: Callable[..., Sequence[Sequence[Mapping[str, str]]]]

    @property
    def port(self) -> int:
        """The one for reads."""
        return self.endpoints[0].port

    @property
    def replicas(self) -> list[Upstream]:
        """Those that were replicas at its start."""
        return [node for node in self.nodes if node.is_replica]

    def admin(self) -> socket.socket:
        """A connection to the balancer's own socket. Raises OSError."""
        # The path of a socket has at most 103 bytes, that of the folder may have more.
        with tempfile.TemporaryDirectory(dir="/tmp") as short, ExitStack() as failed:
            Path(short, ADMIN).symlink_to(self.folder / ADMIN)
            connection = failed.enter_context(socket.socket(socket.AF_UNIX))
            connection.settimeout(_SILENT_S)
            connection.connect(f"{short}/{ADMIN}")
            failed.pop_all()
        return connection


def quoted(text: str) -> str:
    """As the files of PgBouncer and Pgpool-II take it."""
    return "'" + text.replace("'", "''") + "'"
