"""The statements that a backend is executing, as pg_stat_activity shows them, and their plans."""

from __future__ import annotations

import contextlib
import re
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from psycopg import sql as composition
from psycopg.postgres import types

from labkit._internal.remedies import make_text_remedy
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput
from labkit.kit.backend.discovery.openapi import FIRST_NAME, LAST_NAME, match_names
from labkit.kit.backend.discovery.rejected_requests import announce_long_wait
from labkit.kit.backend.probe import run_probe
from labkit.kit.http_api import ApiRequest
from labkit.loadgen.explain import BoundStatement, fetch_plan_text

_ACTIVE = """
SELECT query FROM pg_stat_activity
WHERE state = 'active' AND backend_type = 'client backend' AND datname = current_database()
    AND pid <> pg_backend_pid()"""
# These tools may poll while the backend is busy, as psql does with \watch. Their sessions may hold temporary tables.
_END_POOLED_SESSIONS = """
WITH sessions AS (
    SELECT pid, state, state_change, (usename, client_addr, application_name)::text AS client FROM pg_stat_activity
    WHERE backend_type = 'client backend' AND datname = current_database() AND pid <> pg_backend_pid()
        AND application_name !~* '^(psql|pgcli|pgAdmin|DBeaver|DataGrip|Patroni)')
SELECT pg_terminate_backend(pid, 1000) FROM sessions
WHERE state = 'idle' AND client IN (SELECT client FROM sessions WHERE state_change > %s)"""
_POOL_USERS, _POOL_S = 16, 1.0
_MAX_BYTES = "SELECT setting::int - 1 FROM pg_settings WHERE name = 'track_activity_query_size'"
_IDLE_SAMPLES, _IDLE_INTERVAL_S = 50, 0.02
_OBSERVED_USERS, _OBSERVED_S, _OBSERVED_INTERVAL_S = 4, 2.0, 0.002
_STATEMENT_TIMEOUT_S = 60.0
_LITERAL = re.compile(r"'(?:[^']|'')*'|(?<![\w$])\d+")  # 'O''Hara%' or 20, but not $1
_PARAMETER = re.compile(r"\$(\d+)")
_CLAUSE_START = re.compile(r"(?i)\b(?:where|and|or|order|limit|offset|fetch)\b")
_PASS_VALUES = make_text_remedy(
    'pass the values as your backend binds them (in lab 6, set plan_values), such as ["{first}%", "{last}%", 50]'
)


@contextlib.contextmanager
def _watch_activity(stack: Cluster) -> Iterator[Callable[[], list[str]]]:
    """Yield a function that lists the active statements of other clients, on all running nodes."""
    with contextlib.ExitStack() as sessions:
        connections = [sessions.enter_context(node._own_session()) for node in (stack.primary(), *stack.replicas())]
        yield lambda: [query for connection in connections for (query,) in connection.execute(_ACTIVE)]


def wait_for_idle_nodes(stack: Cluster, deadline_s: float) -> None:
    """Wait until no node has had an active statement for a second. Raises WaitTimeout."""
    awaited = "the database to become idle"
    advice = "The backend may still be serving abandoned requests, which a restart of the backend discards."
    with _watch_activity(stack) as list_active, announce_long_wait(awaited, deadline_s, advice):

        def stays_idle() -> bool:
            for _ in range(_IDLE_SAMPLES):
                if list_active():
                    return False
                time.sleep(_IDLE_INTERVAL_S)
            return True

        wait_until(stays_idle, deadline_s, f"{awaited}, as pg_stat_activity shows it")


def end_pooled_sessions(stack: Cluster, request: ApiRequest) -> None:
    """End the idle sessions of each client, by role, address and application_name, that is busy during a request."""
    with contextlib.ExitStack() as sessions:
        connections = [sessions.enter_context(node._own_session()) for node in (stack.primary(), *stack.replicas())]
        starts = [sql.fetch_row(connection, "SELECT clock_timestamp()") for connection in connections]
        run_probe(request, _POOL_USERS, _POOL_S)
        wait_for_idle_nodes(stack, _STATEMENT_TIMEOUT_S)
        for connection, start in zip(connections, starts, strict=True):
            connection.execute(_END_POOLED_SESSIONS, start)
    run_probe(request, _POOL_USERS, _POOL_S)  # A pool may notice each ended session only when a request fails.


def observe_statement(stack: Cluster, request: ApiRequest, table: str) -> str:
    """Repeat a request, and return the statement on `table` that was active most often. Raises BadInput."""
    name, seen = table.rpartition(".")[2].strip('"').lower(), list[str]()
    with _watch_activity(stack) as list_active, ThreadPoolExecutor(1) as executor:
        probe = executor.submit(run_probe, request, _OBSERVED_USERS, _OBSERVED_S)
        while not probe.done():  # A probe ends at its response timeout, at the latest.
            seen += [query for query in list_active() if name in query.lower()]
            time.sleep(_OBSERVED_INTERVAL_S)
    if not seen:
        remedy = make_text_remedy("turn off any cache in the backend, and check `database` and `table`")
        raise BadInput(f"pg_stat_activity showed no statement on {table} during {request.name}", remedy=remedy)
    # Some drivers put the values into the text, so that each request has a statement of its own.
    counts = Counter(_LITERAL.sub("", query) for query in seen)
    statement = max(seen, key=lambda query: counts[_LITERAL.sub("", query)])
    _check_is_complete(stack.primary(), statement)
    return statement.strip()


def _check_is_complete(node: Node, statement: str) -> None:
    with node._own_session() as connection:
        (limit,) = sql.fetch_row(connection, _MAX_BYTES)
    if len(statement.encode()) > limit - 4:  # The cut never splits a character, which may have four bytes.
        remedy = make_text_remedy("raise track_activity_query_size, and restart PostgreSQL")
        raise BadInput(f"pg_stat_activity shows only the first {limit:,} bytes of the statement", remedy=remedy)


def explain_statement(node: Node, statement: str, values: Sequence[Any] | None, user: Mapping[Any, Any]) -> str:
    """Return a statement's custom plan from EXPLAIN ANALYZE, below a line with the values of its parameters.

    `user` fills placeholders such as `{first}` in the values. A generic plan would need no values, but it cannot use a
    B-tree index for `LIKE $1`, whereas the backend's executions can. Raises BadInput.
    """
    conditions = _find_conditions(statement)
    if values is None:
        values = [_choose_value(statement, number, text) for number, text in conditions.items()]
    if not isinstance(values, list | tuple) or len(values) != len(conditions):
        reason = f"values: expected a list with one for each of the {len(conditions)} parameters of: {statement}"
        raise BadInput(reason, remedy=_PASS_VALUES)
    filled = [_fill_placeholders(value, user) for value in values]
    bound = BoundStatement(
        statement,
        [None if value is None else str(value).encode() for value in filled],
        [types["text"].oid if isinstance(value, str) else 0 for value in filled],  # The server infers type 0.
    )
    shown = ", ".join(f"${number} = {composition.quote(value)}" for number, value in enumerate(filled, 1))
    plan = fetch_plan_text(node, bound, _STATEMENT_TIMEOUT_S)
    return f"-- {shown}\n{plan}" if shown else plan


def _find_conditions(statement: str) -> dict[int, str]:
    """Return the text before each parameter, from the start of its condition or clause, by the parameter's number."""
    code, conditions = _LITERAL.sub("''", statement), dict[int, str]()
    for match in _PARAMETER.finditer(code):
        conditions.setdefault(int(match[1]), _CLAUSE_START.split(code[: match.start()])[-1])
    return dict(sorted(conditions.items()))


def _choose_value(statement: str, number: int, condition: str) -> str:
    """Return the placeholder of the name that a parameter is compared with. Raises BadInput if there is none."""
    words = re.findall(r"\w+", condition)
    names = [name for name, pattern in (("{first}", FIRST_NAME), ("{last}", LAST_NAME)) if match_names(pattern, words)]
    if len(names) != 1:
        raise BadInput(f"PostgreSQL does not show the value of ${number} in: {statement}", remedy=_PASS_VALUES)
    lacks_wildcard = re.search(r"(?i)\bi?like\b|~~", condition) and "%" not in statement
    return f"{names[0]}%" if lacks_wildcard else names[0]


def _fill_placeholders(value: Any, user: Mapping[Any, Any]) -> Any:
    if not isinstance(value, str):
        return value
    return re.sub(r"\{(\w+)\}", lambda match: str(user.get(match[1], match[0])), value)
