"""Which reads missed something that they had to show: what sessions are promised, and what becomes of writes. Pure.

A register holds a version that grows with every write. Something *due* is a version that was known at a moment: an
acknowledged write, or what a session had seen. A read that began at or after that moment, and shows an older version,
missed it. Operations that overlap in time owe each other nothing, as either may have come first; nor does a write
whose outcome is unknown.

The guarantees are those of D. B. Terry, A. J. Demers, K. Petersen, M. J. Spreitzer, M. M. Theimer, B. B. Welch,
"Session Guarantees for Weakly Consistent Replicated Data", PDIS 1994, as a client sees them: read your writes, and
monotonic reads. That nobody sees a reply without what it answers is causal consistency: each server keeps that, and a
client of several sees it broken if it meets the reply on one of them, and afterwards not the original on another.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import pandas as pd

Numbers = np.ndarray[Any, np.dtype[np.int64]]
Mask = np.ndarray[Any, np.dtype[np.bool_]]


@dataclass(frozen=True)
class Events:
    """Versions of registers at moments, one per place of the arrays; `row` is the operation that they come from."""

    register: Numbers  # any numbers, alike for the same register of the same reader
    at_ns: Numbers
    version: Numbers
    row: Numbers


@dataclass(frozen=True)
class Missed:
    """Reads that missed something that was due."""

    chances: int  # reads for which something was due
    reads: Numbers  # rows of those that missed it
    first: Numbers  # for each the row of the first thing that it missed
    versions: Numbers  # how many versions it was behind the newest one that was due
    for_ns: Numbers  # how long the first thing had been due when the read began


class Operations:
    """The rows of a `sessions` table as arrays, one per column."""

    def __init__(self, sessions: pd.DataFrame) -> None:
        self.session, self.key, self.version, self.start_ns, self.end_ns, self.reply_to = (
            sessions[column].to_numpy(np.int64)
            for column in ("session", "key", "version", "start_ns", "end_ns", "reply_to")
        )
        ok = (sessions["outcome"] == "ok").to_numpy(bool)
        self.is_write: Mask = (sessions["op"] == "write").to_numpy(bool)
        self.reads: Numbers = np.flatnonzero(ok & ~self.is_write)  # rows of those that were answered
        self.writes: Numbers = np.flatnonzero(ok & self.is_write)  # rows of those that were acknowledged

    def own(self, rows: Numbers, key: Numbers | None = None) -> Numbers:
        """A number for each session and register: those of the rows, or other registers of the same sessions."""
        registers = int(self.key.max(initial=0)) + 2  # -1 is asked for too, by a reply to nothing
        own: Numbers = self.session[rows] * registers + (self.key[rows] if key is None else key)
        return own

    def shown(self, rows: Numbers) -> Events:
        """What reads of a session's registers showed, from when they began."""
        return Events(self.own(rows), self.start_ns[rows], self.version[rows], rows)

    def write_of(self, key: int, version: int) -> list[int]:
        """The row that wrote this version of a register; none if it was written before the rows began."""
        return [int(row) for row in np.flatnonzero(self.is_write & (self.key == key) & (self.version == version))[:1]]


def stale_own_writes(ops: Operations) -> Missed:
    """Read your writes: a read that began after an acknowledged write of its session shows that, or something newer."""
    due = Events(ops.own(ops.writes), ops.end_ns[ops.writes], ops.version[ops.writes], ops.writes)
    return missed(due, ops.shown(ops.reads))


def older_than_before(ops: Operations) -> Missed:
    """Monotonic reads: a read shows nothing older than a read of its session that had ended before it began."""
    due = Events(ops.own(ops.reads), ops.end_ns[ops.reads], ops.version[ops.reads], ops.reads)
    return missed(due, ops.shown(ops.reads))


def replies_before_originals(ops: Operations) -> Missed:
    """Causal consistency: after a session has read a reply, it can read what that answers.

    A write with `reply_to` answers that version of the register before its own. Whoever reads the reply has proof that
    it was committed, whatever its writer was told.
    """
    writes = np.flatnonzero(ops.is_write & (ops.version > 0))  # 0: its version is not known
    answers = pd.Series(ops.reply_to[writes]).groupby([ops.key[writes], ops.version[writes]]).min()
    seen = pd.MultiIndex.from_arrays([ops.key[ops.reads], ops.version[ops.reads]])
    original = answers.reindex(seen, fill_value=0).to_numpy(np.int64)
    replies, original = ops.reads[original > 0], original[original > 0]
    due = Events(ops.own(replies, ops.key[replies] - 1), ops.end_ns[replies], original, replies)
    return missed(due, ops.shown(ops.reads))


def unseen_writes(ops: Operations, bound_ns: int = 0) -> Missed:
    """Reads by anybody that do not show what was acknowledged `bound_ns` before they began, or earlier.

    With a bound this is delta-atomicity: W. Golab, X. Li, M. A. Shah, "Analyzing Consistency Properties for Fun and
    Profit", PODC 2011. Without, it is how stale reads are.
    """
    due = Events(ops.key[ops.writes], ops.end_ns[ops.writes] + bound_ns, ops.version[ops.writes], ops.writes)
    reads = ops.reads
    found = missed(due, Events(ops.key[reads], ops.start_ns[reads], ops.version[reads], reads))
    return Missed(found.chances, found.reads, found.first, found.versions, found.for_ns + bound_ns)


def missed(due: Events, shown: Events) -> Missed:
    """The reads of `shown` that are older than what was due when they began. Sorts once: n log n."""
    register = _dense(np.concatenate([due.register, shown.register]))
    versions, rank = np.unique(np.concatenate([due.version, shown.version]), return_inverse=True)
    rank, ranks = rank + 1, len(versions) + 1  # rank 0: nothing was due
    is_read = np.arange(len(register)) >= len(due.register)
    order = np.lexsort((is_read, np.concatenate([due.at_ns, shown.at_ns]), register))
    # The newest version due so far; as the register is part of the number, the next one starts from nothing.
    newest = np.maximum.accumulate(register[order] * ranks + np.where(is_read, 0, rank)[order])
    at = np.flatnonzero(is_read[order])
    needed, seen = newest[at] % ranks, rank[order[at]]
    late = needed > seen
    at, needed, seen = at[late], needed[late], seen[late]
    first = order[np.searchsorted(newest, newest[at] - needed + seen, side="right")]
    reads = order[at] - len(due.register)
    return Missed(
        chances=int((newest[is_read[order]] % ranks > 0).sum()),
        reads=shown.row[reads],
        first=due.row[first],
        versions=versions[needed - 1] - versions[seen - 1],
        for_ns=shown.at_ns[reads] - due.at_ns[first],
    )


def _dense(numbers: Numbers) -> Numbers:
    """The same numbers counted from 0 without gaps, so that products of them stay small."""
    return np.unique(numbers, return_inverse=True)[1]
