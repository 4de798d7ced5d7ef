"""Throughput measured by alternating between the arms in short time slices, which run.json calls turns."""

from __future__ import annotations

import pandas as pd

from labkit.results.checkers.offered_load import MAX_ERROR_SHARE
from labkit.results.schema import SQLSTATE_WRONG_RESPONSE, ArmTimeSlices
from labkit.results.store import Run

_COLUMNS = {"workload": "str", "node_cpus": "float64", "arm": "str", "batch": "int64"}
_COLUMNS |= dict.fromkeys(["turn_s", "measured_s", "requests_per_s"], "float64")


def interleaved(run: Run) -> pd.DataFrame:
    """Return one row per workload, arm and batch of alternating time slices (turns); empty if the run has none.

    - workload, arm (str).
    - node_cpus (float): the CPU quota of each node; NaN on shared cores.
    - batch (int): counted from 0. Batches with the same number cover the same period on all arms.
    - turn_s, measured_s (float): the duration of one time slice, and the measured time of the batch.
    - requests_per_s (float): the throughput. Switching between arms lowers it, so use it only to compare arms.
    """
    rows = [
        (result.workload, result.node_cpus, arm, batch, result.turn_s, seconds, rate)
        for result in run.record.interleaved
        for arm, turns in result.arms.items()
        for batch, (seconds, rate) in enumerate(zip(turns.seconds, turns.rates, strict=True))
    ]
    return pd.DataFrame(rows, columns=list(_COLUMNS)).astype(_COLUMNS)


def get_paired_throughputs(run: Run, workload: str, arm: str, against: str) -> tuple[list[float], list[float]] | None:
    """Return the requests/s of the baseline arm `against` and of `arm`, as two lists with a value per batch.

    A batch is a group of the short time slices in which the arms alternated. Return None if these arms did not
    alternate, or if either had a wrong response or more than 1 % errors.
    """
    for result in run.record.interleaved:
        if result.workload == workload and {arm, against} <= result.arms.keys():
            baseline, candidate = result.arms[against], result.arms[arm]
            return None if _is_invalid(baseline) or _is_invalid(candidate) else (baseline.rates, candidate.rates)
    return None


def describe_failed_requests(run: Run) -> list[str]:
    """List the arms whose time slices had a wrong response or an error rate above 1 %, one sentence each."""
    return [
        f"{result.workload}, {arm}: {turns.errors:,} of {turns.errors + sum(turns.responses):,} requests failed in the "
        "interleaved turns" + "".join(f"; on {' '.join(text.split())}" for text in list(turns.problems.values())[:1])
        for result in run.record.interleaved
        for arm, turns in result.arms.items()
        if _is_invalid(turns)
    ]


def _is_invalid(turns: ArmTimeSlices) -> bool:
    requests = turns.errors + sum(turns.responses)
    return SQLSTATE_WRONG_RESPONSE in turns.sqlstates or turns.errors > MAX_ERROR_SHARE * requests
