"""Who acknowledged rows, and when, from the writers' ledger alone: for how long no node did, and whether two did. Pure.

A ledger has the columns key, rows, node, intent_ns, done_ns and outcome. `present` are the keys that the last primary
has, None if they were not read back.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from labkit._internal.percentiles import percentile
from labkit.results.checkers.audit import Keys, keys_of
from labkit.results.schema import Acknowledged, Outage, SplitBrain

if TYPE_CHECKING:
    import pandas as pd

PAUSE_NS = 1_000_000_000
"""A node that acknowledges nothing for longer may have stepped down and been promoted again: it begins a new span."""
Span = tuple[int, int]


def spans(writes: pd.DataFrame, present: Keys | None) -> list[Acknowledged]:
    """The spans in which each node acknowledged rows, in order of time."""
    found = [
        Acknowledged(
            node=node,
            from_ns=int(span["done_ns"].iloc[0]),
            to_ns=int(span["done_ns"].iloc[-1]),
            rows=int(span["rows"].sum()),
            survived=None if present is None else int(np.isin(keys_of(span), present).sum()),
        )
        for node, span in _between_pauses(writes, PAUSE_NS)
    ]
    return sorted(found, key=lambda span: (span.from_ns, span.node))


def _between_pauses(writes: pd.DataFrame, pause_ns: int) -> Iterator[tuple[str, pd.DataFrame]]:
    for node, mine in writes[writes["outcome"] == "ok"].groupby("node", observed=True):
        ordered = mine.sort_values("done_ns", kind="stable")
        for _, span in ordered.groupby((ordered["done_ns"].diff() > pause_ns).cumsum()):
            yield str(node), span


def outage(writes: pd.DataFrame, fault_ns: int) -> Outage:
    """What one trial's ledger says: the outage, the rate and the commit latency before it."""
    ok = writes[writes["outcome"] == "ok"]
    counts = {str(k): int(v) for k, v in writes["outcome"].value_counts().items()}
    first_node = str(writes["node"].iloc[0]) if len(writes) else ""
    here = ok[ok["node"].astype(str) == first_node]
    there = ok[ok["node"].astype(str) != first_node]
    last = int(here["done_ns"].max()) if len(here) else None
    first = int(there["done_ns"].min()) if len(there) else None
    before = here[here["done_ns"] < fault_ns]
    latency_ms = (before["done_ns"] - before["intent_ns"]).to_numpy() / 1e6
    span_s = (before["done_ns"].max() - before["intent_ns"].min()) / 1e9 if len(before) else 0.0
    return Outage(
        transactions=counts,
        last_before_ns=last,
        first_after_ns=first,
        rto_ms=(first - last) / 1e6 if first is not None and last is not None else None,
        rate_per_s=float(before["rows"].sum() / span_s) if span_s else 0.0,
        commit_p50_ms=percentile(latency_ms, 50) if len(before) else None,
        commit_p99_ms=percentile(latency_ms, 99) if len(before) else None,
    )


def longest_outage(writes: pd.DataFrame, fault_ns: int, to_ns: int) -> Outage:
    """The same where writers find the primary themselves: the outage is the longest time that ended after the fault in
    which no node acknowledged anything.

    `to_ns`: when the writers ended. Where they had waited for longest then, how long it would have taken is
    unknown: `first_after_ns` and `rto_ms` are None. What is left at their end of an ordinary pause does not count.
    """
    found = outage(writes, fault_ns)
    done = np.sort(writes.loc[writes["outcome"] == "ok", "done_ns"].to_numpy(dtype=np.int64))
    after = done[done > fault_ns]
    if not len(done) or not len(after):
        last = int(done[-1]) if len(done) else None
        return found.changed(last_before_ns=last, first_after_ns=None, rto_ms=None)
    # The first silence began with the last row before the fault, if there was one.
    marks = done[max(len(done) - len(after) - 1, 0) :]
    silences = np.diff(marks)
    place = int(silences.argmax()) if len(silences) else -1
    ending_ns = to_ns - int(done[-1])
    if ending_ns > PAUSE_NS and (place < 0 or ending_ns > silences[place]):
        return found.changed(last_before_ns=int(done[-1]), first_after_ns=None, rto_ms=None)
    if place < 0:
        return found.changed(last_before_ns=None, first_after_ns=int(done[0]), rto_ms=None)
    last, first = int(marks[place]), int(marks[place + 1])
    return found.changed(last_before_ns=last, first_after_ns=first, rto_ms=(first - last) / 1e6)


@dataclass(frozen=True)
class Reign:
    """What a node acknowledged without a longer pause.

    It was a primary before `first_ns`, the first answer, and after `last_ns`, the last intent. A single transaction has
    the latter first.
    """

    node: str
    first_ns: int
    last_ns: int

    def shared(self, other: Reign) -> Span | None:
        """When both were primaries; None if one may have followed the other."""
        if self.node == other.node or self.last_ns <= other.first_ns or other.last_ns <= self.first_ns:
            return None
        begin, end = max(self.first_ns, other.first_ns), min(self.last_ns, other.last_ns)
        return min(begin, end), max(begin, end)


def overlaps(reigns: list[Reign]) -> list[Span]:
    """The spans in which there was more than one primary, in order and apart from each other."""
    shared = [span for one, other in itertools.combinations(reigns, 2) if (span := one.shared(other))]
    merged: list[Span] = []
    for begin, end in sorted(shared):
        if merged and begin <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(end, merged[-1][1])
        else:
            merged.append((begin, end))
    return merged


def split_brain(writes: pd.DataFrame, present: Keys | None, pause_ns: int = PAUSE_NS) -> SplitBrain | None:
    """The rows that were acknowledged while there were two primaries; None if there never were.

    An acknowledged transaction was committed at some moment between its intent and its answer. If every one of node A
    may have been committed before all of node B, or the other way round, then a change of the primary explains the
    ledger: so a failover whose writers moved is never taken for a split brain. If not, both were primaries at once.
    """
    spans_of_nodes = _between_pauses(writes, pause_ns)
    shared = overlaps([Reign(n, int(s["done_ns"].min()), int(s["intent_ns"].max())) for n, s in spans_of_nodes])
    if not shared:
        return None
    ok = writes[writes["outcome"] == "ok"]
    # Answered in one of these spans, or under way when it ended.
    within = np.logical_or.reduce([(ok["intent_ns"] <= end) & (ok["done_ns"] >= begin) for begin, end in shared])
    rows = {str(node): keys_of(mine) for node, mine in ok[within].groupby("node", observed=True)}
    return SplitBrain(
        from_ns=shared[0][0],
        to_ns=shared[-1][1],
        acknowledged={node: len(keys) for node, keys in rows.items()},
        survived=None if present is None else {node: int(np.isin(keys, present).sum()) for node, keys in rows.items()},
    )
