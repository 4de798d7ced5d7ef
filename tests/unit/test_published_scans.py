"""What is published about scans on replicas follows from the rounds in data/reference."""

from __future__ import annotations

from benchmarks.scan_tables import FRESH, NOT_FROZEN, UNMARKED, case, cases, tables
from labkit import paths

RESULTS = (paths.home() / "docs" / "results.md").read_text(encoding="utf-8")


def test_the_tables_are_those_of_the_rounds() -> None:
    assert [table for table in tables(cases()) if table not in RESULTS] == []


def test_the_gap_is_quoted_as_measured_and_the_controls_show_none() -> None:
    every = cases()
    for pages, rows in ((NOT_FROZEN, "vacuumed rows"), (FRESH, "new rows")):
        found = case(every, {"pages": pages})
        assert (found["low"] > 1).all()
        assert RESULTS.count(f"{found['ratio'].min():.1f} to {found['ratio'].max():.1f} times as long for {rows}") == 2
    for control in (case(every, {"pages": UNMARKED}), case(every, {"pages": NOT_FROZEN, "other": "promoted"})):
        assert len(control)
        assert control["ratio"].between(0.93, 1.07).all()
