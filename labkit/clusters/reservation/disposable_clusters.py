"""Clusters that a run creates and deletes: those under an experiment's reserved names, and temporary ones."""

import contextlib
import os
import secrets
from collections.abc import Iterator

from labkit._internal import interrupts, paths
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit.clusters import providers
from labkit.clusters.providers.provider_metadata import PROVIDER_DECLARATIONS, ProviderName
from labkit.clusters.reservation.cluster_locks import USE_ANOTHER_CLUSTER, reserve_clusters
from labkit.clusters.reservation.marker_files import (
    find_killed_run_of_cluster,
    read_run_id_marker,
    remove_locks_and_markers,
    remove_markers,
    was_started_by_user,
    write_run_id_marker,
)
from labkit.clusters.reservation.teardown_guard import ensure_teardown_if_killed, tear_down_clusters
from labkit.errors import ClusterError

TEMPORARY_PREFIX = "tmp-of-"


@contextlib.contextmanager
def lease_disposable_clusters(provider: ProviderName, run: str, *names: str) -> Iterator[None]:
    """Let a run create and delete clusters under these reserved names, and delete all of them afterwards.

    Raises ClusterError if the user has a cluster with one of the names.
    """
    cluster_provider = providers.get_provider(provider)
    for name in names:
        is_disposable = read_run_id_marker(provider, name, "own") and not was_started_by_user(name, provider)
        if not is_disposable and name in cluster_provider.list_cluster_names():
            remedies = [
                make_text_remedy(USE_ANOTHER_CLUSTER),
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
    return f"{TEMPORARY_PREFIX}{os.getpid()}-{secrets.token_hex(3)}"


@contextlib.contextmanager
def reserve_temporary_cluster(provider: ProviderName, name: str) -> Iterator[None]:
    """Reserve the name of a temporary cluster. Afterwards, remove the cluster, its locks and its marker files."""
    data, cleanup = paths.data_folder(), contextlib.ExitStack()
    delete_abandoned_temporary_clusters(provider)
    try:
        cleanup.callback(remove_locks_and_markers, provider, name)
        cleanup.enter_context(reserve_clusters(provider, name))
        cleanup.enter_context(lease_disposable_clusters(provider, name, name))
        yield
    finally:
        with paths.override_data_folder(data):  # the environment or the current folder may have changed meanwhile
            cleanup.close()


def delete_abandoned_temporary_clusters(provider: ProviderName) -> None:
    """Delete the temporary clusters of runs that were killed along with their guard process.

    This happens when the container that labkit runs in is stopped, for example.
    """
    for file in PROVIDER_DECLARATIONS[provider].root().glob(f".{TEMPORARY_PREFIX}*.run"):
        cluster = file.stem.removeprefix(".")
        if find_killed_run_of_cluster(provider, cluster) == cluster:
            tear_down_clusters(provider, cluster, "purge", cluster)
