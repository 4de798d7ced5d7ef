"""What a run of `managed-failover` says: how long writes stopped, what was lost, and if there were two primaries."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import pandas as pd

from labkit import renamed
from labkit.analysis.frames.cells import as_headline, problems
from labkit.analysis.frames.managed import trials
from labkit.experiments.managed_failover.cells import arms, cells, most_divided
from labkit.experiments.managed_failover.tables import table
from labkit.run.store import Run

if not TYPE_CHECKING:
    __getattr__ = renamed.names(__name__)

__all__ = ["arms", "cells", "headline", "most_divided", "table", "trials", "validity"]


def headline(run: Run) -> pd.DataFrame:
    """`cells` with the columns that every experiment's headline has: workload, arm, requests_per_s, p99_ms. An outage
    whose end was not seen is NaN."""
    found = cells(run)
    who = found["arm"] + " " + found["fault"] + " " + found["mode"] + "/" + found["level"]
    return as_headline(found, who).replace(np.inf, np.nan)


def validity(run: Run) -> list[str]:
    """What makes the run worthless: rows that were never written, or trials without a verdict."""
    return problems(trials(run))
