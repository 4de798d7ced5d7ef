"""Looks up keys in a column of the user's own table, for `labkit.audit`. Only the matching rows are read."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import psycopg
from psycopg.sql import SQL, Identifier, Literal

from labkit.clusters import sql
from labkit.errors import BadInput

_KEYS_PER_QUERY = 100_000  # large, because each query scans the table if the column has no index
_TABLES_SQL = """
SELECT c.oid, nspname, relname, pg_table_is_visible(c.oid)
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE relkind IN ('r', 'p') AND nspname !~ '^pg_' AND nspname <> 'information_schema' ORDER BY 2, 3"""
# Keys are cast to the base type without its length, because a cast to varchar(n) would truncate them.
_COLUMNS_SQL = """
SELECT attname, nspname, base.typname
FROM pg_attribute JOIN pg_type declared ON declared.oid = atttypid
JOIN pg_type base ON base.oid = coalesce(nullif(declared.typbasetype, 0), declared.oid)
JOIN pg_namespace n ON n.oid = base.typnamespace
WHERE attrelid = %s AND attnum > 0 AND NOT attisdropped ORDER BY attnum"""
_LOOKUP_SQL = SQL("""
SELECT wanted.position, count(*), max(stored.xmin::text::bigint)
FROM unnest({keys}::{type}[]) WITH ORDINALITY AS wanted (key, position)
JOIN {table} AS stored ON stored.{column} = wanted.key GROUP BY 1""")


@dataclass(frozen=True)
class KeyColumn:
    """A column that holds keys. `table` and `type` are each a schema and a name."""

    table: tuple[str, str]
    column: str
    type: tuple[str, str]

    @property
    def name(self) -> str:
        return ".".join((*self.table, self.column))

    @property
    def is_integer(self) -> bool:
        return self.type[1] in ("int2", "int4", "int8")


class FoundRows(NamedTuple):
    """The number of rows that have one key, and the transaction that last wrote such a row."""

    rows: int
    xmin: int


def find_key_column(connection: sql.Connection, table: str, column: str) -> KeyColumn:
    """Find a column in the catalog. Names need no quotes, and may differ in case if that is unambiguous.

    Raises BadInput, which lists the tables or the columns that exist.
    """
    tables = connection.execute(_TABLES_SQL).fetchall()
    qualified = {f"{schema}.{name}": (oid, schema, name) for oid, schema, name, _ in tables}
    visible = {name: (oid, schema, name) for oid, schema, name, is_visible in tables if is_visible}
    if (found := _match_name(table, qualified | visible)) is None:
        names = ", ".join(list(qualified)[:20]) + (", …" if len(qualified) > 20 else "")
        raise BadInput(f"table: the database {connection.info.dbname} has no table {table!r}; it has {names or 'none'}")
    oid, schema, name = found
    columns = {
        row[0]: KeyColumn((schema, name), row[0], (row[1], row[2])) for row in connection.execute(_COLUMNS_SQL, [oid])
    }
    if (key_column := _match_name(column, columns)) is None:
        raise BadInput(f"column: {schema}.{name} has no column {column!r}; it has {', '.join(columns)}")
    return key_column


def _match_name[T](wanted: str, candidates: Mapping[str, T]) -> T | None:
    unquoted = wanted.replace('"', "")
    if (exact := candidates.get(wanted, candidates.get(unquoted))) is not None:
        return exact
    matches = [value for name, value in candidates.items() if name.lower() == unquoted.lower()]
    return matches[0] if len(matches) == 1 else None


def is_unlogged(connection: sql.Connection, column: KeyColumn) -> bool:
    """Return whether the column's table is UNLOGGED, so that its rows reach no replica."""
    query = "SELECT relpersistence = 'u' FROM pg_class WHERE oid = %s::regclass"
    return bool(sql.fetch_row(connection, query, [Identifier(*column.table).as_string(connection)])[0])


def look_up_keys(connection: sql.Connection, column: KeyColumn, keys: Sequence[str]) -> dict[str, FoundRows]:
    """Return the keys that the column has, compared as its type. Raises BadInput if they do not fit that type."""
    names = {"table": Identifier(*column.table), "column": Identifier(column.column), "type": Identifier(*column.type)}
    found, distinct = {}, list(dict.fromkeys(keys))
    try:
        with connection.transaction():
            # With row_security off, a policy that would hide rows raises an error instead.
            connection.execute("SET TRANSACTION READ ONLY; SET LOCAL row_security = off")
            for start in range(0, len(distinct), _KEYS_PER_QUERY):
                batch = distinct[start : start + _KEYS_PER_QUERY]
                for position, count, xmin in connection.execute(_LOOKUP_SQL.format(keys=Literal(batch), **names)):
                    found[batch[position - 1]] = FoundRows(count, xmin)
    except (psycopg.DataError, psycopg.errors.UndefinedFunction, psycopg.errors.UndefinedObject) as error:
        raise BadInput(f"column: {column.name} cannot hold the run's keys: {error.diag.message_primary}") from None
    return found
