"""Conversion of times on a run's clock to the time axis of `per_second`."""

from collections.abc import Sequence

import numpy as np
import pandas as pd

from labkit.analysis.frames.block_timeline import tabulate_block_times
from labkit.results.schema import TURN_LEAD_OUT_NS, LoadBlock
from labkit.results.store import Run


def locate_times(run: Run, times_ns: Sequence[int]) -> pd.DataFrame:
    """Return a row for each time: its workload, arm and second, and whether it falls under measured load (`measured`).

    A time between two blocks is moved to the edge of the one whose load, warm-up included, began last. A time before
    the first block has a negative second.
    """
    blocks, times = tabulate_block_times(run).sort_values("from_ns"), np.array(times_ns, np.int64)
    if blocks.empty:  # The run failed before it recorded a block, so count from the run's start.
        return pd.DataFrame({"workload": "", "arm": "", "second": times / 1e9, "measured": True})
    from_ns, to_ns = blocks["from_ns"].to_numpy(np.int64), blocks["to_ns"].to_numpy(np.int64)
    turn_spans_ns = map_turn_spans(run)
    spans_ns = [turn_spans_ns.get(number, span) for number, *span in zip(blocks.index, from_ns, to_ns, strict=True)]
    load_from_ns, load_to_ns = np.array(spans_ns, np.int64).T
    warmups_ns = {block.block: block.from_ns for block in run.blocks if isinstance(block, LoadBlock)}
    began_ns = [warmups_ns.get(number, ns) for number, ns in zip(blocks.index, from_ns, strict=True)]
    index = (np.searchsorted(began_ns, times, side="right") - 1).clip(min=0)
    is_outside_run = (times < load_from_ns[0]) | (times > load_to_ns[-1])
    since_ns = np.where(is_outside_run, times, times.clip(from_ns[index], to_ns[index])) - from_ns[index]
    return pd.DataFrame(
        {
            "workload": blocks["workload"].to_numpy()[index],
            "arm": blocks["arm"].to_numpy()[index],
            "second": blocks["begins_s"].to_numpy(float)[index] + since_ns / 1e9,
            "measured": (load_from_ns[index] <= times) & (times <= load_to_ns[index]),
        }
    )


def map_turn_spans(run: Run) -> dict[int, tuple[int, int]]:
    """Map each turn's block number to the span of its whole load, including the lead-in and the lead-out.

    A turn may be shorter than a sampling interval, so the samples of that span stand for its measured part.
    """
    turns = (block for block in run.blocks if isinstance(block, LoadBlock) and block.batch is not None)
    return {turn.block: (turn.from_ns, turn.to_ns + TURN_LEAD_OUT_NS) for turn in turns}


def list_time_columns(run: Run) -> list[str]:
    """Return the columns that identify a time: second, preceded by workload and arm if the run has several."""
    has_several_axes = len(tabulate_block_times(run)[["workload", "arm"]].drop_duplicates()) > 1
    return ["workload", "arm", "second"] if has_several_axes else ["second"]
