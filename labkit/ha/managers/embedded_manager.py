"""What all managers of embedded servers do alike: find a cluster, take it over, and give it back if that fails."""

from __future__ import annotations

import sys
from abc import ABC, abstractmethod
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Generic, TypeVar

from labkit._internal import interrupts, paths
from labkit._internal.remedies import Remedy, advice
from labkit._internal.units import count
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers import checks
from labkit.clusters.providers.embedded import state
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.providers.provisioning import ClusterSpec
from labkit.clusters.system import binaries
from labkit.errors import ClusterError
from labkit.ha.managers import record
from labkit.ha.managers.declared import DECLARED, DeclaredManager
from labkit.ha.managers.managed_cluster import ManagedCluster, ManagedSpec
from labkit.ha.managers.record import ManagerRecord

C = TypeVar("C", bound=ManagedCluster, covariant=True)
_KNOWS_REQUIRE_AUTH = 16


class EmbeddedManager(ABC, Generic[C]):
    """Brings up clusters that it watches, and finds them again.

    A manager is made of the abstract methods. They get a cluster as the embedded provider finds it.

    `extension`: what its PostgreSQL must have, if anything.
    """

    declared: DeclaredManager
    extension = ""

    @abstractmethod
    def check(self) -> str:
        """Its installed programs, with versions. Raises ProviderUnavailable with all that is missing."""

    @abstractmethod
    def accepted(self, spec: ManagedSpec) -> ManagedSpec:
        """What is to be brought up for this request. Raises BadInput, ProviderUnavailable."""

    @abstractmethod
    def managed(self, found: Cluster, known: ManagerRecord) -> C:
        """The cluster as this manager has it, running or not."""

    @abstractmethod
    def take_over(self, made: Cluster, known: ManagerRecord) -> C:
        """Have the manager run a cluster whose servers run, and wait until it is whole."""

    @abstractmethod
    def resume(self, there: Cluster, known: ManagerRecord) -> C | None:
        """Start what does not run of a cluster that has its record. None if it is to be taken over again."""

    @abstractmethod
    def give_back(self, made: Cluster, known: ManagerRecord) -> None:
        """Undo what `take_over` has done so far."""

    def planned(self, made: Cluster, spec: ManagedSpec) -> dict[str, object]:  # noqa: ARG002
        """The fields of the record that only this manager has, such as its ports."""
        return {}

    def find(self, name: str) -> C | None:
        """The cluster in its current state, running or not; None if there is none that this manager has."""
        found, known = EmbeddedProvider().find(name), record.read(name)
        return self.managed(found, known) if found and known and known.manager == self.declared.name else None

    def up(self, spec: ManagedSpec) -> C:
        """Bring the cluster up, or find it running; idempotent. One that labkit had made is taken over with its rows.

        Raises BadInput, ProviderUnavailable, ClusterError, WaitTimeout. A cluster that it had made is then gone again,
        one that it was to take over is given back; of one that was the manager's whatever runs keeps running.
        """
        self.declared.timings(spec.preset, spec.timings)
        spec, embedded = self.accepted(spec), EmbeddedProvider(self.extension)
        name, timed = spec.name, {"preset": spec.preset, "timings": dict(spec.timings)}
        with _alone(f"{name}.{self.declared.name}"):
            there, known = embedded.find(name), record.read(name)
            if there is not None and known is not None:
                self._check_same(spec, known, there)
                known = known.now(**timed)
                with _alone(name):
                    if found := self.resume(there, known):
                        record.write(name, known.now(ready=True))
                        return found
            made = embedded.up(ClusterSpec(name, spec.replicas, settings=spec.settings))
            try:
                with _alone(name):
                    ready = there is not None and known is not None and known.ready
                    known = ManagerRecord(self.declared.name, links=spec.links, ready=ready)
                    known = known.now(**timed, **self.planned(made, spec))
                    record.write(name, known)
                    found = self.take_over(made, known)
                    record.write(name, known.now(ready=True))
                    return found
            except BaseException:
                if there is None:
                    embedded.down(name, purge=True)
                elif (known := record.read(name)) and not known.ready:
                    with interrupts.shielded(), _alone(name):
                        self.give_back(made, known)
                raise

    def guarded(self, spec: ManagedSpec) -> ManagedSpec:
        """The same, with relays if PostgreSQL is too old for `require_auth`: they lead to no other user's program.

        A libpq that old sends the password in clear text to whoever asks for it. A cluster that its manager runs
        without relays stays as it is. Raises ProviderUnavailable if a program of the manager is missing.
        """
        self.check()
        known, recorded = record.read(spec.name), state.read(paths.clusters(), spec.name)
        major = int((recorded or binaries.find(self.extension)).version.split(".")[0])
        needed = sys.platform == "linux" and major < _KNOWS_REQUIRE_AUTH and (known is None or known.links)
        return replace(spec, links=True) if needed else spec

    def _check_same(self, spec: ManagedSpec, known: ManagerRecord, there: Cluster) -> None:
        """Raises ClusterError if the existing cluster cannot become what is asked for."""
        own, has, fixed = self.declared, len(there.nodes) - 1, not self.declared.grows
        settings = {name: str(value) for name, value in spec.settings.items()}
        stores = f"its store has {count(known.stores, 'member')}, but the request is for {spec.stores}"
        differences = {
            f"it is run by {DECLARED[known.manager].title}, not by {own.title}": known.manager != own.name,
            f"it has {count(has, 'replica')}, but the request is for {spec.replicas}": fixed and has != spec.replicas,
            stores: known.stores != spec.stores,
            f"it has {'' if known.links else 'no '}relays between its nodes": known.links != spec.links,
            "its servers have other settings": fixed and record.servers(there.name).settings != settings,
        }
        if wrong := [words for words, differs in differences.items() if differs]:
            helps = [advice("take another name"), Remedy("recreate", "starts over without its rows", name=there.name)]
            raise ClusterError(
                f"cluster {there.name} cannot become what is asked for: {'; '.join(wrong)}", remedy=helps
            )


def _alone(name: str) -> AbstractContextManager[None]:
    """Under a cluster's own name, `down` waits until this has ended, and then finds everything that was started."""
    return checks.alone_on(paths.clusters(), name, EmbeddedProvider.lock_deadline_s)
