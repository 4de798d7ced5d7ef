"""A run's tables as CSV files, embedded in the report as data: URLs."""

import io
from collections.abc import Sequence
from dataclasses import dataclass
from urllib.parse import quote

import pandas as pd

from labkit.analysis import export, frames
from labkit.analysis.frames.node_time_series import per_second
from labkit.analysis.html_charts.over_time import has_request_time_series
from labkit.analysis.statistics import compare
from labkit.results.schema import Summary
from labkit.results.store import Run

_DIFFERENCES = "the differences with their confidence intervals"
_ROW_DESCRIPTIONS = {"blocks": "one row for each block of the load", "trials": "one row for each trial"}


@dataclass(frozen=True)
class CsvDownload:
    """A downloadable CSV file. `text` is its content, and `rows` a description such as "one row for each trial"."""

    name: str
    rows: str
    text: str

    @property
    def data_url(self) -> str:
        return f"data:text/csv;charset=utf-8,{quote(self.text, safe=',:/')}"


def build_run_downloads(run: Run, summary: Summary) -> list[CsvDownload]:
    """Return CSV files of a run's results, and of the blocks, trials or seconds that they are computed from."""
    csv_files = _frame_to_download("headline", "the results", pd.DataFrame(summary.headline))
    csv_files += _frame_to_download("differences", _DIFFERENCES, pd.DataFrame(summary.differences))
    for name in export.list_csv_formats(run) if run.blocks else ():
        file = io.StringIO()
        export.FORMATS[name][1](run, file)
        csv_files.append(CsvDownload(f"{name}.csv", _ROW_DESCRIPTIONS[name], file.getvalue()))
    csv_files += _frame_to_download("turns", "one row for each batch of interleaved turns", frames.interleaved(run))
    if has_request_time_series(run):
        csv_files += _frame_to_download("seconds", "throughput and latency over time", per_second(run))
    return csv_files


def build_comparison_downloads(a: Sequence[Run], b: Sequence[Run]) -> list[CsvDownload]:
    """Return CSV files of the results of baseline and candidate, and of their differences."""
    headline_files = _frame_to_download(
        "headline", "the results of baseline and candidate", compare.tabulate_pooled_stats(a, b)
    )
    return headline_files + _frame_to_download("differences", _DIFFERENCES, compare.runs(a, b))


def _frame_to_download(name: str, description: str, frame: pd.DataFrame) -> list[CsvDownload]:
    return [CsvDownload(f"{name}.csv", description, export.to_safe_csv(frame, "%.7g"))] if len(frame) else []
