"""Detection of nodes that were down while they should have served a load.

The error rate does not reveal an outage: a routing policy or a service may avoid the node, and a hung node blocks only
a few requests.

An outage is therefore detected when the metrics sampler fails to query the node. The outage lasts as long as the gap in
the node's responses to the load. If requests do not record their node (an HTTP service, k6), the sampler's timestamps
give the duration.

If a load follows a failover, the old primary's outage ends with the first response of the new primary, which is the
node under load from then on.
"""

import re
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from labkit._internal.names import API, INSERT
from labkit._internal.number_formatting import format_duration
from labkit.analysis.frames import service_periods
from labkit.analysis.frames.operation_effects import RECONNECT_NS, list_operation_effects
from labkit.analysis.frames.per_run_cache import cache_per_run
from labkit.analysis.frames.row_helpers import group_by
from labkit.analysis.frames.service_periods import (
    MIN_GAP_NS,
    BlockService,
    Gap,
    Tenure,
    list_tenures,
    read_block_service,
)
from labkit.results.schema import LoadBlock, RouteBlock
from labkit.results.schema.events import Event, ProbeFailed, ProbeRecovered, ServerStalled, UserOperation
from labkit.results.store import Run

_PROBE_TIMEOUT_NS = 2_000_000_000
"""How long the sampler waits for a response. A gap of this length is an outage even if no request failed."""
_ERRORS_OF_LIVE_SERVER = re.compile(
    "permission denied|too many|slots are reserved|authentication|canceling|conflict with recovery"
)
_TIMED_OUT = re.compile("no answer within|timeout expired")


@dataclass(frozen=True)
class NodeOutage:
    """An outage of one node: it was down for `down_s` of the `load_s` seconds in which it should have served.

    Both durations are measured within blocks, including their warm-ups. They are 0 for an outage between turns, and
    during the turns of release 0.4.0, which were not recorded as blocks.
    """

    node: str
    down_s: float
    load_s: float
    is_injected: bool  # True if the cause was a recorded operation, such as `node.kill()`
    successor: str = ""  # the new primary, if the outage ended because the load moved there
    is_write_load: bool = False
    gaps: tuple[Gap, ...] = ()  # when the node sent no response; empty if the requests do not record their node

    def __str__(self) -> str:
        if self.successor:
            stopped, duration = "Writes" if self.is_write_load else "Responses", format_duration(1e3 * self.down_s)
            return f"{stopped} stopped for {duration} until {self.successor} took over from {self.node}"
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
    is_excused: bool  # the server responded with an error, or was stalled on purpose


@dataclass(frozen=True)
class _Downtime:
    """The time that one unreachable span took from one block."""

    node: str
    down_ns: int
    is_injected: bool
    gap: Gap | None = None


@cache_per_run
def find_outages(run: Run) -> list[NodeOutage]:
    """List the outages of nodes under load, except injected server stalls and the `routing` experiment's faults."""
    loads = [block for block in run.blocks if isinstance(block, LoadBlock)]
    blocks = [block for block in loads if not (isinstance(block, RouteBlock) and block.trouble)]
    spans = [span for span in find_unreachable_spans(run) if not span.is_excused] if blocks else []
    if not spans and not run._events_of(UserOperation):
        return []
    outages: list[NodeOutage] = []
    downtimes: list[_Downtime] = []
    load_ns = Counter[str]()
    for block in blocks:
        for tenure in _list_times_under_load(run, block):
            load_ns[tenure.node] += tenure.to_ns - tenure.from_ns
            node_spans = [span for span in spans if span.node == tenure.node]
            downtimes += filter(None, (_measure_downtime(run, block, tenure, span) for span in node_spans))
            if tenure.successor and (handover := _measure_handover(run, block, tenure, node_spans)):
                outages.append(handover)
    downtimes += _find_downtimes_between_blocks(run, blocks, spans)
    return outages + _sum_downtimes(downtimes, load_ns)


def _sum_downtimes(downtimes: Sequence[_Downtime], load_ns: Counter[str]) -> list[NodeOutage]:
    """Return one outage for each node's injected downtimes, and one for its others."""
    outages = []
    for (node, is_injected), parts in group_by(downtimes, lambda part: (part.node, part.is_injected)).items():
        down_ns = min(sum(part.down_ns for part in parts), load_ns[node])
        load_s = load_ns[node] / 1e9 if down_ns else 0.0
        gaps = tuple(part.gap for part in parts if part.gap)
        outages.append(NodeOutage(node, down_ns / 1e9, load_s, is_injected, gaps=gaps))
    return outages


def describe_unplanned_outages(run: Run) -> list[str]:
    """List the outages that were not injected on purpose, one sentence each."""
    return [f"{outage}: see its server log" for outage in find_outages(run) if not outage.is_injected]


def describe_down_nodes(run: Run, nodes: Sequence[str] | None = None) -> str:
    """Return a phrase such as `pg3 was down`, optionally only about `nodes`; empty if no node was down."""
    down = sorted({outage.node for outage in find_outages(run) if nodes is None or outage.node in nodes})
    return f"{' and '.join(down)} {'were' if down[1:] else 'was'} down" if down else ""


def find_unreachable_spans(run: Run) -> Iterator[_UnreachableSpan]:
    """Yield the spans in which the sampler could not query a node, except while the node was only slow."""
    interval_ns = int(1e9 * float(run.parameters.get("sample_interval_s") or 1))
    events = [e for e in run._events_of(Event) if isinstance(e, ProbeFailed | ProbeRecovered) and e.probe == "server"]
    for number, event in enumerate(events):
        if not isinstance(event, ProbeFailed):
            continue
        timed_out = bool(_TIMED_OUT.search(event.reason))
        earliest_ns = event.t_ns - interval_ns - (interval_ns + _PROBE_TIMEOUT_NS) * timed_out
        to_ns = next((later.t_ns for later in events[number + 1 :] if later.node == event.node), sys.maxsize)
        is_alive = bool(_ERRORS_OF_LIVE_SERVER.search(event.reason))
        stalls = (stall for stall in run._events_of(ServerStalled) if stall.node == event.node)
        is_stalled = any(stall.from_ns < to_ns and earliest_ns < stall.to_ns for stall in stalls)
        span = _UnreachableSpan(event.node, earliest_ns, event.t_ns, to_ns, timed_out, is_alive or is_stalled)
        if (timed_out or is_alive) and not _is_injected(run, event.node, earliest_ns, event.t_ns):
            yield from _exclude_activity(run, span)
        else:
            yield span


def _exclude_activity(run: Run, span: _UnreachableSpan) -> Iterator[_UnreachableSpan]:
    """Yield the parts of a span in which the node served nobody for as long as the sampler waits."""
    gaps, timeout_ns = service_periods.find_inactive_periods(run, span.node), _PROBE_TIMEOUT_NS
    gaps = gaps.clip(span.noticed_ns - timeout_ns, span.to_ns)
    loads = [block for block in run.blocks if isinstance(block, LoadBlock)]
    for from_ns, to_ns in gaps[gaps[:, 1] - timeout_ns >= gaps[:, 0]].tolist():
        overlap_ns = max((min(to_ns, load.to_ns) - max(from_ns, load.from_ns) for load in loads), default=0)
        if from_ns + timeout_ns == span.noticed_ns and to_ns + timeout_ns >= span.to_ns:
            yield span
        elif not 0 < overlap_ns < timeout_ns:  # Otherwise the gap is the idle time before or after a load.
            yield replace(span, earliest_ns=from_ns - timeout_ns, noticed_ns=from_ns + timeout_ns, to_ns=to_ns)


def _list_times_under_load(run: Run, block: LoadBlock) -> list[Tenure]:
    """List the nodes that should have served a block, each with the time in which it should have."""
    tenures = list_tenures(run, block)
    if not tenures:
        return [Tenure(node, block.from_ns, block.to_ns, block.to_ns) for node in block.nodes]
    last = tenures[-1]
    for operation in run._events_of(UserOperation):
        if operation.verb in ("failover", "switchover") and last.last_response_ns < operation.t_ns < block.to_ns:
            # The new primary never responded, so the requests do not show which node it is.
            others = (node.name for node in run.record.nodes if node.name != last.node and not node.is_standalone)
            return [*tenures, *(Tenure(node, operation.t_ns, operation.t_ns, block.to_ns) for node in others)]
    return tenures


def _measure_handover(
    run: Run, block: LoadBlock, tenure: Tenure, spans: Sequence[_UnreachableSpan]
) -> NodeOutage | None:
    """Return the outage from the last response of a primary to the first response of its successor."""
    gap = Gap(tenure.last_response_ns, tenure.to_ns)
    span = next((s for s in spans if s.earliest_ns <= gap.to_ns and gap.from_ns < s.to_ns), None)
    # A switchover can be over before the sampler notices it.
    noticed_ns = min(span.noticed_ns, gap.to_ns) if span else gap.to_ns
    is_injected = _is_injected(run, tenure.node, gap.from_ns, noticed_ns)
    if gap.length_ns < MIN_GAP_NS or not (span or is_injected):
        return None  # Two primaries are serving the load at the same time.
    down_s, load_s = gap.length_ns / 1e9, (tenure.to_ns - tenure.from_ns) / 1e9
    return NodeOutage(tenure.node, down_s, load_s, is_injected, tenure.successor, block.workload == INSERT, (gap,))


def _measure_downtime(run: Run, block: LoadBlock, tenure: Tenure, span: _UnreachableSpan) -> _Downtime | None:
    """Return how long a node was down while under load; None if it kept serving although the sampler failed."""
    window = Gap(max(tenure.from_ns, span.earliest_ns), min(tenure.to_ns, span.to_ns))
    if window.length_ns <= 0:
        return None
    if tenure.successor and span.to_ns > tenure.last_response_ns:  # `_measure_handover` covers this outage.
        return None
    if tenure.from_ns > block.from_ns and span.noticed_ns < tenure.from_ns:  # The span began before the promotion.
        return None
    if _do_requests_record_node(block):
        return _measure_downtime_from_responses(run, block, span, window)
    return _estimate_downtime_from_sampler(run, span, window)


def _do_requests_record_node(block: LoadBlock) -> bool:
    """Return False for a load through an HTTP service, k6 or the user's API."""
    return not block.pools and block.reported is None and API not in block.connections


def _estimate_downtime_from_sampler(run: Run, span: _UnreachableSpan, window: Gap) -> _Downtime | None:
    """Assume that the node went down halfway between the earliest possible time and the sampler's failure."""
    down_ns = window.to_ns - max(window.from_ns, (span.earliest_ns + span.noticed_ns) // 2)
    if down_ns <= 0:
        return None
    is_injected = _is_injected(run, span.node, span.earliest_ns - _PROBE_TIMEOUT_NS, span.noticed_ns)
    return _Downtime(span.node, down_ns, is_injected)


def _measure_downtime_from_responses(
    run: Run, block: LoadBlock, span: _UnreachableSpan, window: Gap
) -> _Downtime | None:
    """Return the node's longest gap in responses within `window`, the part of `span` in which it should have served."""
    service = read_block_service(run, block)
    if not _should_serve(span.node, block, service):
        return None
    gap = service.find_longest_gap(span.node, window.from_ns, window.to_ns)
    min_gap_ns = MIN_GAP_NS if _was_certainly_down(block, span, service, window, gap) else _PROBE_TIMEOUT_NS
    if gap.length_ns < min_gap_ns:
        return None
    down_since_ns = span.earliest_ns - _PROBE_TIMEOUT_NS
    # A short gap without errors may be the normal pause between two requests, so it does not date the outage.
    is_dated = gap.length_ns >= _PROBE_TIMEOUT_NS or service.has_failure(span.node, gap.from_ns, gap.to_ns)
    if is_dated and gap.from_ns > window.from_ns:
        down_since_ns = gap.from_ns
    has_stayed_down = _outlasts_block(span, block) and gap.to_ns >= block.to_ns
    still_down_ns = block.to_ns if has_stayed_down else 0
    is_injected = _is_injected(run, span.node, down_since_ns, span.noticed_ns, still_down_ns)
    return _Downtime(span.node, gap.length_ns, is_injected, gap)


def _should_serve(node: str, block: LoadBlock, service: BlockService) -> bool:
    """Return False for one of the block's nodes that got no connections, and served no request."""
    return node not in block.nodes or node in block.connections or node in service.successes


def _was_certainly_down(block: LoadBlock, span: _UnreachableSpan, service: BlockService, window: Gap, gap: Gap) -> bool:
    """Return whether a node was down during its `gap` in responses, and not just slow."""
    if span.timed_out:
        return False
    if _outlasts_block(span, block):
        return True
    if service.has_failure(span.node, window.from_ns, window.to_ns):
        return True
    # A routing policy such as least-in-flight may avoid a node without a failed request.
    return service.was_avoided(span.node, gap)


def _outlasts_block(span: _UnreachableSpan, block: LoadBlock) -> bool:
    """Return whether the node was unreachable at the end of a block, and stayed so beyond the sampler's timeout."""
    return span.noticed_ns <= block.to_ns < span.to_ns - _PROBE_TIMEOUT_NS


def _find_downtimes_between_blocks(
    run: Run, blocks: Sequence[LoadBlock], spans: Sequence[_UnreachableSpan]
) -> Iterator[_Downtime]:
    """Yield a downtime of length 0 for each node that went down during the interleaved turns after a block."""
    nodes = {node for result in run.record.interleaved for arm in result.arms.values() for node in arm.nodes}
    for span in spans:
        in_block = any(block.from_ns <= span.noticed_ns <= block.to_ns for block in blocks)
        if span.node in nodes and not span.timed_out and not in_block and span.noticed_ns > blocks[0].to_ns:
            down_since_ns = span.earliest_ns - _PROBE_TIMEOUT_NS
            yield _Downtime(span.node, 0, _is_injected(run, span.node, down_since_ns, span.noticed_ns))


def _is_injected(run: Run, node: str, down_since_ns: int, noticed_ns: int, still_down_ns: int = 0) -> bool:
    """Return whether an operation can have stopped a node at some time between `down_since_ns` and `noticed_ns`.

    `still_down_ns` is the end of the load, if the node never came back. A restart does not explain such an outage.
    """
    return any(
        effect.stops_nodes
        and node in effect.nodes
        and effect.from_ns <= noticed_ns
        and max(down_since_ns, still_down_ns - RECONNECT_NS) <= effect.to_ns
        for effect in list_operation_effects(run)
    )
