"""The trials of a `routing` run as a DataFrame: how each fault affected each routing method (route)."""

import numpy as np
import pandas as pd

from labkit.analysis.frames.per_run_cache import cache_frame_per_run
from labkit.results.schema import RouteBlock
from labkit.results.store import Run

_MIN_OBSERVATION_NS = 1_500_000_000
"""The minimum time that a recovered node must be observed to decide whether it gets its share of the load again."""


@cache_frame_per_run
def tabulate_routing_trials(run: Run) -> pd.DataFrame:
    """Return one row per trial and route, in the order they ran.

    - trouble (str): the fault, with the suffix `-writes` if the requests were writes.
    - route (str); trial, block (int).
    - disturbed (bool): other programs saturated the CPU.
    - requests, errors, hanging (int): the requests after the fault, and how many failed or took over a second.
    - bad_s (float): how long requests failed or hung; see `labkit.results.schema.FaultImpact`.
    - longest_s (float): the highest latency of any request after the fault.
    - misled (float): the fraction of requests that were routed to a node that should not have served them, such as a
      lagging replica; NaN if the faulted node was always allowed to serve them.
    - even_s (float): the time until the recovered node served half its fair share of reads; inf if it never did, NaN if
      no node was back for long enough to judge.
    """
    rows = []
    for block in run._blocks_of(RouteBlock):
        if block.trouble is None or block.through is None:
            continue
        impact = block.through.model_dump()
        observed_ns = 0 if block.back_ns is None else block.to_ns - block.back_ns
        impact |= {"misled": np.nan if impact["misled"] is None else impact["misled"]}
        even_s = np.inf if impact["even_s"] is None else impact["even_s"]
        impact |= {"even_s": even_s if observed_ns > _MIN_OBSERVATION_NS else np.nan}
        names = {"trouble": block.fault_label, "route": block.arm, "trial": block.round, "block": block.block}
        rows.append(names | {"disturbed": bool(block.disturbed)} | impact)
    columns = ["trouble", "route", "trial", "block", "disturbed", "requests", "errors", "hanging", "bad_s"]
    return pd.DataFrame(rows, columns=[*columns, "longest_s", "misled", "even_s"])
