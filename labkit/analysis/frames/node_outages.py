"""Detection of nodes that were down while they should have served a load.

The error rate does not reveal an outage: a routing policy or a service may avoid the node, and a hung node blocks only
a few requests.

An outage is therefore detected when the metrics sampler fails to query the node. The outage lasts as long as the gap in
the node's responses to the load. If requests do not record their node (an HTTP service, k6), the sampler's timestamps
give the duration.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from labkit.analysis.frames.per_run_cache import cache_per_run
from labkit.analysis.frames.row_helpers import group_by
from labkit.results.schema import LoadBlock, RouteBlock
from labkit.results.schema.events import Event, ProbeFailed, ProbeRecovered, ServerStalled, UserOperation
from labkit.results.store import Run

_PROBE_TIMEOUT_NS = 2_000_000_000
"""How long the sampler waits for a response. A gap of this length is an outage even if no request failed."""
_BIN_NS = 10_000_000
_MIN_GAP_NS = 50_000_000  # A shorter gap between responses is too short for a server restart.
_ERRORS_OF_LIVE_SERVER = re.compile(
    "permission denied|too many|slots are reserved|authentication|canceling|conflict with recovery"
)
_TIMED_OUT = re.compile("no answer within|timeout expired")
_NODE_OPERATIONS = ("kill", "stop", "freeze", "configure", "partition", "rejoin", "repoint")
_CLUSTER_OPERATIONS = ("failover", "switchover")


@dataclass(frozen=True)
class NodeOutage:
    """An outage of one node: it was down for `down_s` of the `load_s` seconds in which it should have served.

    Both durations are measured within blocks. They are 0 for an outage during the short time slices in which the arms
    alternate, because these slices are not recorded as blocks.
    """

    node: str
    down_s: float
    load_s: float
    is_injected: bool  # True if the cause was a recorded operation, such as `node.kill()`

    def __str__(self) -> str:
        if not self.load_s:
            return f"{self.node} was down during the interleaved turns"
        return f"{self.node} was down for {self.down_s:.1f} s of the {self.load_s:.1f} s of its load"


@dataclass(frozen=True)
class _UnreachableSpan:
    """A span in which the sampler could not query a node. Times are ns since the run's epoch."""

    node: str
    earliest_ns: int  # the earliest time at which the node may have gone down
    noticed_ns: int
    to_ns: int
    timed_out: bool


@cache_per_run
def find_outages(run: Run) -> list[NodeOutage]:
    """List the outages of nodes under load, except injected server stalls and the `routing` experiment's faults."""
    loads = [block for block in run.blocks if isinstance(block, LoadBlock)]
    blocks = [block for block in loads if not (isinstance(block, RouteBlock) and block.trouble)]
    interleaved_nodes = {
        node for result in run.record.interleaved for arm in result.arms.values() for node in arm.nodes
    }
    node_outages = []
    all_spans = _find_unreachable_spans(run) if blocks else ()
    for (node, is_injected), spans in group_by(all_spans, lambda s: (s.node, _is_injected_outage(run, s))).items():
        node_blocks = [block for block in blocks if node in block.nodes]
        if down_ns := sum(_measure_downtime_ns(run, block, span) for block in node_blocks for span in spans):
            load_ns = sum(block.to_ns - block.from_ns for block in node_blocks)
            node_outages.append(NodeOutage(node, min(down_ns, load_ns) / 1e9, load_ns / 1e9, is_injected))
        elif node in interleaved_nodes and any(
            _is_between_blocks(blocks, span) and not span.timed_out for span in spans
        ):
            node_outages.append(NodeOutage(node, 0.0, 0.0, is_injected))
    return node_outages


def describe_unplanned_outages(run: Run) -> list[str]:
    """List the outages that were not injected on purpose, one sentence each."""
    return [f"{outage}: see its server log" for outage in find_outages(run) if not outage.is_injected]


def describe_down_nodes(run: Run, nodes: Sequence[str] | None = None) -> str:
    """Return a phrase such as `pg3 was down`, optionally only about `nodes`; empty if no node was down."""
    down = sorted({outage.node for outage in find_outages(run) if nodes is None or outage.node in nodes})
    return f"{' and '.join(down)} {'were' if down[1:] else 'was'} down" if down else ""


def _find_unreachable_spans(run: Run) -> Iterator[_UnreachableSpan]:
    interval_ns = int(1e9 * float(run.parameters.get("sample_interval_s") or 1))
    events = [e for e in run.events_of(Event) if isinstance(e, ProbeFailed | ProbeRecovered) and e.probe == "server"]
    for number, event in enumerate(events):
        if not isinstance(event, ProbeFailed) or _ERRORS_OF_LIVE_SERVER.search(event.reason):
            continue
        timed_out = bool(_TIMED_OUT.search(event.reason))
        earliest_ns = event.t_ns - interval_ns - (interval_ns + _PROBE_TIMEOUT_NS) * timed_out
        to_ns = next((later.t_ns for later in events[number + 1 :] if later.node == event.node), sys.maxsize)
        if not any(
            s.node == event.node and s.from_ns < to_ns and earliest_ns < s.to_ns for s in run.events_of(ServerStalled)
        ):
            yield _UnreachableSpan(event.node, earliest_ns, event.t_ns, to_ns, timed_out)


def _is_injected_outage(run: Run, span: _UnreachableSpan) -> bool:
    for operation in run.events_of(UserOperation):
        verb, *objects = operation.what.split()
        can_stop = verb in _CLUSTER_OPERATIONS or (verb in _NODE_OPERATIONS and span.node in objects)
        if can_stop and operation.at_ns <= span.noticed_ns and span.earliest_ns - _PROBE_TIMEOUT_NS <= operation.t_ns:
            return True
    return False


def _is_between_blocks(blocks: Sequence[LoadBlock], span: _UnreachableSpan) -> bool:
    """Return whether a node was found unreachable while no block was running, at some time after the first block."""
    during = any(block.from_ns <= span.noticed_ns <= block.to_ns for block in blocks)
    return not during and span.noticed_ns > blocks[0].to_ns


def _measure_downtime_ns(run: Run, block: LoadBlock, span: _UnreachableSpan) -> int:
    """Return how long the node was down during a block; 0 if it kept serving while the sampler could not query it."""
    from_ns, to_ns = max(block.from_ns, span.earliest_ns), min(block.to_ns, span.to_ns)
    if from_ns >= to_ns:
        return 0
    if block.pools or block.reported is not None:
        return max(0, to_ns - max(from_ns, (span.earliest_ns + span.noticed_ns) // 2))
    bins, has_failed, has_served = [np.array([from_ns, to_ns]) // _BIN_NS], False, span.node in block.connections
    for rows in run.iter_table_batches("ops", ["node", "start_ns", "latency_ns", "outcome"], block.block):
        node_rows = rows[rows["node"] == span.node]
        done_ns = (node_rows["start_ns"] + node_rows["latency_ns"]).to_numpy()
        ok = (node_rows["outcome"] == "ok").to_numpy()
        in_span = (done_ns >= from_ns) & (done_ns <= to_ns)
        bins.append(np.unique(done_ns[ok & in_span] // _BIN_NS))
        has_failed, has_served = has_failed or bool((in_span & ~ok).any()), has_served or bool(ok.any())
    gap_ns = int(np.diff(np.sort(np.concatenate(bins))).max()) * _BIN_NS
    # Decide whether the node was certainly down, not just slow: the sampler's query failed without a timeout, and
    # either a request failed too or the node stayed unreachable beyond the end of the block.
    is_certain = not span.timed_out and (has_failed or span.noticed_ns <= block.to_ns < span.to_ns - _PROBE_TIMEOUT_NS)
    return gap_ns if has_served and gap_ns >= (_MIN_GAP_NS if is_certain else _PROBE_TIMEOUT_NS) else 0
