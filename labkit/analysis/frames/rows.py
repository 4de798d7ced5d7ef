"""Walking over a frame, and over blocks that belong together."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypeVar

import pandas as pd

T = TypeVar("T")
K = TypeVar("K")


def each(frame: pd.DataFrame) -> Iterator[Any]:
    """Rows as objects with the columns as attributes. pandas types their values as anything at all."""
    return iter(frame.itertuples(index=False))


def matching(frame: pd.DataFrame, **values: str | float) -> pd.DataFrame:
    """The rows whose columns have these values."""
    wanted = pd.Series(values)
    return frame[(frame[list(values)] == wanted).all(axis="columns")]


def grouped(things: Iterable[T], key: Callable[[T], K]) -> dict[K, list[T]]:
    """Each key with its things, in the order in which they come."""
    found: dict[K, list[T]] = {}
    for thing in things:
        found.setdefault(key(thing), []).append(thing)
    return found
