"""The table of registers, and the statements that write and read it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from labkit._internal.remedies import advice
from labkit.clusters.marks import is_marked, mark
from labkit.clusters.providers.declared import DECLARED
from labkit.errors import BadInput

if TYPE_CHECKING:
    from labkit.clusters.cluster import Cluster

TABLE = "labkit_registers"

_POSITION = "CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_insert_lsn() END"
WRITE = f"UPDATE {TABLE} SET version = $2 WHERE key = $1"
READ = f"SELECT version FROM {TABLE} WHERE key = $1"
READ_WITH_POSITION = f"SELECT version, {_POSITION} FROM {TABLE} WHERE key = $1"
"""The position is read after the snapshot was taken, so it covers what the snapshot shows."""
POSITION = f"SELECT {_POSITION}"
READ_SHARED = f"SELECT array_agg(version ORDER BY key) FROM {TABLE} WHERE key < $1"
WRITTEN = "SELECT pg_current_wal_insert_lsn()"
REPLAYED = "SELECT pg_last_wal_replay_lsn()"
_MAY_DROP = """
SELECT pg_has_role(relowner, 'USAGE') OR pg_has_role(nspowner, 'USAGE')
FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace WHERE pg_class.oid = to_regclass(%s)"""


def check_table(cluster: Cluster) -> None:
    """Raises BadInput if servers that labkit does not own have a table of that name which it did not make, or which its
    user may not replace."""
    if DECLARED[cluster.provider].owns:
        return
    with cluster.primary().session() as connection:
        if is_marked(connection, TABLE) is False:
            helps = advice(f"rename it, or name a database without it; labkit would replace {TABLE}")
            raise BadInput(f"{TABLE}: that table is there already, and labkit did not make it", remedy=helps)
        if connection.execute(_MAY_DROP, [TABLE]).fetchone() == (False,):
            helps = advice(f"have its owner run DROP TABLE {TABLE}")
            raise BadInput(f"{TABLE}: another user of labkit left that table there, and owns it", remedy=helps)


def prepare(cluster: Cluster, count: int, deadline_s: float = 30.0) -> None:
    """Recreate the table with so many registers at version 0, and wait until every replica has it.

    Raises ClusterError, WaitTimeout.
    """
    with cluster.primary().session() as connection, connection.transaction():
        connection.execute("SET LOCAL synchronous_commit = local")
        connection.execute(f"DROP TABLE IF EXISTS {TABLE}")
        # Pages with room keep every update on its page, and the index out of it.
        connection.execute(
            f"CREATE TABLE {TABLE} (key int PRIMARY KEY, version bigint NOT NULL) WITH (fillfactor = 20)"
        )
        mark(connection, TABLE, "registers of read-consistency")
        connection.execute(f"INSERT INTO {TABLE} SELECT key, 0 FROM generate_series(0, %s) AS key", [count - 1])
    cluster.wait_for_catchup(deadline_s)


def drop(cluster: Cluster) -> None:
    """Drop the table. Raises ClusterError."""
    with cluster.primary().session() as connection:
        connection.execute("SET synchronous_commit = local")
        connection.execute(f"DROP TABLE IF EXISTS {TABLE}")
