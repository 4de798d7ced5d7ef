"""The capabilities that providers declare before they are loaded match their real node controls."""

import re
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import pytest

from labkit.clusters import capabilities, fault_injection
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.attach.provider import AttachedNode, AttachProvider
from labkit.clusters.providers.compose.containers import ServerControl
from labkit.clusters.providers.docker.container import ContainerServer
from labkit.clusters.providers.docker.provider import DockerProvider
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.embedded.server import EmbeddedServer
from labkit.clusters.providers.provider_metadata import (
    PROVIDER_DECLARATIONS,
    REQUIRED_CAPABILITY,
    ProviderName,
    SupportsServerControl,
    describe_missing_capabilities,
)
from labkit.errors import BadInput
from labkit.experiments.catalogue import EXPERIMENTS
from labkit.failover import progress_journal

NODE_CAPABILITIES = (
    capabilities.Killable,
    capabilities.Isolatable,
    capabilities.CpuLimitable,
    capabilities.SupportsUsageMetrics,
    capabilities.SupportsOfflineFileAccess,
    capabilities.SupportsFileDamage,
)
ALL = {"embedded": EmbeddedProvider, "docker": DockerProvider, "attach": AttachProvider}


def control(name: str) -> Any:
    if name == "embedded":
        return EmbeddedServer(MagicMock(), Path("bin"), MagicMock(), {})
    if name == "docker":
        return ContainerServer(MagicMock(), "lab", "pg1")
    return AttachedNode("pg1", "host=127.0.0.1").control


@pytest.mark.parametrize("name", ALL)
def test_declared_capabilities_match_the_node_control_of_each_provider(name: ProviderName) -> None:
    declared = PROVIDER_DECLARATIONS[name]
    assert {
        capability for capability in NODE_CAPABILITIES if isinstance(control(name), capability)
    } == declared.capabilities & set(NODE_CAPABILITIES)
    assert issubclass(ALL[name], capabilities.SupportsReplicaRebuild) == (
        capabilities.SupportsReplicaRebuild in declared.capabilities
    )
    assert isinstance(control(name), capabilities.NodeControl)
    assert declared.capabilities <= {*NODE_CAPABILITIES, capabilities.SupportsReplicaRebuild, SupportsServerControl}


def test_compose_nodes_can_be_controlled_but_give_no_access_to_their_files() -> None:
    node_control, declared = ServerControl(MagicMock(), "shop", "db", MagicMock()), PROVIDER_DECLARATIONS["compose"]
    assert {each for each in NODE_CAPABILITIES if isinstance(node_control, each)} == declared.capabilities
    assert not declared.owns_servers


@pytest.mark.parametrize("name", EXPERIMENTS)
def test_no_experiment_accepts_the_provider_compose(name: str) -> None:
    with pytest.raises(BadInput, match="provider"):
        EXPERIMENTS[name].parameters.build({"provider": "compose"})


def test_clusters_of_the_same_name_have_a_separate_folder_per_provider(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Failover journals are therefore separate too. A new provider only has to declare its root folder."""
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path))
    assert len({declared.root() for declared in PROVIDER_DECLARATIONS.values()}) == len(PROVIDER_DECLARATIONS)
    for name, declared in PROVIDER_DECLARATIONS.items():
        cluster = Cluster("own", name, [], binaries="", version="")
        assert progress_journal.read_failover_progress(cluster) is None
        progress_journal.write_failover_progress(cluster, progress_journal.FailoverProgress("pg1", "survey"))
        assert progress_journal.read_failover_progress(cluster) == progress_journal.FailoverProgress("pg1", "survey")
        assert (declared.root() / "own" / "failover.json").is_relative_to(tmp_path)


def test_undeclared_fault_raises_without_touching_the_node() -> None:
    node = MagicMock()
    with pytest.raises(BadInput, match="unplug"):
        fault_injection.inject_fault(node, "unplug")
    assert node.control.method_calls == []


def test_missing_capability_error_names_the_providers_that_have_it() -> None:
    assert (
        describe_missing_capabilities("docker", dict.fromkeys([*NODE_CAPABILITIES, SupportsServerControl], "all")) == []
    )
    (message,) = describe_missing_capabilities(
        "embedded", {capabilities.Isolatable: "fault: isolate", SupportsServerControl: "fault: switchover"}
    )
    assert re.search("fault: isolate.*provider docker; embedded cannot", message)
    (message,) = describe_missing_capabilities("attach", {capabilities.Killable: "fault: kill"})
    assert re.search("fault: kill.*embedded or docker; attach cannot.*attached servers", message)


@pytest.mark.parametrize("name", EXPERIMENTS)
def test_every_capability_an_experiment_needs_is_offered_by_some_provider(name: str) -> None:
    parameters = EXPERIMENTS[name].parameters()
    assert {capability for each in PROVIDER_DECLARATIONS.values() for capability in each.capabilities} >= {
        *parameters.required_capabilities(),
        *REQUIRED_CAPABILITY.values(),
    }
    assert not parameters.find_conflicts(), "the defaults can be run"
