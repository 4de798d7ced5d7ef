"""The columns of tables that are computed from a run: of every function that is shown and takes nothing but a run."""

from __future__ import annotations

import contextlib
import functools
import inspect
import itertools
import warnings
from collections.abc import Iterator

from releases import python
from releases.shown import SAMPLES

from labkit.results.store import Run, open_run

_METHODS = [f"labkit.Run.{name}" for name in ("table", "requests", "per_second", "trials")]


def names() -> Iterator[str]:
    """Function and experiment: its own, or one whose sample has rows for it; of Run's own methods, each of these."""
    for name in python.names():
        if _makes_a_table(name):
            runs = sorted(_samples(), key=lambda run: (run.replace("-", "_") not in name, run != "read-scaling"))
            most = None if name in _METHODS else 1
            yield from itertools.islice((f"{name} {run}" for run in runs if look(f"{name} {run}")), most)


def look(name: str) -> str | None:
    """The columns; None if there is no row, or the names are words for readers, which may be put better."""
    function, experiment = name.split()
    with (
        warnings.catch_warnings(),
        contextlib.suppress(Exception),
    ):  # of a run that a function is not for it may raise any
        warnings.simplefilter("ignore")
        made = python.found(function)(_samples()[experiment])
        if len(made) and all(str(column).isidentifier() for column in made.columns):
            return ", ".join(made.columns)
    return None


def _makes_a_table(name: str) -> bool:
    """Whether it is a function that wants nothing but a run."""
    with contextlib.suppress(ImportError, AttributeError, TypeError, ValueError):
        signature = inspect.signature(python.found(name))
        first, *others = signature.parameters.values()
        wants_more = any(each.default is each.empty for each in others)
        of_a_run = first.name == "run" or name in _METHODS
        return of_a_run and not wants_more and "DataFrame" in str(signature.return_annotation)
    return False


@functools.cache
def _samples() -> dict[str, Run]:
    """A sample of each experiment."""
    return {folder.name: open_run(str(min(folder.iterdir()))) for folder in sorted(SAMPLES.iterdir())}
