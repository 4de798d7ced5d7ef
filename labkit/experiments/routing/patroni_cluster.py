"""A second, Patroni-managed cluster for the trials in which Patroni performs the failover."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterator, Sequence

from labkit._internal import interrupts
from labkit._internal.progress import print_notice
from labkit.clusters import providers
from labkit.clusters.reservation import abandoned_by, guard_teardown, reserve_cluster
from labkit.errors import ProviderUnavailable
from labkit.experiments.read_load import CATCHUP_TIMEOUT_S, ReadLoad
from labkit.experiments.routing.parameters import Routing
from labkit.experiments.run_sampling import sample_host_cpu
from labkit.experiments.run_setup import save_logs
from labkit.experiments.user_scripts import create_tables
from labkit.ha import managers, up_down
from labkit.ha.managers.declarations import FASTEST_PRESET, PATRONI
from labkit.ha.managers.managed_cluster import ManagedCluster, ManagedSpec
from labkit.loadgen import dataset
from labkit.loadgen.workloads.script.workload import ScriptWorkload
from labkit.results.schema import SkippedCase


def check_requirements(p: Routing) -> list[SkippedCase]:
    """Return the reason to skip the Patroni trials, or an empty list if they can run.

    They are skipped if Patroni is not installed, if the second cluster would lack the tables for the user's queries, or
    if its name belongs to one of the user's clusters.
    """
    reason, name = "", _cluster_name(p)
    if not p.makes_tables and not (p.own and p.own.is_built_in):
        reason = "your queries need tables on a second cluster; `setup` creates them"
    if up_down.find(name, provider=p.provider) and not abandoned_by(p.provider, name):
        reason = f"it would take the name of your cluster {name}"
    try:
        managers.get_manager(PATRONI.name).check()
    except ProviderUnavailable as error:
        reason = error.reason
    if not reason:
        return []
    print_notice(f"not tried: failover by Patroni ({reason})")
    return [SkippedCase(what="failover by Patroni", reason=reason)]


def _cluster_name(p: Routing) -> str:
    return f"{p.cluster}-patroni"


@contextlib.contextmanager
def start_cluster(p: Routing, reads: ReadLoad, pids: Sequence[int]) -> Iterator[tuple[ManagedCluster, ReadLoad]]:
    """Start a Patroni cluster with the fastest timing preset and the same data. Yield it with the ReadLoad for it.

    The cluster is removed on exit. `pids` are the balancers' process IDs. Raises ClusterError, WaitTimeout.
    """
    run, name = reads.run, _cluster_name(p)
    provider = providers.get_provider(p.provider)
    with reserve_cluster(p.provider, name), guard_teardown(p.provider, run.id, name):
        provider.down(name, purge=True)  # left over if an earlier run was killed
        try:
            cluster = managers.get_manager(PATRONI.name).up(ManagedSpec(name, p.replicas, preset=FASTEST_PRESET))
            try:
                if isinstance(reads.own, ScriptWorkload):
                    create_tables(p.tables_from or str(dict(reads.own.variables)["scale"]), cluster)
                else:
                    dataset.seed(cluster, reads.data)
                    cluster.wait_for_catchup(CATCHUP_TIMEOUT_S)
                with sample_host_cpu(run, cluster, reads.generators.pids, beside=pids) as sampler:
                    yield cluster, dataclasses.replace(reads, sampler=sampler)
            finally:
                with interrupts.defer_sigterm():
                    save_logs(run, cluster, "patroni-")
        finally:
            with interrupts.defer_sigterm():
                provider.down(name, purge=True)
