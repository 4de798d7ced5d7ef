"""The tables of a run as CSV, for links that hold their file within them."""

from __future__ import annotations

import io
from collections.abc import Sequence
from dataclasses import dataclass
from urllib.parse import quote

import pandas as pd

from labkit.analysis import export, frames
from labkit.analysis.charts.over_time import has_time, per_second
from labkit.analysis.statistics import compare
from labkit.results.schema import Summary
from labkit.results.store import Run

_ROWS = {"blocks": "one row for each block of the load", "trials": "one row for each trial"}


@dataclass(frozen=True)
class Download:
    """A CSV file, and what its rows are."""

    name: str
    rows: str
    text: str

    @property
    def address(self) -> str:
        """The file as a URL."""
        return f"data:text/csv;charset=utf-8,{quote(self.text, safe=',:/')}"


def of_run(run: Run, summary: Summary) -> list[Download]:
    """Its results, and the blocks, trials or seconds that they come from."""
    found = _frame("headline", "the results", pd.DataFrame(summary.headline))
    found += _frame("differences", "the differences with their ranges", pd.DataFrame(summary.differences))
    for name in export.tables(run) if run.blocks else ():
        file = io.StringIO()
        export.FORMATS[name][1](run, file)
        found.append(Download(f"{name}.csv", _ROWS[name], file.getvalue()))
    found += _frame("turns", "one row for each batch of interleaved turns", frames.interleaved(run))
    return found + (_frame("seconds", "throughput and latency over time", per_second(run)) if has_time(run) else [])


def of_sides(a: Sequence[Run], b: Sequence[Run]) -> list[Download]:
    """The results of two sides, and their differences."""
    sides = _frame("headline", "the results of each side", compare.pooled(a, b))
    return sides + _frame("differences", "the differences with their ranges", compare.runs(a, b))


def _frame(name: str, rows: str, frame: pd.DataFrame) -> list[Download]:
    return [Download(f"{name}.csv", rows, export.as_csv(frame, "%.7g"))] if len(frame) else []
