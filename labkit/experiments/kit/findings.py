"""The figures of a load test."""

from __future__ import annotations

import pandas as pd

from labkit.analysis import frames
from labkit.analysis.frames.diagnosis import too_many_errors
from labkit.analysis.report import tables
from labkit.analysis.statistics import compare
from labkit.analysis.words import Omitted, Table, instead, number
from labkit.results.store import Run

headline = frames.headline
differences = compare.arms


def table(run: Run) -> pd.DataFrame:
    """Tabulate every figure of every target."""
    found = tables.headline(run)
    found = found.loc[:, [not str(name).startswith("original") for name in found]]
    return Table(found.rename_axis(columns="targets: all requests"))


def operations(run: Run) -> pd.DataFrame:
    """Tabulate what was done to the cluster during the load."""
    if (found := frames.faults(run)).empty:
        return Omitted(instead("operations", "none during the load"))
    return Table({"operation": found["what"].to_numpy()}, index=pd.Index(found["second"].map(number), name="second"))


def validity(run: Run) -> list[str]:
    """List what makes the run worthless. Errors do not, if the user has injected a fault: they are the result."""
    expected = () if frames.faults(run).empty else too_many_errors(run).values()
    return [problem for problem in frames.validity(run) if problem not in expected]
