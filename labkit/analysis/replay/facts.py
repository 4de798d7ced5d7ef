"""What is known of one failover, whichever experiment recorded it. Times are ns since the run's epoch."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal

import numpy as np
import numpy.typing as npt

from labkit._internal.replication import Replication
from labkit.analysis.animation import Sign
from labkit.results.schema import Claim

Numbers = npt.NDArray[np.int64]
NEVER = 2**62
MS, SECOND = 1_000_000, 1_000_000_000


def numbers(values: npt.ArrayLike = ()) -> Numbers:
    return np.asarray(values, dtype=np.int64)


@dataclass(frozen=True)
class Confirmed:
    """Rows that one node has acknowledged, in the order of that: when each was sent, and when it was answered."""

    sent_ns: Numbers = field(default_factory=numbers)
    done_ns: Numbers = field(default_factory=numbers)

    def by(self, at_ns: int) -> int:
        """How many were acknowledged by then."""
        return int(np.searchsorted(self.done_ns, at_ns, side="right"))

    def between(self, from_ns: int, to_ns: int) -> Confirmed:
        part = slice(self.by(from_ns), self.by(to_ns))
        return Confirmed(self.sent_ns[part], self.done_ns[part])


@dataclass(frozen=True, slots=True)
class NodeSample:
    """One answer of a node, a row of the table `positions`. An LSN that it did not give is -1."""

    asked_ns: int
    t_ns: int
    role: str
    timeline: int | None
    """Of a replica that does not stream, the last that it had."""
    received: int
    replayed: int
    flushed: int = -1
    inserted: int = -1
    streams: bool = False
    waits_for: int = 0

    @property
    def has(self) -> int:
        """Where the WAL ends that it would keep if it were promoted; of a primary, where its own history began."""
        return max(self.received, self.replayed)


@dataclass(frozen=True)
class NotFound:
    """The rows that were looked up on a node and not found there, by the node that had acknowledged them.

    `lsn` is how far the node had come, and `since_ns` from when nothing more arrived there, where these are known.
    """

    rows: Mapping[str, Confirmed]
    lsn: int | None = None
    since_ns: int = NEVER

    def by(self, at_ns: int, of: str) -> int:
        return self.rows[of].by(at_ns) if of in self.rows else 0


@dataclass(frozen=True)
class Harm:
    """What a fault does to its node. `words` follow the node's name, or are a sentence if there is no {}."""

    words: str
    sign: Sign = "kill"
    state: Literal["up", "dead", "frozen"] = "up"
    cuts: Literal["", "wires", "everything"] = ""


@dataclass(frozen=True)
class Takeover:
    """One fault, and what became of the servers and the rows."""

    block: int
    title: str
    nodes: Sequence[str]
    old: str
    new: str | None
    """The primary at the end."""
    victim: str
    harm: Harm
    from_ns: int
    fault_ns: int
    to_ns: int
    confirmed: Mapping[str, Confirmed]
    samples: Mapping[str, Sequence[NodeSample]]
    """Empty in a run that recorded no positions."""
    replication: Replication | None = None
    """None: not known, or not the same for all writers."""
    rows_per_tx: int = 1
    estimated: bool = False
    """The run keeps counts and spans only: its rows are spread evenly over these."""
    lost: int | None = None
    """By the audit; None without one."""
    missed: Mapping[str, NotFound] = field(default_factory=dict)
    promoted_ns: int | None = None
    fenced_ns: int = NEVER
    healed_ns: int = NEVER
    back_ns: int = NEVER
    held_ns: Mapping[str, int] = field(default_factory=dict)
    """Replica -> when it was held back."""
    follow_ns: int = NEVER
    """When the other replicas followed the new primary."""
    claims: Sequence[Claim] = ()
    steps: Sequence[tuple[int, str]] = ()
    """From when on what is being done about the fault, in a sentence."""
    by_steps: bool = False
    """labkit's own steps keep the old primary away until `back_ns`."""
