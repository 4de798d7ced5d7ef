"""The failover journal: files that record the progress of a failover or rejoin, to report and resume it if interrupted.

The files are in the cluster's folder, which `down --purge` deletes, so a new cluster of the same name does not inherit
them.
"""

import contextlib
import json
from contextlib import AbstractContextManager
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from labkit._internal import files
from labkit._internal.remedies import make_text_remedy
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.provider_metadata import PROVIDER_DECLARATIONS
from labkit.clusters.replication import pending_sync_config
from labkit.errors import ClusterError


@dataclass(frozen=True)
class FailoverProgress:
    """The progress of a failover. The field names are the keys of failover.json.

    Attributes:
        old: the failed primary.
        step: the last step that was started.
        new: the chosen replica.
        fenced: whether the old primary was given a standby.signal file, so that it would start as a replica.
        promoting: the replica that was asked to promote, whether or not it has done so.
        upstreams: each cascaded replica's upstream before the failover, which may clear its primary_conninfo.
    """

    old: str
    step: str
    new: str | None = None
    fenced: bool = False
    promoting: str | None = None
    upstreams: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class RejoinState:
    """The state of a node that has yet to rejoin the cluster. The field names are the keys of rejoin-NODE.json.

    Attributes:
        replication: the synchronous replication setting from before the failover, which the rejoin restores; None if it
            is unknown.
        begun: whether a rejoin has started.
        replacing: whether its data directory is being rewritten. An interruption leaves the data unusable.
        kept: the path at which a copy of the node's old data directory was saved, if any.
        stray: whether its WAL history has diverged from the primary's.
        raising: whether the rejoin is making the node a synchronous standby. New commits may already wait for the node,
            but it may still lack earlier ones.
        own_files: the node's configuration files from before the rejoin, by name; None if they are not saved yet.
    """

    replication: SyncReplicationSetting | None = None
    begun: bool = False
    replacing: bool = False
    kept: str | None = None
    stray: bool = False
    raising: bool = False
    own_files: dict[str, str] | None = None


def record_sync_setting(cluster: Cluster, node: str, replication: SyncReplicationSetting) -> None:
    """Record the synchronous replication setting that `node` had as primary, before a failover lowers it."""
    write_rejoin_state(cluster, node, replace(read_rejoin_state(cluster, node), replication=replication))
    pending_sync_config.clear_pending_setting(cluster, node)


def read_rejoin_state(cluster: Cluster, node: str) -> RejoinState:
    """Return the recorded rejoin state of a node, or the defaults if there is none."""
    with contextlib.suppress(OSError, ValueError, TypeError):
        fields = json.loads(_get_rejoin_state_path(cluster, node).read_text(encoding="utf-8"))
        setting = fields.pop("replication")
        return RejoinState(SyncReplicationSetting(**setting) if setting else None, **fields)
    return RejoinState()


def write_rejoin_state(cluster: Cluster, node: str, rejoin: RejoinState) -> None:
    file = _get_rejoin_state_path(cluster, node)
    file.parent.mkdir(parents=True, exist_ok=True)
    files.write_atomically(file, json.dumps(asdict(rejoin)), mode=0o600, durable=False)


def remove_rejoin_state(cluster: Cluster, node: str) -> None:
    _get_rejoin_state_path(cluster, node).unlink(missing_ok=True)
    pending_sync_config.clear_pending_setting(cluster, node)


def _get_rejoin_state_path(cluster: Cluster, node: str) -> Path:
    return _get_provider_folder(cluster) / cluster.name / f"rejoin-{node}.json"


def read_failover_progress(cluster: Cluster) -> FailoverProgress | None:
    """Return the progress of an unfinished failover, or None if there is none."""
    with contextlib.suppress(OSError, ValueError, TypeError):
        return FailoverProgress(**json.loads(_get_failover_progress_path(cluster).read_text(encoding="utf-8")))
    return None


def write_failover_progress(cluster: Cluster, progress: FailoverProgress) -> None:
    file = _get_failover_progress_path(cluster)
    file.parent.mkdir(parents=True, exist_ok=True)
    files.write_atomically(file, json.dumps(asdict(progress)), durable=False)


def remove_failover_progress(cluster: Cluster) -> None:
    _get_failover_progress_path(cluster).unlink(missing_ok=True)


def describe_unfinished_operation(cluster: Cluster) -> ClusterError | None:
    """Return, without raising it, an error that describes an unfinished failover or rejoin; None if there is none."""
    progress = read_failover_progress(cluster)
    if progress is None:
        rejoining = [node.name for node in cluster.nodes if read_rejoin_state(cluster, node.name).begun]
        remedies = [cluster._make_remedy("rejoin", "restarts it", node=node) for node in rejoining]
        reason = f"the rejoin of {' and '.join(rejoining)} is in progress, or was interrupted"
        return ClusterError(reason, remedy=remedies) if rejoining else None
    chosen = f", to {progress.new}" if progress.new else ""
    fenced = f" ({progress.old} is fenced: it would start as a replica)" if progress.fenced else ""
    return ClusterError(
        f"a failover from {progress.old}{chosen} is in progress, or was interrupted, at step {progress.step}{fenced}",
        remedy=[
            cluster._make_remedy("failover", "resumes it"),
            cluster._make_remedy("down", "deletes the cluster", purge=True),
        ],
    )


def hold_failover_lock(cluster: Cluster) -> AbstractContextManager[None]:
    """Return a context manager that locks out other failovers and rejoins. It raises ClusterError if one is running."""
    reason = f"a failover or rejoin of cluster {cluster.name} is already in progress"
    busy = ClusterError(reason, remedy=make_text_remedy("wait until it ends"))
    return files.hold_lock(_get_provider_folder(cluster) / f".{cluster.name}.failover.lock", lambda _: busy)


def _get_failover_progress_path(cluster: Cluster) -> Path:
    return _get_provider_folder(cluster) / cluster.name / "failover.json"


def _get_provider_folder(cluster: Cluster) -> Path:
    return PROVIDER_DECLARATIONS[cluster.provider].root()
