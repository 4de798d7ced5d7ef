"""pgbench's four tables, as `pgbench -i` makes them; the server makes the rows."""

from __future__ import annotations

from psycopg import errors

from labkit._internal.remedies import advice
from labkit.clusters.marks import mark
from labkit.clusters.node import Node
from labkit.errors import BadInput, Declined

_ROWS = {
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
"""For each table: its columns, its rows per unit of scale, and what a row is made of."""


def scale(node: Node) -> int | None:
    """What the tables were made with: how many branches there are; None without tables. Raises BadInput."""
    with node.connect("app") as connection:
        try:
            row = connection.execute("SELECT count(*) FROM pgbench_branches").fetchone()
        except errors.UndefinedTable:
            return None
        except errors.InsufficientPrivilege as error:
            helps = advice("give the scale with `define`: scale=10")
            reason = f":scale is how many branches there are: {error.diag.message_primary}"
            raise BadInput(reason, remedy=helps) from error
    return row[0] if row else None


def make(node: Node, wanted: int) -> None:
    """Make the tables on the primary, unless they are there with that scale. Raises ClusterError, psycopg.Error."""
    if (found := scale(node)) is not None:
        if found != wanted:
            there = f"its tables of pgbench have scale {found}, not {wanted}"
            raise Declined(there, node=node.name, remedy=advice("ask for that scale, or drop them"))
        return
    with node.session() as connection:
        with connection.transaction():
            for table, (columns, rows, made_of) in _ROWS.items():
                connection.execute(f"CREATE TABLE {table} ({columns})")
                mark(connection, table, f"pgbench's, scale {wanted}")
                if rows:
                    connection.execute(f"INSERT INTO {table} {made_of} generate_series(1, {rows * wanted}) AS i")
                    key = columns.split()[0]
                    connection.execute(f"ALTER TABLE {table} ADD PRIMARY KEY ({key})")
        for table in _ROWS:
            connection.execute(f"VACUUM ANALYZE {table}")
