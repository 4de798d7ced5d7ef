"""All that a capture asks of a server: the SELECTs of `QUESTIONS`, each by itself, so that a pooler passes them on."""

from __future__ import annotations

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
from labkit.loadgen.capture.shapes import NO_TEXT, Unusable

_ABOUT: Final = """SELECT current_database(), (SELECT extnamespace::regnamespace FROM pg_catalog.pg_extension
  WHERE extname = 'pg_stat_statements')"""
_STATEMENTS: Final = """SELECT concat(userid, '/', queryid), query, calls, total_exec_time, rows
FROM {schema}.pg_stat_statements
WHERE toplevel AND dbid = (SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database())"""
_DROPPED: Final = "SELECT dealloc FROM {schema}.pg_stat_statements_info"
_VOLATILE: Final = """SELECT DISTINCT proname FROM pg_catalog.pg_proc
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
_VIEW: Final = "SELECT pg_get_viewdef($1::oid) WHERE set_config('lock_timeout', '1s', true) <> ''"
_VALUES: Final = """WITH RECURSIVE family (oid) AS (
  SELECT $1::oid UNION SELECT inhrelid FROM pg_catalog.pg_inherits JOIN family ON inhparent = family.oid)
SELECT inherited, CASE WHEN n_distinct < 0 THEN -n_distinct * reltuples ELSE n_distinct END,
  to_json(most_common_vals::text::text[] || histogram_bounds::text::text[])
FROM family JOIN pg_catalog.pg_class USING (oid) JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace
  JOIN pg_catalog.pg_stats ON schemaname = nspname AND tablename = relname AND attname = $2"""

COUNTING: Final[Mapping[str, str]] = {
    "of each server: the statements and their calls; {schema} is that of the extension": _STATEMENTS,
    "of each server: whether rare statements were forgotten": _DROPPED,
}
QUESTIONS: Final[Mapping[str, str]] = {
    "the database, and where pg_stat_statements is": _ABOUT,
    "the functions that may write": _VOLATILE,
    "for each table or view that a statement names": _RELATION,
    "its columns": _COLUMNS,
    "for each view; the timeout ends with the statement": _VIEW,
    "for each column that needs values: those that ANALYZE has noted": _VALUES,
}
"""By what they are for. `COUNTING` is not asked where statements come from a log."""

_HIDDEN: Final = "<insufficient privilege>"
_LOCKED: Final = b"55P03"
_INSTALL: Final = (
    "add pg_stat_statements to shared_preload_libraries, restart, and run CREATE EXTENSION pg_stat_statements in "
    "this database (after an upgrade: ALTER EXTENSION pg_stat_statements UPDATE); or name a log"
)


@dataclass(frozen=True)
class KnownColumn:
    """`category` is pg_type's: N for numbers, S for texts, A for arrays. `longest`: characters, if it has a limit."""

    relation: str
    table: str
    name: str
    type: str
    category: str
    longest: int | None
    is_unique: bool
    refers: bool

    def __str__(self) -> str:
        return f"{self.table}.{self.name}"


@dataclass(frozen=True)
class KnownRelation:
    schema: str
    is_on_path: bool
    is_unlogged: bool
    columns: Mapping[str, KnownColumn]
    definition: str
    """The query of a view."""


@dataclass(frozen=True)
class StatementRow:
    """Of pg_stat_statements; `refused` says why there is no `sql`."""

    sql: str
    refused: str
    calls: int
    time_ms: float
    rows: int


class Catalogue:
    """One server. Each thing is asked once."""

    def __init__(self, name: str, connection: psycopg.Connection[tuple[object, ...]]) -> None:
        self.name, self._connection = name, connection
        self.database, self._schema = self._ask(_ABOUT)[0]
        self.encoding = (connection.pgconn.parameter_status(b"server_encoding") or b"").decode()
        self.relation = functools.cache(self._relation)
        self.values = functools.cache(self._values)

    def _ask(self, sql: str, *parameters: str) -> list[tuple[str, ...]]:
        """NULL is an empty text. Ctrl-C ends it on the server too."""
        sent = [each.encode(errors="surrogateescape") for each in parameters]
        try:
            self._connection.pgconn.send_query_params(sql.encode(), sent)
            answer = self._connection.wait(generators.execute(self._connection.pgconn))[-1]
        except psycopg.Error as error:
            raise ClusterError(" ".join(str(error).split()), node=self.name) from None
        if answer.error_field(pq.DiagnosticField.SQLSTATE) == _LOCKED:
            raise Unusable("another session had locked its view")
        if answer.status != pq.ExecStatus.TUPLES_OK:
            said = answer.error_field(pq.DiagnosticField.MESSAGE_PRIMARY) or answer.error_message
            raise ClusterError(" ".join(said.decode(errors="replace").split()), node=self.name)
        return [
            tuple((answer.get_value(row, at) or b"").decode(errors="surrogateescape") for at in range(answer.nfields))
            for row in range(answer.ntuples)
        ]

    def statements(self) -> dict[str, StatementRow]:
        """What clients have sent to this database, by user and statement. Raises BadInput."""
        if not self._schema:
            raise BadInput(f"{self.name}: the database {self.database} has no pg_stat_statements; {_INSTALL}")
        try:
            rows = self._ask(_STATEMENTS.format(schema=self._schema))
        except ClusterError as error:
            helps = f"; {_INSTALL}" if re.search("shared_preload_libraries|toplevel|total_exec", error.reason) else ""
            raise BadInput(f"{self.name}: {error.reason}{helps}") from None
        found: dict[str, StatementRow] = {}
        for key, sql, calls, time_ms, answered in rows:
            refused = ""
            if sql == _HIDDEN:
                refused = "of other users, and hidden from this one; GRANT pg_read_all_stats to see them"
            elif not sql or NO_TEXT.search(sql):
                refused = "the server has no text for them, or none in UTF-8"
            same = found.get(key, StatementRow("", "", 0, 0, 0))  # hidden ones have no queryid
            sums = same.calls + int(calls), same.time_ms + float(time_ms), same.rows + int(answered)
            found[key] = StatementRow(sql, refused, *sums)
        return found

    def dropped(self) -> int:
        """How often pg_stat_statements was full, and forgot its rarest statements."""
        return int(self._ask(_DROPPED.format(schema=self._schema))[0][0])

    @functools.cached_property
    def volatile(self) -> frozenset[str]:
        return frozenset(name for (name,) in self._ask(_VOLATILE))

    def _relation(self, schema: str, name: str) -> KnownRelation:
        """Raises Unusable."""
        found = self._ask(_RELATION, schema, name)
        if not found:
            raise Unusable("names a table that is temporary, or no longer there")
        oid, in_schema, kind, is_visible, persistence = found[0]
        if len(found) > 1 and is_visible == "f":
            raise Unusable("several schemas have its table; capture as a user with the application's search_path")
        columns = {}
        for column, type_, category, modifier, is_unique, refers in self._ask(_COLUMNS, oid):
            longest = int(modifier) - 4 if category == "S" and int(modifier) > 4 else None
            columns[column] = KnownColumn(oid, name, column, type_, category, longest, is_unique == "t", refers == "t")
        definition = self._ask(_VIEW, oid)[0][0] if kind == "v" else ""
        return KnownRelation(in_schema, bool(schema) or is_visible == "t", persistence == "u", columns, definition)

    def _values(self, column: KnownColumn) -> tuple[list[str], float]:
        """Values that the column has, and about how many different ones there are in all."""
        rows = self._ask(_VALUES, column.relation, column.name)
        # Autovacuum analyses partitions and never their parent, but a user may have rights on the parent alone.
        rows = [row for row in rows if row[0] == "f"] or rows
        values = {value for _, _, listed in rows for value in json.loads(listed or "[]") if not NO_TEXT.search(value)}
        return sorted(values), sum(float(distinct) for _, distinct, _ in rows)


@contextlib.contextmanager
def catalogue_of(name: str, dsn: str) -> Iterator[Catalogue]:
    """Raises ClusterError."""
    usual = {"connect_timeout": "10", "application_name": "labkit capture"}
    keywords = {word: value for word, value in usual.items() if word not in conninfo_to_dict(dsn)}

    def connect(encoding: str) -> psycopg.Connection[tuple[object, ...]]:
        try:
            whole = psycopg.conninfo.make_conninfo(dsn, client_encoding=encoding, **keywords)
            return psycopg.connect(whole, autocommit=True)
        except psycopg.Error as error:
            raise ClusterError(" ".join(str(error).split()), node=name) from None

    connection = connect("UTF8")
    if connection.pgconn.parameter_status(b"server_encoding") == b"SQL_ASCII":
        connection.close()  # it would refuse a whole answer for one byte that is not UTF-8
        connection = connect("SQL_ASCII")
    with contextlib.closing(connection):
        yield Catalogue(name, connection)
