"""What the pages say of managers is what their recorded trials say."""

from __future__ import annotations

from benchmarks import manager_tables
from labkit import ManagedFailover
from labkit._internal import paths

README, RESULTS, MANAGERS = (
    (paths.home() / name).read_text(encoding="utf-8") for name in ("README.md", "docs/results.md", "docs/managers.md")
)


def test_the_tables_are_those_of_the_trials() -> None:
    tables = manager_tables.tables()
    assert tables.pop("other faults") in MANAGERS
    for table in tables.values():
        assert table in RESULTS


def test_so_are_the_outages_of_a_killed_node_in_one_line() -> None:
    killed = manager_tables.trials().query("fault == 'node-killed' and mode != 'async'")
    killed = killed[killed["preset"].str.startswith("fastest")]
    assert set(killed.groupby(["manager", "preset"]).size()) == {5}
    for manager in ("repmgr", "pg_auto_failover", "Patroni"):
        seconds = killed.loc[killed["manager"] == manager.lower(), "writable_ms"] / 1e3
        for page in (README, RESULTS):
            assert f"{seconds.min():.0f}–{seconds.max():.0f} s with {manager}" in page.replace("**", "")


def test_so_is_what_stands_beside_them() -> None:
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
    # A crash is one moment; the exception is told.
    (slow,) = every[every["fatal"] & ~every["signalled_ms"].lt(1)].itertuples()
    assert (slow.manager, slow.lost) == ("labkit", 0)
    assert f"took {slow.signalled_ms:.1f} ms" in RESULTS


def test_a_fault_comes_at_any_moment_of_the_manager_s_cycle() -> None:
    p = ManagedFailover.build({"manager": "patroni", "presets": "default", "before_s": 2})
    assert {int(p.drawn(number, p.cells[0])[0]) for number in range(200)} == set(range(2, 12))
