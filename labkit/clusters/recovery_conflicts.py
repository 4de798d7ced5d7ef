"""Retries of labkit's own queries on a replica.

With a low max_standby_streaming_delay, replay cancels any query with an old snapshot, even one that reads no table.
"""

from __future__ import annotations

from typing import Any, Self

from psycopg.errors import SerializationFailure
from psycopg.pq import TransactionStatus

from labkit.clusters.query_parameters import NumpyCursor

_MAX_RETRIES = 5


class RetryingCursor(NumpyCursor):
    """A cursor that repeats a statement which a recovery conflict has cancelled outside a transaction."""

    __slots__ = ()

    def execute(self, query: Any, params: Any = None, **options: Any) -> Self:
        info = self.connection.info
        for _ in range(_MAX_RETRIES if info.transaction_status == TransactionStatus.IDLE else 0):
            try:
                return super().execute(query, params, **options)
            except SerializationFailure:
                if info.transaction_status != TransactionStatus.IDLE:  # the session was terminated
                    raise
        return super().execute(query, params, **options)
