"""NumPy integers as SQL parameters.

psycopg sends an int64 as a bigint, which PostgreSQL does not cast to the integer of `pg_terminate_backend` or `repeat`.
It sends a small Python int as a smallint, with which `%s * %s` overflows. Neither type suits every statement.
"""

from __future__ import annotations

import numbers
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Self

import psycopg
from psycopg.pq import TransactionStatus
from psycopg.types.numeric import Int4

_INT4 = range(-(2**31), 2**31)


class NumpyCursor(psycopg.Cursor[Any]):
    """A cursor that accepts NumPy integers, arrays and Series.

    Outside a transaction, `execute` sends psycopg's types, and then Python ints if the parser rejects those. Where an
    error would abort a transaction, a NumPy integer has the type of an SQL literal: integer if it fits.
    """

    __slots__ = ()

    def execute(self, query: Any, params: Any = None, **options: Any) -> Self:
        params = list(params) if _is_array(params) else params
        if not _contains_numpy(params):
            return super().execute(query, params, **options)
        info = self.connection.info
        if not self.connection.autocommit or info.pipeline_status or info.transaction_status != TransactionStatus.IDLE:
            return super().execute(query, _convert_parameters(params, Int4), **options)
        try:
            return super().execute(query, params, **options)
        except (psycopg.ProgrammingError, psycopg.DataError) as error:
            if error.sqlstate and not (error.sqlstate.startswith("42") and error.diag.statement_position):
                raise  # the statement has begun to run, and a rollback does not undo all effects
        return super().execute(query, _convert_parameters(params, int), **options)

    def executemany(self, query: Any, params_seq: Iterable[Any], **options: Any) -> None:
        super().executemany(query, (_convert_parameters(params, Int4) for params in params_seq), **options)

    def stream(self, query: Any, params: Any = None, **options: Any) -> Iterator[Any]:
        return super().stream(query, _convert_parameters(params, Int4), **options)


def _is_array(value: Any) -> bool:
    return hasattr(value, "dtype") and getattr(value, "ndim", 0) > 0


def _is_numpy_integer(value: Any) -> bool:
    return hasattr(value, "dtype") and value.dtype.kind in "iu" and isinstance(value, numbers.Integral)


def _contains_numpy(value: Any) -> bool:
    if isinstance(value, list | tuple | Mapping):
        return any(map(_contains_numpy, value.values() if isinstance(value, Mapping) else value))
    return _is_array(value) or _is_numpy_integer(value)


def _convert_parameters(params: Any, int4_type: type[int]) -> Any:
    """Convert each parameter that holds NumPy integers. They become `int4_type` if all of them fit in 32 bits."""
    if not _contains_numpy(params):
        return params
    if isinstance(params, Mapping):
        return dict(zip(params, _convert_parameters(list(params.values()), int4_type), strict=True))
    return [
        _convert_value(value, int4_type if _fits_int4(value) else int) if _contains_numpy(value) else value
        for value in params
    ]


def _fits_int4(value: Any) -> bool:
    if isinstance(value, list) or _is_array(value):
        return all(map(_fits_int4, value))
    return not (type(value) is int or _is_numpy_integer(value)) or int(value) in _INT4


def _convert_value(value: Any, integer_type: type[int]) -> Any:
    if isinstance(value, list) or _is_array(value):
        return [_convert_value(item, integer_type) for item in value]
    if type(value) is int or _is_numpy_integer(value):
        return integer_type(int(value))
    return None if type(value).__name__ == "NAType" else value
