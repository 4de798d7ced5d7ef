"""The tables and the validity check for the report of a load test."""

import math

import pandas as pd

from labkit._internal.full_text_frame import FullTextFrame
from labkit._internal.names import API
from labkit._internal.number_formatting import format_number
from labkit.analysis import frames
from labkit.analysis.formatting import (
    NotebookOnlyPlaceholder,
    TextTable,
    arm_label,
    build_placeholder_table,
)
from labkit.analysis.frames import request_stats
from labkit.analysis.frames.measured_blocks import list_result_blocks
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.report import tables
from labkit.analysis.statistics import compare
from labkit.results.store import Run

tabulate_differences = compare.arms
find_validity_problems = frames.validity


def tabulate_main_metrics(run: Run) -> pd.DataFrame:
    """Return a row for each target, or for each HTTP request. For those, `vus` is the users of all requests."""
    frame = request_stats.tabulate_by_request_name(run)
    if request_stats.is_api_load(run):
        return frame.assign(vus=next((block.vus for block in list_result_blocks(run) if block.vus), math.nan))
    return frame


def tabulate_results(run: Run) -> pd.DataFrame:
    """Tabulate all metrics of each target, or of each HTTP request in a list."""
    if request_stats.is_api_load(run) and run.has_table("scripts"):
        rows = pd.concat([tabulate_main_metrics(run), frames.headline(run).assign(workload="all requests")])
        if len(run.record.arm_backends) > 1:
            rows["workload"] += ", " + rows["arm"].map(arm_label)
        figures = rows.set_index("workload")[list(tables.FIGURES)].rename(columns=tables.FIGURES)
        texts = {label: values.map(format_number) for label, values in figures.items()}
        return FullTextFrame(pd.DataFrame(texts).rename_axis(None))
    frame = tables.headline(run, compact=True)
    frame = frame.loc[:, [not str(name).startswith("original") for name in frame]]
    return FullTextFrame(frame.rename_axis(columns="targets: all requests"))


def tabulate_audits(run: Run) -> pd.DataFrame:
    """Tabulate the stored audits, oldest first."""
    if (audits := run.audits()).empty:
        return NotebookOnlyPlaceholder(build_placeholder_table("audits", "none"))
    times = [f"{row.time:%d %b %H:%M:%S}{', leading' if row.leading else ''}" for row in iter_rows(audits)]
    return TextTable(pd.DataFrame({"result": audits["text"].to_numpy()}, index=times).rename_axis(columns="time, UTC"))


def tabulate_errors(run: Run) -> pd.DataFrame:
    """Tabulate the failed requests. For an API, the messages get the width of the table."""
    if not request_stats.is_api_load(run) or (failures := frames.errors(run)).empty:
        return tables.errors(run)
    counts = [f"{row.requests:,} × {row.sqlstate}" for row in iter_rows(failures)]
    if len(run.record.arm_backends) > 1:
        counts = [f"{arm_label(arm)}: {count}" for arm, count in zip(failures["arm"], counts, strict=True)]
    messages = [message.removeprefix(f"{API}: ") for message in failures["message"]]
    return TextTable(pd.DataFrame({"first response or error": messages}, index=counts).rename_axis(columns="requests"))


def tabulate_cluster_operations(run: Run) -> pd.DataFrame:
    """Tabulate the cluster operations, such as a kill or a promotion, that happened during the load."""
    if (faults := frames.faults(run)).empty:
        return NotebookOnlyPlaceholder(build_placeholder_table("operations", "none during the load"))
    return FullTextFrame(
        {"operation": faults["what"].to_numpy()},
        index=pd.Index(faults["second"].map(lambda second: format_number(second, 4)), name="second"),
    )
