"""NumPy integers as SQL parameters.

psycopg sends an int64 as a bigint, which PostgreSQL does not cast to the integer of `pg_terminate_backend` or `repeat`.
It sends a small Python int as a smallint, with which `%s * %s` overflows. Neither type suits every statement.
"""

import numbers
from collections.abc import Mapping
from typing import Any, Self

import psycopg
from psycopg.pq import TransactionStatus


class NumpyCursor(psycopg.Cursor[Any]):
    """A cursor that accepts NumPy integers, arrays and Series.

    Outside a transaction, `execute` sends psycopg's types, and then Python ints if the parser rejects those. Where an
    error would abort a transaction, only psycopg's types are sent, because programs rely on bigint arithmetic.
    """

    __slots__ = ()

    def execute(self, query: Any, params: Any = None, **options: Any) -> Self:
        params = list(params) if _is_array(params) else params
        if not _contains_numpy(params):
            return super().execute(query, params, **options)
        info = self.connection.info
        if not self.connection.autocommit or info.pipeline_status or info.transaction_status != TransactionStatus.IDLE:
            return super().execute(query, params, **options)
        try:
            return super().execute(query, params, **options)
        except (psycopg.ProgrammingError, psycopg.DataError) as error:
            if error.sqlstate and not (error.sqlstate.startswith("42") and error.diag.statement_position):
                raise  # the statement has begun to run, and a rollback does not undo all effects
        return super().execute(query, _convert_parameters(params), **options)


def _is_array(value: Any) -> bool:
    return hasattr(value, "dtype") and getattr(value, "ndim", 0) > 0


def _is_numpy_integer(value: Any) -> bool:
    return hasattr(value, "dtype") and value.dtype.kind in "iu" and isinstance(value, numbers.Integral)


def _contains_numpy(value: Any) -> bool:
    if isinstance(value, list | tuple | Mapping):
        return any(map(_contains_numpy, value.values() if isinstance(value, Mapping) else value))
    return _is_array(value) or _is_numpy_integer(value)


def _convert_parameters(params: Any) -> Any:
    """Convert the NumPy integers of each parameter to Python ints, and its arrays to lists."""
    if isinstance(params, Mapping):
        return {name: _convert_value(value) for name, value in params.items()}
    return [_convert_value(value) for value in params]


def _convert_value(value: Any) -> Any:
    if isinstance(value, list) or _is_array(value):
        return [_convert_value(item) for item in value]
    if _is_numpy_integer(value):
        return int(value)
    return None if type(value).__name__ == "NAType" else value
