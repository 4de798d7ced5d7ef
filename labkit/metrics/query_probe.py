"""Sampling of the user's own queries. Each has a thread and a connection, so a slow query delays nothing else."""

import contextlib
import math
import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import psycopg
from psycopg import pq
from psycopg.postgres import types

from labkit._internal.log_values import omit_values_from_reason
from labkit._internal.secret_masking import redact_passwords
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.errors import ClusterError
from labkit.metrics.probe import Probe, Reading
from labkit.metrics.server_probe import APPLICATION_NAME
from labkit.results import json_files, layout
from labkit.results.store import Run

MAX_ROWS = 100
TIMEOUT_S = 2.0
_MAX_LABEL_CHARS = 200
_POLL_INTERVAL_S = 0.05
_AS_NUMBER = {
    **dict.fromkeys(("int2", "int4", "int8", "float4", "float8", "numeric"), "{}"),
    "bool": "{}::int",
    "interval": "extract(epoch FROM {})",
    "pg_lsn": "{} - '0/0'",
}
"""Type name -> the SQL expression that converts a column of this type to a number."""
_TIME_TYPES = ("timestamp", "timestamptz", "time", "timetz")
_FILE_LOCK = threading.Lock()


@dataclass(frozen=True)
class SampledQuery:
    """A query of `sample=`. `node` is None for the current primary. `column_types` maps names to type names."""

    name: str
    text: str
    node: Node | None
    column_types: Mapping[str, str] = field(default_factory=dict)

    @property
    def column_kinds(self) -> dict[str, str]:
        """Each column's use: a `value` is plotted, a `label` names a series, and a `time` is only stored."""
        return {
            name: "value" if type_name in _AS_NUMBER else "time" if type_name in _TIME_TYPES else "label"
            for name, type_name in self.column_types.items()
        }

    @property
    def subquery(self) -> str:
        return f"({self.text.rstrip().rstrip(';')}\n) AS sample"  # The newline ends a trailing comment.


class QuerySession:
    """A connection for sampled queries. A query is read-only, and is cancelled after a timeout or once `stopped`."""

    def __init__(self, node: Node, stopped: threading.Event | None = None) -> None:
        self.node, self._stopped = node, stopped or threading.Event()
        self._connection = node.connect(
            connect_timeout=2, application_name=APPLICATION_NAME, target_session_attrs="any", client_encoding="UTF8"
        )

    def describe_columns(self, query: SampledQuery) -> list[tuple[str, str]]:
        """Return the name and the type name of each of the query's columns. Raises ClusterError."""
        result = self._execute(f"SELECT * FROM {query.subquery} LIMIT 0")
        return [
            ((result.fname(index) or b"").decode(), info.name if info and info.oid == result.ftype(index) else "")
            for index in range(result.nfields)
            for info in [types.get(result.ftype(index))]  # An array's OID finds the type of its elements.
        ]

    def fetch_rows(self, query: SampledQuery) -> list[list[Any]]:
        """Return the query's rows, as numbers, strings and None. Raises ClusterError."""
        aliases = [f"c{index}" for index in range(len(query.column_types))]
        templates = [_AS_NUMBER.get(type_name, "{}") for type_name in query.column_types.values()]
        columns = ", ".join(template.format(alias) for template, alias in zip(templates, aliases, strict=True))
        result = self._execute(f"SELECT {columns} FROM {query.subquery} ({', '.join(aliases)}) LIMIT {MAX_ROWS + 1}")
        if result.ntuples > MAX_ROWS:
            raise ClusterError(f"the query returns more than {MAX_ROWS} rows; aggregate them, or add a LIMIT")
        parsers = [_parse_number if kind == "value" else _parse_label for kind in query.column_kinds.values()]
        return [
            [None if (cell := result.get_value(row, i)) is None else parse(cell) for i, parse in enumerate(parsers)]
            for row in range(result.ntuples)
        ]

    def _execute(self, statement: str) -> pq.abc.PGresult:
        # The settings last for one implicit transaction, so they do not leak to other clients of a connection pooler.
        settings = f"SET TRANSACTION READ ONLY; SET LOCAL statement_timeout = {TIMEOUT_S * 1000:.0f}"
        pgconn, deadline, results = self._connection.pgconn, time.monotonic() + TIMEOUT_S + 1, []
        try:
            pgconn.send_query(f"{settings}; {statement}".encode())
            while True:
                while not sql.wait_for_response(self._connection, _POLL_INTERVAL_S):
                    if self._stopped.is_set() or time.monotonic() > deadline:  # A frozen server has no timeout.
                        raise psycopg.OperationalError(f"no response within {TIMEOUT_S:g} s")
                if (result := pgconn.get_result()) is None:
                    break
                results.append(result)
        except psycopg.Error as error:
            self.close()
            raise ClusterError(str(error).strip().partition("\n")[0]) from error
        if failed := next((result for result in results if result.status == pq.ExecStatus.FATAL_ERROR), None):
            message = failed.error_field(pq.DiagnosticField.MESSAGE_PRIMARY) or failed.error_message
            reason = redact_passwords(message.decode(errors="replace").strip())
            raise ClusterError(reason) from psycopg.DatabaseError(reason, info=failed)
        return results[-1]

    @property
    def is_closed(self) -> bool:
        return self._connection.closed

    def close(self) -> None:
        """Cancel the running query, if there is one, and disconnect."""
        if self._connection.pgconn.transaction_status == pq.TransactionStatus.ACTIVE:
            with contextlib.suppress(psycopg.Error):
                self._connection.cancel_safe(timeout=0.5)
        self._connection.close()


def _parse_number(cell: bytes) -> float | None:
    if cell.lstrip(b"-").isdigit() and abs(integer := int(cell)) < 2**63:
        return integer
    return number if math.isfinite(number := float(cell)) else None


def _parse_label(cell: bytes) -> str:
    return redact_passwords(cell.decode(errors="replace"))[:_MAX_LABEL_CHARS]


class QueryProbe(Probe):
    """A probe that starts a query at each of the sampler's ticks, unless the query is still running.

    It returns no readings. Its thread appends the rows, or the error, to the run's query_samples.jsonl.
    """

    def __init__(self, query: SampledQuery, cluster: Cluster, run: Run) -> None:
        self.node, self.name = query.node.name if query.node else "primary", query.name
        self._query, self._cluster, self._run = query, cluster, run
        self._due, self._stopped = threading.Event(), threading.Event()
        self._session: QuerySession | None = None
        self._thread = threading.Thread(target=self._sample_until_stopped, name="labkit-query-sampler", daemon=True)
        self._store({"query": redact_passwords(query.text), "columns": query.column_kinds})

    async def read(self) -> list[Reading]:
        if self._thread.ident is None:
            self._thread.start()
        self._due.set()
        return []

    def close(self) -> None:
        with _FILE_LOCK:
            self._stopped.set()
        self._due.set()
        if self._thread.is_alive():
            self._thread.join(2 * _POLL_INTERVAL_S)  # The thread ends by itself if it is waiting for a frozen server.

    def _sample_until_stopped(self) -> None:
        while not self._stopped.is_set() and self._due.wait() and not self._stopped.is_set():
            self._store(self._take_sample())
            self._due.clear()
        if self._session:
            self._session.close()

    def _take_sample(self) -> dict[str, Any]:
        t_ns = self._run.now_ns()
        try:
            # A failover stops or freezes the old primary, which ends the session.
            if self._session is None or self._session.is_closed:
                self._session = QuerySession(self._query.node or self._cluster.primary(), self._stopped)
                t_ns = self._run.now_ns()
            return {"t_ns": t_ns, "node": self._session.node.name, "rows": self._session.fetch_rows(self._query)}
        except ClusterError as error:
            return {"t_ns": t_ns, "error": omit_values_from_reason(error.reason, error).partition("\n")[0]}
        except ValueError as error:  # The type of a column has changed.
            return {"t_ns": t_ns, "error": redact_passwords(str(error))}

    def _store(self, record: dict[str, Any]) -> None:
        with _FILE_LOCK, contextlib.suppress(OSError):  # If the disk is full, the load fails too and reports the error.
            if not self._stopped.is_set():
                json_files.append_json_lines(self._run.path / layout.QUERY_SAMPLES, [{"name": self.name, **record}])
