"""What the searches of a run find. One that finds nobody reads an index and no row, so its figures say so."""

from __future__ import annotations

import pandas as pd

from labkit._internal.names import SEARCH_USERS
from labkit.results.schema import LoadBlock
from labkit.results.store import Run


def hit_ratio(run: Run) -> float:
    """The share of searches for names that exist; experiments without that parameter search for none."""
    return float(run.parameters.get("hit_ratio") or 0)


def label(run: Run, workload: str) -> str:
    """The name of a workload; of searches with what they find."""
    if not workload.startswith(SEARCH_USERS):
        return workload
    hits = hit_ratio(run)
    return f"{workload}, {100 * hits:g} % hits" if hits else f"{workload}, no hits"


def labelled(run: Run, frame: pd.DataFrame) -> pd.DataFrame:
    """A frame to draw: its workloads have their `label`."""
    return frame.assign(workload=[label(run, name) for name in frame["workload"]])


def found(run: Run) -> list[str]:
    """What the searches found, as a sentence; empty if the run has none."""
    if not any(isinstance(block, LoadBlock) and block.workload.startswith(SEARCH_USERS) for block in run.blocks):
        return []
    if hits := hit_ratio(run):
        return [f"{100 * hits:g} % of the {SEARCH_USERS} requests find somebody; in the original report none did."]
    helps = "; `hit_ratio=1` measures those" if "hit_ratio" in run.parameters else ""
    return [f"The searches find nobody, as in the original report. Searches with hits cost more{helps}."]
