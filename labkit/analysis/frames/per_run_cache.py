"""Decorators that cache results per Run object, because a report requests the same frames many times."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import TypeVar
from weakref import WeakKeyDictionary

import pandas as pd

from labkit.results.store import Run

T = TypeVar("T")


def cache_per_run(read: Callable[[Run], T]) -> Callable[[Run], T]:
    """Cache a function's result for as long as the Run object lives, unless the run is unfinished.

    All callers get the same object.
    """
    cache: WeakKeyDictionary[Run, T] = WeakKeyDictionary()

    @functools.wraps(read)
    def read_with_cache(run: Run) -> T:
        if run.status == "started":
            return read(run)
        if run not in cache:
            cache[run] = read(run)
        return cache[run]

    return read_with_cache


def cache_frame_per_run(frame_of: Callable[[Run], pd.DataFrame]) -> Callable[[Run], pd.DataFrame]:
    """Cache a DataFrame for as long as the Run object lives, unless the run is unfinished. Each call returns a copy."""
    cached = cache_per_run(frame_of)

    @functools.wraps(frame_of)
    def copy_cached_frame(run: Run) -> pd.DataFrame:
        return cached(run).copy()

    return copy_cached_frame
