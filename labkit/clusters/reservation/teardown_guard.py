"""The guard: a process that stops or deletes a run's clusters if that run is killed."""

import contextlib
import functools
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence

from labkit._internal import files, paths
from labkit.clusters import providers, reservation
from labkit.clusters.providers.provider_metadata import PROVIDER_DECLARATIONS, ProviderName
from labkit.clusters.reservation.cluster_locks import hold_guard_lock
from labkit.clusters.reservation.kept_clusters import PURGE_KEPT, STOP_KEPT, take_down_kept_cluster
from labkit.clusters.reservation.marker_files import (
    find_killed_run_of_cluster,
    mark_as_user_owned,
    remove_locks_and_markers,
    remove_markers,
    write_run_id_marker,
)
from labkit.errors import ClusterError

# The guard process waits for a line on its standard input, which the run sends when it ends. If the input closes
# without that line, the run has died, and the guard executes the teardown command. The guard is a shell script, to save
# memory. It ignores SIGTERM, because batch systems send that signal to all processes of a job.
_GUARD_SCRIPT = "trap '' HUP INT TERM; read -r _ || exec \"$@\""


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
    provider: ProviderName, run: str, action: str, clusters: Sequence[str], module: str = reservation.__name__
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


def cancel_teardown(provider: ProviderName, cluster: str) -> None:
    """Cancel the pending teardown of a killed run's cluster. Call this when the cluster is reused or deleted."""
    if find_killed_run_of_cluster(provider, cluster):
        with hold_guard_lock(provider, cluster):
            remove_markers(provider, cluster, "run")


def tear_down_clusters(
    provider_name: str, run: str, action: str, *clusters: str, down: Callable[[str], None] | None = None
) -> None:
    """Stop or purge the clusters that the killed `run` has left. `down` replaces the provider's own method."""
    provider = providers.get_provider(provider_name)
    name = provider.declaration.name
    for cluster in clusters:
        with contextlib.suppress(ClusterError), hold_guard_lock(name, cluster):
            if find_killed_run_of_cluster(name, cluster) == run:
                (down or functools.partial(provider.down, purge=action == "purge"))(cluster)
                remove_markers(name, cluster, "run")
                if action == "purge":
                    mark_as_user_owned(name, cluster)
            if run == cluster and cluster not in provider.list_cluster_names():
                remove_locks_and_markers(name, cluster)


def run_guard_action(
    provider_name: str, run: str, action: str, *clusters: str, down: Callable[[str], None] | None = None
) -> None:
    """Execute the command line of a guard whose owner has ended. `down` replaces the provider's own method."""
    if action in (STOP_KEPT, PURGE_KEPT):
        take_down_kept_cluster(provider_name, run, action, *clusters, down=down)
    else:
        tear_down_clusters(provider_name, run, action, *clusters, down=down)
