"""Detection of reads that violate session guarantees or miss acknowledged writes.

A *register* is a test row that holds a version number, which grows with every write. A read is stale if it returns an
older version than one that was *due* when the read began. A version becomes due once its write is acknowledged, or once
the session has read it.

So a read need not see an operation that overlaps it in time, because either may have come first. Nor need it see a
write whose outcome is unknown.

The guarantees are those of D. B. Terry, A. J. Demers, K. Petersen, M. J. Spreitzer, M. M. Theimer, B. B. Welch,
"Session Guarantees for Weakly Consistent Replicated Data", PDIS 1994, as a client sees them: read your writes, and
monotonic reads. To test causal consistency, a session reads one register (the *original*) and then writes another (the
*reply*). Nobody may see a reply without its original. A single server guarantees this, but a client of several servers
may read the reply on one and afterwards miss the original on another.
"""

from dataclasses import dataclass
from typing import Any

import numpy as np
import pandas as pd

Int64Array = np.ndarray[Any, np.dtype[np.int64]]
Mask = np.ndarray[Any, np.dtype[np.bool_]]


@dataclass(frozen=True)
class TimedVersions:
    """Reads or writes as parallel arrays: each operation's register, time, version and row number."""

    register: Int64Array  # identifies the register, or the (session, register) pair in a per-session check
    at_ns: Int64Array
    version: Int64Array
    row: Int64Array


@dataclass(frozen=True)
class StaleReads:
    """The reads that returned an older version of a register than one that had already been acknowledged or read."""

    chances: int  # the number of reads that could have been stale
    reads: Int64Array  # the row numbers of the stale reads
    first: Int64Array  # for each stale read, the row number of the first operation to write or read a newer version
    versions: Int64Array  # for each stale read, the number of versions by which it was behind
    stale_for_ns: Int64Array  # for each stale read, the time from the end of operation `first` to the read's start


class SessionOperations:
    """The rows of a `sessions` table as arrays, one per column."""

    def __init__(self, sessions: pd.DataFrame) -> None:
        self.session, self.key, self.version, self.start_ns, self.end_ns, self.reply_to = (
            sessions[column].to_numpy(np.int64)
            for column in ("session", "key", "version", "start_ns", "end_ns", "reply_to")
        )
        ok = (sessions["outcome"] == "ok").to_numpy(bool)
        self.is_write: Mask = (sessions["op"] == "write").to_numpy(bool)
        self.reads: Int64Array = np.flatnonzero(ok & ~self.is_write)  # the rows of successful reads
        self.writes: Int64Array = np.flatnonzero(ok & self.is_write)  # the rows of acknowledged writes

    def compute_session_register_ids(self, rows: Int64Array, key: Int64Array | None = None) -> Int64Array:
        """Return a number for each of `rows` that identifies its (session, register) pair.

        If `key` is given, it replaces the register keys of these rows.
        """
        # Reserve one extra id per session: the causality check looks up `key - 1`, which is -1 for register 0.
        registers = int(self.key.max(initial=0)) + 2
        ids: Int64Array = self.session[rows] * registers + (self.key[rows] if key is None else key)
        return ids

    def get_versions_read(self, rows: Int64Array) -> TimedVersions:
        """Return the versions that these reads returned, with their start times."""
        return TimedVersions(self.compute_session_register_ids(rows), self.start_ns[rows], self.version[rows], rows)

    def find_write(self, key: int, version: int) -> list[int]:
        """Return `[row number]` of the write that created this version of a register; `[]` if it was not recorded."""
        return [int(row) for row in np.flatnonzero(self.is_write & (self.key == key) & (self.version == version))[:1]]


def find_read_your_writes_violations(ops: SessionOperations) -> StaleReads:
    """Check read-your-writes: a read must return its session's last acknowledged write, or a newer version."""
    writes = ops.writes
    due = TimedVersions(ops.compute_session_register_ids(writes), ops.end_ns[writes], ops.version[writes], writes)
    return find_stale_reads(due, ops.get_versions_read(ops.reads))


def find_non_monotonic_reads(ops: SessionOperations) -> StaleReads:
    """Check monotonic reads: a read must return nothing older than its session's earlier, completed reads."""
    reads = ops.reads
    due = TimedVersions(ops.compute_session_register_ids(reads), ops.end_ns[reads], ops.version[reads], reads)
    return find_stale_reads(due, ops.get_versions_read(ops.reads))


def find_causality_violations(ops: SessionOperations) -> StaleReads:
    """Check causal consistency: a session that has read a write must also see what that write's author had read.

    Before writing register k (the reply), a session reads register k - 1 (the original) and records the version that it
    saw in `reply_to`. Whoever reads the reply must afterwards see at least that version of the original. Reading the
    reply proves that it was committed, whatever outcome its writer saw.
    """
    writes = np.flatnonzero(ops.is_write & (ops.version > 0))  # Version 0 means that the write's version is unknown.
    original_by_reply = pd.Series(ops.reply_to[writes]).groupby([ops.key[writes], ops.version[writes]]).min()
    versions_read = pd.MultiIndex.from_arrays([ops.key[ops.reads], ops.version[ops.reads]])
    original = np.asarray(original_by_reply.reindex(versions_read, fill_value=0), np.int64)
    replies, original = ops.reads[original > 0], original[original > 0]
    original_registers = ops.compute_session_register_ids(replies, ops.key[replies] - 1)
    due = TimedVersions(original_registers, ops.end_ns[replies], original, replies)
    return find_stale_reads(due, ops.get_versions_read(ops.reads))


def find_bounded_staleness_violations(ops: SessionOperations, bound_ns: int = 0) -> StaleReads:
    """Find reads, by any session, that miss a write acknowledged at least `bound_ns` before they began.

    This checks delta-atomicity: W. Golab, X. Li, M. A. Shah, "Analyzing Consistency Properties for Fun and Profit",
    PODC 2011. With `bound_ns` = 0, it finds every read that misses an acknowledged write, to measure staleness.
    """
    due = TimedVersions(ops.key[ops.writes], ops.end_ns[ops.writes] + bound_ns, ops.version[ops.writes], ops.writes)
    reads = ops.reads
    stale = find_stale_reads(due, TimedVersions(ops.key[reads], ops.start_ns[reads], ops.version[reads], reads))
    return StaleReads(stale.chances, stale.reads, stale.first, stale.versions, stale.stale_for_ns + bound_ns)


def find_stale_reads(due: TimedVersions, returned: TimedVersions) -> StaleReads:
    """Find the reads that returned an outdated version of a register, in O(n log n).

    `due` holds the time from which each version must be visible. `returned` holds each read's start time and the
    version that it got. A read is stale if a newer version had to be visible when the read began.
    """
    register = _compute_dense_ranks(np.concatenate([due.register, returned.register]))
    versions, rank = np.unique(np.concatenate([due.version, returned.version]), return_inverse=True)
    rank, ranks = rank + 1, len(versions) + 1  # Keep rank 0 free to mean "no version must be visible yet".
    is_read = np.arange(len(register)) >= len(due.register)
    order = np.lexsort((is_read, np.concatenate([due.at_ns, returned.at_ns]), register))
    # Compute the newest version that each read must see, as a running maximum. Adding `register * ranks` makes the
    # maximum restart for each register.
    newest = np.maximum.accumulate(register[order] * ranks + np.where(is_read, 0, rank)[order])
    positions = np.flatnonzero(is_read[order])
    needed, seen = newest[positions] % ranks, rank[order[positions]]
    is_stale = needed > seen
    positions, needed, seen = positions[is_stale], needed[is_stale], seen[is_stale]
    first = order[np.searchsorted(newest, newest[positions] - needed + seen, side="right")]
    reads = order[positions] - len(due.register)
    return StaleReads(
        chances=int((newest[is_read[order]] % ranks > 0).sum()),
        reads=returned.row[reads],
        first=due.row[first],
        versions=versions[needed - 1] - versions[seen - 1],
        stale_for_ns=returned.at_ns[reads] - due.at_ns[first],
    )


def _compute_dense_ranks(numbers: Int64Array) -> Int64Array:
    """Replace each value by its rank among the distinct values. Ranks are small, so their products do not overflow."""
    return np.unique(numbers, return_inverse=True)[1]
