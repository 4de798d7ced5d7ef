"""Parameters of durability-matrix."""

from collections.abc import Iterator, Mapping

from labkit._internal.faults import PrimaryFault
from labkit._internal.sync_replication_setting import LEVELS, SyncCommitLevel, SyncReplicationSetting
from labkit.experiments.experiment_declaration import Experiment
from labkit.experiments.failover.parameters import PrimaryLossParameters
from labkit.kit.parameters.base import DefaultAdjustment, param, param_with_new_default
from labkit.kit.parameters.parameter_types import CommaSeparatedTuple, OneOrMore, join_list
from labkit.kit.parameters.server_parameters import (
    AnyFault,
    SyncMode,
    find_sync_mode_problems,
    list_required_capabilities,
)
from labkit.results.schema import BuiltinFailoverBlock


class DurabilityMatrix(PrimaryLossParameters):
    """Fail over many new clusters, to measure the data loss and cost of every replication mode and level."""

    experiment = "durability-matrix"

    resume: str = param("", "an interrupted run to continue; its recorded parameters are used", shapes_load=False)
    cluster: str = param("matrix", "name of the cluster that is recreated for every trial", shapes_load=False)
    modes: OneOrMore[SyncMode] = param(
        "async,FIRST 1,ANY 1,ANY 2", "which replicas commits wait for", shapes_load=False
    )
    levels: OneOrMore[SyncCommitLevel] = param(join_list(LEVELS[1:]), "levels of synchronous_commit", shapes_load=False)
    faults: OneOrMore[AnyFault] = param("kill,kill-all-behind", "how the primary fails", shapes_load=False)
    kills: int = param(2, "number of trials per mode, level and fault", low=1, high=10_000, shapes_load=False)
    before_s: float = param(
        0.7, "seconds of writing before the fault, plus up to 50 % at random", low=0.1, high=3600, shapes_load=False
    )
    behind_s: float = param_with_new_default(PrimaryLossParameters, "behind_s", 0.2)
    after_s: float = param_with_new_default(PrimaryLossParameters, "after_s", 0.3, low=0.05)
    timeout_s: float = param_with_new_default(PrimaryLossParameters, "timeout_s", 20.0)

    def adjust_defaults(self) -> Iterator[DefaultAdjustment]:
        yield from super().adjust_defaults()
        possible = CommaSeparatedTuple(
            mode for mode in self.modes if not find_sync_mode_problems("modes", [mode], self.replicas)
        )
        yield "modes", possible, "because a commit cannot wait for more replicas than exist"

    def find_conflicts(self) -> list[str]:
        return super().find_conflicts() + find_sync_mode_problems("modes", self.modes, self.replicas)

    def required_capabilities(self) -> Mapping[type, str]:
        return list_required_capabilities("faults", self.faults)

    @property
    def combinations(self) -> list[tuple[SyncReplicationSetting, PrimaryFault]]:
        """All combinations of replication mode, synchronous_commit level and fault."""
        return [
            (mode.with_level(level), fault) for mode in self.modes for level in self.levels for fault in self.faults
        ]


EXPERIMENT = Experiment(
    DurabilityMatrix,
    question="Which commits survive a failover, and what do they cost?",
    notebook="12_durability_matrix.ipynb",
    duration="five minutes",
    key_parameters=("modes", "levels", "faults", "kills"),
    blocks=BuiltinFailoverBlock,
)
