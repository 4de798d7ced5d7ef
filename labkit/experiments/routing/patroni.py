"""A second, Patroni-managed cluster for the trials in which Patroni performs the failover."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterator, Sequence

from labkit._internal import interrupts
from labkit._internal.progress import notice
from labkit.clusters import providers
from labkit.clusters.reservation import alone_on, left_by, will_take_down
from labkit.errors import ProviderUnavailable
from labkit.experiments.own_queries import set_up
from labkit.experiments.read_load import CATCHUP_S, ReadLoad
from labkit.experiments.routing.parameters import Routing
from labkit.experiments.run_sampling import accounted
from labkit.experiments.run_setup import keep_logs
from labkit.ha import managers, up_down
from labkit.ha.managers.declared import FASTEST, PATRONI
from labkit.ha.managers.managed_cluster import ManagedCluster, ManagedSpec
from labkit.loadgen import dataset
from labkit.loadgen.workloads.script.workload import Scripted
from labkit.results.schema import LeftOut


def missing(p: Routing) -> list[LeftOut]:
    """Return the reason to skip the Patroni trials, or an empty list if they can run.

    They are skipped if Patroni is not installed, if the second cluster would lack the tables for the user's queries, or
    if its name belongs to one of the user's clusters.
    """
    reason, name = "", _cluster_name(p)
    if not p.makes_tables and not (p.own and p.own.is_built_in):
        reason = "your queries need tables on a second cluster; `setup` creates them"
    if up_down.find(name, provider=p.provider) and not left_by(p.provider, name):
        reason = f"it would take the name of your cluster {name}"
    try:
        managers.manager(PATRONI.name).check()
    except ProviderUnavailable as error:
        reason = error.reason
    if not reason:
        return []
    notice(f"not tried: failover by Patroni ({reason})")
    return [LeftOut(what="failover by Patroni", reason=reason)]


def _cluster_name(p: Routing) -> str:
    return f"{p.cluster}-patroni"


@contextlib.contextmanager
def managed(p: Routing, reads: ReadLoad, pids: Sequence[int]) -> Iterator[tuple[ManagedCluster, ReadLoad]]:
    """Start a Patroni cluster with the fastest timing preset and the same data. Yield it with the ReadLoad for it.

    The cluster is removed on exit. `pids` are the balancers' process IDs. Raises ClusterError, WaitTimeout.
    """
    run, name = reads.run, _cluster_name(p)
    provider = providers.provider(p.provider)
    with alone_on(p.provider, name), will_take_down(p.provider, run.id, name):
        provider.down(name, purge=True)  # left over if an earlier run was killed
        try:
            cluster = managers.manager(PATRONI.name).up(ManagedSpec(name, p.replicas, preset=FASTEST))
            try:
                if isinstance(reads.own, Scripted):
                    set_up(p.tables_from or str(dict(reads.own.variables)["scale"]), cluster)
                else:
                    dataset.seed(cluster, reads.data)
                    cluster.wait_for_catchup(CATCHUP_S)
                with accounted(run, cluster, reads.generators.pids, beside=pids) as sampler:
                    yield cluster, dataclasses.replace(reads, sampler=sampler)
            finally:
                with interrupts.shielded():
                    keep_logs(run, cluster, "patroni-")
        finally:
            with interrupts.shielded():
                provider.down(name, purge=True)
