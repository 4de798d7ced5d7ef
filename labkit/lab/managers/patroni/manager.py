"""Has Patroni take clusters over, and finds them again.

    the embedded provider makes the cluster -> its servers are stopped -> etcd is told how they are to be run -> the
    primary's Patroni starts, and leads -> the others' start, and follow

From the moment that etcd has been told, the cluster is Patroni's: if `up` is cut off, the next one goes on.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager

from labkit import paths
from labkit.errors import BadInput
from labkit.lab.cluster.cluster import Cluster
from labkit.lab.managers import record, requirements
from labkit.lab.managers.declared import PATRONI
from labkit.lab.managers.managed_cluster import ManagedSpec
from labkit.lab.managers.patroni import etcd, interpreter, parts
from labkit.lab.managers.patroni.cluster import PatroniCluster
from labkit.lab.managers.patroni.parts import Parts
from labkit.lab.managers.record import ManagerRecord
from labkit.lab.providers import checks
from labkit.lab.providers.embedded import state
from labkit.lab.providers.embedded.provider import EmbeddedProvider
from labkit.lab.providers.provisioning import ClusterSpec
from labkit.lab.system import account

_STORES = (1, 3)


class PatroniManager:
    """Manager for clusters of embedded servers."""

    name = PATRONI.name

    def check(self) -> str:
        """Its installed programs, with versions. Raises ProviderUnavailable with all that is missing."""
        return requirements.everything(
            [
                lambda: f"Patroni {interpreter.find(account.choose()).version}",
                lambda: f"etcd {etcd.installed()[1]}",
            ]
        )

    def find(self, name: str) -> PatroniCluster | None:
        """The cluster in its current state, running or not; None if there is none that Patroni has."""
        found = self._parts(name)
        return found.cluster if found else None

    def _parts(self, name: str) -> Parts | None:
        found, known = EmbeddedProvider().find(name), record.read(name)
        return Parts(found, known) if found and known and known.manager == self.name else None

    def up(self, spec: ManagedSpec) -> PatroniCluster:
        """Bring the cluster up, or find it running; idempotent. One that labkit had made is taken over with its rows.

        Raises BadInput, ProviderUnavailable, ClusterError, WaitTimeout. A cluster that it had made is then gone again,
        one that it was to take over is given back, stopped; of one that was Patroni's whatever runs keeps running.
        """
        timings = PATRONI.timings(spec.preset, spec.timings)
        if spec.stores not in _STORES:
            raise BadInput(f"stores: etcd has 1 member or 3, not {spec.stores}", subject="cluster specification")
        self.check()
        spec, embedded = requirements.guarded(spec), EmbeddedProvider()
        with checks.alone_on(paths.clusters(), f"{spec.name}.patroni", embedded.lock_deadline_s):
            there, known = embedded.find(spec.name), record.read(spec.name)
            if there is not None and known is not None:
                requirements.same(PATRONI, spec, known, there)
                if known.ready or parts.begin(there, known).is_told():
                    return self._run(there, known.now(preset=spec.preset, timings=dict(spec.timings)), timings)
                with self._alone(spec.name):  # the `up` that was cut off may have reset settings
                    Parts(there, known).give_back()
            made = embedded.up(ClusterSpec(spec.name, spec.replicas, settings=spec.settings))
            try:
                return self._run(made, self._take_over(made, spec), timings)
            except BaseException:
                if there is None:
                    embedded.down(spec.name, purge=True)
                elif known := record.read(spec.name):
                    with self._alone(spec.name):
                        Parts(made, known).give_back()
                raise

    def _take_over(self, made: Cluster, spec: ManagedSpec) -> ManagerRecord:
        with self._alone(made.name):
            state.more_passwords(paths.clusters(), made.name, parts.SECRETS)
            taken = [node.port for node in made.nodes]
            ports = parts.ports([node.name for node in made.nodes], spec.stores, taken)
            known = ManagerRecord(self.name, spec.preset, dict(spec.timings), spec.stores, spec.links, ports)
            record.write(made.name, known)
            parts.begin(made, known).take_over()
            return known

    def _run(self, there: Cluster, known: ManagerRecord, timings: Mapping[str, int]) -> PatroniCluster:
        with self._alone(there.name):
            begun = parts.begin(there, known)
            begun.start()
            begun.cluster.retime(timings)
            record.write(there.name, known.now(ready=True))
            return begun.cluster

    def _alone(self, name: str) -> AbstractContextManager[None]:
        """`down` waits until this has ended, and then finds everything that was started."""
        return checks.alone_on(paths.clusters(), name, EmbeddedProvider.lock_deadline_s)
