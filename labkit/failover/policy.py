"""The options of a failover. Experiment parameters and the CLI import the defaults, so this module does no I/O."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from labkit._internal.number_formatting import MIB


@dataclass(frozen=True)
class Policy:
    """The options and safety limits of a failover.

    Attributes:
        max_lag_bytes: a replica that is further behind the primary's last known LSN is not promoted.
        accept_data_loss: promote even if committed rows may be lost. An ineligible replica is still refused.
        priorities: node -> failover priority. Among replicas with equal WAL the higher priority wins. A node with
            priority 0 is never promoted.
        hold_writes: if the old primary used synchronous replication, the new one acknowledges no commit until a replica
            follows it. If False, writes resume sooner, but the first commits are briefly on one server only.
        deadline_s: the timeout of each step.
        old_returns: the old primary rejoins at once, as in a switchover, so it counts as a synchronous standby.
        fences: fence the old primary. Without fencing, it becomes a second primary as soon as it responds again.
        to: the replica to promote, instead of the one with the most WAL.
    """

    max_lag_bytes: int = 16 * MIB
    accept_data_loss: bool = False
    priorities: Mapping[str, int] = field(default_factory=dict)
    hold_writes: bool = True
    deadline_s: float = 30.0
    old_returns: bool = False
    fences: bool = True
    to: str | None = None
