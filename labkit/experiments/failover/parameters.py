"""Parameters of the `failover` experiment, and their base class for other experiments in which the primary fails."""

from collections.abc import Mapping
from typing import Annotated

from labkit._internal.sync_replication_setting import SyncCommitLevel, SyncReplicationSetting
from labkit.experiments.experiment_declaration import Experiment
from labkit.failover.policy import Policy
from labkit.kit.parameters.base import param, param_with_new_default
from labkit.kit.parameters.parameter_types import Parsed, TextConversion
from labkit.kit.parameters.server_parameters import (
    AnyFault,
    ClusterParameters,
    ServerParameters,
    find_sync_mode_problems,
    list_required_capabilities,
)
from labkit.results.schema import BuiltinFailoverBlock

AnyMode = Annotated[SyncReplicationSetting, TextConversion(SyncReplicationSetting.parse)]


class PrimaryLossParameters(ServerParameters):
    """Parameters of the write load during which the primary fails."""

    replicas: int = param_with_new_default(ClusterParameters, "replicas", 2, low=1)
    writers: int = param(
        10, "number of concurrent writers; each waits for a response before its next write", low=1, high=1000
    )
    rows_per_tx: int = param(1, "rows per transaction", low=1, high=10_000)
    payload_bytes: int = param(64, "length of each row's text", low=1, high=100_000)
    before_s: float = param(3.0, "seconds of writing before the fault", low=0.1, high=3600, shapes_load=False)
    behind_s: float = param(
        0.3,
        "seconds for which replicas receive no WAL before the kill, in kill-one-behind and kill-all-behind",
        low=0.01,
        high=60,
    )
    after_s: float = param(
        2.0, "seconds to keep writing after the new primary's first commit", low=0.1, high=3600, shapes_load=False
    )
    hold_writes: bool = param(
        True, "with synchronous replication, the new primary acknowledges no commit until a replica follows it"
    )
    seed: int = param(
        20230604, "seed of the payload and of every random choice", low=0, high=2**31 - 1, shapes_load=False
    )
    timeout_s: float = param(30.0, "timeout of one transaction, in seconds", low=0.1, high=600)


class Failover(PrimaryLossParameters, ClusterParameters):
    """Fail the primary under write load, promote a replica, and audit every row."""

    experiment = "failover"

    mode: Parsed[AnyMode] = param(
        "ANY 1", "which replicas a commit waits for: async, FIRST k or ANY k", shapes_load=False
    )
    level: SyncCommitLevel = param("on", "synchronous_commit: what a commit waits for", shapes_load=False)
    fault: Parsed[AnyFault] = param("kill", "how the primary fails; switchover is a clean shutdown", shapes_load=False)
    max_lag_bytes: int = param(Policy.max_lag_bytes, "maximum lag of a replica that may be promoted", low=0)
    accept_data_loss: bool = param(False, "promote even if committed rows may be lost")
    rejoin: bool = param(True, "afterwards, record the old primary's unreplicated rows and rejoin it as a replica")
    by_hand: bool = param(
        False, "run each step only when you call its method; if false, run all steps at once", shapes_load=False
    )
    think_s: float = param(0.0, "seconds that a writer waits after each response; 0: none", low=0, high=10)
    sample_interval_s: float = param(
        0.5, "seconds between two samples of servers and host", low=0.1, high=60, shapes_load=False
    )
    expect_outage_ms: float = param(
        0.0,
        "your prediction: for how many milliseconds no row will be acknowledged; 0: none",
        low=0,
        high=1e6,
        shapes_load=False,
    )

    def find_conflicts(self) -> list[str]:
        return super().find_conflicts() + find_sync_mode_problems("mode", [self.mode], self.replicas)

    def required_capabilities(self) -> Mapping[type, str]:
        return list_required_capabilities("fault", [self.fault])

    @property
    def replication(self) -> SyncReplicationSetting:
        """The replication mode (`mode`) and the synchronous_commit level (`level`), as one setting."""
        return self.mode.with_level(self.level)


EXPERIMENT = Experiment(
    Failover,
    question="What do I lose when the primary dies?",
    notebook="11_failover.ipynb",
    duration="ten seconds",
    key_parameters=("mode", "level", "fault", "writers"),
    blocks=BuiltinFailoverBlock,
    entry_point="run_failover",
)
