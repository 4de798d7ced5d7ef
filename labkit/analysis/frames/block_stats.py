"""Per-block statistics, for experiments that vary the load from block to block."""

import numpy as np
import pandas as pd

from labkit._internal.names import shorten_arm_name
from labkit._internal.number_formatting import format_quantity
from labkit.analysis.frames.measured_blocks import read_measured_blocks
from labkit.analysis.frames.per_run_cache import cache_frame_per_run
from labkit.analysis.frames.request_stats import compute_request_stats
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.frames.utilisation_and_validity import MAX_GENERATOR_CPU_PERCENT
from labkit.results.schema import IMPORTED
from labkit.results.store import Run


@cache_frame_per_run
def blocks(run: Run) -> pd.DataFrame:
    """Return each block's throughput, latency and errors, in execution order.

    The frame has the columns of `headline`, plus these:

    - block, round (int); workload, arm (str).
    - vus (float): the number of users; NaN for an open workload.
    - nodes (int): the number of nodes that served the load.
    - generator_cpu_percent (float): the load generator's CPU usage, in percent of one core.
    - phase (str): in a max-throughput run, the phase of the search for the highest rate.
    - holds (bool): in a max-throughput run, whether the block's rate was sustained. reasons (str): if not, why.
    """
    rows = []
    for block in read_measured_blocks(run):
        facts = block.facts
        nodes = np.nan if run.experiment == IMPORTED else len(facts.nodes)
        rows.append(
            block.get_block_fields("block", "workload", "arm", "round")
            | compute_request_stats([block])
            | {"vus": np.nan if facts.vus is None else facts.vus, "nodes": nodes}
            | {"generator_cpu_percent": facts.generator_cpu_percent}
            | {"phase": facts.phase, "holds": facts.holds and not facts.interrupted}
            | {"reasons": "interrupted" if facts.interrupted else ", ".join(facts.reasons)}
        )
    return pd.DataFrame(rows)


def list_loads_with_busy_generator(run: Run) -> list[str]:
    """List the loads, such as `replicas at 64 users`, at which a load generator used more than 90 % of its core."""
    loads = [
        f"{shorten_arm_name(row.arm)} at {format_quantity(round(row.vus), 'user')}"
        if not np.isnan(row.vus)
        else f"{shorten_arm_name(row.arm)} at {row.offered_per_s:,.0f}/s"
        for row in iter_rows(blocks(run))
        if row.generator_cpu_percent > MAX_GENERATOR_CPU_PERCENT
    ]
    return list(dict.fromkeys(loads))
