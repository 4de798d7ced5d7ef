"""A tidy table of every measured request of a run, and its per-second summary, for any experiment.

Each kind of block has its own rule for which requests are measured. This module applies the same rules as the reports.
"""

from collections.abc import Iterator
from typing import Any

import numpy as np
import pandas as pd

from labkit._internal.percentiles import percentiles
from labkit.analysis.frames import block_timeline
from labkit.analysis.frames.measured_blocks import has_only_samples, list_result_blocks
from labkit.analysis.frames.request_stats import NOT_SENT, is_api_load
from labkit.analysis.frames.request_stats import per_second as load_per_second
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.results import client_write_log
from labkit.results.schema import ConsistencyBlock, ImportedBlock, LoadBlock, StreamingReplicationBlock
from labkit.results.schema.events import CommitLatencies
from labkit.results.store import Run

BEFORE_FAULT, AFTER_FAULT = "before the fault", "after the fault"
_COMMIT = "commit"
_TEXT = "category"
_COLUMNS = {
    "workload": _TEXT,
    "arm": _TEXT,
    "node": _TEXT,
    "round": "int32",
    "latency_ms": "float64",
    "outcome": _TEXT,
    "second": "float64",
    "phase": _TEXT,
    "block": "int32",
    "vus": "float64",
    "offered_per_s": "float64",
    "in_table": "bool",
}
_PER_SECOND_COLUMNS = [
    "workload",
    "arm",
    "round",
    "second",
    "requests_per_s",
    "errors_per_minute",
    "p50_ms",
    "p90_ms",
    "p99_ms",
    "failures_per_minute",
]


def tabulate_requests(run: Run) -> pd.DataFrame:
    """Return one row per measured request. `Run.requests` lists the columns. Raises RunDamaged."""
    blocks = block_timeline.tabulate_block_times(run)
    rows = None if blocks.empty else _read_measured_requests(run, blocks)
    if rows is None:
        return pd.DataFrame(columns=list(_COLUMNS)).astype(_COLUMNS)
    labels = blocks.astype({"workload": _TEXT, "arm": _TEXT, "phase": _TEXT})
    copied = ["workload", "arm", "round", "phase", "vus", "offered_per_s"]
    block_columns = labels[[*copied, "from_ns", "begins_s"]].loc[rows["block"]].set_axis(rows.index)
    frame = rows.assign(
        **{name: block_columns[name] for name in copied if name not in rows},
        in_table=lambda labelled: _is_counted_in_result_table(run, labelled, blocks),
        latency_ms=rows["latency_ns"].where(rows["latency_ns"] >= 0) / 1e6,
        second=block_columns["begins_s"] + (rows["start_ns"] - block_columns["from_ns"]) / 1e9,
    )
    frame = frame[list(_COLUMNS)].astype(_COLUMNS).reset_index(drop=True)
    categoricals = {
        name: frame[name].cat.remove_unused_categories() for name, kind in _COLUMNS.items() if kind == _TEXT
    }
    return frame.assign(**categoricals)


def _is_counted_in_result_table(run: Run, rows: pd.DataFrame, blocks: pd.DataFrame) -> Any:
    """Return a mask of the requests that the statistics in `run.table()` are computed from."""
    # For max-throughput, select the requests sent at the highest sustained rate. Compare with a tolerance, because
    # older runs stored that rate with a rounding error.
    if run.experiment == "max-throughput":
        return np.isclose(rows["offered_per_s"], run.record.found_per_s or np.nan, rtol=1e-9, atol=0.0)
    if isinstance(run.blocks[0], ConsistencyBlock):
        return (rows["phase"] == blocks["phase"].iloc[0]) & (rows["workload"] != _COMMIT)
    return rows["phase"] != AFTER_FAULT


def explain_missing_requests(run: Run) -> str:
    """Explain why a run with finished blocks has no individual requests."""
    if block_timeline.tabulate_block_times(run).empty:
        return f"{run.experiment} generates no load"
    if has_only_samples(run):
        return run._blocks_of(ImportedBlock)[0].log_problem or "`labkit.record` was called without `log`"
    if any(isinstance(block, LoadBlock) and block.reported is not None for block in run.blocks):
        return "its load generator reports only a summary"
    return "individual requests were not stored"


def _read_measured_requests(run: Run, blocks: pd.DataFrame) -> pd.DataFrame | None:
    """Read the measured requests; return None if the run does not store them.

    Columns: block, node, start_ns, latency_ns, outcome, and workload or phase if these vary within a block.
    """
    first = run.blocks[0]
    if isinstance(first, LoadBlock):
        return _read_load_requests(run) if run.has_table("ops") else None
    if isinstance(first, ConsistencyBlock):
        return _read_session_requests(run, blocks) if run.has_table("sessions") else None
    if isinstance(first, StreamingReplicationBlock):
        return _read_commit_requests(run)
    return _read_write_log_requests(run, blocks) if client_write_log.has_writes(run) else None


def _read_load_requests(run: Run) -> pd.DataFrame:
    ops = run.table("ops", ["block", "node", "start_ns", "latency_ns", "outcome"])
    if is_api_load(run) and run.has_table("scripts"):
        names = run.table("scripts", ["script"])["script"]
        if len(names) == len(ops):  # Both tables have the same rows in the same order, unless a file is missing.
            ops["workload"] = names.cat.rename_categories({"": NOT_SENT}).array
    start_ns = ops["start_ns"].to_numpy()
    latency_ns = ops["latency_ns"].to_numpy()
    ok = (ops["outcome"] == "ok").to_numpy()
    indexes_by_block = ops.groupby("block").indices
    due = np.zeros(len(ops), bool)
    for block in list_result_blocks(run):
        if (indexes := indexes_by_block.get(block.block)) is not None:
            due[indexes] = block.counted_mask(start_ns[indexes], latency_ns[indexes], ok[indexes])
    return ops[due]


def _join_block_columns(rows: pd.DataFrame, blocks: pd.DataFrame, *columns: str) -> pd.DataFrame:
    """Keep the rows that belong to `blocks`, and add the named columns of each row's block."""
    return rows.join(blocks[list(columns)], on="block", how="inner")


def _read_session_requests(run: Run, blocks: pd.DataFrame) -> pd.DataFrame:
    rows = _join_block_columns(run.table("sessions"), blocks, "workload", "from_ns", "to_ns")
    rows = rows[(rows["end_ns"] >= rows["from_ns"]) & (rows["end_ns"] < rows["to_ns"])]
    workload = rows["workload"].where(rows["op"] == "read", _COMMIT)
    return rows.assign(workload=workload, latency_ns=rows["end_ns"] - rows["start_ns"])


def _read_commit_requests(run: Run) -> pd.DataFrame | None:
    """Return the commits of a streaming-replication run. start_ns is NaN, as only their order is recorded."""
    latencies_by_level = {commits.level: commits.latency_ms for commits in run._events_of(CommitLatencies)}
    rows = [
        {"block": block.block, "node": block.nodes[0], "start_ns": np.nan, "latency_ns": ms * 1e6, "outcome": "ok"}
        for block in run._blocks_of(StreamingReplicationBlock)
        for ms in latencies_by_level.get(block.arm, ())
    ]
    return pd.DataFrame(rows) if rows else None


def _read_write_log_requests(run: Run, blocks: pd.DataFrame) -> pd.DataFrame:
    rows = _join_block_columns(client_write_log.read_writes(run), blocks, "from_ns", "to_ns", "fault_ns")
    done_ns = rows["done_ns"].where(rows["done_ns"] >= 0)
    rows = rows.assign(start_ns=rows["intent_ns"], latency_ns=done_ns - rows["intent_ns"])
    if blocks["fault_ns"].isna().all():
        return rows[(rows["intent_ns"] >= rows["from_ns"]) & ~(done_ns >= rows["to_ns"])]
    is_after_fault = ~(done_ns < rows["fault_ns"])
    return rows.assign(
        phase=pd.Categorical.from_codes(is_after_fault.astype(int), pd.Index([BEFORE_FAULT, AFTER_FAULT]))
    )


def tabulate_per_second(run: Run) -> pd.DataFrame:
    """Return one row per second of measured time. `Run.per_second` lists the columns. Raises RunDamaged."""
    if run.has_table("ops") and any(isinstance(block, LoadBlock) and block.has_results for block in run.blocks):
        return load_per_second(run)
    blocks = {block.block: block for block in iter_rows(block_timeline.tabulate_block_times(run).reset_index())}
    bins: list[dict[str, Any]] = []
    for (number, workload), rows in tabulate_requests(run).groupby(["block", "workload"], observed=True):
        block = blocks[number]
        bins += [
            {"workload": workload, "arm": block.arm, "round": block.round} | row
            for row in _compute_time_bin_stats(rows, block)
        ]
    return pd.DataFrame(bins, columns=_PER_SECOND_COLUMNS)


def _compute_time_bin_stats(rows: pd.DataFrame, block: Any) -> Iterator[dict[str, float]]:
    """Yield a block's statistics in equal bins of about one second, or in a single bin if start times are unknown."""
    span_s = (block.to_ns - block.from_ns) / 1e9
    bins = max(1, round(span_s)) if rows["second"].notna().all() else 1
    width_s, ok, latency_ms = span_s / bins, (rows["outcome"] == "ok").to_numpy(), rows["latency_ms"].to_numpy()
    start_s = rows["second"].to_numpy() - block.begins_s
    start_bin, end_bin = (
        np.clip(np.nan_to_num(s) // width_s, 0, bins - 1) for s in (start_s, start_s + np.nan_to_num(latency_ms) / 1e3)
    )
    for number in range(bins):
        p50, p90, p99 = percentiles(latency_ms[ok & (start_bin == number)], 50, 90, 99).tolist()
        yield {
            "second": block.begins_s + (number + 0.5) * width_s,
            "requests_per_s": int((ok & (end_bin == number)).sum()) / width_s,
            "errors_per_minute": int((~ok & (start_bin == number)).sum()) / width_s * 60,
            "p50_ms": p50,
            "p90_ms": p90,
            "p99_ms": p99,
            "failures_per_minute": int((~ok & (end_bin == number)).sum()) / width_s * 60,
        }
