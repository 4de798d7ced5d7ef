"""What each failure of a `routing` run meant for the requests on each route."""

from __future__ import annotations

import numpy as np
import pandas as pd

from labkit.analysis.frames.per_run_cache import once_a_run
from labkit.results.schema import RouteBlock
from labkit.results.store import Run

_LONG_ENOUGH_NS = 1_500_000_000
"""A node that was back for less than this hardly had time to get its share."""


@once_a_run
def trials(run: Run) -> pd.DataFrame:
    """One row per trial and route, in the order they ran.

    trouble: str, with `-writes` appended where writes are meant. route: str. trial, block: int. disturbed: bool, other
    programs left no CPU. requests, errors, hanging: int. bad_s, longest_s: float. misled: float, NaN where every answer
    was welcome. even_s: float, inf if the load was not even again by the end, NaN if no node was back long enough to
    tell. See `labkit.results.schema.Through`.
    """
    rows = []
    for block in run.blocks_of(RouteBlock):
        if block.trouble is None or block.through is None:
            continue
        found = block.through.model_dump()
        watched_ns = 0 if block.back_ns is None else block.to_ns - block.back_ns
        found |= {"misled": np.nan if found["misled"] is None else found["misled"]}
        even_s = np.inf if found["even_s"] is None else found["even_s"]
        found |= {"even_s": even_s if watched_ns > _LONG_ENOUGH_NS else np.nan}
        names = {"trouble": block.kind, "route": block.arm, "trial": block.round, "block": block.block}
        rows.append(names | {"disturbed": bool(block.disturbed)} | found)
    columns = ["trouble", "route", "trial", "block", "disturbed", "requests", "errors", "hanging", "bad_s"]
    return pd.DataFrame(rows, columns=[*columns, "longest_s", "misled", "even_s"])
