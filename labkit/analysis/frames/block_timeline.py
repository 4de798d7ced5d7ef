"""The measured blocks and the faults of a run on a common time axis, with the same columns for every experiment."""

import math
from typing import Any

import pandas as pd

from labkit._internal.names import APPEND_ROWS
from labkit.analysis.frames import managed_trials
from labkit.analysis.frames.row_helpers import group_by, iter_rows
from labkit.results.schema import (
    Block,
    BuiltinFailoverBlock,
    ConsistencyBlock,
    LoadBlock,
    ManagedFailoverBlock,
    QuorumCommitBlock,
    StreamingReplicationBlock,
)
from labkit.results.schema.events import ServerStalled, UserOperation
from labkit.results.store import Run

_COLUMNS = ["block", "workload", "arm", "round", "phase", "from_ns", "to_ns", "fault_ns"]
_LOAD_COLUMNS = ["vus", "offered_per_s"]
METRIC_COLUMNS = ["requests_per_s", "p50_ms", "p99_ms", "rto_ms"]


def tabulate_block_times(run: Run) -> pd.DataFrame:
    """Return one row per measured block, in the order they ran, indexed by block number.

    - workload, arm (str): as in the experiment's main result table.
    - phase (str): the phase of a load, or the scenario of a read-consistency block; otherwise "".
    - round (int): for trials, the number of the trial within its arm.
    - from_ns, to_ns: the measured part, without the warm-up. fault_ns: NaN without a fault.
    - begins_s: the start of the measured part when the arm's blocks are joined end to end.
    - `METRIC_COLUMNS` (float): throughput, latency and outage from run.json. NaN for a LoadBlock, whose values are
      computed from its requests instead.
    - vus (float): the mean number of virtual users over the arm's blocks; in a concurrency sweep, the block's own.
    - offered_per_s (float): the offered request rate.
    """
    rows = [
        row | {"block": block.block}
        for block in run.blocks
        if block.has_results and (row := _build_block_row(run, block))
    ]
    frame = pd.DataFrame(rows, columns=[*_COLUMNS, *_LOAD_COLUMNS, *METRIC_COLUMNS]).set_index("block")
    frame = frame.astype(dict.fromkeys(["fault_ns", *_LOAD_COLUMNS, *METRIC_COLUMNS], float))
    if not is_concurrency_sweep(run):
        frame["vus"] = frame.groupby(["workload", "arm"])["vus"].transform("mean")
    if rows and isinstance(run.blocks[0], ManagedFailoverBlock):
        managed = iter_rows(managed_trials.tabulate_managed_trials(run))
        frame["arm"] = frame.index.map({row.block: f"{row.arm} {row.fault} {row.mode}/{row.level}" for row in managed})
    seconds = (frame["to_ns"] - frame["from_ns"]).astype(float) / 1e9
    seconds_by_arm = seconds.groupby([frame["workload"], frame["arm"]])
    number_in_arm = seconds_by_arm.cumcount().astype(float)
    return frame.assign(
        round=frame["round"].astype(float).where(frame["round"].notna(), number_in_arm).astype(int),
        phase=frame["phase"].astype(object).where(frame["phase"].notna(), ""),
        begins_s=seconds_by_arm.cumsum() - seconds,
    )


def faults(run: Run) -> pd.DataFrame:
    """List the faults and other operations on the cluster during the measured load.

    - workload, arm (str).
    - second (float): when the operation took effect, on the time axis of `per_second`. For a kill, that is the signal.
    - what (str): a description of the operation, such as `kill pg1`.
    """
    return tabulate_operations(run).drop(columns="verb")


def tabulate_operations(run: Run) -> pd.DataFrame:
    """Return `faults(run)` with the column `verb`, which for a trial is the name of its fault."""
    blocks = tabulate_block_times(run).reset_index()
    # An operation that began before the first measurement, such as during the warm-up, is shown at second 0.
    operations = [
        (max(event.at_ns, blocks["from_ns"].min()), event.what, event.verb, None)
        for event in run._events_of(UserOperation)
    ]
    operations += [(event.from_ns, f"freeze {event.node}", "freeze", None) for event in run._events_of(ServerStalled)]
    # Trials may run concurrently, so match each trial's fault by block number, not only by time.
    trials = [block for block in run.blocks if isinstance(block, BuiltinFailoverBlock | ManagedFailoverBlock)]
    trial_faults = [(trial.fault_ns, f"{trial.fault} {trial.old}", trial.fault, trial.block) for trial in trials]
    after_ns = _find_pause_starts(run)
    rows = [
        (block.workload, block.arm, block.begins_s + max(at_ns - block.from_ns, 0) / 1e9, description, verb)
        for block in iter_rows(blocks)
        for at_ns, description, verb, number in (*operations, *trial_faults)
        if number in (None, block.block) and after_ns.get(block.block, block.from_ns) <= at_ns <= block.to_ns
    ]
    return pd.DataFrame(rows, columns=["workload", "arm", "second", "what", "verb"]).astype({"second": float})


def _find_pause_starts(run: Run) -> dict[int, int]:
    """Map each turn's block number to the start of its arm's preceding pause, whose faults the turn shows."""
    turns = [block for block in run.blocks if isinstance(block, LoadBlock) and block.batch is not None]
    starts = {}
    for workload_turns in group_by(turns, lambda turn: turn.workload).values():
        paused_since: dict[str, int] = {}
        for turn in workload_turns:
            starts[turn.block] = paused_since.get(turn.arm, workload_turns[0].warm_until_ns)
            paused_since[turn.arm] = turn.to_ns + 1
    return starts


def is_at_reported_rate(run: Run, block: LoadBlock) -> bool:
    """Return False for a trial of a max-throughput search at another rate than the highest sustained one."""
    found_per_s = run.record.found_per_s
    return not found_per_s or math.isclose(block.offered_per_s or 0.0, found_per_s)


def is_concurrency_sweep(run: Run) -> bool:
    """Return whether the run measures each arm at several user counts, whose results must be kept separate."""
    return run.experiment == "concurrency-sweep"


def _build_block_row(run: Run, block: Block) -> dict[str, Any]:
    """Return the columns of one block, or an empty dict if the block has no measured time."""
    if block.measured_span_ns is None:
        return {}
    row: dict[str, Any] = dict(zip(("from_ns", "to_ns"), block.measured_span_ns, strict=True))
    if isinstance(block, LoadBlock | StreamingReplicationBlock):
        if isinstance(block, LoadBlock):
            row |= {"phase": block.phase, "vus": block.vus, "offered_per_s": block.offered_per_s}
        return row | {"workload": block.workload, "arm": block.arm, "round": block.round}
    if isinstance(block, ConsistencyBlock):
        row |= {"workload": block.workload, "arm": block.policy, "round": block.round, "phase": block.scenario}
        return row | {"requests_per_s": block.reads_per_s, "p50_ms": block.read_p50_ms, "p99_ms": block.read_p99_ms}
    assert isinstance(block, QuorumCommitBlock | BuiltinFailoverBlock | ManagedFailoverBlock)
    row |= {"workload": APPEND_ROWS, "arm": block.comparison_group_key, "requests_per_s": block.rate_per_s}
    row |= {"p50_ms": block.commit_p50_ms, "p99_ms": block.commit_p99_ms}
    if not isinstance(block, QuorumCommitBlock):
        return row | {"to_ns": block.to_ns, "fault_ns": block.fault_ns, "rto_ms": block.rto_ms}
    if block.warm_until_ns is None:
        row["from_ns"] += int(run.parameter("warmup_s", float) * 1e9)
    return row | {"round": block.round}
