"""The tables on scans in docs/results.md, from the rounds in data/reference: `python -m benchmarks.scan_tables`.

`--keep` first copies the rounds that `benchmarks.scans` has recorded to data/reference.
"""

from __future__ import annotations

import math
import shutil
from collections.abc import Mapping
from pathlib import Path

import click
import numpy as np
import pandas as pd

from labkit._internal import paths
from labkit.analysis.frames.row_helpers import filter_rows
from labkit.analysis.statistics import intervals

SEQUENTIAL = "Seq Scan"
SCANS = (SEQUENTIAL, "Bitmap Heap Scan", "Index Scan", "Index Only Scan")
WARM, COLD = "shared_buffers", "kernel"
"""Where the pages were when an execution began."""
FROZEN, NOT_FROZEN, MANY, FRESH, UNMARKED = "frozen", "not frozen", "many commits", "fresh", "unmarked"
"""All but the last are all-visible, and only the first are frozen. The replica has written no page since fresh rows
came. Of `MANY` each row has a transaction of its own; else one transaction made all."""
NARROW = 226
"""Rows of two integers that fit a page."""
_FILE = "scans.csv"
_FIGURES = ("primary_ms", "other_ms", "ratio", "low", "high")
_USUAL = {"other": "replica", "cache": WARM, "scan": SEQUENTIAL, "rows_per_page": NARROW, "pages": FROZEN}
Differences = Mapping[str, str | int]
"""From the usual case."""
CAUSES: dict[str, Differences] = {
    "frozen rows": {},
    "frozen rows, cold": {"cache": COLD},
    "rows with hint bits": {"pages": NOT_FROZEN},
    "no hint bits: new rows": {"pages": FRESH},
    "no hint bits: cold": {"pages": NOT_FROZEN, "cache": COLD},
    "no hint bits: cold, a commit for each row": {"pages": MANY, "cache": COLD},
    "control: no page all-visible": {"pages": UNMARKED},
    "control: the replica, promoted": {"other": "promoted", "pages": NOT_FROZEN},
}


def recorded() -> Path:
    return paths.data_folder() / "evidence" / _FILE


def cases(file: Path | None = None) -> pd.DataFrame:
    """A row for each case: its typical times in ms, and their `ratio` from `low` to `high`."""
    found = pd.read_csv(file or paths.reference_data_folder() / _FILE, dtype={"version": str})
    figures = []
    for sides in found[["primary_ms", "other_ms"]].to_numpy():
        first, second = (np.array(side.split(), dtype=float) for side in sides)
        typical = (intervals.geometric_mean(side)[0] for side in (first, second))
        figures.append([float(each) for each in (*typical, *intervals.paired_ratio(first, second))])
    return found.assign(**dict(zip(_FIGURES, np.array(figures).T, strict=True)))


def case(every: pd.DataFrame, differences: Differences) -> pd.DataFrame:
    """Its row of each version."""
    return filter_rows(every, **{**_USUAL, **differences})


def _table(every: pd.DataFrame, head: str, rows: Mapping[str, Differences], *, times: bool = False) -> str:
    versions = [f"PostgreSQL {version}" for version in every["version"].unique()]
    lines = [f"| {head} | {' | '.join(versions)} |", "|---" * (len(versions) + head.count("|") + 1) + "|"]
    for name, differences in rows.items():
        cells = dict.fromkeys(every["version"].unique(), "not measured")
        for version, first, second, ratio, low, high in case(every, differences)[["version", *_FIGURES]].to_numpy():
            cell = f"{ratio:.2f} ({math.floor(100 * low) / 100:.2f} … {math.ceil(100 * high) / 100:.2f})"
            cells[version] = f"{first:.1f} → {second:.1f} ms, {cell}" if times else cell
        lines.append(f"| {name} | {' | '.join(cells.values())} |")
    return "\n".join(lines)


def tables(every: pd.DataFrame) -> list[str]:
    """The causes, the other kinds of scans, and wider rows."""
    states: dict[str, Differences] = {"frozen": {}, "frozen, cold": {"cache": COLD}, "new": {"pages": FRESH}}
    kinds = {f"{scan} | {name}": {"scan": scan, **state} for scan in SCANS[1:] for name, state in states.items()}
    widths: dict[str, Differences] = {
        f"{rows} | {name}": {"rows_per_page": rows, "cache": cache}
        for rows in every["rows_per_page"].unique()[1:]
        for name, cache in (("frozen", WARM), ("frozen, cold", COLD))
    }
    return [
        _table(every, "sequential scan", CAUSES, times=True),
        _table(every, "scan | rows", kinds),
        _table(every, "rows per page | rows", widths),
    ]


@click.command()
@click.option("--keep", is_flag=True, help="First copy the rounds in data/evidence to data/reference.")
def main(keep: bool) -> None:
    """Print the tables as Markdown."""
    if keep and not recorded().exists():
        raise click.ClickException("record them first: python -m benchmarks.evidence scans")
    if keep:
        shutil.copyfile(recorded(), paths.reference_data_folder() / _FILE)
    click.echo("\n\n".join(tables(cases())))


if __name__ == "__main__":
    main()
