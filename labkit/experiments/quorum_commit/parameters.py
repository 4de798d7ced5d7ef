"""Parameters of quorum-commit."""

from collections.abc import Mapping

from labkit._internal.sync_replication_setting import LEVELS, REMOTE_LEVELS, SyncCommitLevel, SyncReplicationSetting
from labkit.clusters.providers.provider_metadata import SupportsServerControl
from labkit.experiments.experiment_declaration import Experiment
from labkit.kit.parameters.base import param, param_with_new_default
from labkit.kit.parameters.parameter_types import OneOrMore, join_list
from labkit.kit.parameters.server_parameters import ClusterParameters, SyncMode, find_sync_mode_problems
from labkit.results.schema import QuorumCommitBlock


class QuorumCommit(ClusterParameters):
    """Measure the cost of each level of synchronous replication, and show which commits block when replicas stop."""

    experiment = "quorum-commit"

    replicas: int = param_with_new_default(ClusterParameters, "replicas", 2, low=2)
    modes: OneOrMore[SyncMode] = param(
        "async,FIRST 1,ANY 1,ANY 2", "which replicas commits wait for", shapes_load=False
    )
    levels: OneOrMore[SyncCommitLevel] = param(join_list(LEVELS), "levels of synchronous_commit", shapes_load=False)
    rounds: int = param(4, "number of rounds; each covers all modes and levels", low=1, high=1000, shapes_load=False)
    block_s: float = param(
        0.6, "seconds to measure each mode and level in each round", low=0.1, high=3600, shapes_load=False
    )
    warmup_s: float = param(
        0.2, "seconds at the start of every block that are not counted", low=0, high=600, shapes_load=False
    )
    writers: int = param(
        10, "number of concurrent writers; each waits for a response before its next write", low=1, high=1000
    )
    deadline_s: float = param(1.0, "seconds to wait for a commit that no replica acknowledges", low=0.1, high=60)
    seed: int = param(20230604, "seed of the payload", low=0, high=2**31 - 1, shapes_load=False)
    expect_times: float = param(
        0.0,
        "your prediction: by what factor waiting for a replica slows a commit; 0: none",
        low=0,
        high=1000,
        shapes_load=False,
    )

    def find_conflicts(self) -> list[str]:
        return super().find_conflicts() + find_sync_mode_problems("modes", self.modes, self.replicas)

    def required_capabilities(self) -> Mapping[type, str]:
        return {SupportsServerControl: "deadline_s: a replica that is stopped"}

    @property
    def replication_settings(self) -> list[SyncReplicationSetting]:
        """The settings to measure: async with `off` and `local`, and each synchronous mode with the other levels."""
        return [
            mode.with_level(level)
            for mode in self.modes
            for level in self.levels
            if (level in REMOTE_LEVELS) == (mode.mode != "off")
        ]


EXPERIMENT = Experiment(
    QuorumCommit,
    question="What does it cost to wait for a replica?",
    notebook="10_quorum_commit.ipynb",
    duration="a minute",
    key_parameters=("modes", "levels", "writers", "rounds"),
    blocks=QuorumCommitBlock,
)
