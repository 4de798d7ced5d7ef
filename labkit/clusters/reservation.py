"""Exclusive use of a cluster by one process, and the cluster's teardown if that process is killed.

These lock and marker files are stored next to a provider's clusters, for each NAME:

    .NAME.experiment.lock   held by the experiment that uses the servers, or by a command that stops or deletes them
    .NAME.run               holds the ID of the experiment run that is responsible for stopping the servers
    .NAME.guard.lock        held by the guard, a helper process that stops the servers if that run is killed
    .NAME.unfinished        holds the latest run's ID until that run succeeds; meanwhile the servers may be in any state
    .NAME.own               exists if only experiments have created and used the cluster, so labkit may recreate it
    .NAME.lab.lock          held by the lab notebook that uses the cluster, from its first cell to its last
    .NAME.lab               exists if a lab has created the cluster, so the next lab may delete it
    .NAME.kept              holds the ID of the guard that stops or deletes a lab's cluster when its kernel ends
    .NAME.load.lock         shared by the loads on a kept cluster, which neither that guard nor the next lab may delete
    .NAME.claimed           exists if `labkit up` has claimed a lab's cluster, so the next lab may not delete it
    .NAME.containers        holds the IDs of the containers of lab 4's example, which that guard may delete

A temporary cluster is named after its run. That name is never reused, so these files are deleted with the cluster.
"""

import contextlib
import functools
import os
import secrets
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Literal

from labkit._internal import files, interrupts, paths
from labkit._internal.notices import print_notice, print_to_stderr
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit.clusters import providers
from labkit.clusters.providers import provider_metadata
from labkit.clusters.providers.interface import ClusterWasMoved
from labkit.clusters.providers.provider_metadata import PROVIDER_DECLARATIONS, ProviderName
from labkit.clusters.system import private_folders
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, WaitTimeout

TEMPORARY_PREFIX = "tmp-of-"
_USE_ANOTHER_CLUSTER = "choose another cluster with the parameter `cluster`"
_MIN_LOCK_WAIT_S = 0.2
"""The minimum wait for a lock, because another process may hold it briefly just to test whether it is free."""
_GUARD_TIMEOUT_S = 300.0
STOP_KEPT, PURGE_KEPT = "stop-kept", "purge-kept"
"""The actions of a guard that runs `take_down_kept_cluster`: for an unfinished lab, and for a finished one."""
_EXPERIMENT_TIMEOUT_S = 24 * 3600.0
"""How long the guard of a kept cluster waits for an experiment or a load that is using the cluster."""
# The guard process waits for a line on its standard input, which the run sends when it ends. If the input closes
# without that line, the run has died, and the guard executes the teardown command. The guard is a shell script, to save
# memory. It ignores SIGTERM, because batch systems send that signal to all processes of a job.
_GUARD_SCRIPT = "trap '' HUP INT TERM; read -r _ || exec \"$@\""
_HELD_BY_LAB: set[Path] = set()
"""The lock files that a lab in this process holds."""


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
    if not PROVIDER_DECLARATIONS[provider].owns_servers or _is_held_by_lab(provider, cluster, "experiment.lock"):
        yield
        return
    lock = _lock_or_marker_path(provider, cluster, "experiment.lock")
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
            with _hold_guard_lock(provider, cluster):  # wait until any teardown in progress has finished
                pass
        yield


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
def reserve_for_lab(
    provider: ProviderName, cluster: str, lab: str, alternative: str, *, is_job: bool
) -> Iterator[None]:
    """Keep other labs from a cluster. With `is_job`, keep out the experiments and commands of other processes too.

    `lab` describes the caller to a lab that has to wait. `labkit.up` and `labkit.down` still work in this process.
    Raises ClusterError, with the remedy `alternative`, if the cluster is still in use after $LABKIT_WAIT_S.
    """
    lock, wait_s = _lock_or_marker_path(provider, cluster, "lab.lock"), read_reservation_timeout_s()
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
            held.add(_lock_or_marker_path(provider, cluster, "experiment.lock"))
        _HELD_BY_LAB.update(held)
        locks.callback(_HELD_BY_LAB.difference_update, held)
        yield


def _is_held_by_lab(provider: ProviderName, cluster: str, lock: str) -> bool:
    return _lock_or_marker_path(provider, cluster, lock) in _HELD_BY_LAB


def read_reservation_timeout_s() -> float:
    """Return $LABKIT_WAIT_S, the time that an experiment waits for a cluster that is in use. Raises BadInput."""
    value = os.environ.get("LABKIT_WAIT_S") or "0"
    if not value.isdecimal():
        raise BadInput(f"LABKIT_WAIT_S: {value!r} is not a whole number of seconds, such as 3600")
    return float(value)


@contextlib.contextmanager
def ensure_teardown_if_killed(provider: ProviderName, run: str, *clusters: str, purge: bool = True) -> Iterator[None]:
    """Start a guard process that stops `clusters` if this process is killed during the with-block.

    `run` is the ID of the current run. With `purge`, the guard also deletes the clusters. It notices the kill because
    its pipe from this process closes. If the guard is killed too, a marker file lets later commands clean up.
    """
    if not PROVIDER_DECLARATIONS[provider].owns_servers:
        yield
        return
    with start_guard(provider, run, "purge" if purge else "stop", clusters) as guard:
        try:
            for cluster in clusters:
                write_run_id_marker(provider, cluster, "run", run)
            assert guard.stdin is not None
            with files.drop_descriptor_on_fork(guard.stdin.fileno()):
                yield
        finally:
            for cluster in clusters:
                remove_markers(provider, cluster, "run")
            guard.communicate(b"\n")


def start_guard(
    provider: ProviderName, run: str, action: str, clusters: Sequence[str], module: str = __name__
) -> subprocess.Popen[bytes]:
    """Start the guard of `ensure_teardown_if_killed`. The program `module` must call `run_guard_action`."""
    teardown = [sys.executable, "-m", module, provider, run, action, *clusters]
    return subprocess.Popen(
        ["/bin/sh", "-c", _GUARD_SCRIPT, "labkit-guard", *teardown],
        cwd=paths.PACKAGE.parent,
        env=os.environ | {"LABKIT_DATA": str(paths.data_folder())},
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )


def find_killed_run_of_cluster(provider: ProviderName, cluster: str) -> str:
    """Return the ID of the run that was killed before it could take the cluster down; empty if there is none."""
    run = read_run_id_marker(provider, cluster, "run")
    return "" if run and files.is_locked(_lock_or_marker_path(provider, cluster, "experiment.lock")) else run


def cancel_teardown(provider: ProviderName, cluster: str) -> None:
    """Cancel the pending teardown of a killed run's cluster. Call this when the cluster is reused or deleted."""
    if find_killed_run_of_cluster(provider, cluster):
        with _hold_guard_lock(provider, cluster):
            remove_markers(provider, cluster, "run")


def claim_lab_cluster(provider: ProviderName, cluster: str) -> None:
    """Mark a lab's cluster as the user's, so that no guard or later lab deletes it. Do nothing in a running lab."""
    is_kept = bool(read_run_id_marker(provider, cluster, "kept"))
    is_of_lab = is_kept or read_run_id_marker(provider, cluster, "lab")
    if is_of_lab and not _is_held_by_lab(provider, cluster, "lab.lock"):
        with _hold_guard_lock(provider, cluster):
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
        return WaitTimeout(f"timed out after {_GUARD_TIMEOUT_S:g} s waiting for {awaited}")

    lock = _lock_or_marker_path(provider, cluster, "load.lock")
    with files.hold_lock(lock, make_timeout_error, _GUARD_TIMEOUT_S, shared=True):
        yield


class _ClusterUnderLoad(ClusterError):
    """A load is running on a lab's cluster."""


def _exclude_loads(provider: ProviderName, cluster: str) -> contextlib.AbstractContextManager[None]:
    """Keep new loads off a kept cluster during the with-block. Raises _ClusterUnderLoad if one is running."""
    lock = _lock_or_marker_path(provider, cluster, "load.lock")
    return files.hold_lock(lock, _ClusterUnderLoad, even_if_disk_full=True)


def take_over_kept_cluster(provider: ProviderName, cluster: str, lab: str, alternative: str) -> None:
    """Cancel the teardown of a cluster that another lab has kept, or wait for it if it has begun.

    The caller must hold the lab's lock. `lab` describes the caller, who may then delete the cluster. Raises
    ClusterError, with the remedy `alternative`, if a load still runs on the cluster after $LABKIT_WAIT_S.
    """

    def try_to_take_over() -> bool:
        with contextlib.suppress(_ClusterUnderLoad), _hold_guard_lock(provider, cluster):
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


def mark_as_user_owned(provider: ProviderName, cluster: str) -> None:
    """Mark a cluster as belonging to the user, so that labkit never recreates it."""
    remove_markers(provider, cluster, "own", "unfinished", "lab")


def was_started_by_user(name: str, provider: ProviderName) -> bool:
    """Return whether the cluster is running and was not started for an experiment. The caller must hold its lock."""
    is_of_run = read_run_id_marker(provider, name, "run") and not _is_held_by_lab(provider, name, "experiment.lock")
    try:
        existing = None if is_of_run else providers.get_provider(provider).find(name)
    except ClusterWasMoved:  # nobody has started it in this folder
        return False
    return existing is not None and any(node.control.running() for node in existing.nodes)


MarkerKind = Literal["run", "unfinished", "own", "lab", "kept", "claimed", "containers"]


def write_run_id_marker(provider: ProviderName, cluster: str, marker: MarkerKind, run: str) -> None:
    if PROVIDER_DECLARATIONS[provider].owns_servers:
        private_folders.create_private_folder(PROVIDER_DECLARATIONS[provider].root())
        files.write_atomically(_lock_or_marker_path(provider, cluster, marker), run, durable=False)


def read_run_id_marker(provider: ProviderName, cluster: str, marker: MarkerKind) -> str:
    """Return the run ID stored in one of a cluster's marker files; empty if that file does not exist."""
    try:
        return _lock_or_marker_path(provider, cluster, marker).read_text(encoding="utf-8")
    except FileNotFoundError, NotADirectoryError:
        return ""


def remove_markers(provider: ProviderName, cluster: str, *markers: MarkerKind, even_if_held: bool = False) -> None:
    """Remove marker files. Those of a lab in this process stay, because its own cells call `up` and `down`."""
    locks = {} if even_if_held else {"run": "experiment.lock", "lab": "lab.lock", "kept": "lab.lock"}
    for marker in markers:
        if marker not in locks or not _is_held_by_lab(provider, cluster, locks[marker]):
            _lock_or_marker_path(provider, cluster, marker).unlink(missing_ok=True)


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


def remove_locks_and_markers(provider: ProviderName, cluster: str) -> None:
    """Remove the lock and marker files of a temporary cluster that has been deleted."""
    for file in PROVIDER_DECLARATIONS[provider].root().glob(f".{cluster}.*"):
        file.unlink(missing_ok=True)


def delete_abandoned_temporary_clusters(provider: ProviderName) -> None:
    """Delete the temporary clusters of runs that were killed along with their guard process.

    This happens when the container that labkit runs in is stopped, for example.
    """
    for file in PROVIDER_DECLARATIONS[provider].root().glob(f".{TEMPORARY_PREFIX}*.run"):
        cluster = file.stem.removeprefix(".")
        if find_killed_run_of_cluster(provider, cluster) == cluster:
            tear_down_clusters(provider, cluster, "purge", cluster)


def _lock_or_marker_path(provider: ProviderName, cluster: str, suffix: str) -> Path:
    # Validate the name, because one such as "a/../../b" would lead outside the provider's folder.
    if problems := provider_metadata.find_cluster_name_problems(cluster):
        raise BadInput(problems, subject="cluster name")
    return PROVIDER_DECLARATIONS[provider].root() / f".{cluster}.{suffix}"


def _hold_guard_lock(provider: ProviderName, cluster: str) -> contextlib.AbstractContextManager[None]:
    def make_timeout_error(process: str) -> WaitTimeout:
        awaited = f"process {process}, which is cleaning up cluster {cluster} after a killed run"
        return WaitTimeout(f"timed out after {_GUARD_TIMEOUT_S:g} s waiting for {awaited}")

    lock = _lock_or_marker_path(provider, cluster, "guard.lock")
    return files.hold_lock(lock, make_timeout_error, _GUARD_TIMEOUT_S, even_if_disk_full=True)


def tear_down_clusters(
    provider_name: str, run: str, action: str, *clusters: str, down: Callable[[str], None] | None = None
) -> None:
    """Stop or purge the clusters that the killed `run` has left. `down` replaces the provider's own method."""
    provider = providers.get_provider(provider_name)
    name = provider.declaration.name
    for cluster in clusters:
        with contextlib.suppress(ClusterError), _hold_guard_lock(name, cluster):
            if find_killed_run_of_cluster(name, cluster) == run:
                (down or functools.partial(provider.down, purge=action == "purge"))(cluster)
                remove_markers(name, cluster, "run")
                if action == "purge":
                    mark_as_user_owned(name, cluster)
            if run == cluster and cluster not in provider.list_cluster_names():
                remove_locks_and_markers(name, cluster)


def take_down_kept_cluster(
    provider_name: str, guard_id: str, action: str, cluster: str, *, down: Callable[[str], None] | None = None
) -> None:
    """Stop or delete the cluster of a lab whose kernel has ended, unless its marker no longer holds `guard_id`.

    An experiment or a load that is using the cluster finishes first. `down` replaces the provider's own method.
    """
    name = providers.get_provider(provider_name).declaration.name
    down = down or functools.partial(_take_down_own_cluster, name, purge=action == PURGE_KEPT)

    def try_to_take_down() -> bool:
        with contextlib.suppress(_ClusterUnderLoad), _hold_guard_lock(name, cluster):
            if read_run_id_marker(name, cluster, "kept") != guard_id:
                return True
            if files.is_locked(_lock_or_marker_path(name, cluster, "experiment.lock")):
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


def run_guard_action(
    provider_name: str, run: str, action: str, *clusters: str, down: Callable[[str], None] | None = None
) -> None:
    """Execute the command line of a guard whose owner has ended. `down` replaces the provider's own method."""
    if action in (STOP_KEPT, PURGE_KEPT):
        take_down_kept_cluster(provider_name, run, action, *clusters, down=down)
    else:
        tear_down_clusters(provider_name, run, action, *clusters, down=down)


if __name__ == "__main__":
    run_guard_action(*sys.argv[1:])
