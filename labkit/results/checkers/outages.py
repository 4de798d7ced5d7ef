"""Outages and split brain, computed from the acknowledgements in the client-side write log.

The functions here share two arguments:

    writes   the log, one row per transaction: key, rows, node, intent_ns (sent), done_ns (response) and outcome
    present  the keys that were read back from the final primary; None if nothing was read back
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from labkit._internal.percentiles import percentile
from labkit.results.checkers.audit import Keys, collect_distinct_keys
from labkit.results.schema import AcknowledgementSpan, Outage, SplitBrain

if TYPE_CHECKING:
    import pandas as pd

PAUSE_NS = 1_000_000_000
"""A node that acknowledges no write for longer than this may have been demoted, so its period as primary ends."""
Span = tuple[int, int]


def find_acknowledgement_spans(writes: pd.DataFrame, present: Keys | None) -> list[AcknowledgementSpan]:
    """Return the time spans in which each node acknowledged rows, in chronological order."""
    result = [
        AcknowledgementSpan(
            node=node,
            from_ns=int(span["done_ns"].iloc[0]),
            to_ns=int(span["done_ns"].iloc[-1]),
            rows=int(span["rows"].sum()),
            survived=None if present is None else int(np.isin(collect_distinct_keys(span), present).sum()),
        )
        for node, span in _split_at_pauses(writes, PAUSE_NS)
    ]
    return sorted(result, key=lambda span: (span.from_ns, span.node))


def _split_at_pauses(writes: pd.DataFrame, pause_ns: int) -> Iterator[tuple[str, pd.DataFrame]]:
    for node, node_writes in writes[writes["outcome"] == "ok"].groupby("node", observed=True):
        ordered = node_writes.sort_values("done_ns", kind="stable")
        for _, span in ordered.groupby((ordered["done_ns"].diff() > pause_ns).cumsum()):
            yield str(node), span


def compute_outage(writes: pd.DataFrame, fault_ns: int) -> Outage:
    """Compute a trial's outage, and the write rate and commit latency before the fault."""
    ok = writes[writes["outcome"] == "ok"]
    counts = {str(k): int(v) for k, v in writes["outcome"].value_counts().items()}
    first_node = str(writes["node"].iloc[0]) if len(writes) else ""
    on_first_node = ok[ok["node"].astype(str) == first_node]
    on_other_nodes = ok[ok["node"].astype(str) != first_node]
    last_before_ns = int(on_first_node["done_ns"].max()) if len(on_first_node) else None
    first_after_ns = int(on_other_nodes["done_ns"].min()) if len(on_other_nodes) else None
    before = on_first_node[on_first_node["done_ns"] < fault_ns]
    latency_ms = (before["done_ns"] - before["intent_ns"]).to_numpy() / 1e6
    span_s = (before["done_ns"].max() - before["intent_ns"].min()) / 1e9 if len(before) else 0.0
    return Outage(
        transactions=counts,
        last_before_ns=last_before_ns,
        first_after_ns=first_after_ns,
        rto_ms=(first_after_ns - last_before_ns) / 1e6
        if first_after_ns is not None and last_before_ns is not None
        else None,
        rate_per_s=float(before["rows"].sum() / span_s) if span_s else 0.0,
        commit_p50_ms=percentile(latency_ms, 50) if len(before) else None,
        commit_p99_ms=percentile(latency_ms, 99) if len(before) else None,
    )


def compute_longest_outage(writes: pd.DataFrame, fault_ns: int, to_ns: int) -> Outage:
    """Compute the write outage of a trial in which the writers look for the primary on their own.

    The outage is the longest gap between two acknowledgements, by any node, that ended after the fault. `to_ns` is when
    the writers stopped. If the longest gap had not ended by then, its length is unknown, and `first_after_ns` and
    `rto_ms` are None. Such an unfinished gap is ignored unless it is longer than PAUSE_NS.
    """
    outage = compute_outage(writes, fault_ns)
    ack_times = np.sort(writes.loc[writes["outcome"] == "ok", "done_ns"].to_numpy(dtype=np.int64))
    after = ack_times[ack_times > fault_ns]
    if not len(ack_times) or not len(after):
        last = int(ack_times[-1]) if len(ack_times) else None
        return outage.with_changes(last_before_ns=last, first_after_ns=None, rto_ms=None)
    # The first gap starts at the last acknowledgement before the fault, if there was one.
    times = ack_times[max(len(ack_times) - len(after) - 1, 0) :]
    gaps = np.diff(times)
    longest = int(gaps.argmax()) if len(gaps) else -1
    final_gap_ns = to_ns - int(ack_times[-1])
    if final_gap_ns > PAUSE_NS and (longest < 0 or final_gap_ns > gaps[longest]):
        return outage.with_changes(last_before_ns=int(ack_times[-1]), first_after_ns=None, rto_ms=None)
    if longest < 0:
        return outage.with_changes(last_before_ns=None, first_after_ns=int(ack_times[0]), rto_ms=None)
    last, first = int(times[longest]), int(times[longest + 1])
    return outage.with_changes(last_before_ns=last, first_after_ns=first, rto_ms=(first - last) / 1e6)


@dataclass(frozen=True)
class PrimaryPeriod:
    """A period in which a node acknowledged writes without a long pause.

    The bounds are conservative: the node became a primary no later than `first_ns`, and was still one at `last_ns` or
    later. `first_ns` is when its first acknowledgement arrived. `last_ns` is when its last acknowledged transaction was
    sent. With a single transaction, `last_ns` is therefore earlier than `first_ns`.
    """

    node: str
    first_ns: int
    last_ns: int

    def find_overlap_with(self, other: PrimaryPeriod) -> Span | None:
        """Return the span in which both nodes were primaries; None if their periods need not have overlapped."""
        if self.node == other.node or self.last_ns <= other.first_ns or other.last_ns <= self.first_ns:
            return None
        begin, end = max(self.first_ns, other.first_ns), min(self.last_ns, other.last_ns)
        return min(begin, end), max(begin, end)


def find_dual_primary_spans(periods: list[PrimaryPeriod]) -> list[Span]:
    """Return the sorted, disjoint spans in which there was more than one primary."""
    overlaps = [span for one, other in itertools.combinations(periods, 2) if (span := one.find_overlap_with(other))]
    merged: list[Span] = []
    for begin, end in sorted(overlaps):
        if merged and begin <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(end, merged[-1][1])
        else:
            merged.append((begin, end))
    return merged


def detect_split_brain(writes: pd.DataFrame, present: Keys | None, pause_ns: int = PAUSE_NS) -> SplitBrain | None:
    """Count the rows that were acknowledged while there were two primaries; None if that never happened.

    The client knows only that a transaction committed at some time between its send and its response. So a split brain
    is reported only if no ordinary failover fits these times, that is, if one node cannot have finished all its commits
    before the other node began.
    """
    spans = _split_at_pauses(writes, pause_ns)
    periods = [PrimaryPeriod(node, int(span["done_ns"].min()), int(span["intent_ns"].max())) for node, span in spans]
    overlaps = find_dual_primary_spans(periods)
    if not overlaps:
        return None
    ok = writes[writes["outcome"] == "ok"]
    # Select the transactions that were in flight at some point while there were two primaries.
    within = np.logical_or.reduce([(ok["intent_ns"] <= end) & (ok["done_ns"] >= begin) for begin, end in overlaps])
    rows = {str(node): collect_distinct_keys(group) for node, group in ok[within].groupby("node", observed=True)}
    return SplitBrain(
        from_ns=overlaps[0][0],
        to_ns=overlaps[-1][1],
        acknowledged={node: len(keys) for node, keys in rows.items()},
        survived=None if present is None else {node: int(np.isin(keys, present).sum()) for node, keys in rows.items()},
    )
