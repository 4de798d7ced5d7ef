"""Labels and notes that state a run's hit ratio: the fraction of its search queries that look for an existing name.

A search without a hit reads only the index and no table row, so its results must be marked as such.
"""

import pandas as pd

from labkit._internal.names import SEARCH_USERS
from labkit.results import recorded_options
from labkit.results.schema import LoadBlock
from labkit.results.store import Run


def get_hit_ratio(run: Run) -> float:
    """Return the fraction of the run's search queries that match a user; 0 if it has no `hit_ratio` parameter."""
    return float(recorded_options.read_options(run).get("hit_ratio") or 0)


def _is_builtin_search(run: Run, workload: str) -> bool:
    return workload.startswith(SEARCH_USERS) and not run.record.scripts


def workload_label(run: Run, workload: str) -> str:
    """Return the name of a workload, with the hit ratio appended if it is a search that can miss."""
    hits = get_hit_ratio(run)
    if hits == 1 or not _is_builtin_search(run, workload):
        return workload
    return f"{workload}, {100 * hits:g} % hits" if hits else f"{workload}, no hits"


def with_workload_labels(run: Run, frame: pd.DataFrame) -> pd.DataFrame:
    """Return a copy of a frame for plotting, with each workload name replaced by its `workload_label`."""
    return frame.assign(workload=[workload_label(run, name) for name in frame["workload"]])


def describe_hit_ratio(run: Run) -> list[str]:
    """Return a sentence about the hit ratio of the run's searches; an empty list if none of them can miss."""
    hits = get_hit_ratio(run)
    has_searches = any(isinstance(block, LoadBlock) and _is_builtin_search(run, block.workload) for block in run.blocks)
    if hits == 1 or not has_searches:
        return []
    if hits:
        return [f"{100 * hits:g} % of the {SEARCH_USERS} requests find a user; in the original report none did."]
    return ["The searches match no rows, as in the original report. Searches with hits cost more."]
