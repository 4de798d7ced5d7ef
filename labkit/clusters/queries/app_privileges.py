"""The privileges that let labkit_app create its own tables, and labkit_replication synchronize failover slots."""

import contextlib

from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.errors import ClusterError

# configs/postgresql/node.sh grants the same in containers.
_GRANTS = "GRANT CREATE, TEMPORARY ON DATABASE labkit TO labkit_app; GRANT CREATE ON SCHEMA public TO labkit_app"
_IS_PRIMARY_WITHOUT_GRANTS = """
SELECT WHERE NOT pg_is_in_recovery() AND NOT has_database_privilege('labkit_app', 'labkit', 'CREATE, TEMPORARY')
    AND NOT has_schema_privilege('labkit_app', 'public', 'CREATE')"""

_IS_PRIMARY_WITHOUT_CONNECT = """
SELECT WHERE NOT pg_is_in_recovery() AND NOT has_database_privilege('labkit_replication', 'labkit', 'CONNECT')"""


def grant_replication_connect(connection: sql.Connection) -> None:
    """Let labkit_replication connect to the database, as a replica does in pg_sync_replication_slots()."""
    connection.execute("GRANT CONNECT ON DATABASE labkit TO labkit_replication")


def grant_create(connection: sql.Connection) -> None:
    """Let labkit_app create tables, schemas and trusted extensions. It still cannot drop the tables of other roles."""
    connection.execute(_GRANTS)


def upgrade_older_cluster(cluster: Cluster) -> None:
    """Grant these privileges in a running cluster of an earlier release, where a role has none of them."""
    for node in cluster._member_nodes:
        # The cluster must come up even if its user has dropped the schema, or made the database read-only.
        with contextlib.suppress(ClusterError), node._own_session() as connection:
            for lacks_grant, grant in (
                (_IS_PRIMARY_WITHOUT_CONNECT, grant_replication_connect),
                (_IS_PRIMARY_WITHOUT_GRANTS, grant_create),
            ):
                if connection.execute(lacks_grant).fetchone() is not None:
                    connection.execute("SET synchronous_commit = local")
                    grant(connection)
