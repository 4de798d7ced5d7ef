"""The published figures on repeated primary kills match their trials in data/reference."""

from __future__ import annotations

import re

import pandas as pd

from labkit._internal import paths
from labkit.analysis.statistics.intervals import proportion_interval

README = (paths.project_folder() / "README.md").read_text(encoding="utf-8")
KILLS = {
    "20261226T123304Z-bfb4b9": "",
    "20261225T190339Z-d4942e": ", in both orders",
    "20261221T114825Z-ca98a3": ", earlier run",
}
"""Run ids and their labels in docs/results.md. The runs are too large to keep; data/reference has every trial."""


def test_published_statistics_on_killed_primaries_match_the_reference_trials() -> None:
    rows = pd.read_csv(paths.reference_data_folder() / "failover_trials.csv.gz").query("run in @KILLS")
    results = (paths.project_folder() / "docs" / "results.md").read_text(encoding="utf-8")
    assert set(rows["level"] + " " + rows["fault"]) == {"on kill"}
    for (run, mode), kills in rows.groupby(["run", "mode"]):
        lost, times = kills["lost"], kills["rto_ms"]
        losing, acknowledged = int((lost > 0).sum()), (kills["kept"] + lost).sum()
        low, high = proportion_interval(losing, len(kills))
        assert (
            f"| {mode}, `on`{KILLS[run]} | {len(kills):,} | {losing} | {100 * low:.2g} … {100 * high:.2g} % "
            f"| {lost.max()} | {acknowledged:,} | {times.median():.0f}, {times.max():.0f} ms |"
        ) in results
        if mode == "async":
            late = ((lost > 0) & (lost == kills["lost_late"])).sum()
            assert f"{late} of the {losing} " in results
            if KILLS[run]:
                assert f"{losing} of {len(kills)} kills lost rows, {lost.max()} at most; {late} of these" in results
                for order, half in (("the WAL senders first", lost[::2]), ("them last", lost[1::2])):
                    assert re.search(f"{(half > 0).sum()} of {len(half)} (kills lost rows )?with {order}", results)
        elif not KILLS[run]:
            assert f"[{times.median():.0f} ms](docs/failover.md" in README
        else:
            assert f"{acknowledged:,} acknowledged rows, none lost" in results
            assert not losing
            assert all(f"Nothing in {len(kills):,} kills" in page for page in (README, results))


def test_async_failover_to_lagging_replicas_lost_thousands_of_rows_in_every_trial() -> None:
    rows = pd.read_csv(paths.reference_data_folder() / "failover_trials.csv.gz").query("mode == 'async'")
    assert rows.loc[rows["fault"] == "kill-all-behind", "lost"].min() >= 2000
    assert "thousands once the replicas are" in README
