"""The base class of the HA managers that labkit runs for embedded servers (processes on this machine).

To *adopt* a cluster means to put its existing servers under a manager's control.
"""

import sys
from abc import ABC, abstractmethod
from contextlib import AbstractContextManager, suppress
from dataclasses import replace

from labkit._internal import interrupts, paths
from labkit._internal.number_formatting import format_quantity
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers import startup_checks
from labkit.clusters.providers.embedded import state
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.system import binaries
from labkit.errors import ClusterError
from labkit.managers import manager_record
from labkit.managers.managed_cluster import ManagedCluster, ManagedClusterSpec
from labkit.managers.manager_metadata import MANAGER_DECLARATIONS, ManagerMetadata
from labkit.managers.manager_record import ManagerRecord

_FIRST_MAJOR_WITH_REQUIRE_AUTH = 16


class EmbeddedManager[C: ManagedCluster](ABC):
    """Creates, adopts and finds the clusters of one HA manager.

    Subclasses implement the abstract methods. These receive `cluster`, the plain cluster from the embedded provider,
    and `stored`, the content of its manager.json. `extension` names the PostgreSQL extension that the manager needs, if
    any.
    """

    declaration: ManagerMetadata
    extension = ""

    @abstractmethod
    def check_installed(self) -> str:
        """Return the manager's programs and their versions. Raises ProviderUnavailable, listing all missing ones."""

    @abstractmethod
    def validate_spec(self, spec: ManagedClusterSpec) -> ManagedClusterSpec:
        """Validate a request, and return it adjusted to the manager's needs. Raises BadInput, ProviderUnavailable."""

    @abstractmethod
    def build_managed_cluster(self, cluster: Cluster, stored: ManagerRecord) -> C:
        """Wrap an embedded cluster, running or not, in this manager's ManagedCluster class."""

    @abstractmethod
    def adopt(self, cluster: Cluster, stored: ManagerRecord) -> C:
        """Put a running cluster under the manager's control, and wait until it is healthy."""

    @abstractmethod
    def start_adopted_cluster(self, cluster: Cluster, stored: ManagerRecord) -> C | None:
        """Restart the stopped processes of an already managed cluster, and return the cluster.

        An implementation may return None instead, in which case `up` continues by calling `adopt`.
        """

    @abstractmethod
    def roll_back_adoption(self, cluster: Cluster, stored: ManagerRecord) -> None:
        """Undo the changes made by an unfinished attempt to put the cluster under this manager."""

    def build_manager_record_fields(self, cluster: Cluster, spec: ManagedClusterSpec) -> dict[str, object]:  # noqa: ARG002
        """Return the values, such as ports, that this manager adds to a new manager.json."""
        return {}

    def find(self, name: str) -> C | None:
        """Return the cluster, running or not; None if this manager has no cluster of that name."""
        cluster, stored = EmbeddedProvider().find(name), manager_record.read(name)
        return (
            self.build_managed_cluster(cluster, stored)
            if cluster and stored and stored.manager == self.declaration.name
            else None
        )

    def up(self, spec: ManagedClusterSpec) -> C:
        """Create or start the cluster; idempotent. An existing unmanaged cluster is adopted with its data.

        Raises BadInput, ProviderUnavailable, ClusterError, WaitTimeout. After an error, a newly created cluster is
        deleted and an unfinished adoption is undone. In a cluster that was already managed, running processes keep
        running.
        """
        self.declaration.resolve_timings(spec.preset, spec.timings)
        spec, embedded = self.validate_spec(spec), EmbeddedProvider(self.extension)
        name, timing_fields = spec.name, {"preset": spec.preset, "timings": dict(spec.timings)}
        with _hold_lock(f"{name}.{self.declaration.name}"):
            existing, stored = embedded.find(name), manager_record.read(name)
            if existing is not None and stored is not None:
                self._check_cluster_matches_spec(spec, stored, existing)
                stored = stored.with_changes(**timing_fields)
                with _hold_lock(name):
                    if managed := self.start_adopted_cluster(existing, stored):
                        manager_record.write(name, stored.with_changes(ready=True))
                        return managed
            try:
                cluster = embedded.up(ClusterSpec(name, spec.replicas, settings=spec.settings))
            except ClusterError:
                if self.declaration.can_grow and existing is not None and stored is not None and stored.ready:
                    # A failed change of settings has restarted the servers, but not the manager's processes.
                    with suppress(ClusterError), _hold_lock(name):
                        self.adopt(existing, stored)
                raise
            try:
                with _hold_lock(name):
                    ready = existing is not None and stored is not None and stored.ready
                    stored = ManagerRecord(self.declaration.name, links=spec.links, ready=ready)
                    stored = stored.with_changes(**timing_fields, **self.build_manager_record_fields(cluster, spec))
                    manager_record.write(name, stored)
                    managed = self.adopt(cluster, stored)
                    manager_record.write(name, stored.with_changes(ready=True))
                    return managed
            except BaseException:
                if existing is None:
                    embedded.down(name, purge=True)
                elif (stored := manager_record.read(name)) and not stored.ready:
                    with interrupts.defer_sigterm(), _hold_lock(name):
                        self.roll_back_adoption(cluster, stored)
                raise

    def add_relays_if_needed(self, spec: ManagedClusterSpec) -> ManagedClusterSpec:
        """Return `spec`, with TCP relays between the nodes enabled if PostgreSQL is too old for `require_auth`.

        Without `require_auth`, libpq sends its password in clear text to any server that asks for it. Another user of
        the machine could collect passwords by listening on the port of a stopped server. The relays prevent that,
        because they never forward a connection to another user's process. A cluster that is already managed without
        relays stays that way. Raises ProviderUnavailable if one of the manager's programs is missing.
        """
        self.check_installed()
        stored = manager_record.read(spec.name)
        cluster_state = state.read_cluster_state(paths.clusters_folder(), spec.name)
        major = int((cluster_state or binaries.find_binaries(self.extension)).version.split(".")[0])
        needs_relays = (
            sys.platform == "linux" and major < _FIRST_MAJOR_WITH_REQUIRE_AUTH and (stored is None or stored.links)
        )
        return replace(spec, links=True) if needs_relays else spec

    def _check_cluster_matches_spec(self, spec: ManagedClusterSpec, stored: ManagerRecord, cluster: Cluster) -> None:
        """Raise ClusterError if the existing cluster is incompatible with the request."""
        declaration, replicas, is_fixed_size = self.declaration, len(cluster.nodes) - 1, not self.declaration.can_grow
        settings = {name: str(value) for name, value in spec.settings.items()}
        size_mismatch = f"it has {format_quantity(replicas, 'replica')}, but the request is for {spec.replicas}"
        dcs_mismatch = f"its DCS has {format_quantity(stored.stores, 'member')}, but the request is for {spec.stores}"
        manager_mismatch = f"it is managed by {MANAGER_DECLARATIONS[stored.manager].title}, not by {declaration.title}"
        differences = {
            manager_mismatch: stored.manager != declaration.name,
            size_mismatch: is_fixed_size and replicas != spec.replicas,
            dcs_mismatch: stored.stores != spec.stores,
            f"it has {'' if stored.links else 'no '}relays between its nodes": stored.links != spec.links,
            "its servers have different settings": is_fixed_size
            and manager_record.read_embedded_provider_state(cluster.name).settings != settings,
        }
        if reasons := [reason for reason, differs in differences.items() if differs]:
            remedies = [
                make_text_remedy("choose another name"),
                Remedy("recreate", "recreates the cluster and deletes its data", name=cluster.name),
            ]
            raise ClusterError(
                f"cluster {cluster.name} does not match the request: {'; '.join(reasons)}", remedy=remedies
            )


def _hold_lock(name: str) -> AbstractContextManager[None]:
    """Hold the file lock `name` during a with-block.

    Start a cluster's processes only while holding the lock with the cluster's name. `labkit.down` takes that lock too,
    so it cannot miss a process that is just being started.
    """
    return startup_checks.lock_cluster(paths.clusters_folder(), name, EmbeddedProvider.lock_deadline_s)
