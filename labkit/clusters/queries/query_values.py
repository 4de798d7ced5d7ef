"""The Python values that `Node.sql` returns, where psycopg's own would fail, sort wrongly or not suit pandas."""

import math
import numbers
import operator
from collections.abc import Callable
from decimal import Decimal
from typing import Any

import psycopg
from psycopg.abc import AdaptContext, Buffer
from psycopg.adapt import Loader
from psycopg.pq import Format

from labkit._internal.lsn import parse_lsn
from labkit.clusters.sql import Connection

_TIME_TYPES = ("date", "time", "timetz", "timestamp", "timestamptz", "interval")


class _OrderedText(str):
    """A value that equals PostgreSQL's text for it, but has the order of its type rather than that of text."""

    def _compare(self, other: object, compare: Callable[[Any, Any], bool]) -> bool:
        raise NotImplementedError

    def __lt__(self, other: object) -> bool:
        return self._compare(other, operator.lt)

    def __le__(self, other: object) -> bool:
        return self._compare(other, operator.le)

    def __gt__(self, other: object) -> bool:
        return self._compare(other, operator.gt)

    def __ge__(self, other: object) -> bool:
        return self._compare(other, operator.ge)


class Lsn(_OrderedText):
    """A `pg_lsn`, such as `16/B374D848`. LSNs compare by position in the WAL, and their difference is in bytes."""

    def _compare(self, other: object, compare: Callable[[Any, Any], bool]) -> bool:
        # Numbers are accepted because pandas' `max` and `min` put an infinite float in the place of a NULL.
        if isinstance(other, numbers.Real):
            return compare(parse_lsn(self), other)
        if not isinstance(other, str):
            return NotImplemented  # type: ignore[no-any-return]
        try:
            return compare(parse_lsn(self), parse_lsn(other))
        except ValueError:
            return compare(str(self), str(other))

    def __sub__(self, other: object) -> int:
        return parse_lsn(self) - parse_lsn(other) if isinstance(other, str) else NotImplemented

    def __rsub__(self, other: object) -> int:
        return parse_lsn(other) - parse_lsn(self) if isinstance(other, str) else NotImplemented


class InfiniteTime(_OrderedText):
    """The date, timestamp or interval `infinity` or `-infinity`, which sorts after or before all finite ones."""

    def _compare(self, other: object, compare: Callable[[Any, Any], bool]) -> bool:
        return compare(float(self), float(other) if other in ("infinity", "-infinity", math.inf, -math.inf) else 0)


class _LsnLoader(Loader):
    def load(self, data: Buffer) -> Lsn:
        return Lsn(bytes(data).decode())


class _NumericLoader(Loader):
    """Loads a `numeric` as an int or a float: pandas can neither plot nor average Decimals."""

    def load(self, data: Buffer) -> int | float:
        value = Decimal(bytes(data).decode())
        return int(value) if value.as_tuple().exponent == 0 else float(value)


class _TimeLoader(Loader):
    """Loads a date, time or interval as psycopg does, or else as the server's text.

    Python has no `infinity`, no year BC and no time 24:00, and psycopg does not parse every DateStyle or IntervalStyle.
    """

    def __init__(self, oid: int, context: AdaptContext | None = None) -> None:
        super().__init__(oid, context)
        standard_loader = psycopg.adapters.get_loader(oid, Format.TEXT)
        assert standard_loader is not None
        self._standard = standard_loader(oid, context)

    def load(self, data: Buffer) -> object:
        text = bytes(data).decode()
        if text in ("infinity", "-infinity"):
            return InfiniteTime(text)
        try:
            return self._standard.load(data)
        except psycopg.DataError, NotImplementedError, OverflowError, ValueError:
            return text


def register_loaders(connection: Connection) -> None:
    """Make `connection` return the values of this module, also inside arrays and ranges."""
    connection.adapters.register_loader("pg_lsn", _LsnLoader)
    connection.adapters.register_loader("numeric", _NumericLoader)
    for name in _TIME_TYPES:
        connection.adapters.register_loader(name, _TimeLoader)
