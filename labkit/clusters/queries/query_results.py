"""Execution of a user's SQL as psql would run it, with the result as a DataFrame."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import pandas as pd
import psycopg
from psycopg import errors
from psycopg.pq import TransactionStatus
from psycopg.sql import Composable

from labkit._internal.error_text import escape_control_characters
from labkit._internal.full_text_frame import PLAN_COLUMN, FullTextFrame
from labkit._internal.remedies import make_text_remedy
from labkit.clusters.queries import query_text, query_values, session_statements, tablespaces
from labkit.clusters.queries.lsn_column import LsnArray
from labkit.clusters.queries.query_text import Statement
from labkit.clusters.sql import Connection
from labkit.errors import BadInput, ClusterError

Params = Sequence[Any] | Mapping[str, Any] | None

_KEEP_SESSION = make_text_remedy(
    "every call of `sql()` is a new session, so put the statements that belong together into one call, or keep a "
    "session open with `session = node.connect()`, and run each with `session.execute(…)`"
)
_LARGEST_EXACT_FLOAT = 2**53
_LSN_OID = psycopg.postgres.types["pg_lsn"].oid
_INT64 = range(-(2**63), 2**63)


def query_to_frame(
    connection: Connection,
    query: str | bytes | Composable,
    params: Params,
    node: str,
    describe_psql: Callable[[], str] = lambda: "psql",
) -> pd.DataFrame | None:
    """Execute `query`, and return its last result set; None if no statement produces one.

    The server's notices are printed to stderr as they arrive. `connection` must be new, and is of no use afterwards.
    `describe_psql` returns the command that opens psql on the node. Raises BadInput, ClusterError.
    """
    if isinstance(query, Composable):
        query = query.as_string(connection)
    if not isinstance(query, str | bytes):
        raise BadInput(f"query: expected the text of SQL, not {query!r:.60}; for a file, pass `path.read_text()`")
    text = (query.decode() if isinstance(query, bytes) else query).removeprefix("\N{BYTE ORDER MARK}")
    text = query_text.remove_restrict_commands(text)
    statements = query_text.split_statements(text)
    if problems := query_text.find_unsupported_statements(statements, describe_psql):
        raise ClusterError("nothing was run: " + "\n  ".join(problems), node=node)
    if need := session_statements.find_need_for_session(text, statements):
        raise BadInput(f"nothing was run: {need.reason}", remedy=[_KEEP_SESSION, *need.remedies])
    if connection.cursor_factory is tablespaces.TablespaceRefusingCursor:  # Refuse before the first statement runs.
        tablespaces.check_no_external_tablespace(text, node)

    query_values.register_loaders(connection)
    connection.add_notice_handler(lambda notice: _print_message(node, _format_notice(notice)))
    if params is None and query_text.needs_separate_transactions(statements):
        frame = _execute_separately(connection, statements, node)
    else:
        frame = _execute(connection, text, params, node)
    # With standard_conforming_strings off, the server can divide the text differently from `split_statements`.
    if connection.info.transaction_status != TransactionStatus.IDLE:
        _execute(connection, "ROLLBACK", None, node)
        raise BadInput("the last transaction had no COMMIT, and was rolled back", remedy=_KEEP_SESSION)
    return frame


def _execute_separately(connection: Connection, statements: list[Statement], node: str) -> pd.DataFrame | None:
    """Send the statements one by one, as `psql -v ON_ERROR_STOP=1 -f` does."""
    frame = None
    for number, statement in enumerate(statements, 1):
        try:
            result = _execute(connection, statement.text, None, node)
        except ClusterError as error:
            error.reason += f"\nStopped at statement {number} of {len(statements)}, in line {statement.line}."
            if number > 1:
                error.reason += " The statements ran one by one, so what the earlier ones committed remains."
            raise
        frame = frame if result is None else result
    return frame


def _execute(connection: Connection, text: str, params: Params, node: str) -> pd.DataFrame | None:
    try:
        cursor, frame = connection.execute(text, _replace_missing_values(params)), None
        while True:
            if cursor.description is not None:
                frame = _build_frame(cursor.description, cursor.fetchall())
            if not cursor.nextset():
                return frame
    except psycopg.Error as error:
        raise ClusterError(f"{str(error).strip()}{_suggest_fix(error, text)}", node=node) from error


def _replace_missing_values(params: Params) -> Params:
    """Replace pandas' NA with None, so that a NULL of one result can be a parameter of the next query."""
    if isinstance(params, Mapping):
        return {name: None if value is pd.NA else value for name, value in params.items()}
    if isinstance(params, list | tuple):
        return [None if value is pd.NA else value for value in params]
    return params


def _suggest_fix(error: psycopg.Error, text: str) -> str:
    """Return advice to append to the error's message; empty unless the server's own message misses the cause."""
    if error.sqlstate is None and "placeholder" in str(error):
        return "; with `params`, write a literal % as %%"
    if isinstance(error, errors.SyntaxError) and "\N{NO-BREAK SPACE}" in text:
        return "\nThe SQL contains no-break spaces, as text from web pages often does. Replace them with spaces."
    if isinstance(error, errors.ActiveSqlTransaction | errors.InvalidTransactionTermination):
        return "\nRun that statement in a call of its own, without BEGIN."
    if isinstance(error, errors.CharacterNotInRepertoire):
        return "\nTo read stored text that is not UTF-8 as bytes, begin with: SET client_encoding = 'SQL_ASCII';"
    if isinstance(error, errors.DuplicateTable | errors.DuplicateObject):
        return "\nIf an earlier run created it, DROP it first, or skip this statement."
    return ""


def _format_notice(notice: errors.Diagnostic) -> str:
    """Format a NOTICE, WARNING or other message of the server as psql does."""
    parts = {notice.severity: notice.message_primary, "DETAIL": notice.message_detail, "HINT": notice.message_hint}
    return "\n".join(f"{label}:  {text}" for label, text in parts.items() if text is not None)


def _print_message(node: str, message: str) -> None:
    # Not warnings.warn, which would show a repeated message only once.
    print(escape_control_characters(f"{node}: {message}"), file=sys.stderr, flush=True)


def _build_frame(description: list[psycopg.Column], rows: list[tuple[Any, ...]]) -> pd.DataFrame:
    columns = [_build_column(column, [row[position] for row in rows]) for position, column in enumerate(description)]
    frame = pd.DataFrame(dict(enumerate(columns)), index=pd.RangeIndex(len(rows)))
    frame = frame.set_axis([column.name for column in description], axis="columns")  # named last: names may repeat
    # Only a plan is shown in full, because other results may have huge cells.
    return FullTextFrame(frame) if list(frame.columns) == [PLAN_COLUMN] else frame


def _build_column(column: psycopg.Column, values: list[Any]) -> pd.Series[Any]:
    """Build a column whose dtype keeps every digit of its integers, and the order of its LSNs."""
    if column.type_code == _LSN_OID:
        return pd.Series(LsnArray(values))
    types, integers = set(map(type, values)), (value for value in values if type(value) is int)
    if types == {int, type(None)}:
        return pd.Series(values, dtype="Int64" if all(value in _INT64 for value in integers) else object)
    if not values or (float in types and any(abs(value) > _LARGEST_EXACT_FLOAT for value in integers)):
        return pd.Series(values, dtype=object)
    return pd.Series(values)
