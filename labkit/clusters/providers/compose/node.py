"""A node that runs in a container of the user's Compose project."""

import shlex
from collections.abc import Hashable
from typing import Any

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit.clusters import sql
from labkit.clusters.node import User
from labkit.clusters.providers.attach.node import AttachedNode
from labkit.clusters.providers.compose.containers import ServerControl
from labkit.clusters.providers.compose.logins import Login
from labkit.errors import ClusterError

_NO_HOST = "/nonexistent"
"""The host of a node without an address. libpq takes it for a socket folder, so connections fail at once."""


class ComposeNode(AttachedNode):
    """A server of a Compose project, named after its service. All connections use one login and one database.

    A container may get another address at each start, so `host` and `port` are updated for every connection.
    """

    control: ServerControl
    _honours_pgservice = False

    def __init__(self, control: ServerControl, login: Login, database: str) -> None:
        super().__init__(control.name, make_conninfo(user=login.user, password=login.password, dbname=database))
        self.control, self._peer = control, (control.name, control.server.port)
        self._login = login
        self._update_address()

    @property
    def _identity(self) -> Hashable:
        return self.control.cluster, self.name

    def _list_client_addresses(self) -> list[str]:
        """Return the container's IP addresses, which identify a replica even if it has no application_name."""
        return self.control.list_ip_addresses()

    def _describe_psql_command(self) -> str:
        login = [
            "-U",
            self._login.user,
            "-p",
            str(self.control.server.port),
            str(conninfo_to_dict(self._dsn)["dbname"]),
        ]
        return shlex.join(["docker", "exec", "-it", str(self.control.container().name), "psql", *login])

    def _update_address(self) -> None:
        # Never keep a stopped container's address: Docker gives it to the next container that starts.
        self.host, self.port = self.control.find_address() or (_NO_HOST, self.control.server.port)

    def conninfo(self, user: User = "admin", **options: str | int) -> str:
        """Return the connection string for the server's current address, with `options` as extra libpq keywords."""
        self._update_address()
        address: dict[str, str | int] = {"host": self.host, "port": self.port}
        return super().conninfo(user, **address | options)

    def _own_conninfo(self, user: User = "admin", **options: str | int) -> str:
        """Return `conninfo()`, plus keywords that override the PG* environment variables."""
        keywords = conninfo_to_dict(super()._own_conninfo(user, **options))
        return make_conninfo("", **sql.build_pg_env_overrides() | keywords)

    def connect(self, user: User = "admin", **kwargs: Any) -> sql.Connection:
        """Open a connection in autocommit mode; `kwargs` are passed to psycopg.connect. Raises ClusterError."""
        if (status := self.control.container().status) != "running":
            raise ClusterError(f"its container is {'frozen' if status == 'paused' else 'not running'}", node=self.name)
        return super().connect(user, **kwargs)
