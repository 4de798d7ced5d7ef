"""Print the scan tables behind docs/results.md from data/reference: `python -m benchmarks.scan_tables`.

`--keep` first copies the rounds that `benchmarks.scans` has recorded to data/reference.
"""

import math
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path

import click
import numpy as np
import pandas as pd

from generate.markdown import format_table
from labkit._internal import paths
from labkit.analysis.frames.row_helpers import filter_rows
from labkit.analysis.statistics import intervals

SEQUENTIAL = "Seq Scan"
SCANS = (SEQUENTIAL, "Bitmap Heap Scan", "Index Scan", "Index Only Scan")
WARM, COLD = "shared_buffers", "kernel"
"""The cache that holds the table's pages when a scan starts."""
FROZEN, NOT_FROZEN, MANY_COMMITS, FRESH, UNMARKED = "frozen", "not frozen", "many commits", "fresh", "unmarked"
"""The states of a table's pages. All but `UNMARKED` are all-visible, and only `FROZEN` is frozen. `FRESH` rows arrived
after the replica last wrote a page. `MANY_COMMITS` has one transaction per row, and the others one in total."""
NARROW_ROWS_PER_PAGE = 226
"""The number of rows of two integers that fit in a page."""
_FILE = "scans.csv"
_RESULT_COLUMNS = ("primary_ms", "other_ms", "ratio", "low", "high")
_DEFAULT_CASE = {
    "other": "replica",
    "cache": WARM,
    "scan": SEQUENTIAL,
    "rows_per_page": NARROW_ROWS_PER_PAGE,
    "pages": FROZEN,
}
CaseOverrides = Mapping[str, str | int]
"""The columns in which a case differs from `_DEFAULT_CASE`."""
CAUSES: dict[str, CaseOverrides] = {
    "frozen rows": {},
    "frozen rows, cold": {"cache": COLD},
    "rows with hint bits": {"pages": NOT_FROZEN},
    "no hint bits: new rows": {"pages": FRESH},
    "no hint bits: cold": {"pages": NOT_FROZEN, "cache": COLD},
    "no hint bits: cold, a commit for each row": {"pages": MANY_COMMITS, "cache": COLD},
    "control: no page all-visible": {"pages": UNMARKED},
    "control: the replica, promoted": {"other": "promoted", "pages": NOT_FROZEN},
}


def evidence_csv_path() -> Path:
    return paths.data_folder() / "evidence" / _FILE


def read_cases(file: Path | None = None) -> pd.DataFrame:
    """Read one row per case, with the geometric mean times in ms, their `ratio`, and its CI from `low` to `high`."""
    rounds = pd.read_csv(file or paths.reference_data_folder() / _FILE, dtype={"version": str})
    results = []
    for time_lists in rounds[["primary_ms", "other_ms"]].to_numpy():
        primary_ms, other_ms = (np.array(times.split(), dtype=float) for times in time_lists)
        means = (intervals.geometric_mean_with_interval(times)[0] for times in (primary_ms, other_ms))
        results.append([float(value) for value in (*means, *intervals.paired_ratio(primary_ms, other_ms))])
    return rounds.assign(**dict(zip(_RESULT_COLUMNS, np.array(results).T, strict=True)))


def select_case(all_cases: pd.DataFrame, overrides: CaseOverrides) -> pd.DataFrame:
    """Return the rows of one case, one per PostgreSQL version."""
    return filter_rows(all_cases, **{**_DEFAULT_CASE, **overrides})


def _format_scan_table(
    all_cases: pd.DataFrame, label_columns: Sequence[str], rows: Mapping[str, CaseOverrides], *, times: bool = False
) -> str:
    versions = [f"PostgreSQL {version}" for version in all_cases["version"].unique()]
    body = []
    for name, overrides in rows.items():
        cells = dict.fromkeys(all_cases["version"].unique(), "not measured")
        results = select_case(all_cases, overrides)[["version", *_RESULT_COLUMNS]]
        for version, primary_ms, other_ms, ratio, low, high in results.to_numpy():
            cell = f"{ratio:.2f} ({math.floor(100 * low) / 100:.2f} … {math.ceil(100 * high) / 100:.2f})"
            cells[version] = f"{primary_ms:.1f} → {other_ms:.1f} ms, {cell}" if times else cell
        body.append([name, *cells.values()])
    return format_table([*label_columns, *versions], body)


def format_scan_tables(all_cases: pd.DataFrame) -> list[str]:
    """Format three tables: the causes of slower sequential scans, other scan types, and wider rows."""
    states: dict[str, CaseOverrides] = {"frozen": {}, "frozen, cold": {"cache": COLD}, "new": {"pages": FRESH}}
    scan_types = {f"{scan} | {name}": {"scan": scan, **state} for scan in SCANS[1:] for name, state in states.items()}
    widths: dict[str, CaseOverrides] = {
        f"{rows} | {name}": {"rows_per_page": rows, "cache": cache}
        for rows in all_cases["rows_per_page"].unique()[1:]
        for name, cache in (("frozen", WARM), ("frozen, cold", COLD))
    }
    return [
        _format_scan_table(all_cases, ["sequential scan"], CAUSES, times=True),
        _format_scan_table(all_cases, ["scan", "rows"], scan_types),
        _format_scan_table(all_cases, ["rows per page", "rows"], widths),
    ]


@click.command()
@click.option("--keep", is_flag=True, help="First copy the rounds in data/evidence to data/reference.")
def main(keep: bool) -> None:
    """Print the tables as Markdown."""
    if keep and not evidence_csv_path().exists():
        raise click.ClickException("record them first: python -m benchmarks.evidence scans")
    if keep:
        shutil.copyfile(evidence_csv_path(), paths.reference_data_folder() / _FILE)
    click.echo("\n\n".join(format_scan_tables(read_cases())))


if __name__ == "__main__":
    main()
