"""The tables and the validity check for the report of a recording."""

import numpy as np
import pandas as pd

from labkit._internal.full_text_frame import FullTextFrame
from labkit.analysis import frames
from labkit.analysis.formatting import NotebookOnlyPlaceholder, build_placeholder_table
from labkit.analysis.frames.measured_blocks import has_only_samples
from labkit.analysis.frames.request_stats import tabulate_by_request_name
from labkit.analysis.frames.utilisation_and_validity import validity_problems
from labkit.analysis.report import tables
from labkit.results.schema import ImportedBlock
from labkit.results.store import Run


def tabulate_main_metrics(run: Run) -> pd.DataFrame:
    """Return one row per label of the request log, with the label as its workload; without a log, one row of NaN."""
    (block,) = run._blocks_of(ImportedBlock)
    if has_only_samples(run):
        row = {"workload": block.workload, "arm": block.arm, "measured_s": block.measured_s}
        return pd.DataFrame([row | {"requests_per_s": np.nan, "p99_ms": np.nan}])
    frame = tabulate_by_request_name(run)
    return frame if block.errors_recorded else frame.assign(errors=np.nan)


def tabulate_results(run: Run) -> pd.DataFrame:
    """Tabulate the throughput, latency and errors of each label."""
    if has_only_samples(run):
        return NotebookOnlyPlaceholder(build_placeholder_table("requests", "not recorded"))
    frame = tabulate_main_metrics(run).set_index("workload").rename_axis("label")
    counts = {name: frame[name].map("{:,.0f}".format, na_action="ignore") for name in ("requests", "errors")}
    figures = tables.figures(frame, "requests_per_s", "mean_ms", "p50_ms", "p90_ms", "p95_ms", "p99_ms", "max_ms")
    return FullTextFrame(figures | counts).dropna(axis="columns", how="all")


def find_validity_problems(run: Run) -> list[str]:
    """List the problems of a load test, or the reason why the request log could not be used."""
    if not has_only_samples(run):
        return frames.validity(run)
    return [*filter(None, [run._blocks_of(ImportedBlock)[0].log_problem]), *validity_problems(run)]
