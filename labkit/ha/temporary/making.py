"""`labkit.cluster()`: a temporary cluster is made, opened to an application, and deleted."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping

from psycopg.sql import SQL, Identifier

from labkit._internal import frozen_time, paths
from labkit._internal.progress import log
from labkit.clusters.node import DATABASE, USERS
from labkit.clusters.providers import checks
from labkit.clusters.providers.declared import EMBEDDED
from labkit.clusters.providers.embedded import state
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.embedded.server import server_of
from labkit.clusters.providers.provisioning import ClusterSpec
from labkit.ha import leases
from labkit.ha.temporary import ports
from labkit.ha.temporary.cluster import TemporaryCluster
from labkit.ha.temporary.trash import Trash

SETTINGS = {
    "synchronous_commit": "on",  # PostgreSQL's default: a server that is killed has all that it acknowledged
    "fsync": "off",  # matters only if the machine fails, and then the test is over
    "shared_buffers": "32MB",
    "wal_retrieve_retry_interval": "50ms",
}
"""What differs from configs/postgresql/, which is made for measurements."""
_ANY_ROLE = "host all all samehost scram-sha-256\n"
passwords: set[str] = set()
"""The passwords of all temporary clusters of this process: the pytest plugin keeps them out of its reports."""


@contextlib.contextmanager
def cluster(replicas: int = 2, *, settings: Mapping[str, str] | None = None) -> Iterator[TemporaryCluster]:
    """A new cluster for a with-block: a primary `pg1` and its replicas `pg2` …, on this machine.

        with labkit.cluster(replicas=2) as c:
            c.primary().kill()
            new = c.failover()

    It has a name and ports of its own, and is deleted at the end, also if this process is killed. `settings` are
    PostgreSQL's, for every node. Raises BadInput, ClusterError, and ProviderUnavailable if servers cannot run here.
    """
    name, chosen = leases.unique_name(), SETTINGS | dict(settings or {})
    checks.check_spec(ClusterSpec(name, replicas, settings=chosen))
    frozen_time.exempt()
    with ports.held(replicas + 2) as held, leases.temporary(EMBEDDED.name, name):
        log.info("making cluster %s", name)
        made = EmbeddedProvider().up(ClusterSpec(name, replicas, held[1], chosen))
        passwords.update(state.read_passwords(paths.clusters(), name).values())
        folder = server_of(made.nodes[0]).state.folder.parent
        with contextlib.closing(Trash(folder / "trash")) as trash:
            ready = TemporaryCluster(made, folder, held[0], trash)
            _open(ready)
            try:
                yield ready
            finally:
                frozen_time.exempt()


def _open(made: TemporaryCluster) -> None:
    """Give the application its database, let any role log in, and have the replicas stream through the relays."""
    primary, *replicas = made.nodes
    app = Identifier(USERS["app"])
    for node in made.nodes:
        server_of(node).allow(_ANY_ROLE)
        node.reload()
    for node in replicas:
        node.repoint(primary)
    with primary.session() as connection:
        connection.execute("SET synchronous_commit = local")
        connection.execute(SQL("ALTER ROLE {} CREATEDB").format(app))
        connection.execute(SQL("ALTER DATABASE {} OWNER TO {}").format(Identifier(DATABASE), app))
        connection.execute(SQL("GRANT CONNECT, TEMPORARY ON DATABASE {} TO PUBLIC").format(Identifier(DATABASE)))
        connection.execute(SQL("ALTER SCHEMA public OWNER TO {}").format(app))
        connection.execute("GRANT USAGE ON SCHEMA public TO PUBLIC")
    made.wait_for_catchup()
