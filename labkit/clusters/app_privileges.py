"""The privileges that let labkit_app, the role of `Node.url`, create its own tables."""

from __future__ import annotations

import contextlib

from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.errors import ClusterError

# configs/postgresql/node.sh grants the same in containers.
_GRANTS = "GRANT CREATE, TEMPORARY ON DATABASE labkit TO labkit_app; GRANT CREATE ON SCHEMA public TO labkit_app"
_IS_PRIMARY_WITHOUT_GRANTS = """
SELECT WHERE NOT pg_is_in_recovery() AND NOT has_database_privilege('labkit_app', 'labkit', 'CREATE, TEMPORARY')
    AND NOT has_schema_privilege('labkit_app', 'public', 'CREATE')"""


def grant_create(connection: sql.Connection) -> None:
    """Let labkit_app create tables, schemas and trusted extensions. It still cannot drop the tables of other roles."""
    connection.execute(_GRANTS)


def upgrade_older_cluster(cluster: Cluster) -> None:
    """Run `grant_create` in a running cluster of an earlier release, where labkit_app has none of these privileges."""
    for node in cluster.nodes:
        # The cluster must come up even if its user has dropped the schema, or made the database read-only.
        with contextlib.suppress(ClusterError), node.session() as connection:
            if connection.execute(_IS_PRIMARY_WITHOUT_GRANTS).fetchone() is not None:
                connection.execute("SET synchronous_commit = local")
                grant_create(connection)
