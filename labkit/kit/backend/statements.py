"""The statements on a table that a backend sends for a request: from PostgreSQL's log, or else pg_stat_activity."""

import re
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from labkit._internal.notices import print_notice
from labkit._internal.remedies import make_text_remedy
from labkit._internal.sql_tokens import TOKEN
from labkit._internal.statement_log.calls import LoggedCall, parse_parameters
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.queries import query_text
from labkit.errors import BadInput, ClusterError
from labkit.kit.backend import sessions, statement_logging
from labkit.kit.backend.probe import run_probe
from labkit.kit.http_api import ApiRequest

_MAX_BYTES = "SELECT setting::int - 1 FROM pg_settings WHERE name = 'track_activity_query_size'"
_LOGS_WHOLE_VALUES = "SELECT coalesce(current_setting('log_parameter_max_length', true), '-1') = '-1'"
_OBSERVED_USERS, _OBSERVED_S, _OBSERVED_INTERVAL_S = 4, 2.0, 0.002
_LITERAL = re.compile(r"'(?:[^']|'')*'|(?<![\w$])\d+")  # 'O''Hara%' or 20, but not $1
_READ = re.compile(r"\(|(?:select|with|table|declare)\b")
_WRITE = re.compile(r"(?:insert|update|delete|merge)\b")


@dataclass(frozen=True)
class ObservedStatement:
    """A statement that a backend has sent.

    Attributes:
        values: the text of $1, $2 and so on, with None for NULL. It is empty if they are unknown.
        may_be_prepared: false if the log showed that it is no named prepared statement, which can keep a generic plan.
    """

    text: str
    values: tuple[str | None, ...] = ()
    may_be_prepared: bool = True
    is_write: bool = False


def observe_statements(stack: Cluster, request: ApiRequest, table: str) -> list[ObservedStatement]:
    """Return the different statements on `table` that a request causes. Raises BadInput if there is none."""
    try:
        logged = _read_from_log(stack, request, table)
    except ClusterError as error:
        print_notice(f"The statement comes from pg_stat_activity, which shows no values. {error.node}: {error.reason}.")
        logged = []
    return logged or [_read_from_activity(stack, request, table)]


def _read_from_log(stack: Cluster, request: ApiRequest, table: str) -> list[ObservedStatement]:
    calls = statement_logging.read_logged_calls(stack, request)
    with sessions.open_sessions(stack) as connections:
        has_whole_values = all(sql.fetch_row(each, _LOGS_WHOLE_VALUES)[0] for each in connections.values())
    # Repeated statements, such as a look-up for each row of the result, may have their values in the text.
    by_shape: dict[str, ObservedStatement] = {}
    for call in calls:
        for statement in _split_call(call, has_whole_values=has_whole_values):
            by_shape.setdefault(_LITERAL.sub("", statement.text), statement)
    on_table = _select_on_table([statement.text for statement in by_shape.values()], table)
    return [statement for statement in by_shape.values() if statement.text in on_table]


def _split_call(call: LoggedCall, *, has_whole_values: bool) -> list[ObservedStatement]:
    """Return the statements that have a plan. A simple query may hold several, such as BEGIN and a SELECT."""
    literals = parse_parameters(call.detail).values() if has_whole_values else ()
    values = tuple(None if literal == "NULL" else literal[1:-1].replace("''", "'") for literal in literals)
    statements = []
    for statement in query_text.split_statements(call.sql):
        is_write = _WRITE.match(statement.tokens) is not None
        if is_write or _READ.match(statement.tokens):
            statements.append(ObservedStatement(statement.text.strip(), values, call.is_named, is_write))
    return statements


def _select_on_table(texts: list[str], table: str) -> list[str]:
    """Return the statements that name `table`, or else those that name a view or function such as search_users."""
    name = table.rpartition(".")[2].strip('"').lower()
    identifiers = {text: _list_identifiers(text) for text in set(texts)}
    exact = [text for text in texts if name in identifiers[text]]
    return exact or [text for text in texts if any(name in identifier for identifier in identifiers[text])]


def _list_identifiers(text: str) -> set[str]:
    tokens = (match for match in TOKEN.finditer(text) if match.lastgroup == "word" or match[0].startswith('"'))
    return {match[0].strip('"').lower() for match in tokens}


def _read_from_activity(stack: Cluster, request: ApiRequest, table: str) -> ObservedStatement:
    """Repeat a request, and return the statement on `table` that was active most often. Raises BadInput."""
    active: list[str] = []
    nodes = sessions.list_running_nodes(stack)
    with sessions.watch_activity(nodes) as list_active, ThreadPoolExecutor(1) as executor:
        probe = executor.submit(run_probe, request, _OBSERVED_USERS, _OBSERVED_S)
        while not probe.done():  # A probe ends at its response timeout, at the latest.
            active += list_active()
            time.sleep(_OBSERVED_INTERVAL_S)
    if not (seen := _select_on_table(active, table)):
        remedy = make_text_remedy("turn off any cache in the backend, and check `database` and `table`")
        raise BadInput(f"PostgreSQL showed no statement on {table} during {request.name}", remedy=remedy)
    # Some drivers put the values into the text, so that each request has a statement of its own.
    counts = Counter(_LITERAL.sub("", query) for query in seen)
    statement = max(seen, key=lambda query: counts[_LITERAL.sub("", query)])
    _check_is_complete(stack.primary(), statement)
    return ObservedStatement(statement.strip())


def _check_is_complete(node: Node, statement: str) -> None:
    with node._own_session() as connection:
        (limit,) = sql.fetch_row(connection, _MAX_BYTES)
    if len(statement.encode()) > limit - 4:  # The cut never splits a character, which may have four bytes.
        remedy = make_text_remedy("raise track_activity_query_size, and restart PostgreSQL")
        raise BadInput(f"pg_stat_activity shows only the first {limit:,} bytes of the statement", remedy=remedy)
