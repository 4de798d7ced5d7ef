"""Decorators that cache results per Run object, because a report requests the same frames many times."""

import functools
from collections.abc import Callable
from typing import Concatenate, cast
from weakref import WeakKeyDictionary

import pandas as pd

from labkit.results.store import Run


def cache_per_run[**P, T](read: Callable[Concatenate[Run, P], T]) -> Callable[Concatenate[Run, P], T]:
    """Cache a function's result for as long as the Run object lives, unless the run is unfinished.

    Any further arguments must be hashable. All callers with equal arguments get the same object.
    """
    caches: WeakKeyDictionary[Run, dict[object, T]] = WeakKeyDictionary()

    @functools.wraps(read)
    def read_with_cache(run: Run, *args: P.args, **kwargs: P.kwargs) -> T:
        if run.status == "started":
            return read(run, *args, **kwargs)
        cache, key = caches.setdefault(run, {}), (args, *kwargs.items())
        if key not in cache:
            cache[key] = read(run, *args, **kwargs)
        return cache[key]

    return cast("Callable[Concatenate[Run, P], T]", read_with_cache)  # `run` may also be passed by keyword


def cache_frame_per_run(frame_of: Callable[[Run], pd.DataFrame]) -> Callable[[Run], pd.DataFrame]:
    """Cache a DataFrame for as long as the Run object lives, unless the run is unfinished. Each call returns a copy."""
    cached = cache_per_run(frame_of)

    @functools.wraps(frame_of)
    def copy_cached_frame(run: Run) -> pd.DataFrame:
        return cached(run).copy()

    return copy_cached_frame
