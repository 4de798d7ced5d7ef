"""What is published about scans on replicas follows from the rounds in data/reference."""

from __future__ import annotations

import pandas as pd

from benchmarks.scan_tables import CAUSES, case, cases, tables
from labkit._internal import paths

RESULTS = (paths.home() / "docs" / "results.md").read_text(encoding="utf-8")


def test_the_tables_are_those_of_the_rounds() -> None:
    assert [table for table in tables(cases()) if table not in RESULTS or "not measured" in table] == []


def test_the_gap_is_quoted_as_measured_and_the_controls_show_none() -> None:
    every = cases()

    def of(*beginnings: str) -> pd.DataFrame:
        return pd.concat(case(every, each) for name, each in CAUSES.items() if name.startswith(beginnings))

    cheap, dear = (
        f"{found['ratio'].min():.1f} to {found['ratio'].max():.1f} times as long"
        for found in (of("frozen", "rows with"), of("no hint bits"))
    )
    assert RESULTS.count(f"{cheap} if rows are frozen or have hint bits, and {dear} if not") == 2
    assert (of("control")["low"] < 1).all()
    assert (of("control")["high"] > 1).all()
