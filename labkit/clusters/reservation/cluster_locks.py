"""The locks that give one experiment, command or lab the exclusive use of a cluster."""

import contextlib
import os
from collections.abc import Iterator

from labkit._internal import files
from labkit._internal.notices import print_notice, print_to_stderr
from labkit._internal.remedies import make_text_remedy
from labkit.clusters.providers.provider_metadata import PROVIDER_DECLARATIONS, ProviderName
from labkit.clusters.reservation.marker_files import (
    HELD_BY_LAB,
    is_held_by_lab,
    lock_or_marker_path,
    read_run_id_marker,
)
from labkit.clusters.system import private_folders
from labkit.errors import BadInput, ClusterError, WaitTimeout

USE_ANOTHER_CLUSTER = "choose another cluster with the parameter `cluster`"
_MIN_LOCK_WAIT_S = 0.2
"""The minimum wait for a lock, because another process may hold it briefly just to test whether it is free."""
GUARD_TIMEOUT_S = 300.0


@contextlib.contextmanager
def reserve_cluster(
    provider: ProviderName,
    cluster: str,
    alternative: str = "end it",
    wait_s: float = 0.0,
    *,
    even_if_disk_full: bool = False,
) -> Iterator[None]:
    """Lock a cluster for the with-block, so that no other experiment can use it. Attached servers are not locked.

    Raises ClusterError if an experiment still uses the cluster after `wait_s`. The error advises the user to wait, and
    offers the text `alternative` as a second remedy. Raises BadInput for an invalid name.
    """
    if not PROVIDER_DECLARATIONS[provider].owns_servers or is_held_by_lab(provider, cluster, "experiment.lock"):
        yield
        return
    lock = lock_or_marker_path(provider, cluster, "experiment.lock")
    private_folders.create_private_folder(lock.parent)

    def make_busy_error(process: str) -> ClusterError:
        waited = f", after {wait_s:g} s of waiting" if wait_s else ""
        return ClusterError(
            f"an experiment uses cluster {cluster} now (process {process}){waited}",
            remedy=[make_text_remedy("wait until it ends"), make_text_remedy(alternative)],
        )

    if wait_s and files.is_locked(lock):
        print_notice(f"an experiment uses cluster {cluster} now; waiting up to {wait_s:g} s for it to finish")
    with files.hold_lock(lock, make_busy_error, max(wait_s, _MIN_LOCK_WAIT_S), even_if_disk_full=even_if_disk_full):
        if read_run_id_marker(provider, cluster, "run") or read_run_id_marker(provider, cluster, "kept"):
            with hold_guard_lock(provider, cluster):  # wait until any teardown in progress has finished
                pass
        yield


@contextlib.contextmanager
def reserve_clusters(provider: ProviderName, *names: str) -> Iterator[None]:
    """Reserve clusters for one experiment. Raises ClusterError if a cluster is still in use after $LABKIT_WAIT_S."""
    with contextlib.ExitStack() as reservations:
        for name in names:
            reservations.enter_context(
                reserve_cluster(
                    provider, name, f"set LABKIT_WAIT_S, or {USE_ANOTHER_CLUSTER}", read_reservation_timeout_s()
                )
            )
        yield


@contextlib.contextmanager
def reserve_for_lab(
    provider: ProviderName, cluster: str, lab: str, alternative: str, *, is_job: bool
) -> Iterator[None]:
    """Keep other labs from a cluster. With `is_job`, keep out the experiments and commands of other processes too.

    `lab` describes the caller to a lab that has to wait. `labkit.up` and `labkit.down` still work in this process.
    Raises ClusterError, with the remedy `alternative`, if the cluster is still in use after $LABKIT_WAIT_S.
    """
    lock, wait_s = lock_or_marker_path(provider, cluster, "lab.lock"), read_reservation_timeout_s()
    private_folders.create_private_folder(lock.parent)

    def make_busy_error(other: str) -> ClusterError:
        waited = f", after {wait_s:g} s of waiting" if wait_s else ""
        remedies = ["wait until its last cell has run or its kernel is shut down", alternative]
        return ClusterError(
            f"another lab uses cluster {cluster} now ({other}){waited}", remedy=list(map(make_text_remedy, remedies))
        )

    if wait_s and files.is_locked(lock):
        print_to_stderr(f"another lab uses cluster {cluster} now; waiting up to {wait_s:g} s for it to finish")
    with contextlib.ExitStack() as locks:
        locks.enter_context(files.hold_lock(lock, make_busy_error, max(wait_s, _MIN_LOCK_WAIT_S), lab))
        held = {lock}
        if is_job:
            locks.enter_context(reserve_cluster(provider, cluster, alternative, wait_s))
            held.add(lock_or_marker_path(provider, cluster, "experiment.lock"))
        HELD_BY_LAB.update(held)
        locks.callback(HELD_BY_LAB.difference_update, held)
        yield


def read_reservation_timeout_s() -> float:
    """Return $LABKIT_WAIT_S, the time that an experiment waits for a cluster that is in use. Raises BadInput."""
    value = os.environ.get("LABKIT_WAIT_S") or "0"
    if not value.isdecimal():
        raise BadInput(f"LABKIT_WAIT_S: {value!r} is not a whole number of seconds, such as 3600")
    return float(value)


def hold_guard_lock(provider: ProviderName, cluster: str) -> contextlib.AbstractContextManager[None]:
    def make_timeout_error(process: str) -> WaitTimeout:
        awaited = f"process {process}, which is cleaning up cluster {cluster} after a killed run"
        return WaitTimeout(f"timed out after {GUARD_TIMEOUT_S:g} s waiting for {awaited}")

    lock = lock_or_marker_path(provider, cluster, "guard.lock")
    return files.hold_lock(lock, make_timeout_error, GUARD_TIMEOUT_S, even_if_disk_full=True)
