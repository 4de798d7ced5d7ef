"""The scripts of a mix, each by itself: to all other frames they are one load."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator

import numpy as np
import pandas as pd

from labkit._internal.percentiles import between, neighbours
from labkit.analysis.frames.per_run_cache import once_a_run
from labkit.analysis.frames.recorded import counted
from labkit.analysis.frames.selection import Counts, Floats, Selection
from labkit.results.store import Run

_COLUMNS = ("block", "script", "start_ns", "latency_ns", "outcome")
_PERCENTS = (50, 95, 99)

Key = tuple[str, str, str]
"""Workload, arm, script."""


@once_a_run
def scripts(run: Run) -> pd.DataFrame:
    """One row per workload, arm and script of a load of several scripts, over all rounds pooled; empty without one.

    workload, arm, script: str. requests: int, requests_per_s: float, p50_ms, p95_ms, p99_ms: float, as in `headline`.
    error_share: float, of its requests, 0 to 1. A request that was never sent belongs to no script.
    """
    requests, answers, counts = Counter[Key](), defaultdict[Key, float](float), dict[Key, Counts]()
    for key, due, answered, latency_ms in _pieces(run):
        requests[key] += due
        answers[key] += answered
        fresh = Counts.of(latency_ms)
        counts[key] = Counts.together([counts[key], fresh]) if key in counts else fresh
    right = {key: int(each.counts.sum()) for key, each in counts.items()}
    places = {key: neighbours(count, _PERCENTS) for key, count in right.items() if count}
    chosen = {key: Selection(counts[key], at) for key, (at, _) in places.items()}
    for key, _, _, latency_ms in _pieces(run):
        if key in chosen:
            chosen[key].take(latency_ms)
    names = [f"p{percent}_ms" for percent in _PERCENTS]
    rows = []
    for key, count in requests.items():
        found = between(chosen[key].values(), places[key][1]) if key in chosen else np.full(len(names), np.nan)
        seconds = sum(block.measured_s for block in counted(run) if (block.workload, block.arm) == key[:2])
        errors = 1 - right[key] / count if count else np.nan
        rows.append((*key, count, answers[key] / seconds, errors, *found.tolist()))
    columns = ["workload", "arm", "script", "requests", "requests_per_s", "error_share", *names]
    return pd.DataFrame(rows, columns=columns)


def _pieces(run: Run) -> Iterator[tuple[Key, int, float, Floats]]:
    """Some requests of one script at a time: how many were due in the measured part, how much was answered rightly
    in it, and the latencies of the right answers to what was due, in ms."""
    known = {block.block: block for block in counted(run)}
    for batch in run.batches("scripts", _COLUMNS) if run.has("scripts") else ():
        for (number, script), rows in batch.groupby(["block", "script"], observed=True):
            if script and number in known:
                facts, right = known[number], (rows["outcome"] == "ok").to_numpy()
                start_ns, latency_ns = rows["start_ns"].to_numpy(), rows["latency_ns"].to_numpy()
                due, shares = facts.asked_for(start_ns, latency_ns), facts.shares(start_ns, latency_ns)
                latency_ms = (latency_ns[due & right] / 1e6).astype(np.float32)
                yield (facts.workload, facts.arm, str(script)), int(due.sum()), float(shares[right].sum()), latency_ms
