"""Selection of the baseline and candidate runs for the notebook that compares runs."""

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any

from labkit._internal import paths
from labkit.analysis.statistics import compare
from labkit.errors import BadInput, RunError
from labkit.kit.parameters import notebook_parameters
from labkit.results.store import Run, RunStore


def sides_of(namespace: Mapping[str, Any], a: str, b: str) -> tuple[list[Run], list[Run]]:
    """Open the baseline runs and the candidate runs that a notebook compares. Pass `globals()` as `namespace`.

    `a` and `b` are the names of two notebook parameters, whose values name the runs. If the values are "previous" and
    "latest" and those runs cannot be compared, use the user's newest comparable pair, or else labkit's sample runs.
    Raises BadInput for an invalid selection, such as a misspelt parameter. Raises RunNotFound or RunUnreadable if a run
    cannot be opened.
    """
    names = notebook_parameters.read_required_parameters(namespace, a, b)
    try:
        return compare.sides(*names)
    except BadInput, RunError:
        for pair in _iter_same_experiment_pairs() if names == ["previous", "latest"] else ():
            with contextlib.suppress(BadInput, RunError):
                (older,), (newer,) = run_groups = compare.sides(*pair)
                origin = "samples that come with labkit" if newer.is_sample else "yours"
                print(f"The newest runs that can be compared are {origin}: A is {older.id}, B is {newer.id}.")
                return run_groups
        raise


def _iter_same_experiment_pairs() -> Iterator[tuple[str, str]]:
    """Yield every (older, newer) pair of runs of the same experiment, newest first, the user's runs before samples."""
    for root in (paths.runs_folder(), paths.sample_runs_folder()):
        runs = [path for path in RunStore(root).paths() if path.parent.name in compare.COMPARABLE_EXPERIMENTS][::-1]
        for position, newer in enumerate(runs, start=1):
            yield from ((str(older), str(newer)) for older in runs[position:] if older.parent == newer.parent)
