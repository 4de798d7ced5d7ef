"""The figures of imported requests: those of any read load, without what nobody recorded."""

from __future__ import annotations

import pandas as pd

from labkit.analysis import frames
from labkit.analysis.report import tables
from labkit.analysis.statistics import compare
from labkit.analysis.words import Table, number
from labkit.results.schema import ImportedBlock
from labkit.results.store import Run

differences = compare.arms
validity = frames.validity


def blocks(run: Run) -> list[ImportedBlock]:
    """Side by side, workload by workload, round by round."""
    return run.blocks_of(ImportedBlock)


def headline(run: Run) -> pd.DataFrame:
    """`frames.headline`, without the columns that are unknown."""
    found = frames.headline(run).drop(columns=_unknown(run))
    return found.drop(columns=[name for name in found if name not in tables.FIGURES and found[name].isna().all()])


def table(run: Run) -> pd.DataFrame:
    """Every figure of every side, and their differences."""
    found = tables.headline(run)
    found = found.loc[:, [not str(name).startswith("original") for name in found]]
    return Table(found.drop(index=_unknown(run), level=1, errors="ignore").rename_axis(columns="sides: all requests"))


def _unknown(run: Run) -> list[str]:
    return [] if all(block.errors_recorded for block in blocks(run)) else ["errors", "dropped"]


def rounds(run: Run) -> pd.DataFrame:
    """Each round to read, with the files that it came from."""
    found = frames.rounds(run).assign(number=lambda rows: rows["round"] + 1)
    shown = [name for name in ("requests_per_s", "mean_ms", "p50_ms", "p99_ms", "errors") if name not in _unknown(run)]
    columns = {"seconds": found["measured_s"].map(number), **tables.figures(found, *shown)}
    if any(block.files for block in blocks(run)):
        columns["files"] = pd.Series([", ".join(block.files) for block in blocks(run)])
    return Table(tables.by_arm(found, columns, "number"))
