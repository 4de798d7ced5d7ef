"""Walking over a frame, and over blocks that belong together."""

from __future__ import annotations

import functools
from collections import namedtuple
from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypeVar

import numpy as np
import pandas as pd

T = TypeVar("T")
K = TypeVar("K")


def each(frame: pd.DataFrame) -> Iterator[Any]:
    """Rows as objects with the columns as attributes. pandas types their values as anything at all."""
    # `itertuples` compiles a class and builds a Series per column on every call: 5 ms for a frame of 50 columns.
    return map(_row_type(tuple(frame.columns.tolist()))._make, frame.to_numpy(object).tolist())


@functools.lru_cache(maxsize=256)
def _row_type(columns: tuple[str, ...]) -> Any:
    return namedtuple("Pandas", columns, rename=True)


def matching(frame: pd.DataFrame, **values: str | float) -> pd.DataFrame:
    """The rows whose columns have these values."""
    selected = np.ones(len(frame), np.bool_)
    for column, value in values.items():
        selected &= (frame[column] == value).to_numpy()
    return frame[selected]


def grouped(things: Iterable[T], key: Callable[[T], K]) -> dict[K, list[T]]:
    """Each key with its things, in the order in which they come."""
    found: dict[K, list[T]] = {}
    for thing in things:
        found.setdefault(key(thing), []).append(thing)
    return found
