"""Starts a reserved cluster for a run, and stops it afterwards.

A crashed run may leave its cluster broken, so the next run recreates the cluster unless it may hold the user's data.
`clusters/reservation/` describes the marker files that record this.
"""

import contextlib
from collections.abc import Iterator

from labkit._internal import interrupts
from labkit._internal.notices import print_notice
from labkit.clusters import providers
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.config_files import EXPERIMENT_FILE
from labkit.clusters.providers.interface import ClusterSpec, ClusterWasMoved
from labkit.clusters.providers.provider_metadata import ProviderName
from labkit.clusters.providers.startup_checks import TooManyReplicas
from labkit.clusters.reservation.marker_files import (
    read_run_id_marker,
    remove_markers,
    was_started_by_user,
    write_run_id_marker,
)
from labkit.clusters.reservation.teardown_guard import ensure_teardown_if_killed
from labkit.errors import BadInput, ClusterError, Declined, LabkitError
from labkit.failover.progress_journal import describe_unfinished_operation
from labkit.kit import managed_clusters, up_down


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
    _relocate_or_forget(provider, name)
    was_running = was_started_by_user(name, provider)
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
        except BadInput, Declined:  # these errors only reject a request, so the cluster is still healthy
            remove_markers(provider, name, "unfinished")
            raise
    remove_markers(provider, name, "unfinished")


def _relocate_or_forget(provider: ProviderName, name: str) -> None:
    """Prepare a moved or copied cluster for its start. If that is impossible and only runs have used it, drop it."""
    try:
        up_down.relocate_if_moved(name, provider)
    except ClusterWasMoved:
        if not read_run_id_marker(provider, name, "own"):
            raise
        print_notice(f"Cluster {name} is recreated: its folder was moved or copied, and only labkit runs have used it.")
        providers.get_provider(provider).down(name, purge=True)


def _print_kept_settings(cluster: Cluster) -> None:
    """Print the settings that the cluster has from `labkit up`, because they apply to the run too."""
    query = "SELECT name || ' = ' || current_setting(name) FROM pg_settings WHERE sourcefile LIKE %s ORDER BY name"
    with contextlib.suppress(ClusterError), cluster.primary().session() as connection:  # the run reports a failure
        if settings := [setting for (setting,) in connection.execute(query, [f"%/{EXPERIMENT_FILE}"])]:
            print_notice(
                f"Cluster {cluster.name} keeps its settings for this run: {', '.join(settings)}.", in_hand_in=True
            )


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
            print_notice(
                f"Run {last_run} did not finish. You have used cluster {name}, so it is not recreated.", in_hand_in=True
            )
    existing = up_down.find_cluster(name, provider=provider)
    if managed_clusters.get_manager_title(existing):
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
