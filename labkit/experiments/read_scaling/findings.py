"""Result tables of a read-scaling run: the standard read-load tables, and the EXPLAIN results for scripts."""

from __future__ import annotations

import pandas as pd

from labkit._internal import deprecation
from labkit.analysis import frames
from labkit.analysis.answers.explained import scans
from labkit.analysis.report import tables
from labkit.analysis.statistics import compare
from labkit.analysis.words import Omitted, Words, instead
from labkit.experiments.read_scaling import reasons
from labkit.experiments.read_scaling.reasons import explanations as explanations
from labkit.results.schema.events import NotExplained
from labkit.results.store import Run

headline = frames.headline
table = tables.headline
differences = compare.arms
validity = frames.validity


def explained(run: Run) -> pd.DataFrame:
    """Tabulate why a replica is slower or faster: a row for each statement and for each server-wide cause."""
    rows = []
    for explanation in explanations(run):
        sides = {"primary": explanation.measured.primary, "replica": explanation.measured.replica}
        plans = (
            f"On the {role}: {scans(side)}, {side.hit:,} pages hit, {side.read:,} read." for role, side in sides.items()
        )
        rows.append(
            (
                explanation.measured.statement,
                ", ".join((explanation.cause, *explanation.also)),
                f"{explanation} {' '.join(plans)}",
            )
        )
    for item in run.events_of(NotExplained):
        cause = "replay conflicts" if item.is_conflict else "cannot tell"
        rows.append((item.statement or "statements", cause, reasons.not_explained(item)))
    rows += [("servers", item.cause, item.says) for item in (*reasons.conflicts(run), *reasons.of_servers(run))]
    if not rows:
        return Omitted(instead("EXPLAIN", "not recorded: it is run for your own queries"))
    return Words([row[1:] for row in rows], index=[row[0] for row in rows], columns=["cause", "evidence"])


deprecation.names(__name__)
