"""The published figures on failover managers match their recorded trials."""

from __future__ import annotations

from benchmarks import manager_tables
from labkit import ManagedFailover
from labkit._internal import paths

README, RESULTS, MANAGERS = (
    (paths.project_folder() / name).read_text(encoding="utf-8")
    for name in ("README.md", "docs/results.md", "docs/managers.md")
)


def test_published_manager_tables_match_the_recorded_trials() -> None:
    tables = manager_tables.tables()
    assert tables.pop("other faults") in MANAGERS
    for table in tables.values():
        assert table in RESULTS


def test_published_outage_ranges_for_a_killed_node_match_the_trials() -> None:
    killed = manager_tables.trials().query("fault == 'node-killed' and mode != 'async'")
    killed = killed[killed["preset"].str.startswith("fastest")]
    assert set(killed.groupby(["manager", "preset"]).size()) == {5}
    for manager in ("repmgr", "pg_auto_failover", "Patroni"):
        seconds = killed.loc[killed["manager"] == manager.lower(), "writable_ms"] / 1e3
        for page in (README, RESULTS):
            assert f"{seconds.min():.0f}–{seconds.max():.0f} s with {manager}" in page.replace("**", "")


def test_published_notes_on_the_manager_tables_match_the_trials() -> None:
    every = manager_tables.trials()
    assert "unknown" not in set(every["verdict"])
    fastest, default = (
        every[every["preset"].str.startswith("fastest") & every["fault"].isin(manager_tables._FAULTS)],
        every[every["preset"].str.startswith("default")],
    )
    for rows in (fastest, default):
        assert f"in {rows['disturbed'].sum()} of {len(rows)} " in RESULTS
    waited = fastest[fastest["mode"] != "async"]
    assert f"`timeout_s={waited['timeout_s'].max():g}`" in RESULTS
    assert waited.loc[waited["lost"] > 0, ["who", "fault"]].to_numpy().tolist() == [
        ["repmgr, no fence", "primary-cut-off"]
    ]
    assert every.loc[(every["mode"] == "async") & (every["fault"] == "primary-cut-off"), "lost"].all()
    # A simulated crash must be instantaneous; the results disclose the one exception.
    (slow,) = every[every["fatal"] & ~every["signalled_ms"].lt(1)].itertuples()
    assert (slow.manager, slow.lost) == ("labkit", 0)
    assert f"took {slow.signalled_ms:.1f} ms" in RESULTS


def test_fault_injection_times_spread_over_the_full_polling_cycle_of_the_manager() -> None:
    p = ManagedFailover.build({"manager": "patroni", "presets": "default", "before_s": 2})
    assert {int(p.drawn(number, p.cells[0])[0]) for number in range(200)} == set(range(2, 12))
