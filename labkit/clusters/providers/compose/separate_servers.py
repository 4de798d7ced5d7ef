"""The PostgreSQL servers of a project that are not in the cluster, because they have another system identifier.

Such a server may be an unrelated database, a Citus worker, a logical subscriber, or a replica that ran initdb.
"""

import contextlib
from collections.abc import Collection, Iterator, Mapping

from labkit._internal.number_formatting import join_with_and
from labkit.clusters import sql
from labkit.clusters.providers.compose import logins
from labkit.clusters.providers.compose.containers import ServerControl
from labkit.clusters.providers.compose.logins import DEFAULT_USER, Login
from labkit.clusters.providers.compose.node import ComposeNode
from labkit.clusters.providers.compose.project import ProjectEngine
from labkit.clusters.providers.compose.servers import find_servers
from labkit.clusters.providers.docker.engine import Container
from labkit.errors import ClusterError

REPLICA_ADVICE = "to be a replica, a server must start from a pg_basebackup of the primary, not from initdb"


def describe_separate_servers(names: Collection[str]) -> str:
    """Say in a clause why the named servers are not nodes."""
    subject = "is a separate PostgreSQL server" if len(names) == 1 else "are separate PostgreSQL servers"
    return f"{join_with_and(names)} {subject}, whose system identifier differs from the cluster's"


def connect_to_separate_servers(
    source: ProjectEngine, project: str, containers: Mapping[str, Container], system_identifier: int, database: str
) -> Iterator[tuple[str, sql.Connection]]:
    """Yield a connection to each separate server that has `database` and accepts a login from its own variables."""
    for name, server in find_servers(containers).items():
        if server.system_identifier == system_identifier:  # a replica that was added after `labkit.compose()`
            continue
        control = ServerControl(source, project, name, server)
        for login in dict.fromkeys([*logins.list_server_logins(containers[name], server), Login(DEFAULT_USER, "")]):
            with contextlib.suppress(ClusterError):
                yield name, ComposeNode(control, login, database).connect(connect_timeout=2)
                break
