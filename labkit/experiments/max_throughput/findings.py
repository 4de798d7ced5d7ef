"""Result tables and validity checks of a max-throughput search."""

from typing import Any

import numpy as np
import pandas as pd

from labkit._internal.full_text_frame import FullTextFrame
from labkit._internal.number_formatting import format_number
from labkit.analysis import frames
from labkit.analysis.frames.block_stats import blocks
from labkit.analysis.frames.measured_blocks import group_blocks_by_workload_and_arm
from labkit.analysis.frames.request_stats import compute_request_stats
from labkit.analysis.report import tables
from labkit.results.store import Run


def matches_offered_rate(offered_per_s: Any, rate: float) -> Any:
    """Return a mask of the values in `offered_per_s` that equal `rate`, allowing for rounding errors in older runs."""
    return np.isclose(offered_per_s, rate, rtol=1e-9, atol=0.0)


def find_validity_problems(run: Run) -> list[str]:
    """Return the problems that invalidate the search, one sentence each."""
    problems = frames.validity_problems(run)
    if run.record.found_per_s is None and run.state == "complete":
        problems.append("no rate passed, so there is no result: raise p99_limit_ms or lower rate_low")
    return problems


def tabulate_main_metrics(run: Run) -> pd.DataFrame:
    """Return the combined results of the trials at the highest sustained rate, with the columns of `frames.headline`.

    The frame is empty if no rate passed.
    """
    rate = run.record.found_per_s
    rows = []
    for workload, arm, measured in group_blocks_by_workload_and_arm(run):
        final_blocks = [
            block for block in measured if rate is not None and matches_offered_rate(block.facts.offered_per_s, rate)
        ]
        if final_blocks:
            rows.append({"workload": workload, "arm": arm, **compute_request_stats(final_blocks)})
    return pd.DataFrame(rows)


def tabulate_results(run: Run) -> pd.DataFrame:
    """Tabulate every trial of the search, in order."""
    trials = blocks(run)
    return FullTextFrame(
        {
            "trial": range(1, len(trials) + 1),
            "phase": trials["phase"],
            **tables.figures(trials, "offered_per_s"),
            "answered/s": trials["requests_per_s"].map(format_number),
            **tables.figures(trials, "p50_ms", "p99_ms", "service_p99_ms"),
            "generator, % of a core": trials["generator_cpu_percent"].map(format_number),
            "holds": trials["holds"].map({True: "yes", False: "no"}),
            "because of": trials["reasons"],
        }
    ).set_index("trial")
