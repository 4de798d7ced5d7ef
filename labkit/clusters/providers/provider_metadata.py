"""Each provider's capabilities and the rules for cluster names, for validating parameters without loading a provider.

This module imports neither psycopg nor docker. A test checks that each provider really implements the capabilities that
are declared here.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, get_args

from labkit._internal import paths
from labkit._internal.faults import NODE_FAULTS
from labkit.clusters import capabilities
from labkit.clusters.capabilities import (
    CpuLimitable,
    Isolatable,
    Killable,
    SupportsFileDamage,
    SupportsOfflineFileAccess,
    SupportsReplicaRebuild,
    SupportsUsageMetrics,
)

OfferedProviderName = Literal["embedded", "docker", "attach"]
"""The providers that `labkit.up` and the experiments accept."""
ProviderName = Literal[OfferedProviderName, "compose"]
REQUIRED_CAPABILITY: Mapping[str, type] = {
    name: getattr(capabilities, fault.capability) for name, fault in NODE_FAULTS.items() if fault.capability
}
"""Fault -> the protocol that the node's `control` must implement."""


class SupportsServerControl:
    """A marker, without methods, for providers whose servers labkit owns and so may configure, start and stop."""


@dataclass(frozen=True)
class ProviderMetadata:
    """A provider's name, folder and capabilities.

    Attributes:
        root: a function that returns the folder of the provider's clusters. Each provider has its own folder, because
            two providers may have clusters of the same name.
        capabilities: the protocols of capabilities.py that the `control` of the provider's nodes implements. The set
            also has SupportsServerControl and SupportsReplicaRebuild if they apply to the provider.
        limitation: the reason that an error message gives when the provider lacks a required capability.
    """

    name: ProviderName
    root: Callable[[], Path]
    capabilities: frozenset[type]
    limitation: str = ""

    @property
    def owns_servers(self) -> bool:
        """Whether labkit created the servers, and so may replace their tables and data. Killable does not imply it."""
        return SupportsServerControl in self.capabilities


EMBEDDED = ProviderMetadata(
    "embedded",
    root=paths.clusters_folder,
    capabilities=frozenset(
        {
            SupportsServerControl,
            Killable,
            CpuLimitable,
            SupportsUsageMetrics,
            SupportsOfflineFileAccess,
            SupportsFileDamage,
            SupportsReplicaRebuild,
        }
    ),
    limitation="its servers have no network of their own",
)
DOCKER = ProviderMetadata(
    "docker", root=lambda: paths.data_folder() / "docker", capabilities=EMBEDDED.capabilities | {Isolatable}
)
ATTACH = ProviderMetadata(
    "attach",
    root=lambda: paths.data_folder() / "attach",
    capabilities=frozenset(),
    limitation="labkit never kills or damages attached servers",
)
COMPOSE = ProviderMetadata(
    "compose",
    root=lambda: paths.data_folder() / "compose",
    capabilities=frozenset({Killable, CpuLimitable, SupportsUsageMetrics}),
    limitation="labkit never deletes or rewinds the data directories of your Compose project",
)
PROVIDER_DECLARATIONS = {declared.name: declared for declared in (EMBEDDED, DOCKER, ATTACH, COMPOSE)}
assert tuple(PROVIDER_DECLARATIONS) == get_args(ProviderName)


def describe_missing_capabilities(provider: ProviderName, needs: Mapping[type, str]) -> list[str]:
    """Return an error message for each required capability that `provider` lacks.

    `needs` maps each required capability to the feature that requires it.
    """
    declaration = PROVIDER_DECLARATIONS[provider]
    return [
        f"{feature} needs provider {' or '.join(_list_providers(capability))}; "
        f"{provider} cannot: {declaration.limitation}"
        for capability, feature in needs.items()
        if capability not in declaration.capabilities
    ]


def _list_providers(capability: type) -> list[str]:
    return [name for name in get_args(OfferedProviderName) if capability in PROVIDER_DECLARATIONS[name].capabilities]


def find_cluster_name_problems(name: str) -> list[str]:
    """Return the problems of a cluster name, which also becomes a folder name; empty if it is valid."""
    if not name.replace("-", "").replace("_", "").isalnum() or not name.isascii() or not name[0].isalnum():
        return [f"{name!r} must be made of letters, digits, - and _, and begin with a letter or digit"]
    return [f"{name!r} is longer than 40 characters"] if len(name) > 40 else []
