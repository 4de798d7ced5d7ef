"""Throughput measured by alternating between the arms in short time slices, which run.json calls turns."""

import pandas as pd

from labkit.analysis.frames.measured_blocks import list_result_blocks, name_load
from labkit.analysis.statistics.intervals import MIN_ROUNDS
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
    - turn_s, measured_s (float): the measured time of one time slice, and of the batch.
    - requests_per_s (float): the throughput.
    """
    rows = [
        (result.workload, result.node_cpus, arm, batch, result.turn_s, seconds, rate)
        for result in run.record.interleaved
        for arm, turns in result.arms.items()
        for batch, (seconds, rate) in enumerate(zip(turns.seconds, turns.rates, strict=True))
    ]
    return pd.DataFrame(rows, columns=list(_COLUMNS)).astype(_COLUMNS)


def find_separate_turns(run: Run, workload: str, arm: str, against: str) -> tuple[ArmTimeSlices, ArmTimeSlices] | None:
    """Return the totals of the baseline arm `against` and of `arm`, if their throughput was compared in separate turns.

    Return None if it was not, if there are too few batches, or if either arm had a wrong response or over 1 % errors.
    """
    for result in run.record.interleaved:
        if result.separate and result.workload == workload and {arm, against} <= result.arms.keys():
            pair = result.arms[against], result.arms[arm]
            return None if any(map(_is_invalid, pair)) or len(pair[0].seconds) < MIN_ROUNDS else pair
    return None


def has_separate_turns(run: Run) -> bool:
    """Return whether a workload's change of throughput and its charts come from two different measurements."""
    measured = {result.workload for result in run.record.interleaved if result.separate and result.arms}
    return bool(measured) and any(block.workload in measured for block in list_result_blocks(run))


def describe_failed_requests(run: Run) -> list[str]:
    """List the arms whose separate turns had a wrong response or an error rate above 1 %, one sentence each."""
    return [
        f"{name_load(result.workload, arm)}: "
        f"{turns.errors:,} of {turns.errors + sum(turns.responses):,} requests failed in the "
        "interleaved turns" + "".join(f"; on {' '.join(text.split())}" for text in list(turns.problems.values())[:1])
        for result in run.record.interleaved
        for arm, turns in result.arms.items()
        if result.separate and _is_invalid(turns)
    ]


def _is_invalid(turns: ArmTimeSlices) -> bool:
    requests = turns.errors + sum(turns.responses)
    return SQLSTATE_WRONG_RESPONSE in turns.sqlstates or turns.errors > MAX_ERROR_SHARE * requests
