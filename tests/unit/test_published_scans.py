"""The published figures on scans on replicas match the rounds in data/reference."""

from __future__ import annotations

import pandas as pd

from benchmarks.scan_tables import CAUSES, case, cases, tables
from labkit._internal import paths

RESULTS = (paths.project_folder() / "docs" / "results.md").read_text(encoding="utf-8")


def test_published_scan_tables_match_the_reference_rounds() -> None:
    assert [table for table in tables(cases()) if table not in RESULTS or "not measured" in table] == []


def test_published_scan_slowdown_matches_the_rounds_and_controls_show_none() -> None:
    every = cases()

    def of(*beginnings: str) -> pd.DataFrame:
        return pd.concat(case(every, each) for name, each in CAUSES.items() if name.startswith(beginnings))

    cheap, expensive = (
        f"{found['ratio'].min():.1f} to {found['ratio'].max():.1f} times as long"
        for found in (of("frozen", "rows with"), of("no hint bits"))
    )
    assert RESULTS.count(f"{cheap} if rows are frozen or have hint bits, and {expensive} if not") == 2
    assert (of("control")["low"] < 1).all()
    assert (of("control")["high"] > 1).all()
