"""The figures of a read-scaling run: those of any read load, and what EXPLAIN showed of scripts."""

from __future__ import annotations

import pandas as pd

from labkit import renamed
from labkit.analysis import frames
from labkit.analysis.answers.explained import Explanation, explanation, scans
from labkit.analysis.report import tables
from labkit.analysis.statistics import compare
from labkit.analysis.words import Words, instead
from labkit.run.schema.events import Explained
from labkit.run.store import Run

headline = frames.headline
table = tables.headline
differences = compare.arms
validity = frames.validity


def explanations(run: Run) -> list[Explanation]:
    """Of the statements that the run has explained on both kinds of server; none unless its load was scripts."""
    return [explanation(each) for each in run.events_of(Explained)]


def explained(run: Run) -> pd.DataFrame:
    """`explanations` to read, a row for each statement."""
    rows = {}
    for found in explanations(run):
        sides = {"on the primary": found.measured.primary, "on the replica": found.measured.replica}
        cells = {where: f"{scans(side)}; pages: {side.hit:,} hit, {side.read:,} read" for where, side in sides.items()}
        rows[found.measured.statement] = cells | {"cause": found.cause, "evidence": str(found)}
    return Words(pd.DataFrame.from_dict(rows, orient="index")) if rows else instead("EXPLAIN", "not recorded")


renamed.names(__name__)
