"""Opens a run with its servers, for a load test, a recording or an experiment, and cleans up afterwards.

open_run_and_cluster                     a new run on a cluster that may already exist and may be kept
run_on_cluster_without_sigterm_handler   the same, for a run that the caller continues step by step
run_on_cluster_with_generators           the same, with load generators that start while the servers do
run_on_fresh_clusters                    a new or resumed run that recreates its cluster for every trial
open_run_with_cluster_factory            the same, with the caller's own function to create a cluster
run_on_existing_cluster                  a new run on servers that labkit neither starts nor stops
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

from labkit._internal import interrupts
from labkit._internal.number_formatting import format_quantity
from labkit._internal.progress import show_step_in_notebook
from labkit.clusters import providers
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.embedded.cluster_template import TemplateCloner
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.providers.provider_metadata import EMBEDDED
from labkit.clusters.reservation import cluster_locks, disposable_clusters, kept_clusters
from labkit.errors import LabkitError, LoadError
from labkit.kit.measuring import cluster_for_run
from labkit.kit.measuring.capacity_checks import check_resource_limits
from labkit.kit.measuring.cluster_checks import check_direct_standbys, check_no_ha_manager_interferes
from labkit.kit.measuring.cluster_record import record_cluster
from labkit.kit.measuring.run_lifecycle import manage_run_lifecycle
from labkit.kit.measuring.saved_logs import read_log_position, save_logs
from labkit.kit.parameters.server_parameters import ClusterParameters, ServerParameters
from labkit.results.store import Run

if TYPE_CHECKING:
    from labkit.loadgen.generator.generator_pool import GeneratorPool


@contextlib.contextmanager
def open_run_and_cluster(p: ClusterParameters, *, controls_replication: bool = False) -> Iterator[tuple[Run, Cluster]]:
    """Yield a new run and its cluster. On exit, stop the cluster if this run started it, unless `keep_cluster` is set.

    The run is marked complete, or failed with the reason, and the server logs are saved in it. On SIGTERM, the run
    is closed before this process exits. With `controls_replication`, a cascaded or delayed replica raises Declined.
    """
    with interrupts.raise_on_sigterm(), run_on_cluster_without_sigterm_handler(p) as run_and_cluster:
        if controls_replication:
            check_direct_standbys(run_and_cluster[1])
        yield run_and_cluster


@contextlib.contextmanager
def run_on_cluster_without_sigterm_handler(
    p: ClusterParameters, *, by_hand: bool = False, before_start: Callable[[], object] = lambda: None
) -> Iterator[tuple[Run, Cluster]]:
    """Yield a run and its cluster like `open_run_and_cluster`, but leave SIGTERM to the caller.

    Set `by_hand` if the user will work on the servers during the run. Use `before_start` to launch other processes,
    such as load generators, whose startup can overlap with that of the servers.
    """
    check_no_ha_manager_interferes(p)
    check_resource_limits(p)
    spec = ClusterSpec(p.cluster, p.replicas, makes_tables=p.creates_tables, seeds=p.seeds_users_table)
    with (
        cluster_locks.reserve_clusters(p.provider, p.cluster),
        manage_run_lifecycle(p) as run,
        contextlib.ExitStack() as progress,
        contextlib.ExitStack() as lease,
    ):
        with _show_startup_progress(p, p.replicas + 1):
            before_start()
            cluster = lease.enter_context(
                cluster_for_run.lease_cluster(p.provider, spec, run.id, stays=p.keep_cluster, by_hand=by_hand)
            )
        if not by_hand:  # Experiments measure physical replication only.
            cluster = cluster._without_standalone_nodes()
        log_position = read_log_position(cluster)
        try:
            record_cluster(run, p, cluster)
            yield run, cluster
        except LabkitError as error:
            if isinstance(error, LoadError) or not providers.get_provider(p.provider).declaration.owns_servers:
                _mention_stopped_nodes(error, run, cluster)
            raise
        finally:
            with interrupts.defer_sigterm():
                save_logs(run, cluster, since=log_position)
        progress.enter_context(show_step_in_notebook("cleaning up", about_s=2 if p.provider == EMBEDDED.name else 5))


@contextlib.contextmanager
def run_on_cluster_with_generators(
    p: ClusterParameters,
    create_generators: Callable[[], contextlib.AbstractContextManager[GeneratorPool]],
    *,
    by_hand: bool = False,
) -> Iterator[tuple[Run, Cluster, GeneratorPool]]:
    """Yield a run, its cluster, and load generators that start while the servers do. Leave SIGTERM to the caller."""
    generator_stack = contextlib.ExitStack()
    start_once = functools.cache(lambda: generator_stack.enter_context(create_generators()))
    with (
        generator_stack,  # in case the servers do not start
        run_on_cluster_without_sigterm_handler(p, by_hand=by_hand, before_start=start_once) as (run, cluster),
        generator_stack,  # again, because the generators must stop before the servers do
    ):
        yield run, cluster, start_once()


def _show_startup_progress(p: ServerParameters, servers: int | None = None) -> contextlib.AbstractContextManager[None]:
    if not providers.get_provider(p.provider).declaration.owns_servers:
        return show_step_in_notebook("connecting to your servers", about_s=2)
    # The label says "starting" to cover two cases: creating the servers, and restarting those that an earlier run left
    # behind.
    label = f"starting {format_quantity(servers, 'server')}" if servers else "creating new servers"
    return show_step_in_notebook(label, about_s=5 if p.provider == EMBEDDED.name else 15)


@contextlib.contextmanager
def run_on_existing_cluster(p: ServerParameters, cluster: Cluster) -> Iterator[Run]:
    """Yield a new run on a cluster that is already running and stays up. On exit, mark the run complete or failed."""
    check_resource_limits(p)
    with (
        interrupts.raise_on_sigterm(),
        kept_clusters.protect_kept_cluster(cluster.provider, cluster.name),
        manage_run_lifecycle(p) as run,
    ):
        record_cluster(run, p, cluster)
        yield run


def run_on_fresh_clusters(
    p: ServerParameters, resumed: Run | None = None
) -> contextlib.AbstractContextManager[tuple[Run, Callable[[int], Cluster]]]:
    """Yield a new run (or `resumed`) and a function `recreate(replicas)` that replaces its cluster with a fresh one.

    Embedded clusters are copied from one template cluster.
    """
    if p.provider == EMBEDDED.name:
        cloner = TemplateCloner(f"{p.cluster}-spare")
        return open_run_with_cluster_factory(p, cloner.start_clone, resumed, [cloner.template_name])

    def start_cluster(name: str, replicas: int) -> Cluster:
        return providers.get_provider(p.provider).up(ClusterSpec(name, replicas))

    return open_run_with_cluster_factory(p, start_cluster, resumed)


@contextlib.contextmanager
def open_run_with_cluster_factory[T, C: Cluster](
    p: ServerParameters, make: Callable[[str, T], C], resumed: Run | None = None, names: Sequence[str] = ()
) -> Iterator[tuple[Run, Callable[..., C]]]:
    """Yield a new run (or `resumed`) and a function `recreate` that replaces a cluster with a fresh one.

    `recreate(spec)` removes the cluster `p.cluster`, and creates it again by calling `make(p.cluster, spec)`. To work
    on several clusters at once, list their names in `names` and call `recreate(spec, name)`, from one thread per name.
    On exit, the logs of the last clusters are saved and the clusters are removed.
    """
    check_resource_limits(p)
    provider = providers.get_provider(p.provider)
    current_clusters: dict[str, C] = {}

    def recreate(spec: T, name: str = p.cluster) -> C:
        current_clusters.pop(name, None)
        with _show_startup_progress(p):
            provider.down(name, purge=True)
            current_clusters[name] = make(name, spec)
        if run.record.postgresql is None:
            record_cluster(run, p, current_clusters[name])
        return current_clusters[name]

    with (
        interrupts.raise_on_sigterm(),
        cluster_locks.reserve_clusters(p.provider, p.cluster, *names),
        manage_run_lifecycle(p, resumed) as run,
        disposable_clusters.lease_disposable_clusters(p.provider, run.id, p.cluster, *names),
    ):
        try:
            yield run, recreate
        finally:
            with interrupts.defer_sigterm():
                for name, cluster in current_clusters.items():
                    save_logs(run, cluster, "" if name == p.cluster else f"{name}-")


def _mention_stopped_nodes(error: LabkitError, run: Run, cluster: Cluster) -> None:
    """Add a note to `error` for each node that has stopped: "connection refused" alone suggests a wrong address."""
    with contextlib.suppress(LabkitError):
        for node in cluster._member_nodes if run.record.nodes else ():
            if not node.control.running():
                where = f"{node.name} ({node.host}:{node.port})"
                error.add_note(f"{where} responded at the start of the run, but is now down or unreachable.")
