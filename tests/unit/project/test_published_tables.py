"""The figures in docs/results.md and the README match the measurements in data/reference."""

import re

import pandas as pd
import pytest

from benchmarks import result_tables, scan_tables
from benchmarks.result_tables import read_reference_csv
from labkit._internal import paths

README, RESULTS, EXAMPLE_REPORT = (
    (paths.project_folder() / name).read_text(encoding="utf-8")
    for name in ("README.md", "docs/results.md", "docs/example_report/README.md")
)

QUOTED_ROWS = {
    result_tables.service_table: ("without the service", "with two replicas"),
    result_tables.wait_for_lsn_table: ("`remote-apply`", "`wait-for-lsn`", "`token-wait`"),
}
"""The tables that the page does not show, and the rows whose first figure it quotes."""


@pytest.mark.parametrize("table", [table for table in result_tables.TABLES if table not in QUOTED_ROWS])
def test_published_table_matches_the_reference_data(table):
    assert table() in RESULTS


@pytest.mark.parametrize("table", QUOTED_ROWS)
def test_quoted_figures_match_the_reference_data(table):
    first_figures = dict(re.findall(r"(?m)^\| (.*?) \| (.*?) \|", table()))  # | label | first figure | …
    assert [row for row in QUOTED_ROWS[table] if first_figures[row] not in RESULTS] == []


def test_published_scan_findings_match_the_reference_data():
    cases = scan_tables.read_cases()
    causes_table = scan_tables.format_scan_tables(cases)[0]
    assert all(f"| {cause} |" in causes_table for cause in scan_tables.CAUSES)
    assert "not measured" not in causes_table
    assert all(version in RESULTS for version in cases["version"])

    def select(prefix):
        return pd.concat(
            scan_tables.select_case(cases, each) for name, each in scan_tables.CAUSES.items() if name.startswith(prefix)
        )

    without_hints, controls = select("no hint bits")["ratio"], select("control")["ratio"]
    assert f"{without_hints.min():.1f} to {without_hints.max():.1f} times as long" in RESULTS
    with_hints = select(("frozen rows", "rows with hint bits"))["ratio"]
    assert f"{with_hints.min():.2f} to {with_hints.max():.2f} times as long" in RESULTS
    assert controls.between(0.95, 1.05).all()


def test_readme_gain_from_replicas_matches_the_reference_data_and_its_chart():
    (change,) = read_reference_csv("report-comparisons", workload="get-user, 0.25 CPU each", metric="requests_per_s")[
        "relative"
    ]
    (charted,) = re.findall(r"get-user rose from .*?: ([\d.]+) times as many", EXAMPLE_REPORT)
    assert [1 + change, float(charted)] == pytest.approx([2, 2], abs=0.2)
    assert f"{1 + change:.2f} times as many reads" in RESULTS
    (row,) = (line for line in README.splitlines() if "about twice as many reads" in line)
    assert "(docs/example_report/README.md#step-3-again-with-a-cpu-quota)" in row


def test_published_loss_and_outage_match_the_reference_data():
    synchronous, asynchronous = (read_reference_csv("kills-trials", mode=mode) for mode in ("ANY 1", "async"))
    assert not synchronous["lost"].any()
    assert f"none of {len(synchronous)} kills lost a row" in README
    assert f"{(asynchronous['lost'] > 0).sum()} of {len(asynchronous)} did" in README
    outages = synchronous["rto_ms"]
    assert f"was {outages.median():.0f} ms, and the longest was {outages.max():.0f} ms" in RESULTS


def test_readme_stale_read_rate_matches_the_reference_data():
    missed, reads = read_reference_csv("own-writes-async-blocks", policy="round-robin")[
        ["first_missed", "first_reads"]
    ].sum()
    assert f"{100 * missed / reads:.1f} % of the reads" in README


@pytest.mark.parametrize("manager", ["repmgr", "pg_auto_failover", "Patroni"])
def test_readme_outage_of_each_manager_matches_the_reference_data(manager):
    trials = read_reference_csv(
        "managers-trials", manager=manager.lower(), preset="fastest", fault="node-killed", mode="ANY 1"
    )
    seconds = trials["writable_ms"] / 1e3
    assert f"{seconds.min():.0f}–{seconds.max():.0f} s with {manager}" in README
