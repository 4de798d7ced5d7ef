"""The runs that a cell shows without holding them in a variable, as `job.show_warnings()` does."""

from collections.abc import Iterable
from pathlib import Path

from labkit.results.store import Run

OPENED_IN_CELL: set[Path] = set()


def mark_runs_shown(runs: Iterable[Run]) -> None:
    """Record that the outputs of the current cell come from these runs."""
    OPENED_IN_CELL.update(run.path for run in runs)
