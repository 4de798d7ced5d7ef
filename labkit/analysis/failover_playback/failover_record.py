"""The data of one recorded failover, in the same form for all experiments. Times are ns since the run's epoch."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt

from labkit._internal.faults import FaultAppearance
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.results.schema import ReportedPrimaryPeriod

IntArray = npt.NDArray[np.int64]
NEVER_NS = 2**62
NS_PER_MS, NS_PER_SECOND = 1_000_000, 1_000_000_000


def to_int_array(values: npt.ArrayLike = ()) -> IntArray:
    return np.asarray(values, dtype=np.int64)


@dataclass(frozen=True)
class AcknowledgedRows:
    """The send and acknowledgement times of each row that one node acknowledged, sorted by acknowledgement."""

    sent_ns: IntArray = field(default_factory=to_int_array)
    done_ns: IntArray = field(default_factory=to_int_array)

    def count_until(self, at_ns: int) -> int:
        """Count the rows acknowledged up to and including `at_ns`."""
        return int(np.searchsorted(self.done_ns, at_ns, side="right"))

    def between(self, from_ns: int, to_ns: int) -> AcknowledgedRows:
        part = slice(self.count_until(from_ns), self.count_until(to_ns))
        return AcknowledgedRows(self.sent_ns[part], self.done_ns[part])


@dataclass(frozen=True, slots=True)
class NodeSample:
    """One sample of a node's role and WAL positions: a row of the `positions` table. A missing LSN is -1."""

    asked_ns: int
    t_ns: int
    role: str
    timeline: int | None
    """The node's timeline ID. For a replica that is not streaming, this is the last timeline that it was seen on."""
    received: int
    replayed: int
    flushed: int = -1
    inserted: int = -1
    streams: bool = False
    waits_for: int = 0

    @property
    def wal_end(self) -> int:
        """The highest LSN that a replica has received or replayed. On a promoted node it stays at the promotion LSN."""
        return max(self.received, self.replayed)


@dataclass(frozen=True)
class MissingRows:
    """The acknowledged rows that the audit did not find on one node, grouped by the node that acknowledged them.

    The audit reads a node's rows back after the failover. If known, `lsn` is the end of the audited node's WAL, and
    `since_ns` the time at which the node stopped receiving WAL.
    """

    rows: Mapping[str, AcknowledgedRows]
    lsn: int | None = None
    since_ns: int = NEVER_NS

    def count_until(self, at_ns: int, primary: str) -> int:
        """Count the missing rows that `primary` had acknowledged by `at_ns`."""
        return self.rows[primary].count_until(at_ns) if primary in self.rows else 0


@dataclass(frozen=True)
class FailoverRecord:
    """One fault, and the subsequent history of the servers and of the acknowledged rows."""

    block: int
    title: str
    nodes: Sequence[str]
    old: str
    new: str | None
    """The node that was primary when the trial ended."""
    faulted_node: str
    fault_effect: FaultAppearance
    from_ns: int
    fault_ns: int
    to_ns: int
    acknowledged: Mapping[str, AcknowledgedRows]
    samples: Mapping[str, Sequence[NodeSample]]
    """The samples of each node; empty if the run recorded no WAL positions."""
    replication: SyncReplicationSetting | None = None
    """The synchronous replication setting; None if it is unknown or differs between writers."""
    rows_per_tx: int = 1
    estimated: bool = False
    """True if commit times are estimated as evenly spaced, because the run stores only row counts and time spans."""
    lost: int | None = None
    """The number of lost rows according to the audit; None without an audit."""
    missing_rows: Mapping[str, MissingRows] = field(default_factory=dict)
    promoted_ns: int | None = None
    fenced_ns: int = NEVER_NS
    healed_ns: int = NEVER_NS
    back_ns: int = NEVER_NS
    held_back_ns: Mapping[str, int] = field(default_factory=dict)
    """For each replica that was made to lag on purpose, the time at which it stopped receiving WAL."""
    follow_ns: int = NEVER_NS
    """The time at which the other replicas were repointed to the new primary."""
    claims: Sequence[ReportedPrimaryPeriod] = ()
    steps: Sequence[tuple[int, str]] = ()
    """The start time and a one-sentence description of each step of the failover."""
    is_builtin_failover: bool = False
    """True if the built-in failover ran, not an HA manager's. The old primary then stays down until it rejoins."""
