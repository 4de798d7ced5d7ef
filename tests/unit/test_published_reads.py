"""The published figures on reads match the rounds in data/reference."""

from __future__ import annotations

import re
from collections.abc import Callable

import pandas as pd
import pytest

from benchmarks.read_tables import TABLES, ratio, rounds
from labkit._internal import paths
from labkit._internal.names import PRIMARY_ONLY, REPLICAS, direct_arm_name, multiprocess_arm_name
from labkit.analysis.formatting import format_small_percent
from labkit.experiments.read_consistency import wait_for_lsn_results

README, RESULTS = (
    " ".join((paths.project_folder() / name).read_text(encoding="utf-8").split())
    for name in ("README.md", "docs/results.md")
)


@pytest.mark.parametrize("table", TABLES)
def test_published_read_table_matches_the_reference_rounds(table: Callable[[], str]) -> None:
    assert table() in (paths.project_folder() / "docs" / "results.md").read_text(encoding="utf-8")


@pytest.mark.parametrize(
    ("step", "words", "page"),
    [
        ("async", "{} of first reads missed the write**, with asynchronous", README),
        ("on", "in {} of the reads", RESULTS),
        ("async", "{} with asynchronous", RESULTS),
        ("off", "{} with `synchronous_commit=off`", RESULTS),
    ],
    ids=["readme", "on", "async", "off"],
)
def test_published_stale_read_rates_match_the_rounds_of_each_commit_mode(step: str, words: str, page: str) -> None:
    missed, reads = rounds(f"own-writes-{step}", policy="round-robin")[["first_missed", "first_reads"]].sum()
    assert words.format(format_small_percent(missed / reads)) in page


def test_replicas_improve_throughput_significantly_only_with_extra_cpu() -> None:
    runs = pd.read_csv(paths.reference_data_folder() / "make_report_runs.csv")
    assert (runs["quota_change"] > runs["quota_half_width"]).all()
    assert all(f"{1 + runs['quota_change'].median():.1f} times as many" in page for page in (README, RESULTS))
    assert (runs["get_user_change"] < runs["get_user_half_width"]).all()


def test_published_balancer_summary_matches_the_table_and_trials() -> None:
    """The rounds behind the throughput figures are not kept, so the table is their only source."""
    fewer = [int(each) for each in re.findall(r"\| `(?:haproxy|envoy|pgbouncer)-\w+` \| \d+ \| −(\d+) %", RESULTS)]
    assert all(f"{min(fewer)} to {max(fewer)} % fewer reads" in page for page in (README, RESULTS))
    killed = pd.read_csv(paths.reference_data_folder() / "routing_trials.csv.gz").query("trouble == 'killed'")
    errors = killed.groupby("route")["errors"].mean()
    pooled = errors.filter(regex="libpq|haproxy|pgbouncer")
    assert f"at most {pooled.max():.0f} reads failed" in RESULTS
    assert f"{errors['round-robin']:.0f} with `round-robin`" in RESULTS


def test_published_write_then_read_latency_matches_the_reference_rounds() -> None:
    waited, direct_ms = (
        wait_for_lsn_results.estimate_with_interval(
            wait_for_lsn_results.load_recorded_blocks(wait_for_lsn_results.FEW_SESSIONS, 0), policy, "write_read_p50_ms"
        )[0]
        for policy in ("wait-for-lsn", PRIMARY_ONLY)
    )
    assert f"**{waited:.1f} ms** for a write and its read" in README
    assert f"A write and its read took {waited:.1f} ms" in RESULTS
    assert all(f"{direct_ms:.2f} ms on the primary" in page for page in (README, RESULTS))


def test_published_envoy_and_haproxy_comparison_matches_the_trials() -> None:
    trials = pd.read_csv(paths.reference_data_folder() / "envoy_trials.csv")
    assert not trials["disturbed"].any()
    assert set(trials.groupby(["trouble", "route"]).size()) == {30}
    bad_s = trials.groupby(["trouble", "route"])["bad_s"].mean()
    for troubles in (["killed"], ["paused"], *([each, f"{each}-writes"] for each in ("failover", "patroni-failover"))):
        cells = [
            ", ".join(f"{bad_s[trouble, f'{balancer}-leastconn']:.2f} s" for trouble in troubles)
            for balancer in ("haproxy", "envoy")
        ]
        assert f"| {' | '.join(cells)} |" in RESULTS


def test_published_service_figures_match_the_reference_rounds() -> None:
    loads = [blocks for step in ("service-processes", "service-hits") for _, blocks in rounds(step).groupby("workload")]
    _, misses, hits = (
        100 * (ratio(blocks, multiprocess_arm_name(PRIMARY_ONLY), PRIMARY_ONLY)[0] - 1) for blocks in loads
    )
    assert f"{misses:.0f} to {hits:.0f} % more searches" in RESULTS
    past = [ratio(blocks, direct_arm_name(PRIMARY_ONLY), PRIMARY_ONLY)[0] for blocks in loads]
    assert f"{min(past):.1f} to {max(past):.1f} times" in RESULTS
    for pair in ((REPLICAS, PRIMARY_ONLY), (multiprocess_arm_name(REPLICAS), multiprocess_arm_name(PRIMARY_ONLY))):
        assert all(ratio(blocks, *pair)[1] < 1 for blocks in loads), "no significant gain from replicas"
