"""Detection of long forks, in which two observers see two commits in opposite orders, from snapshots of all registers.

Two snapshots contradict each other if each has a version that the other lacks: no order of the commits explains both.
That is a long fork: Y. Sovran, M. K. Power, M. K. Aguilera, J. Li, "Transactional Storage for Geo-replicated Systems",
SOSP 2011. Snapshot isolation rules it out, as all snapshots are then prefixes of one order of commits (A. Adya, "Weak
Consistency", MIT 1999, PL-SI); Jepsen looks for it with jepsen/tests/long_fork.clj. Here versions only grow, so the
order of the writes of a register is known, and the comparison is exact.

One server's snapshots form a chain: each contains everything in the previous one. A snapshot is compared with a
chain by two binary searches per register, so the whole check takes O(n log n).
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np

Numbers = np.ndarray[Any, np.dtype[np.int64]]
Versions = np.ndarray[Any, np.dtype[np.int32]]


@dataclass(frozen=True)
class SnapshotConflicts:
    """The indices of the snapshots that conflict with another, and for each the first one that it conflicts with."""

    snapshots: Numbers
    by: Numbers


def find_conflicts(versions: Versions, node: Numbers) -> SnapshotConflicts:
    """Find conflicting snapshots. `versions` is (snapshots, registers); `node` is each snapshot's node number."""
    by = np.full(len(versions), -1, np.int64)
    for chain in split_into_chains(versions, node):
        columns = np.ascontiguousarray(versions[chain].T)
        has_all, has_none = np.full(len(versions), len(chain)), np.zeros(len(versions), np.int64)
        for column, seen in zip(columns, versions.T, strict=True):
            # Before has_all, the chain is no newer than the snapshot; from has_none on, it is no older.
            has_all = np.minimum(has_all, np.searchsorted(column, seen, side="right"))
            has_none = np.maximum(has_none, np.searchsorted(column, seen, side="left"))
        found = np.flatnonzero((has_none > has_all) & (by < 0))
        by[found] = chain[has_all[found]]
    snapshots = np.flatnonzero(by >= 0)
    return SnapshotConflicts(snapshots, by[snapshots])


def split_into_chains(versions: Versions, node: Numbers) -> Iterator[Numbers]:
    """Yield the snapshots' indices as chains, in which each snapshot contains everything in the earlier ones.

    There is one chain per node, unless a node contradicts itself, as after a failover that lost commits.
    """
    for one in np.unique(node):
        left = np.flatnonzero(node == one)
        left = left[np.argsort(versions[left].sum(axis=1, dtype=np.int64), kind="stable")]
        while len(left):
            rows = versions[left]
            follows = (rows == np.maximum.accumulate(rows, axis=0)).all(axis=1)
            yield left[follows]
            left = left[~follows]
