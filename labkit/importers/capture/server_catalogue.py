"""All queries that a capture sends to a server. Each is a single SELECT, so that it works through a pooler."""

import contextlib
import functools
import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final

import psycopg
from psycopg import generators, pq
from psycopg.conninfo import conninfo_to_dict

from labkit.errors import BadInput, ClusterError
from labkit.importers.capture.normalization import INVALID_UTF8, UnusableStatement

_DATABASE_INFO: Final = """SELECT current_database(), (SELECT extnamespace::regnamespace FROM pg_catalog.pg_extension
  WHERE extname = 'pg_stat_statements')"""
_STATEMENTS: Final = """SELECT concat(userid, '/', queryid), query, calls, total_exec_time, rows
FROM {schema}.pg_stat_statements
WHERE toplevel AND dbid = (SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database())"""
_DEALLOC_COUNT: Final = "SELECT dealloc FROM {schema}.pg_stat_statements_info"
_VOLATILE_FUNCTIONS: Final = """SELECT DISTINCT proname FROM pg_catalog.pg_proc
WHERE provolatile = 'v' AND prorettype <> 'tsm_handler'::regtype"""
_RELATION: Final = """SELECT c.oid, nspname, relkind, pg_table_is_visible(c.oid), relpersistence
FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace
WHERE relname = $2 AND $1::name IN ('', nspname) AND relkind IN ('r', 'p', 'v', 'm', 'f', 'S')
  AND relpersistence <> 't'
ORDER BY 4 DESC, 2"""
_COLUMNS: Final = """SELECT attname, format_type(atttypid, -1), typcategory, atttypmod,
  EXISTS (SELECT FROM pg_catalog.pg_index WHERE indrelid = attrelid AND indisunique AND attnum = ANY (indkey)),
  EXISTS (SELECT FROM pg_catalog.pg_constraint WHERE conrelid = attrelid AND contype = 'f' AND attnum = ANY (conkey))
FROM pg_catalog.pg_attribute JOIN pg_catalog.pg_type t ON t.oid = atttypid
WHERE attrelid = $1 AND attnum > 0 AND NOT attisdropped ORDER BY attnum"""
_VIEW_DEFINITION: Final = "SELECT pg_get_viewdef($1::oid) WHERE set_config('lock_timeout', '1s', true) <> ''"
_COLUMN_VALUES: Final = """WITH RECURSIVE family (oid) AS (
  SELECT $1::oid UNION SELECT inhrelid FROM pg_catalog.pg_inherits JOIN family ON inhparent = family.oid)
SELECT inherited, CASE WHEN n_distinct < 0 THEN -n_distinct * reltuples ELSE n_distinct END,
  to_json(most_common_vals::text::text[] || histogram_bounds::text::text[])
FROM family JOIN pg_catalog.pg_class USING (oid) JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace
  JOIN pg_catalog.pg_stats ON schemaname = nspname AND tablename = relname AND attname = $2"""

STATISTICS_QUERIES: Final[Mapping[str, str]] = {
    "on each server: the statements and their calls; {schema} is the extension's schema": _STATEMENTS,
    "on each server: whether rare statements were evicted": _DEALLOC_COUNT,
}
"""The queries on pg_stat_statements, keyed by a description for the user. A capture from a log does not send them."""
CATALOGUE_QUERIES: Final[Mapping[str, str]] = {
    "the database's name, and the schema of pg_stat_statements": _DATABASE_INFO,
    "the volatile functions, which may write": _VOLATILE_FUNCTIONS,
    "for each table or view that a statement names: its schema and kind": _RELATION,
    "for each table or view: its columns": _COLUMNS,
    "for each view: its definition (lock_timeout is set for this query only)": _VIEW_DEFINITION,
    "for each column that needs values: its values in pg_stats": _COLUMN_VALUES,
}
"""The queries on the system catalogue, keyed by a description for the user."""

_HIDDEN_QUERY_TEXT: Final = "<insufficient privilege>"
_LOCK_NOT_AVAILABLE: Final = b"55P03"
_INSTALL_HINT: Final = (
    "add pg_stat_statements to shared_preload_libraries, restart, and run CREATE EXTENSION pg_stat_statements in "
    "this database (after an upgrade: ALTER EXTENSION pg_stat_statements UPDATE); or pass a log file"
)


@dataclass(frozen=True)
class ColumnInfo:
    """A column as the catalogue describes it.

    `relation` is the table's OID. `category` is pg_type.typcategory: N for numbers, S for strings, A for arrays.
    `max_length` is the length limit in characters, if any.
    """

    relation: str
    table: str
    name: str
    type: str
    category: str
    max_length: int | None
    is_unique: bool
    is_foreign_key: bool

    def __str__(self) -> str:
        return f"{self.table}.{self.name}"


@dataclass(frozen=True)
class RelationInfo:
    """A table or view as the catalogue describes it."""

    schema: str
    is_on_search_path: bool
    is_unlogged: bool
    columns: Mapping[str, ColumnInfo]
    definition: str
    """The query of a view; empty for other relations."""


@dataclass(frozen=True)
class StatementRow:
    """A row of pg_stat_statements. If `sql` is unusable, `unusable_reason` gives the reason."""

    sql: str
    unusable_reason: str
    calls: int
    time_ms: float
    rows: int


class ServerCatalogue:
    """Reads the catalogue and statistics of one server. Relations and column values are cached."""

    def __init__(self, name: str, connection: psycopg.Connection[tuple[object, ...]]) -> None:
        self.name, self._connection = name, connection
        self.database, self._schema = self._query(_DATABASE_INFO)[0]
        self.encoding = (connection.pgconn.parameter_status(b"server_encoding") or b"").decode()
        self.relation = functools.cache(self._fetch_relation)
        self.values = functools.cache(self._fetch_column_values)

    def _query(self, sql: str, *parameters: str) -> list[tuple[str, ...]]:
        """Run a query and return its rows as strings, with "" for NULL. Ctrl-C also cancels it on the server."""
        encoded = [parameter.encode(errors="surrogateescape") for parameter in parameters]
        try:
            self._connection.pgconn.send_query_params(sql.encode(), encoded)
            result = self._connection.wait(generators.execute(self._connection.pgconn))[-1]
        except psycopg.Error as error:
            raise ClusterError(" ".join(str(error).split()), node=self.name) from None
        if result.error_field(pq.DiagnosticField.SQLSTATE) == _LOCK_NOT_AVAILABLE:
            raise UnusableStatement("the statement uses a view that another session had locked")
        if result.status != pq.ExecStatus.TUPLES_OK:
            message = result.error_field(pq.DiagnosticField.MESSAGE_PRIMARY) or result.error_message
            raise ClusterError(" ".join(message.decode(errors="replace").split()), node=self.name)
        return [
            tuple((result.get_value(row, n) or b"").decode(errors="surrogateescape") for n in range(result.nfields))
            for row in range(result.ntuples)
        ]

    def fetch_statements(self) -> dict[str, StatementRow]:
        """Return this database's top-level rows of pg_stat_statements, by "userid/queryid". Raises BadInput."""
        if not self._schema:
            raise BadInput(f"{self.name}: the database {self.database} has no pg_stat_statements; {_INSTALL_HINT}")
        try:
            rows = self._query(_STATEMENTS.format(schema=self._schema))
        except ClusterError as error:
            needs_install = re.search("shared_preload_libraries|toplevel|total_exec", error.reason)
            hint = f"; {_INSTALL_HINT}" if needs_install else ""
            raise BadInput(f"{self.name}: {error.reason}{hint}") from None
        statements: dict[str, StatementRow] = {}
        for key, sql, calls, time_ms, row_count in rows:
            unusable_reason = ""
            if sql == _HIDDEN_QUERY_TEXT:
                unusable_reason = "run by other users, and hidden from this one; GRANT pg_read_all_stats to see them"
            elif not sql or INVALID_UTF8.search(sql):
                unusable_reason = "the query text in pg_stat_statements is missing, or is not valid UTF-8"
            # Other users' rows may have a NULL queryid and so share a key. Add up such rows.
            previous = statements.get(key, StatementRow("", "", 0, 0, 0))
            sums = previous.calls + int(calls), previous.time_ms + float(time_ms), previous.rows + int(row_count)
            statements[key] = StatementRow(sql, unusable_reason, *sums)
        return statements

    def fetch_dealloc_count(self) -> int:
        """Return how often pg_stat_statements was full and evicted its least-used statements."""
        return int(self._query(_DEALLOC_COUNT.format(schema=self._schema))[0][0])

    @functools.cached_property
    def volatile_functions(self) -> frozenset[str]:
        return frozenset(name for (name,) in self._query(_VOLATILE_FUNCTIONS))

    def _fetch_relation(self, schema: str, name: str) -> RelationInfo:
        """Look up a table or view. Raises UnusableStatement if it is missing, ambiguous or locked."""
        matches = self._query(_RELATION, schema, name)
        if not matches:
            raise UnusableStatement("names a table that is temporary, or no longer exists")
        oid, in_schema, kind, is_visible, persistence = matches[0]
        if len(matches) > 1 and is_visible == "f":
            raise UnusableStatement(
                "several schemas have its table; capture as a user with the application's search_path"
            )
        columns = {}
        for column, type_, category, modifier, is_unique, is_foreign_key in self._query(_COLUMNS, oid):
            max_length = int(modifier) - 4 if category == "S" and int(modifier) > 4 else None
            columns[column] = ColumnInfo(
                oid, name, column, type_, category, max_length, is_unique == "t", is_foreign_key == "t"
            )
        definition = self._query(_VIEW_DEFINITION, oid)[0][0] if kind == "v" else ""
        return RelationInfo(in_schema, bool(schema) or is_visible == "t", persistence == "u", columns, definition)

    def _fetch_column_values(self, column: ColumnInfo) -> tuple[list[str], float]:
        """Return the column's values from pg_stats, and its estimated number of distinct values."""
        rows = self._query(_COLUMN_VALUES, column.relation, column.name)
        # Prefer the partitions' statistics, because autovacuum never analyses a partitioned table itself. Fall back to
        # the parent table's statistics, because a user may have privileges only on the parent.
        rows = [row for row in rows if row[0] == "f"] or rows
        values = {
            value for _, _, listed in rows for value in json.loads(listed or "[]") if not INVALID_UTF8.search(value)
        }
        return sorted(values), sum(float(distinct) for _, distinct, _ in rows)


@contextlib.contextmanager
def open_catalogue(name: str, dsn: str) -> Iterator[ServerCatalogue]:
    """Connect to a server and yield its catalogue. Raises ClusterError."""
    defaults = {"connect_timeout": "10", "application_name": "labkit capture"}
    keywords = {word: value for word, value in defaults.items() if word not in conninfo_to_dict(dsn)}

    def connect(encoding: str) -> psycopg.Connection[tuple[object, ...]]:
        try:
            conninfo = psycopg.conninfo.make_conninfo(dsn, client_encoding=encoding, **keywords)
            return psycopg.connect(conninfo, autocommit=True)
        except psycopg.Error as error:
            raise ClusterError(" ".join(str(error).split()), node=name) from None

    connection = connect("UTF8")
    if connection.pgconn.parameter_status(b"server_encoding") == b"SQL_ASCII":
        # Reconnect without encoding conversion: with UTF8, one invalid byte in the data would fail a whole query.
        connection.close()
        connection = connect("SQL_ASCII")
    with contextlib.closing(connection):
        yield ServerCatalogue(name, connection)
