"""Parameters of streaming-replication."""

from collections.abc import Mapping

from labkit._internal.sync_replication_setting import LEVELS, SyncCommitLevel
from labkit.clusters.capabilities import SupportsReplicaRebuild
from labkit.experiments.experiment_declaration import Experiment
from labkit.kit.parameters.base import param, param_with_new_default
from labkit.kit.parameters.parameter_types import OneOrMore, join_list
from labkit.kit.parameters.server_parameters import ClusterParameters
from labkit.results.schema import StreamingReplicationBlock


class StreamingReplication(ClusterParameters):
    """Observe streaming replication: WAL positions, lag, stale reads, a recovery conflict, and a lost slot."""

    experiment = "streaming-replication"

    cluster: str = param_with_new_default(ClusterParameters, "cluster", "replication")
    replicas: int = param_with_new_default(ClusterParameters, "replicas", 2, low=1)
    levels: OneOrMore[SyncCommitLevel] = param(join_list(LEVELS), "levels of synchronous_commit", shapes_load=False)
    commits: int = param(
        200, "number of commits to time at each synchronous_commit level", low=2, high=100_000, shapes_load=False
    )
    interval_ms: float = param(10.0, "milliseconds between two timed commits", low=0, high=10_000)
    write_load_s: float = param(
        4.0, "seconds of write load under which positions and lag are observed", low=1, high=600, shapes_load=False
    )
    slot_keep_mb: int = param(64, "max_slot_wal_keep_size while a replica is down, in MB", low=32, high=4096)

    def required_capabilities(self) -> Mapping[type, str]:
        return {SupportsReplicaRebuild: "slot_keep_mb: rebuilding a replica"}


EXPERIMENT = Experiment(
    StreamingReplication,
    question="When does a commit become visible on a streaming replica?",
    notebook="06_streaming_replication.ipynb",
    duration="half a minute",
    key_parameters=("provider", "replicas", "commits", "levels"),
    blocks=StreamingReplicationBlock,
)
