"""The columns of the tables returned by every documented function that takes only a run."""

import contextlib
import functools
import inspect
import itertools
import warnings
from collections.abc import Iterator

import pandas as pd
from releases import python
from releases.shown import SAMPLES

from labkit.results.store import Run, open_run

_METHODS = [f"labkit.Run.{name}" for name in ("table", "requests", "per_second", "trials")]


def names() -> Iterator[str]:
    """Yield "function experiment" pairs for which the sample gives rows.

    A function is paired with one experiment, preferably its own. Methods of Run are paired with all of them.
    """
    for name in python.names():
        if makes_a_table(name):
            runs = sorted(open_samples(), key=lambda run: (run.replace("-", "_") not in name, run != "read-scaling"))
            most = None if name in _METHODS else 1
            yield from itertools.islice((f"{name} {run}" for run in runs if look(f"{name} {run}")), most)


def look(name: str) -> str | None:
    """Return the columns, or None if the table is empty or its headings are prose, which may be reworded."""
    table = build_table(name)
    if table is not None and len(table) and all(str(column).isidentifier() for column in table.columns):
        return ", ".join(table.columns)
    return None


@functools.cache
def build_table(name: str) -> pd.DataFrame | None:
    """Return the table of a "function experiment" pair, or None if the function gives none for that sample."""
    function, experiment = name.split()
    with (
        warnings.catch_warnings(),
        contextlib.suppress(Exception),
    ):  # a function may raise anything on a run of another experiment
        warnings.simplefilter("ignore")
        made = python.found(function)(open_samples()[experiment])
        return made if isinstance(made, pd.DataFrame) else None
    return None


def makes_a_table(name: str) -> bool:
    """Return whether `name` is a function that needs only a run and returns a DataFrame."""
    with contextlib.suppress(ImportError, AttributeError, TypeError, ValueError):
        signature = inspect.signature(python.found(name))
        first, *others = signature.parameters.values()
        wants_more = any(each.default is each.empty for each in others)
        of_a_run = first.name == "run" or name in _METHODS
        return of_a_run and not wants_more and "DataFrame" in str(signature.return_annotation)
    return False


@functools.cache
def open_samples() -> dict[str, Run]:
    """Return one sample run of each experiment."""
    return {folder.name: open_run(str(min(folder.iterdir()))) for folder in sorted(SAMPLES.iterdir())}
