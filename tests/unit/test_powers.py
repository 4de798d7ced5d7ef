"""What providers say of their nodes before they are loaded, held against the controls that they really have."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any, Literal, cast
from unittest.mock import MagicMock

import pytest

from labkit.clusters import capabilities
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.attach.provider import AttachedNode, AttachProvider
from labkit.clusters.providers.declarations import PROVIDER_DECLARATIONS, Owned, ProviderName, missing_capabilities
from labkit.clusters.providers.docker.container import ContainerServer
from labkit.clusters.providers.docker.provider import ComposeProvider
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.embedded.server import EmbeddedServer
from labkit.experiments.catalogue import EXPERIMENTS
from labkit.ha.failover import faults, journal
from labkit.ha.failover.fault_spec import REQUIRED_CAPABILITY, Injection

NODE_POWERS = (
    capabilities.Killable,
    capabilities.Isolatable,
    capabilities.CpuLimitable,
    capabilities.Measurable,
    capabilities.Repairable,
    capabilities.Damageable,
)
ALL = {"embedded": EmbeddedProvider, "docker": ComposeProvider, "attach": AttachProvider}


def control(name: str) -> Any:
    if name == "embedded":
        return EmbeddedServer(MagicMock(), Path("bin"), MagicMock(), {})
    if name == "docker":
        return ContainerServer(MagicMock(), "lab", "pg1")
    return AttachedNode("pg1", "host=127.0.0.1").control


@pytest.mark.parametrize("name", ALL)
def test_a_declaration_is_what_the_control_of_a_node_can_do(name: ProviderName) -> None:
    declared = PROVIDER_DECLARATIONS[name]
    assert {power for power in NODE_POWERS if isinstance(control(name), power)} == declared.powers & set(NODE_POWERS)
    assert issubclass(ALL[name], capabilities.SupportsReplicaRebuild) == (
        capabilities.SupportsReplicaRebuild in declared.powers
    )
    assert isinstance(control(name), capabilities.NodeControl)
    assert declared.powers <= {*NODE_POWERS, capabilities.SupportsReplicaRebuild, Owned}


def test_clusters_of_one_name_are_apart_by_their_provider(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Their folders, and so the notes of their failovers; a new provider has only to declare where."""
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path))
    assert len({declared.root() for declared in PROVIDER_DECLARATIONS.values()}) == len(PROVIDER_DECLARATIONS)
    for name, declared in PROVIDER_DECLARATIONS.items():
        cluster = Cluster("own", name, [], binaries="", version="")
        assert journal.read_failover(cluster) is None
        journal.write_failover(cluster, journal.FailoverProgress("pg1", "survey"))
        assert journal.read_failover(cluster) == journal.FailoverProgress("pg1", "survey")
        assert (declared.root() / "own" / "failover.json").is_relative_to(tmp_path)


def test_a_fault_without_a_branch_of_its_own_does_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is a bug, which raises; it once killed the whole tree."""
    monkeypatch.setattr(faults, "Injection", Literal["unplug"])
    node = MagicMock()
    with pytest.raises(AssertionError):
        faults.inject(node, cast(Injection, "unplug"))
    assert node.control.method_calls == []


def test_what_is_lacking_is_said_with_who_has_it_and_why_this_one_has_not() -> None:
    assert missing_capabilities("docker", dict.fromkeys([*NODE_POWERS, Owned], "all")) == []
    (said,) = missing_capabilities("embedded", {capabilities.Isolatable: "fault: isolate", Owned: "fault: switchover"})
    assert re.search("fault: isolate.*provider docker; embedded cannot", said)
    (said,) = missing_capabilities("attach", {capabilities.Killable: "fault: kill"})
    assert re.search("fault: kill.*embedded or docker; attach cannot.*attached servers", said)


@pytest.mark.parametrize("name", EXPERIMENTS)
def test_what_an_experiment_needs_some_provider_has(name: str) -> None:
    parameters = EXPERIMENTS[name].parameters()
    assert {power for each in PROVIDER_DECLARATIONS.values() for power in each.powers} >= {
        *parameters.needs(),
        *REQUIRED_CAPABILITY.values(),
    }
    assert not parameters.conflicts(), "the defaults can be driven"
