"""Retries of labkit's own queries on a replica.

With a low max_standby_streaming_delay, replay cancels any query with an old snapshot, even one that reads no table.
"""

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Self

from psycopg.errors import SerializationFailure
from psycopg.pq import TransactionStatus

from labkit.clusters.queries.query_parameters import NumpyCursor

_MAX_RETRIES = 5
statement_listener: ContextVar[Callable[[NumpyCursor, Any, Any], None] | None] = ContextVar("listener", default=None)
"""Called with the cursor, the query and the parameters of each of labkit's own statements that has succeeded."""


class RetryingCursor(NumpyCursor):
    """A cursor that repeats a statement which a recovery conflict has cancelled outside a transaction."""

    __slots__ = ()

    def execute(self, query: Any, params: Any = None, **options: Any) -> Self:
        self._execute_with_retries(query, params, **options)
        if listener := statement_listener.get():
            listener(self, query, params)
        return self

    def _execute_with_retries(self, query: Any, params: Any, **options: Any) -> Self:
        info = self.connection.info
        for _ in range(_MAX_RETRIES if info.transaction_status == TransactionStatus.IDLE else 0):
            try:
                return super().execute(query, params, **options)
            except SerializationFailure:
                if info.transaction_status != TransactionStatus.IDLE:  # the session was terminated
                    raise
        return super().execute(query, params, **options)
