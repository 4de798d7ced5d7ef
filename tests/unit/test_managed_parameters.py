"""What managed-failover can be asked for, and what is left out by name."""

from __future__ import annotations

import re
from typing import Any

import pytest

from labkit.errors import BadInput
from labkit.experiments.managed_failover import drive
from labkit.experiments.managed_failover.parameters import ManagedFailover


def build(**values: Any) -> ManagedFailover:
    return ManagedFailover.build(values)


def refused(**values: Any) -> list[str]:
    with pytest.raises(BadInput) as error:
        build(**values)
    return error.value.problems


def test_every_manager_is_tried_with_the_presets_modes_and_faults_that_it_has() -> None:
    p = build(
        manager="patroni,repmgr,pg_auto_failover",
        presets="fastest,pigsty-fast",
        modes="FIRST 1,ANY 1",
        faults="node-killed,store-gone",
    )
    tried = {(cell.manager, cell.preset, str(cell.replication), str(cell.fault)) for cell in p.cells}
    assert ("patroni", "pigsty-fast", "FIRST 1", "store-gone") in tried
    assert len([cell for cell in tried if cell[0] == "patroni"]) == 2 * 2 * 2
    assert {cell for cell in tried if cell[0] == "repmgr"} == {
        ("repmgr", "fastest", mode, "node-killed") for mode in ("FIRST 1", "ANY 1")
    }
    assert {cell for cell in tried if cell[0] == "pg_auto_failover"} == {
        ("pg_auto_failover", "fastest", "ANY 1", fault) for fault in ("node-killed", "store-gone")
    }
    assert [each.what for each in p.left_out] == [
        "repmgr pigsty-fast",
        "store-gone of repmgr",
        "pg_auto_failover pigsty-fast",
        "pg_auto_failover FIRST 1",
    ]


def test_repmgr_is_tried_with_and_without_its_fence_and_the_others_lack_nothing() -> None:
    p = build(manager="patroni,repmgr", presets="fastest,fastest-fenced")
    assert [preset for _, preset in sorted({cell.arm for cell in p.cells})] == ["fastest", "fastest", "fastest-fenced"]
    assert p.left_out == []
    assert len(build(manager="patroni,repmgr", presets="fastest-fenced").left_out) == 1


def test_trials_of_one_cluster_follow_each_other() -> None:
    arms = [cell.arm for cell in build(presets="default,fastest").cells]
    assert arms == sorted(arms, key=arms.index)


def test_everything_wrong_is_told_at_once() -> None:
    found = refused(manager="repmgr,zookeeper", presets="quick", faults="node-dead,slow-link-3s", trials=0)
    assert [each.split(":")[0] for each in found] == ["manager", "presets", "faults", "faults", "trials"]
    assert "in ms" in found[3]
    combined = refused(manager="repmgr", presets="pigsty-fast", provider="docker", stores=2, modes="ANY 2", replicas=1)
    assert [each.split(":")[0] for each in combined] == ["provider", "stores", "presets", "modes"]


def test_nothing_left_to_try_is_an_error_with_the_reason() -> None:
    (problem,) = refused(manager="repmgr", faults="store-gone")
    assert re.search("^store-gone of repmgr: .*database", problem)


def test_servers_of_others_are_watched_alone_and_longer() -> None:
    assert build(manager="external", provider="attach").watched_s > build().watched_s
    assert build(manager="external", provider="attach", watch_s=7).watched_s == 7
    combined, provider = refused(manager="external,repmgr")
    assert re.search("^manager: external .*alone", combined)
    assert re.search("^manager: external .*provider attach", provider)


def test_a_run_notes_what_is_promised_of_an_outage_and_of_each_phase() -> None:
    """Patroni's documentation says when it begins a failover from a dead node, and not how long that takes."""
    told = drive._describe_manager("patroni", "fastest", "4.1.5")
    assert told.promises == {"postgres-killed": (0, 1)}
    assert told.phases == {"node-killed": {"detected": (19, 20)}}
