"""The figures of a search for the highest rate."""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas as pd

from labkit._internal import deprecation
from labkit.analysis import frames
from labkit.analysis.frames.recorded import groups
from labkit.analysis.frames.requests import figures
from labkit.analysis.frames.single_blocks import blocks
from labkit.analysis.report import tables
from labkit.analysis.words import Table, number
from labkit.results.store import Run


def asked_for(offered_per_s: Any, rate: float) -> Any:
    """Which trials asked for a rate. Older runs noted it with a rounding error."""
    return np.isclose(offered_per_s, rate, rtol=1e-9, atol=0.0)


def validity(run: Run) -> list[str]:
    """What makes a search worthless, one sentence each."""
    found = frames.validity_problems(run)
    if run.record.found_per_s is None and run.state == "complete":
        found.append("no rate held, so there is no result: raise p99_limit_ms or lower rate_low")
    return found


def headline(run: Run) -> pd.DataFrame:
    """The result of a search in the shape of `headline`: the trials at the rate that was found, pooled.

    Empty if no rate held.
    """
    rate = run.record.found_per_s
    rows = []
    for workload, arm, measured in groups(run):
        held = [b for b in measured if rate is not None and asked_for(b.facts.offered_per_s, rate)]
        if held:
            rows.append({"workload": workload, "arm": arm, **figures(held)})
    return pd.DataFrame(rows)


def table(run: Run) -> pd.DataFrame:
    """Every trial of a search, in order."""
    every = blocks(run)
    return Table(
        {
            "trial": range(1, len(every) + 1),
            "phase": every["phase"],
            **tables.figures(every, "offered_per_s"),
            "answered/s": every["requests_per_s"].map(number),
            **tables.figures(every, "p50_ms", "p99_ms", "service_p99_ms"),
            "generator, % of a core": every["generator_cpu_percent"].map(number),
            "holds": every["holds"].map({True: "yes", False: "no"}),
            "because of": every["reasons"],
        }
    ).set_index("trial")


deprecation.names(__name__)
