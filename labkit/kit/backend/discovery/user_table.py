"""Finds a backend's table of users in the catalog, and writes the query that samples it."""

from typing import Any, NamedTuple

from labkit.clusters.sql import Connection
from labkit.errors import BadInput
from labkit.kit.backend.discovery.openapi import FIRST_NAME, LAST_NAME, PASSWORD, USERS, match_names
from labkit.kit.backend.discovery.sample_values import COLUMN_LENGTH

SEARCH_LETTERS = 3  # of each name. A trigram index cannot serve a shorter part.
_TABLES_SQL = """
SELECT c.oid::regclass::text, format('%s.%s', nspname, relname), reltuples,
    json_object_agg(attname, quote_ident(attname) ORDER BY attnum),
    coalesce(array_agg(attname::text ORDER BY NOT indisprimary, attnum) FILTER (WHERE indisunique), '{}')
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
JOIN pg_attribute ON attrelid = c.oid AND attnum > 0 AND NOT attisdropped
LEFT JOIN pg_index ON indrelid = c.oid AND indkey[0] = attnum AND indisunique
WHERE relkind IN ('r', 'p') AND nspname !~ '^(pg_|information_schema)'
GROUP BY c.oid, 2, 3, relispartition ORDER BY relispartition, pg_table_is_visible(c.oid) DESC, reltuples DESC, 2"""
_COLUMNS_SQL = """
SELECT attname, typname, typcategory::text, attnotnull, atthasdef OR attidentity <> '',
    CASE WHEN typcategory = 'S' THEN nullif(greatest(atttypmod, typtypmod), -1) - 4 END,
    ARRAY(SELECT enumlabel::text FROM pg_enum WHERE enumtypid = atttypid ORDER BY enumsortorder)
FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
WHERE attrelid = %s::regclass AND attnum > 0 AND NOT attisdropped ORDER BY attnum"""
_JSON_TYPES = {"A": "array", "B": "boolean", "N": "integer"}  # by pg_type.typcategory
_FORMATS = {"date": "date", "timestamp": "date-time", "timestamptz": "date-time", "uuid": "uuid"}


class Column(NamedTuple):
    """A column as pg_attribute describes it. `max_length` is the n of varchar(n), and `labels` are an enum's."""

    name: str
    type_name: str
    type_category: str
    is_not_null: bool
    has_default: bool
    max_length: int | None
    labels: list[str]

    @property
    def length_schema(self) -> dict[str, Any]:
        """The part of `schema` that holds whichever type the backend's API gives the field."""
        return {COLUMN_LENGTH: self.max_length} if self.max_length else {}

    @property
    def schema(self) -> dict[str, Any]:
        """The OpenAPI schema of a field that the backend stores unchanged in this column."""
        schema = {"type": _JSON_TYPES.get(self.type_category, "string"), "format": _FORMATS.get(self.type_name)}
        return schema | self.length_schema | ({"enum": self.labels} if self.labels else {})


class UserTable(NamedTuple):
    """A table. `name` and the values of `columns` are quoted for SQL; `unique` begins with the primary key."""

    name: str
    qualified_name: str
    rows: float
    columns: dict[str, str]
    unique: list[str]

    @property
    def keys(self) -> list[str]:
        """The columns that may hold a user's id, best first."""
        return [*match_names("userid", self.columns), *self.unique, *match_names("(uu|gu|u)?id", self.columns)]

    def write_sample_query(self, key: str | None = None, letters: int = SEARCH_LETTERS) -> str:
        """Return the query for the first user and a random sample, with the first letters of their names."""
        names = [*match_names(FIRST_NAME, self.columns)[:1], *match_names(LAST_NAME, self.columns)[:1]]
        if not (names and self.keys):
            columns = f"{self.name} has {', '.join(self.columns)}"
            raise BadInput(f"set table, or users_sql to select users' keys and names as id, first and last: {columns}")
        key, first, last = (self.columns[name] for name in (key or self.keys[0], names[0], names[-1]))
        source = f"TABLE {self.name}"
        if self.rows > 200_000:
            source = f"SELECT * FROM {self.name} TABLESAMPLE BERNOULLI ({100 * 20_000 / self.rows:.2g})"
        return (
            f"SELECT {key} AS id, left({first}, {letters}) AS first, left({last}, {letters}) AS last "
            f"FROM ((TABLE {self.name} LIMIT 1) UNION ALL ({source} ORDER BY random() LIMIT 9999)) AS sample "
            f"WHERE {first} <> '' AND {last} <> ''"
        )


def fetch_columns(connection: Connection, table: UserTable) -> dict[str, Column]:
    """Return a table's columns from pg_attribute, by name."""
    return {row[0]: Column(*row) for row in connection.execute(_COLUMNS_SQL, [table.name])}


def find_user_table(connection: Connection, name: str | None) -> UserTable:
    """Return the named table, or the one that looks most like a table of users. Raises BadInput."""

    def rank(table: UserTable) -> tuple[bool, ...]:
        has_surname, has_password = (bool(match_names(each, table.columns)) for each in (LAST_NAME, PASSWORD))
        is_named_so = bool(match_names(f".*{USERS}", [table.qualified_name]))
        return table.name == name, has_surname, table.name == "users", is_named_so, table.rows > 100, has_password

    matches = tables = [UserTable(*row) for row in connection.execute(_TABLES_SQL)]
    if name is not None:
        ending = "." + name.replace('"', "").lower()
        matches = [table for table in tables if f".{table.qualified_name.lower()}".endswith(ending)]
    if not matches:
        names = ", ".join(table.name for table in tables[:20]) or "no tables"
        raise BadInput(
            f"set table or database: {connection.info.dbname} has no table {name or 'of users'}; it has {names}"
        )
    return max(matches, key=rank)
