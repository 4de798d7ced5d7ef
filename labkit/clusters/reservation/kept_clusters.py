"""The cluster that a lab keeps after its last cell, until its kernel ends or the next lab takes it over."""

import contextlib
import functools
import os
from collections.abc import Callable, Iterator

from labkit._internal import files
from labkit._internal.notices import print_notice, print_to_stderr
from labkit._internal.remedies import make_text_remedy
from labkit.clusters import providers
from labkit.clusters.providers import provider_metadata
from labkit.clusters.providers.provider_metadata import PROVIDER_DECLARATIONS, ProviderName
from labkit.clusters.reservation.cluster_locks import GUARD_TIMEOUT_S, hold_guard_lock, read_reservation_timeout_s
from labkit.clusters.reservation.marker_files import (
    is_held_by_lab,
    lock_or_marker_path,
    mark_as_user_owned,
    read_run_id_marker,
    remove_markers,
    write_run_id_marker,
)
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError, WaitTimeout

STOP_KEPT, PURGE_KEPT = "stop-kept", "purge-kept"
"""The actions of a guard that runs `take_down_kept_cluster`: for an unfinished lab, and for a finished one."""
_EXPERIMENT_TIMEOUT_S = 24 * 3600.0
"""How long the guard of a kept cluster waits for an experiment or a load that is using the cluster."""


def claim_lab_cluster(provider: ProviderName, cluster: str) -> None:
    """Mark a lab's cluster as the user's, so that no guard or later lab deletes it. Do nothing in a running lab."""
    is_kept = bool(read_run_id_marker(provider, cluster, "kept"))
    is_of_lab = is_kept or read_run_id_marker(provider, cluster, "lab")
    if is_of_lab and not is_held_by_lab(provider, cluster, "lab.lock"):
        with hold_guard_lock(provider, cluster):
            write_run_id_marker(provider, cluster, "claimed", str(os.getpid()))
            remove_markers(provider, cluster, "kept")
        if is_kept:
            print_notice(
                f"Cluster {cluster} now outlives the lab's kernel. Purge it before you run that lab again.", stderr=True
            )


@contextlib.contextmanager
def protect_kept_cluster(provider: ProviderName, cluster: str) -> Iterator[None]:
    """Keep the guard and the next lab from taking down a lab's cluster while the with-block sends load to it."""
    if not PROVIDER_DECLARATIONS[provider].owns_servers or not read_run_id_marker(provider, cluster, "kept"):
        yield
        return

    def make_timeout_error(process: str) -> WaitTimeout:
        awaited = f"process {process}, which is taking down cluster {cluster}"
        return WaitTimeout(f"timed out after {GUARD_TIMEOUT_S:g} s waiting for {awaited}")

    lock = lock_or_marker_path(provider, cluster, "load.lock")
    with files.hold_lock(lock, make_timeout_error, GUARD_TIMEOUT_S, shared=True):
        yield


class _ClusterUnderLoad(ClusterError):
    """A load is running on a lab's cluster."""


def _exclude_loads(provider: ProviderName, cluster: str) -> contextlib.AbstractContextManager[None]:
    """Keep new loads off a kept cluster during the with-block. Raises _ClusterUnderLoad if one is running."""
    lock = lock_or_marker_path(provider, cluster, "load.lock")
    return files.hold_lock(lock, _ClusterUnderLoad, even_if_disk_full=True)


def take_over_kept_cluster(provider: ProviderName, cluster: str, lab: str, alternative: str) -> None:
    """Cancel the teardown of a cluster that another lab has kept, or wait for it if it has begun.

    The caller must hold the lab's lock. `lab` describes the caller, who may then delete the cluster. Raises
    ClusterError, with the remedy `alternative`, if a load still runs on the cluster after $LABKIT_WAIT_S.
    """

    def try_to_take_over() -> bool:
        with contextlib.suppress(_ClusterUnderLoad), hold_guard_lock(provider, cluster):
            if read_run_id_marker(provider, cluster, "kept"):
                with _exclude_loads(provider, cluster):
                    write_run_id_marker(provider, cluster, "lab", lab)  # `labkit psql` may have removed it
                    remove_markers(provider, cluster, "kept", even_if_held=True)
            return True
        return False

    if not read_run_id_marker(provider, cluster, "kept") or try_to_take_over():
        return
    reason = f"a load is running on cluster {cluster}, which this lab would delete"
    if wait_s := read_reservation_timeout_s():
        print_to_stderr(f"{reason}; waiting up to {wait_s:g} s for it to finish")
        with contextlib.suppress(WaitTimeout):
            wait_until(try_to_take_over, wait_s, f"the load on cluster {cluster} to end", interval_s=0.5)
            return
    remedies = ["wait until it ends", "stop it with its `stop()`", alternative]
    raise ClusterError(reason, remedy=list(map(make_text_remedy, remedies)))


def take_down_kept_cluster(
    provider_name: str, guard_id: str, action: str, cluster: str, *, down: Callable[[str], None] | None = None
) -> None:
    """Stop or delete the cluster of a lab whose kernel has ended, unless its marker no longer holds `guard_id`.

    An experiment or a load that is using the cluster finishes first. `down` replaces the provider's own method.
    """
    name = providers.get_provider(provider_name).declaration.name
    down = down or functools.partial(_take_down_own_cluster, name, purge=action == PURGE_KEPT)

    def try_to_take_down() -> bool:
        with contextlib.suppress(_ClusterUnderLoad), hold_guard_lock(name, cluster):
            if read_run_id_marker(name, cluster, "kept") != guard_id:
                return True
            if files.is_locked(lock_or_marker_path(name, cluster, "experiment.lock")):
                return False
            with _exclude_loads(name, cluster), contextlib.suppress(ClusterError):
                down(cluster)
                if action == PURGE_KEPT:
                    mark_as_user_owned(name, cluster)
            remove_markers(name, cluster, "kept")  # last, because this marker makes other processes wait for the guard
            return True
        return False

    wait_until(try_to_take_down, _EXPERIMENT_TIMEOUT_S, f"the load on cluster {cluster} to end", interval_s=0.5)


def _take_down_own_cluster(provider: ProviderName, cluster: str, *, purge: bool) -> None:
    """Stop or purge a cluster. Raises Declined if its name in Docker now belongs to another data folder."""
    if provider == provider_metadata.DOCKER.name:
        from labkit.clusters.providers.docker import cluster_files, engine  # the package docker is optional

        cluster_files.check_ownership(engine.Engine(), cluster)
    providers.get_provider(provider).down(cluster, purge=purge)
