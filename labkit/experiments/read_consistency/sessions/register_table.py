"""The table of registers (rows with a version counter that reveals stale reads), and the SQL that uses it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from labkit._internal import names
from labkit._internal.remedies import make_text_remedy
from labkit.clusters.providers.provider_metadata import PROVIDER_DECLARATIONS
from labkit.clusters.queries.table_ownership import is_created_by_labkit, mark_as_created_by_labkit
from labkit.errors import BadInput

if TYPE_CHECKING:
    from labkit.clusters.cluster import Cluster

TABLE = names.REGISTER_TABLE

_LSN_EXPRESSION = "CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_insert_lsn() END"
WRITE = f"UPDATE {TABLE} SET version = $2 WHERE key = $1"
READ = f"SELECT version FROM {TABLE} WHERE key = $1"
READ_WITH_LSN = f"SELECT version, {_LSN_EXPRESSION} FROM {TABLE} WHERE key = $1"
"""Returns the version and the node's LSN. The LSN is read after the snapshot, so no visible commit lies beyond it."""
SELECT_CURRENT_LSN = f"SELECT {_LSN_EXPRESSION}"
READ_SHARED = f"SELECT array_agg(version ORDER BY key) FROM {TABLE} WHERE key < $1"
SELECT_WAL_INSERT_LSN = "SELECT pg_current_wal_insert_lsn()"
SELECT_REPLAY_LSN = "SELECT pg_last_wal_replay_lsn()"
_MAY_DROP_SQL = """
SELECT pg_has_role(relowner, 'USAGE') OR pg_has_role(nspowner, 'USAGE')
FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace WHERE pg_class.oid = to_regclass(%s)"""


def check_table_replaceable(cluster: Cluster) -> None:
    """Raise BadInput if the test table exists on attached servers, and labkit did not create it or cannot drop it."""
    if PROVIDER_DECLARATIONS[cluster.provider].owns_servers:
        return
    with cluster.primary().session() as connection:
        if is_created_by_labkit(connection, TABLE) is False:
            remedy = make_text_remedy(f"rename it, or use a database without it; labkit would replace {TABLE}")
            raise BadInput(f"{TABLE}: that table already exists, and labkit did not create it", remedy=remedy)
        if connection.execute(_MAY_DROP_SQL, [TABLE]).fetchone() == (False,):
            remedy = make_text_remedy(f"have its owner run DROP TABLE {TABLE}")
            raise BadInput(f"{TABLE}: the table was left by another user of labkit, who owns it", remedy=remedy)


def create_table(cluster: Cluster, count: int, deadline_s: float = 30.0) -> None:
    """Recreate the test table with `count` rows at version 0, and wait until every replica has it.

    Raises ClusterError, WaitTimeout.
    """
    with cluster.primary().session() as connection, connection.transaction():
        connection.execute("SET LOCAL synchronous_commit = local")
        connection.execute(f"DROP TABLE IF EXISTS {TABLE}")
        # A low fillfactor keeps updates HOT: they stay on their page and do not touch the index.
        connection.execute(
            f"CREATE TABLE {TABLE} (key int PRIMARY KEY, version bigint NOT NULL) WITH (fillfactor = 20)"
        )
        mark_as_created_by_labkit(connection, TABLE, "registers of read-consistency")
        connection.execute(f"INSERT INTO {TABLE} SELECT key, 0 FROM generate_series(0, %s) AS key", [count - 1])
    cluster.wait_for_catchup(deadline_s)


def drop_table(cluster: Cluster) -> None:
    """Drop the test table of the read-consistency load. Raises ClusterError."""
    with cluster.primary().session() as connection:
        connection.execute("SET synchronous_commit = local")
        connection.execute(f"DROP TABLE IF EXISTS {TABLE}")
