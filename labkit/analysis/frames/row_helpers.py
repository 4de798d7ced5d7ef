"""Helpers to iterate over and filter DataFrame rows, and to group items by a key."""

import functools
from collections import namedtuple
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np
import pandas as pd


def iter_rows(frame: pd.DataFrame) -> Iterator[Any]:
    """Iterate over the rows of a frame as named tuples, typed as Any. Faster than `DataFrame.itertuples`."""
    # `itertuples` compiles a class and builds a Series per column on every call: 5 ms for a frame of 50 columns.
    return map(_make_row_namedtuple(tuple(frame.columns.tolist()))._make, frame.to_numpy(object).tolist())


@functools.lru_cache(maxsize=256)
def _make_row_namedtuple(columns: tuple[str, ...]) -> Any:
    return namedtuple("Pandas", columns, rename=True)


def filter_rows(frame: pd.DataFrame, **values: str | float) -> pd.DataFrame:
    """Return the rows whose columns have the given values: `filter_rows(frame, arm="replicas", round=0)`."""
    selected = np.ones(len(frame), np.bool_)
    for column, value in values.items():
        selected &= (frame[column] == value).to_numpy()
    return frame[selected]


def group_by[T, K](items: Iterable[T], key: Callable[[T], K]) -> dict[K, list[T]]:
    """Group items by key, preserving the order of both keys and items."""
    groups: dict[K, list[T]] = {}
    for item in items:
        groups.setdefault(key(item), []).append(item)
    return groups
