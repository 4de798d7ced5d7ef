"""Runs a user's SQL that drops or creates an index, and tries it first in a transaction that is rolled back."""

import contextlib
import re
from collections.abc import Iterator

import psycopg

from labkit._internal.number_formatting import join_with_and
from labkit._internal.remedies import make_text_remedy
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.queries import query_results, query_text, session_statements
from labkit.errors import BadInput, ClusterError
from labkit.kit.backend import indexes
from labkit.kit.backend.lock_watch import LockWatch

LOCK_TIMEOUT_S = 20
# These would end the trial's transaction, or cannot run in it. None of them creates or drops an index.
_LEFT_OUT_OF_TRIAL = re.compile(r"(?:begin|start|commit|end|rollback|abort|prepare transaction|vacuum)\b")
_CONCURRENTLY = re.compile(r"^((?:create|drop)\s+(?:unique\s+)?index)\s+concurrently\b", re.IGNORECASE)
_NEEDS_OWN_TRANSACTION = (psycopg.errors.ActiveSqlTransaction, psycopg.errors.InvalidTransactionTermination)
_END_BLOCKER = make_text_remedy("end that session's transaction, or restart its program")


def try_index_change(stack: Cluster, locks: LockWatch, drop_index: str, create_index: str) -> None:
    """Run both texts in one transaction, and roll it back. The trial ends early if a statement needs its own.

    Raises BadInput if a statement fails, or if `create_index` adds no index, and ClusterError after a long lock wait.
    """
    drops = _list_trial_statements("drop_index", drop_index)
    creates = _list_trial_statements("create_index", create_index)
    with (
        _open_session(stack, locks, "The trial of drop_index and create_index") as connection,
        contextlib.suppress(*_NEEDS_OWN_TRANSACTION),
        connection.transaction(force_rollback=True),
    ):
        _execute_in_trial(connection, "drop_index", drops)
        before = indexes.list_indexes(connection)
        _execute_in_trial(connection, "create_index", creates)
        if not indexes.exclude_indexes(indexes.list_indexes(connection), before):
            remedy = make_text_remedy("make drop_index remove the index that create_index names")
            raise BadInput("create_index: it adds no index after drop_index; nothing was changed", remedy=remedy)


def _list_trial_statements(parameter: str, text: str) -> list[str]:
    statements = query_text.split_statements(text)
    if need := session_statements.find_need_for_session(text, statements):
        raise BadInput(f"{parameter}: {need.reason}; nothing was changed")
    return [_CONCURRENTLY.sub(r"\1", each.text) for each in statements if not _LEFT_OUT_OF_TRIAL.match(each.tokens)]


def _execute_in_trial(connection: sql.Connection, parameter: str, statements: list[str]) -> None:
    try:
        for statement in statements:
            connection.execute(statement)
    except (*_NEEDS_OWN_TRANSACTION, psycopg.errors.LockNotAvailable):
        raise
    except psycopg.Error as error:
        if connection.broken:
            raise
        raise BadInput(f"{parameter} failed in a trial, so nothing was changed: {str(error).strip()}") from error


def execute(stack: Cluster, locks: LockWatch, parameter: str, text: str) -> None:
    """Run SQL as `Node.sql` does, and wait until the replicas have replayed it. Raises BadInput and ClusterError."""
    with _open_session(stack, locks, parameter) as connection:
        query_results.query_to_frame(connection, text, None, stack.primary().name)
        stack.wait_for_catchup()


@contextlib.contextmanager
def _open_session(stack: Cluster, locks: LockWatch, activity: str) -> Iterator[sql.Connection]:
    """Yield a session on the primary whose lock waits are watched, and limited to LOCK_TIMEOUT_S."""
    try:
        with stack.primary().session() as connection, locks.watch(connection, activity):
            connection.execute(f"SET lock_timeout = '{LOCK_TIMEOUT_S}s'")
            yield connection
    except ClusterError as error:
        if not (isinstance(error.__cause__, psycopg.errors.LockNotAvailable) and locks.blockers):
            raise
        reason = f"{activity} gave up waiting for a lock of {join_with_and(map(str, locks.blockers))}"
        raise ClusterError(reason, remedy=_END_BLOCKER) from error
