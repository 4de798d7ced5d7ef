"""Every measured request of a run of any experiment as one tidy table, and the same second by second.

Each kind of block has its own rule for what is measured. The rules here are those of the reports.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
import pandas as pd

from labkit._internal.percentiles import percentiles
from labkit.analysis.frames import any_blocks
from labkit.analysis.frames.recorded import counted
from labkit.analysis.frames.requests import per_second as of_loads
from labkit.analysis.frames.rows import each
from labkit.results import ledger
from labkit.results.schema import ConsistencyBlock, LessonBlock, LoadBlock
from labkit.results.schema.events import Commits
from labkit.results.store import Run

BEFORE, AFTER = "before the fault", "after the fault"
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
_PER_SECOND = [
    "workload",
    "arm",
    "round",
    "second",
    "requests_per_s",
    "errors_per_minute",
    "p50_ms",
    "p90_ms",
    "p99_ms",
]


def requests(run: Run) -> pd.DataFrame:
    """See `Run.requests`. Raises RunDamaged."""
    blocks = any_blocks.blocks(run)
    rows = None if blocks.empty else _measured(run, blocks)
    if rows is None:
        return pd.DataFrame(columns=list(_COLUMNS)).astype(_COLUMNS)
    labels = blocks.astype({"workload": _TEXT, "arm": _TEXT, "phase": _TEXT})
    copied = ["workload", "arm", "round", "phase", "vus", "offered_per_s"]
    of = labels[[*copied, "from_ns", "begins_s"]].loc[rows["block"]].set_axis(rows.index)
    found = rows.assign(
        **{name: of[name] for name in copied if name not in rows},
        in_table=lambda labelled: _in_table(run, labelled, blocks),
        latency_ms=rows["latency_ns"].where(rows["latency_ns"] >= 0) / 1e6,
        second=of["begins_s"] + (rows["start_ns"] - of["from_ns"]) / 1e9,
    )
    found = found[list(_COLUMNS)].astype(_COLUMNS).reset_index(drop=True)
    used = {name: found[name].cat.remove_unused_categories() for name, kind in _COLUMNS.items() if kind == _TEXT}
    return found.assign(**used)


def _in_table(run: Run, rows: pd.DataFrame, blocks: pd.DataFrame) -> Any:
    """Which requests the figures of `run.table()` are made of."""
    if run.experiment == "max-throughput":  # older runs noted the rate with a rounding error
        return np.isclose(rows["offered_per_s"], run.record.found_per_s or np.nan, rtol=1e-9, atol=0.0)
    if isinstance(run.blocks[0], ConsistencyBlock):
        return (rows["phase"] == blocks["phase"].iloc[0]) & (rows["workload"] != _COMMIT)
    return rows["phase"] != AFTER


def why_none(run: Run) -> str:
    """Why a run with finished blocks has no single requests."""
    if any_blocks.blocks(run).empty:
        return f"{run.experiment} makes no load"
    if any(isinstance(block, LoadBlock) and block.reported is not None for block in run.blocks):
        return "its load generator only sums them up"
    return "it does not keep them"


def _measured(run: Run, blocks: pd.DataFrame) -> pd.DataFrame | None:
    """block, node, start_ns, latency_ns, outcome, and any label that is not the block's; None if they are not kept."""
    first = run.blocks[0]
    if isinstance(first, LoadBlock):
        return _reads(run) if run.has("ops") else None
    if isinstance(first, ConsistencyBlock):
        return _sessions(run, blocks) if run.has("sessions") else None
    if isinstance(first, LessonBlock):
        return _commits(run)
    return _transactions(run, blocks) if ledger.is_kept(run) else None


def _reads(run: Run) -> pd.DataFrame:
    ops = run.table("ops", ["block", "node", "start_ns", "latency_ns", "outcome"])
    start_ns, latency_ns, places = (
        ops["start_ns"].to_numpy(),
        ops["latency_ns"].to_numpy(),
        ops.groupby("block").indices,
    )
    due = np.zeros(len(ops), bool)
    for block in counted(run):
        if (mine := places.get(block.block)) is not None:
            due[mine] = block.asked_for(start_ns[mine], latency_ns[mine])
    return ops[due]


def _with_blocks(rows: pd.DataFrame, blocks: pd.DataFrame, *columns: str) -> pd.DataFrame:
    """The rows of these blocks, each with some columns of its block."""
    return rows.join(blocks[list(columns)], on="block", how="inner")


def _sessions(run: Run, blocks: pd.DataFrame) -> pd.DataFrame:
    rows = _with_blocks(run.table("sessions"), blocks, "workload", "from_ns", "to_ns")
    rows = rows[(rows["end_ns"] >= rows["from_ns"]) & (rows["end_ns"] < rows["to_ns"])]
    workload = rows["workload"].where(rows["op"] == "read", _COMMIT)
    return rows.assign(workload=workload, latency_ns=rows["end_ns"] - rows["start_ns"])


def _commits(run: Run) -> pd.DataFrame | None:
    """Only their order is recorded, not their times."""
    noted = {commits.level: commits.latency_ms for commits in run.events_of(Commits)}
    rows = [
        {"block": block.block, "node": block.nodes[0], "start_ns": np.nan, "latency_ns": ms * 1e6, "outcome": "ok"}
        for block in run.blocks_of(LessonBlock)
        for ms in noted.get(block.arm, ())
    ]
    return pd.DataFrame(rows) if rows else None


def _transactions(run: Run, blocks: pd.DataFrame) -> pd.DataFrame:
    rows = _with_blocks(ledger.written(run), blocks, "from_ns", "to_ns", "fault_ns")
    done_ns = rows["done_ns"].where(rows["done_ns"] >= 0)
    rows = rows.assign(start_ns=rows["intent_ns"], latency_ns=done_ns - rows["intent_ns"])
    if blocks["fault_ns"].isna().all():
        return rows[(rows["intent_ns"] >= rows["from_ns"]) & ~(done_ns >= rows["to_ns"])]
    after = ~(done_ns < rows["fault_ns"])
    return rows.assign(phase=pd.Categorical.from_codes(after.astype(int), pd.Index([BEFORE, AFTER])))


def per_second(run: Run) -> pd.DataFrame:
    """See `Run.per_second`. Raises RunDamaged."""
    if run.has("ops") and any(isinstance(block, LoadBlock) and block.has_figures for block in run.blocks):
        return of_loads(run)
    blocks = {block.block: block for block in each(any_blocks.blocks(run).reset_index())}
    found: list[dict[str, Any]] = []
    for (number, workload), rows in requests(run).groupby(["block", "workload"], observed=True):
        block = blocks[number]
        found += [{"workload": workload, "arm": block.arm, "round": block.round} | row for row in _seconds(rows, block)]
    return pd.DataFrame(found, columns=_PER_SECOND)


def _seconds(rows: pd.DataFrame, block: Any) -> Iterator[dict[str, float]]:
    """The requests of one block, in equal bins of about a second; in one, if their times are not known."""
    span_s = (block.to_ns - block.from_ns) / 1e9
    bins = max(1, round(span_s)) if rows["second"].notna().all() else 1
    width_s, ok, latency_ms = span_s / bins, (rows["outcome"] == "ok").to_numpy(), rows["latency_ms"].to_numpy()
    asked_s = rows["second"].to_numpy() - block.begins_s
    asked, came = (np.clip(np.nan_to_num(s) // width_s, 0, bins - 1) for s in (asked_s, asked_s + latency_ms / 1e3))
    for number in range(bins):
        p50, p90, p99 = percentiles(latency_ms[ok & (asked == number)], 50, 90, 99).tolist()
        yield {
            "second": block.begins_s + (number + 0.5) * width_s,
            "requests_per_s": int((ok & (came == number)).sum()) / width_s,
            "errors_per_minute": int((~ok & (asked == number)).sum()) / width_s * 60,
            "p50_ms": p50,
            "p90_ms": p90,
            "p99_ms": p99,
        }
