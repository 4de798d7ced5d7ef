"""The tables on scans in docs/results.md, from the rounds in data/reference: `python -m benchmarks.scan_tables`.

With `--keep` the rounds that `benchmarks.scans` has recorded take the place of those in data/reference first.
"""

from __future__ import annotations

import math
import shutil
from collections.abc import Mapping
from pathlib import Path

import click
import numpy as np
import pandas as pd

from labkit import paths
from labkit.analysis.frames.rows import matching
from labkit.analysis.statistics import intervals

SEQUENTIAL = "Seq Scan"
SCANS = (SEQUENTIAL, "Bitmap Heap Scan", "Index Scan", "Index Only Scan")
WARM, KERNEL, DISK = "shared_buffers", "kernel", "disk"
"""Where the pages were when an execution began."""
FROZEN, NOT_FROZEN, FRESH, UNMARKED = "frozen", "not frozen", "fresh", "unmarked"
"""All but the last are all-visible. Fresh rows are not frozen, and the replica has written no page since they came."""
NARROW = 226
"""Rows of two integers that fit a page."""
_FILE = "scans.csv"
_FIGURES = ("primary_ms", "other_ms", "ratio", "low", "high")
_USUAL = {"other": "replica", "cache": WARM, "scan": SEQUENTIAL, "rows_per_page": NARROW, "pages": FROZEN}
CACHES = {WARM: "warm", KERNEL: "from the kernel", DISK: "from disk"}
Differences = Mapping[str, str | int]
"""From the usual case."""


def recorded() -> Path:
    return paths.data() / "evidence" / _FILE


def cases(file: Path | None = None) -> pd.DataFrame:
    """A row for each case: its typical times in ms, and their `ratio` from `low` to `high`."""
    found = pd.read_csv(file or paths.reference() / _FILE, dtype={"version": str})
    figures = []
    for sides in found[["primary_ms", "other_ms"]].to_numpy():
        first, second = (np.array(side.split(), dtype=float) for side in sides)
        typical = (intervals.geometric_mean(side)[0] for side in (first, second))
        figures.append([float(each) for each in (*typical, *intervals.ratio_of_pairs(first, second))])
    return found.assign(**dict(zip(_FIGURES, np.array(figures).T, strict=True)))


def case(every: pd.DataFrame, differences: Differences) -> pd.DataFrame:
    """Its row of each version."""
    return matching(every, **{**_USUAL, **differences})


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
    """The cause, the kinds of scans, the widths of rows, and rows that are not frozen."""
    proof: dict[str, Differences] = {
        "replica, new rows without hint bits": {"pages": FRESH},
        "replica, after a restartpoint": {"pages": NOT_FROZEN},
        "replica, frozen rows": {},
        "control: replica, no page all-visible": {"pages": UNMARKED},
        "control: the same replica, promoted": {"other": "promoted", "pages": NOT_FROZEN},
    }
    kinds = {f"{scan} | {CACHES[cache]}": {"scan": scan, "cache": cache} for scan in SCANS for cache in CACHES}
    widths: dict[str, Differences] = {
        f"{rows} | {CACHES[cache]}": {"rows_per_page": rows, "cache": cache}
        for rows in every["rows_per_page"].unique()[1:]
        for cache in CACHES
    }
    hints = {CACHES[cache]: {"pages": NOT_FROZEN, "cache": cache} for cache in (KERNEL, DISK)}
    return [
        _table(every, "primary → second server", proof, times=True),
        _table(every, "scan | pages", kinds),
        _table(every, "rows per page | pages", widths),
        _table(every, "rows not frozen", hints),
    ]


@click.command()
@click.option("--keep", is_flag=True, help="First copy the rounds in data/evidence to data/reference.")
def main(keep: bool) -> None:
    """Print the tables as Markdown."""
    if keep and not recorded().exists():
        raise click.ClickException("record them first: python -m benchmarks.evidence scans")
    if keep:
        shutil.copyfile(recorded(), paths.reference() / _FILE)
    click.echo("\n\n".join(tables(cases())))


if __name__ == "__main__":
    main()
