"""The blocks of read-consistency as rows."""

from __future__ import annotations

from typing import Any

import pandas as pd

from labkit.results.schema import ConsistencyBlock
from labkit.results.store import Run

_FACTS = ("block", "scenario", "policy", "round", "mode", "disturbed", "reads_per_s", "commit_p50_ms", "on_primary")
_COSTS = ("read_p50_ms", "read_p99_ms", "commit_p99_ms", "write_read_p50_ms", "write_read_p99_ms")


def blocks(run: Run) -> pd.DataFrame:
    """One row per block that was driven to its end, with some of its facts as run.json names them.

    levels: str; think_s: float. Of each anomaly how often it was seen and could have been: long_fork,
    long_fork_chances: int. first_reads, first_missed: int, see `FirstReads`, if the run has counted them.
    write_read_p50_ms, write_read_p99_ms: float, a write and the read after it, together. delay_s: float.
    """
    rows = []
    for block in run.blocks_of(ConsistencyBlock):
        if not block.is_whole:
            continue
        row: dict[str, Any] = {name: getattr(block, name) for name in _FACTS}
        row |= {"levels": ",".join(block.levels), "think_s": run.parameters.get("think_s", 0.0)}
        for found in block.found:
            name = found.anomaly.replace("-", "_")
            row |= {name: found.count, f"{name}_chances": found.chances}
        if first := block.first_reads:
            row |= {"first_reads": sum(f.reads for f in first), "first_missed": sum(f.missed for f in first)}
        row |= {name: getattr(block, name) for name in (*_COSTS, "sessions", "generator_cpu_percent")}
        rows.append(row | {"delay_s": run.parameters.get("delay_s", 0.0)})
    return pd.DataFrame(rows)
