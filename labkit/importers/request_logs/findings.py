"""The report tables of an imported run: the read-load tables, without columns that the source did not record."""

import pandas as pd

from labkit._internal.full_text_frame import FullTextFrame
from labkit._internal.number_formatting import format_number
from labkit.analysis import frames
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.report import tables
from labkit.analysis.statistics import compare
from labkit.results.schema import ImportedBlock
from labkit.results.store import Run

tabulate_differences = compare.arms
find_validity_problems = frames.validity


def list_imported_blocks(run: Run) -> list[ImportedBlock]:
    """Return the run's blocks, ordered by variant, workload and round."""
    return run._blocks_of(ImportedBlock)


def list_unpaired_variants(run: Run) -> list[str]:
    """List the variants that are compared with the baseline without pairing their rounds."""
    blocks = list_imported_blocks(run)
    workloads = {block.workload for block in blocks if block.arm == blocks[0].arm}
    return list(dict.fromkeys(block.arm for block in blocks if block.unpaired and block.workload in workloads))


def tabulate_main_metrics(run: Run) -> pd.DataFrame:
    """Return the run's main results per workload and arm, without the metrics that the imported log lacks."""
    frame = frames.headline(run).drop(columns=_list_unrecorded_columns(run))
    return frame.drop(columns=[name for name in frame if name not in tables.FIGURES and frame[name].isna().all()])


def tabulate_results(run: Run) -> pd.DataFrame:
    """Tabulate all metrics of each compared variant, and the differences between the variants."""
    frame = tables.headline(run, compact=True)
    frame = frame.loc[:, [not str(name).startswith("original") for name in frame]]
    frame = frame.drop(index=_list_unrecorded_columns(run), level=1, errors="ignore")
    if list_unpaired_variants(run):
        frame = frame.rename(columns={"paired difference": "unpaired difference"})
    if _has_ranges(run):
        frame = frame.rename(columns=lambda name: name.replace("95 % interval", "95 % interval or range"))
    return FullTextFrame(frame.rename_axis(columns="sides: all requests"))


def _has_ranges(run: Run) -> bool:
    """Return whether the limits of any difference are the range of the logs' segments."""
    return any(
        compare.compare_arm_pair(run, row.workload, row.arm, row.against)[row.metric].is_range
        for row in iter_rows(compare.arms(run))
    )


def _list_unrecorded_columns(run: Run) -> list[str]:
    return [] if all(block.errors_recorded for block in list_imported_blocks(run)) else ["errors", "dropped"]


def tabulate_rounds(run: Run) -> pd.DataFrame:
    """Tabulate each round's metrics and source files."""
    frame = frames.rounds(run).assign(number=lambda rows: rows["round"] + 1)
    unrecorded = _list_unrecorded_columns(run)
    shown = [name for name in ("requests_per_s", "mean_ms", "p50_ms", "p99_ms", "errors") if name not in unrecorded]
    columns = {"seconds": frame["measured_s"].map(format_number), **tables.figures(frame, *shown)}
    if any(block.files for block in list_imported_blocks(run)):
        columns["files"] = pd.Series([", ".join(block.files) for block in list_imported_blocks(run)])
    return FullTextFrame(tables.by_arm(frame, columns, "number"))
