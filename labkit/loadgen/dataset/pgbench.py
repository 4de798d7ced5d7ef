"""Creates pgbench's four tables as `pgbench -i` does, with the rows generated on the server."""

from psycopg import errors

from labkit._internal.remedies import make_text_remedy
from labkit.clusters.node import Node
from labkit.clusters.queries.table_ownership import mark_as_created_by_labkit
from labkit.errors import BadInput, Declined

_TABLES = {
    "pgbench_branches": ("bid int NOT NULL, bbalance int, filler char(88)", 1, "SELECT i, 0 FROM"),
    "pgbench_tellers": (
        "tid int NOT NULL, bid int, tbalance int, filler char(84)",
        10,
        "SELECT i, (i - 1) / 10 + 1, 0 FROM",
    ),
    "pgbench_accounts": (
        "aid int NOT NULL, bid int, abalance int, filler char(84)",
        100_000,
        "SELECT i, (i - 1) / 100000 + 1, 0, '' FROM",
    ),
    "pgbench_history": ("tid int, bid int, aid int, delta int, mtime timestamp, filler char(22)", 0, ""),
}
"""For each table: its column definitions, its rows per unit of scale, and the SELECT that generates them."""


def read_scale_factor(node: Node) -> int | None:
    """Return the scale factor (the rows in pgbench_branches), or None if that table is missing. Raises BadInput."""
    with node.connect("app") as connection:
        try:
            row = connection.execute("SELECT count(*) FROM pgbench_branches").fetchone()
        except errors.UndefinedTable:
            return None
        except errors.InsufficientPrivilege as error:
            remedy = make_text_remedy("specify the scale with `define`: scale=10")
            reason = f":scale is read from pgbench_branches: {error.diag.message_primary}"
            raise BadInput(reason, remedy=remedy) from error
    return row[0] if row else None


def create_tables(node: Node, scale: int) -> None:
    """Create the tables on the primary, unless they exist with that scale. Raises ClusterError, psycopg.Error."""
    if (existing := read_scale_factor(node)) is not None:
        if existing != scale:
            reason = f"the existing pgbench tables have scale {existing}, not {scale}"
            raise Declined(reason, node=node.name, remedy=make_text_remedy("use that scale, or drop the tables"))
        return
    with node.session() as connection:
        with connection.transaction():
            for table, (columns, rows, select) in _TABLES.items():
                connection.execute(f"CREATE TABLE {table} ({columns})")
                mark_as_created_by_labkit(connection, table, f"pgbench's, scale {scale}")
                if rows:
                    connection.execute(f"INSERT INTO {table} {select} generate_series(1, {rows * scale}) AS i")
                    key = columns.split()[0]
                    connection.execute(f"ALTER TABLE {table} ADD PRIMARY KEY ({key})")
        for table in _TABLES:
            connection.execute(f"VACUUM ANALYZE {table}")
