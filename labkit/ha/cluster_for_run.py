"""Reserves a cluster for a run, starts it, and stops it afterwards.

A run is one execution of an experiment. A crashed run may leave its cluster broken, so the next run recreates the
cluster unless it may hold the user's data. Each cluster can have three marker files, with these names and meanings:

    own           only runs have used the cluster, so it holds none of the user's data
    run           a run will stop the cluster when it ends
    unfinished    a run is using the cluster, or ended abnormally while using it
"""

from __future__ import annotations

import contextlib
import os
import secrets
from collections.abc import Iterator

from labkit._internal import interrupts, paths
from labkit._internal.progress import print_notice
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit.clusters import providers, reservation
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.config_files import EXPERIMENT_FILE
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.providers.provider_metadata import ProviderName
from labkit.clusters.providers.startup_checks import TooManyReplicas
from labkit.clusters.reservation import (
    ensure_teardown_if_killed,
    read_reservation_timeout_s,
    read_run_id_marker,
    remove_markers,
    reserve_cluster,
    write_run_id_marker,
)
from labkit.errors import BadInput, ClusterError, Declined, LabkitError
from labkit.ha import up_down
from labkit.ha.failover.progress_journal import describe_unfinished_operation
from labkit.ha.managers.managed_cluster import ManagedCluster

_USE_ANOTHER_CLUSTER = "choose another cluster with the parameter `cluster`"


@contextlib.contextmanager
def reserve_clusters(provider: ProviderName, *names: str) -> Iterator[None]:
    """Reserve clusters for one experiment. Raises ClusterError if a cluster is still in use after $LABKIT_WAIT_S."""
    with contextlib.ExitStack() as reservations:
        for name in names:
            reservations.enter_context(
                reserve_cluster(
                    provider, name, f"set LABKIT_WAIT_S, or {_USE_ANOTHER_CLUSTER}", read_reservation_timeout_s()
                )
            )
        yield


@contextlib.contextmanager
def lease_cluster(
    provider: ProviderName, spec: ClusterSpec, run: str, *, stays: bool, by_hand: bool
) -> Iterator[Cluster]:
    """Start a reserved cluster for a run. Stop it afterwards, unless it was already running or `stays` is set.

    `by_hand` means that the user works on the cluster during the run, so it may hold their data and is never recreated
    automatically. Raises the same errors as `Provider.up`.
    """
    cluster_provider, name = providers.get_provider(provider), spec.name
    if not cluster_provider.declaration.owns_servers:
        yield cluster_provider.up(spec)
        return
    was_running = up_down.was_started_by_user(name, provider)
    if was_running:
        remove_markers(provider, name, "own")
    with contextlib.ExitStack() as cleanup:
        if stays or was_running:
            remove_markers(provider, name, "run")
        else:
            cleanup.enter_context(ensure_teardown_if_killed(provider, run, name, purge=False))
            cleanup.callback(interrupts.defer_sigterm()(cluster_provider.down), name)
        cluster = _start_or_recreate_cluster(provider, spec, run)
        if not read_run_id_marker(provider, name, "own"):
            _print_kept_settings(cluster)
        if stays or by_hand:
            remove_markers(provider, name, "own")
        write_run_id_marker(provider, name, "unfinished", run)
        try:
            yield cluster
        except (BadInput, Declined):  # these errors only reject a request, so the cluster is still healthy
            remove_markers(provider, name, "unfinished")
            raise
    remove_markers(provider, name, "unfinished")


def _print_kept_settings(cluster: Cluster) -> None:
    """Print the settings that the cluster has from `labkit up`, because they apply to the run too."""
    query = "SELECT name || ' = ' || current_setting(name) FROM pg_settings WHERE sourcefile LIKE %s ORDER BY name"
    with contextlib.suppress(ClusterError), cluster.primary().session() as connection:  # the run reports a failure
        if settings := [setting for (setting,) in connection.execute(query, [f"%/{EXPERIMENT_FILE}"])]:
            print_notice(f"Cluster {cluster.name} keeps its settings for this run: {', '.join(settings)}.")


def _start_or_recreate_cluster(provider: ProviderName, spec: ClusterSpec, run: str) -> Cluster:
    """Start the cluster. Recreate it first if an earlier run did not finish and the user has never worked on it.

    A failed run may have left two primaries, a delayed replica or a half-finished pg_rewind.
    """
    cluster_provider, name = providers.get_provider(provider), spec.name
    if last_run := read_run_id_marker(provider, name, "unfinished"):
        if read_run_id_marker(provider, name, "own"):
            print_notice(f"Run {last_run} did not finish. Cluster {name} is recreated: only labkit runs have used it.")
            cluster_provider.down(name, purge=True)
        else:
            print_notice(f"Run {last_run} did not finish. You have used cluster {name}, so it is not recreated.")
    existing = up_down.find_cluster(name, provider=provider)
    if isinstance(existing, ManagedCluster):
        return up_down.up(name, spec.replicas, provider=provider)
    # `existing is None` does not mean that the cluster is new: a Docker cluster may have data but no containers.
    if is_new := name not in cluster_provider.list_cluster_names():
        write_run_id_marker(provider, name, "own", run)
        write_run_id_marker(provider, name, "unfinished", run)
    elif existing and (interrupted := describe_unfinished_operation(existing)):
        raise ClusterError(f"cluster {name} is not healthy: {interrupted.reason}", remedy=interrupted.remedies)
    try:
        return cluster_provider.up(spec)
    except TooManyReplicas:
        if not read_run_id_marker(provider, name, "own"):
            raise
        print_notice(
            f"Cluster {name} is recreated: it has more replicas than this run needs, and only labkit runs have used it."
        )
        cluster_provider.down(name, purge=True)
        return _start_or_recreate_cluster(provider, spec, run)
    except LabkitError:
        if is_new:  # after a failed creation, the provider has already deleted the cluster
            remove_markers(provider, name, "own", "unfinished")
        raise


@contextlib.contextmanager
def lease_disposable_clusters(provider: ProviderName, run: str, *names: str) -> Iterator[None]:
    """Let a run create and delete clusters under these reserved names, and delete all of them afterwards.

    Raises ClusterError if the user has a cluster with one of the names.
    """
    cluster_provider = providers.get_provider(provider)
    for name in names:
        is_disposable = read_run_id_marker(provider, name, "own") and not up_down.was_started_by_user(name, provider)
        if not is_disposable and name in cluster_provider.list_cluster_names():
            remedies = [
                make_text_remedy(_USE_ANOTHER_CLUSTER),
                Remedy("down", "deletes it", purge=True, name=name, provider=provider),
            ]
            raise ClusterError(
                f"cluster {name} may hold data of yours, and this experiment deletes it", remedy=remedies
            )
    with ensure_teardown_if_killed(provider, run, *names):
        try:
            for name in names:
                write_run_id_marker(provider, name, "own", run)
                write_run_id_marker(provider, name, "unfinished", run)
            yield
        finally:
            # An error while deleting one cluster must not prevent the deletion of the others.
            with interrupts.defer_sigterm(), contextlib.ExitStack() as teardown:
                for name in names:
                    teardown.callback(remove_markers, provider, name, "own", "unfinished")
                    teardown.callback(cluster_provider.down, name, purge=True)


def make_temporary_cluster_name() -> str:
    """Return a unique cluster name. It has a random part besides the PID, because PIDs repeat across containers."""
    return f"{reservation.TEMPORARY_PREFIX}{os.getpid()}-{secrets.token_hex(3)}"


@contextlib.contextmanager
def reserve_temporary_cluster(provider: ProviderName, name: str) -> Iterator[None]:
    """Reserve the name of a temporary cluster. Afterwards, remove the cluster, its locks and its marker files."""
    data, cleanup = paths.data_folder(), contextlib.ExitStack()
    reservation.delete_abandoned_temporary_clusters(provider)
    try:
        cleanup.callback(reservation.remove_locks_and_markers, provider, name)
        cleanup.enter_context(reserve_clusters(provider, name))
        cleanup.enter_context(lease_disposable_clusters(provider, name, name))
        yield
    finally:
        with paths.override_data_folder(data):  # the environment or the current folder may have changed meanwhile
            cleanup.close()
