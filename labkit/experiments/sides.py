"""Which runs a notebook compares."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any

from labkit._internal import paths
from labkit.analysis.statistics import compare
from labkit.errors import BadInput, RunError
from labkit.experiments import cells
from labkit.results.store import Run, RunStore


def sides_of(namespace: Mapping[str, Any], a: str, b: str) -> tuple[list[Run], list[Run]]:
    """The runs that a notebook's parameters `a` and `b` name, as `compare.sides` takes them; pass `globals()`.

    If `previous` and `latest` cannot be compared, they are the newest two runs that can: yours, or else samples.
    Raises BadInput, also for a misspelt parameter, RunNotFound and RunUnreadable.
    """
    names = cells.given(namespace, a, b)
    try:
        return compare.sides(*names)
    except (BadInput, RunError):
        for pair in _pairs() if names == ["previous", "latest"] else ():
            with contextlib.suppress(BadInput, RunError):
                (older,), (newer,) = found = compare.sides(*pair)
                whose = "samples that come with labkit" if newer.path.is_relative_to(paths.sample_runs()) else "yours"
                print(f"The newest runs that can be compared are {whose}: A is {older.id}, B is {newer.id}.")
                return found
        raise


def _pairs() -> Iterator[tuple[str, str]]:
    """Every run with each earlier one of its experiment, the newest first."""
    for root in (paths.runs(), paths.sample_runs()):
        runs = [path for path in RunStore(root).paths() if path.parent.name in compare.COMPARABLE][::-1]
        for place, newer in enumerate(runs, start=1):
            yield from ((str(older), str(newer)) for older in runs[place:] if older.parent == newer.parent)
