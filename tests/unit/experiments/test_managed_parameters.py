"""The parameters of managed-failover, and the unsupported combinations that it skips by name."""

import re
from typing import Any

import pytest

from labkit.errors import BadInput
from labkit.experiments.managed_failover import runner
from labkit.experiments.managed_failover.parameters import ManagedFailover


def build(**values: Any) -> ManagedFailover:
    return ManagedFailover.build(values)


def refused(**values: Any) -> list[str]:
    with pytest.raises(BadInput) as error:
        build(**values)
    return error.value.problems


def test_each_manager_gets_only_the_presets_modes_and_faults_it_supports() -> None:
    p = build(
        manager="patroni,repmgr,pg_auto_failover",
        presets="fastest,pigsty-fast",
        modes="FIRST 1,ANY 1",
        faults="node-killed,store-gone",
    )
    tried = {(cell.manager, cell.preset, str(cell.replication), str(cell.fault)) for cell in p.combinations}
    assert ("patroni", "pigsty-fast", "FIRST 1", "store-gone") in tried
    assert len([cell for cell in tried if cell[0] == "patroni"]) == 2 * 2 * 2
    assert {cell for cell in tried if cell[0] == "repmgr"} == {
        ("repmgr", "fastest", mode, "node-killed") for mode in ("FIRST 1", "ANY 1")
    }
    assert {cell for cell in tried if cell[0] == "pg_auto_failover"} == {
        ("pg_auto_failover", "fastest", "ANY 1", fault) for fault in ("node-killed", "store-gone")
    }
    assert [each.what for each in p.skipped_cases] == [
        "repmgr pigsty-fast",
        "store-gone of repmgr",
        "pg_auto_failover pigsty-fast",
        "pg_auto_failover FIRST 1",
    ]


def test_preset_with_fencing_applies_to_repmgr_without_skipping_other_managers() -> None:
    p = build(manager="patroni,repmgr", presets="fastest,fastest-fenced")
    assert [preset for _, preset in sorted({cell.arm for cell in p.combinations})] == [
        "fastest",
        "fastest",
        "fastest-fenced",
    ]
    assert p.skipped_cases == []
    assert len(build(manager="patroni,repmgr", presets="fastest-fenced").skipped_cases) == 1


def test_trials_of_one_arm_are_consecutive() -> None:
    arms = [cell.arm for cell in build(presets="default,fastest").combinations]
    assert arms == sorted(arms, key=arms.index)


def test_all_invalid_parameters_are_reported_at_once() -> None:
    found = refused(manager="repmgr,zookeeper", presets="quick", faults="node-dead,slow-link-3s", trials=0)
    assert [each.split(":")[0] for each in found] == ["manager", "presets", "faults", "faults", "trials"]
    assert "in ms" in found[3]
    combined = refused(manager="repmgr", presets="pigsty-fast", provider="docker", stores=2, modes="ANY 2", replicas=1)
    assert [each.split(":")[0] for each in combined] == ["provider", "stores", "presets", "modes"]


def test_parameters_that_leave_no_supported_trial_are_refused_with_the_reason() -> None:
    (problem,) = refused(manager="repmgr", faults="store-gone")
    assert re.search("^store-gone of repmgr: .*database", problem)


def test_external_manager_needs_attached_servers_excludes_other_managers_and_is_watched_longer() -> None:
    assert build(manager="external", provider="attach").effective_watch_s > build().effective_watch_s
    assert build(manager="external", provider="attach", watch_s=7).effective_watch_s == 7
    combined, provider = refused(manager="external,repmgr")
    assert re.search("^manager: external .*alone", combined)
    assert re.search("^manager: external .*provider attach", provider)


def test_manager_description_records_documented_outage_and_phase_times() -> None:
    """Patroni's documentation says when it begins a failover from a dead node, and not how long that takes."""
    description = runner._describe_manager("patroni", "fastest", "4.1.5")
    assert description.promises == {"postgres-killed": (0, 1)}
    assert description.phases == {"node-killed": {"detected": (19, 20)}}
