"""Restores a cluster's synchronous replication setting after an experiment has changed it."""

import contextlib
from collections.abc import Iterator

from labkit._internal.notices import print_notice
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters.cluster import Cluster
from labkit.clusters.replication import sync_replication
from labkit.errors import LabkitError

_RESTORE_DEADLINE_S = 5.0


@contextlib.contextmanager
def preserve_sync_replication(cluster: Cluster) -> Iterator[None]:
    """Restore synchronous_standby_names and synchronous_commit on exit, also after an error or an interrupt."""
    with cluster.primary()._own_session() as connection:
        original = sync_replication.read_sync_setting(connection)
    try:
        yield
    except BaseException:
        _try_to_restore_sync_setting(cluster, original)
        raise
    if all(node.control.running() for node in cluster.nodes):
        cluster.synchronous(original.mode, original.k, original.level)
    else:
        _try_to_restore_sync_setting(cluster, original)


def _try_to_restore_sync_setting(cluster: Cluster, original: SyncReplicationSetting) -> None:
    """Restore the setting in a cluster that may be unhealthy. If that fails, print the call that restores it."""
    try:
        cluster.synchronous(original.mode, original.k, original.level, _RESTORE_DEADLINE_S)
    except LabkitError:
        print_notice(
            f"Cluster {cluster.name} may still have this run's synchronous replication setting. Once its servers "
            f"run, `cluster.synchronous({str(original)!r}, level={original.level!r})` restores the previous one.",
            stderr=True,
        )
