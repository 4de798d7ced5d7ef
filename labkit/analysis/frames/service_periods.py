"""When each node served a load, and when a load on the primary moved to a new primary, according to its requests."""

import sys
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from labkit._internal.names import PRIMARY_ONLY
from labkit.analysis.frames.per_run_cache import cache_per_run
from labkit.results import key_log
from labkit.results.schema import LoadBlock
from labkit.results.schema.events import KeyedWritesTarget
from labkit.results.store import Run

MIN_GAP_NS = 50_000_000
"""A shorter gap between responses is too short for a server restart."""
_MIN_GAP_IN_PAUSES = 3  # If two nodes alternate, the normal gap of one holds two pauses of the other.
_MIN_SENT_BYTES_PER_S = 1000  # more than keepalives and attempts to reconnect
_SAMPLE_MARGIN_NS = 750_000_000  # a node may have stopped early in its last active sampling interval

Periods = npt.NDArray[np.int64]
"""An array with one row per period, (first time, last time), in chronological order and in ns since the run's epoch."""
_NO_PERIODS: Periods = np.empty((0, 2), np.int64)


@dataclass(frozen=True)
class Gap:
    """A time in which a node sent no successful response."""

    from_ns: int
    to_ns: int

    @property
    def length_ns(self) -> int:
        return self.to_ns - self.from_ns


@dataclass(frozen=True)
class Tenure:
    """The time in which a node was the target of a load on the primary.

    A tenure ends with the successor's first successful response, or with the block.
    """

    node: str
    from_ns: int
    last_response_ns: int
    to_ns: int
    successor: str = ""


@dataclass(frozen=True)
class BlockService:
    """The periods in which each node's requests succeeded, and those in which they failed, during one block."""

    successes: dict[str, Periods]
    failures: dict[str, Periods]

    def find_longest_gap(self, node: str, from_ns: int, to_ns: int) -> Gap:
        """Return the longest time between `from_ns` and `to_ns` without a successful response from `node`."""
        periods = self.successes.get(node, _NO_PERIODS).clip(from_ns, to_ns)
        starts, ends = np.append(from_ns, periods[:, 1]), np.append(periods[:, 0], to_ns)
        longest = (ends - starts).argmax()
        return Gap(int(starts[longest]), int(ends[longest]))

    def was_avoided(self, node: str, gap: Gap) -> bool:
        """Return whether another node kept responding during a gap of `node`, which was therefore no normal pause."""
        others = (other for other in self.successes if other != node)
        pauses = (self.find_longest_gap(other, gap.from_ns, gap.to_ns) for other in others)
        return any(_MIN_GAP_IN_PAUSES * pause.length_ns < gap.length_ns for pause in pauses)

    def has_failure(self, node: str, from_ns: int, to_ns: int) -> bool:
        """Return whether a request to `node` failed between `from_ns` and `to_ns`."""
        periods = self.failures.get(node, _NO_PERIODS)
        return bool(((periods[:, 0] <= to_ns) & (periods[:, 1] >= from_ns)).any())


def read_block_service(run: Run, block: LoadBlock) -> BlockService:
    """Condense the response times of a block into periods. Each block of a finished run is read only once."""
    return _read_block_service(run, block.block)


@cache_per_run
def _read_block_service(run: Run, block: int) -> BlockService:
    batches = {ok: defaultdict[str, list[Periods]](list) for ok in (True, False)}
    for rows in run.iter_table_batches("ops", ["node", "start_ns", "latency_ns", "outcome"], block):
        done_ns = rows["start_ns"] + rows["latency_ns"]
        for (node, ok), times in done_ns.groupby([rows["node"], rows["outcome"] == "ok"], observed=True):
            batches[bool(ok)][str(node)].append(_merge_periods(np.column_stack([times, times])))
    successes, failures = (
        {node: _merge_periods(np.concatenate(parts)) for node, parts in batches[ok].items()} for ok in (True, False)
    )
    return BlockService(successes, failures)


def find_gaps_with_waiting_requests(run: Run, block: LoadBlock, min_ns: int) -> list[Gap]:
    """List the measured times of over `min_ns` in which requests waited, and no node sent a successful response."""
    from_ns, to_ns = block.measured_span_ns
    successes = read_block_service(run, block).successes.values()
    gaps = _find_gaps(successes).clip(from_ns, to_ns)
    gaps = gaps[gaps[:, 1] - gaps[:, 0] > min_ns]
    waiting = _read_waiting_periods(run, block, min_ns) if len(gaps) else _NO_PERIODS
    overlaps = (waiting.clip(*gap) for gap in gaps)
    return [Gap(*period) for parts in overlaps for period in parts[parts[:, 1] - parts[:, 0] > min_ns].tolist()]


def _read_waiting_periods(run: Run, block: LoadBlock, min_ns: int) -> Periods:
    """Return the periods in which a request with a latency of at least `min_ns` was in flight."""
    parts = []
    for rows in run.iter_table_batches("ops", ["start_ns", "latency_ns"], block.block):
        if not (slow := rows[rows["latency_ns"] >= min_ns]).empty:
            parts.append(_merge_periods(np.column_stack([slow["start_ns"], slow["start_ns"] + slow["latency_ns"]])))
    return _merge_periods(np.concatenate(parts)) if parts else _NO_PERIODS


@cache_per_run
def find_inactive_periods(run: Run, node: str) -> Periods:
    """Return the periods without evidence that a node was serving clients.

    Evidence is a response of the node, an acknowledged HTTP write while it was the only primary, or a container that
    both uses CPU and sends data. A paused container uses no CPU, and a partitioned one sends nothing.
    """
    loads = [block for block in run.blocks if isinstance(block, LoadBlock) and run.has_table("ops", block.block)]
    active = [read_block_service(run, block).successes.get(node, _NO_PERIODS) for block in loads]
    replaced_ns = sys.maxsize
    if run.has_table("samples"):
        samples, counters = run.table("samples"), ["cpu_seconds_total", "sent_bytes_total"]
        roles = samples[(samples["node"] != node) & (samples["metric"] == "in_recovery")]
        replaced_ns = min(roles["t_ns"][roles["value"] == 0], default=replaced_ns)
        own = samples[(samples["node"] == node) & samples["metric"].isin(counters)].astype({"metric": str})
        usage = own.pivot_table("value", "t_ns", "metric").reindex(columns=counters)
        times, (cpu_s, sent) = usage.index.to_numpy(np.int64), np.diff(usage.to_numpy(float), axis=0).T
        if (is_active := (cpu_s > 0) & (sent > _MIN_SENT_BYTES_PER_S * np.diff(times) / 1e9)).any():
            periods = _merge_periods(np.column_stack([times[:-1], times[1:]])[is_active])
            periods += [_SAMPLE_MARGIN_NS, -_SAMPLE_MARGIN_NS]
            active.append(periods[periods[:, 0] <= periods[:, 1]])
    if any(target.primary == node for target in run._events_of(KeyedWritesTarget)):
        times = np.fromiter(key_log.read_acknowledgement_times(run.path), np.int64)
        active.append(np.column_stack([times, times])[times < replaced_ns])
    return _find_gaps(active)


def _find_gaps(active: Iterable[Periods]) -> Periods:
    """Return the periods since the run's epoch that none of `active` covers."""
    periods = _merge_periods(np.concatenate([np.array([[0, 0], [sys.maxsize, sys.maxsize]]), *active]))
    return np.column_stack([periods[:-1, 1], periods[1:, 0]])


def _merge_periods(periods: Periods) -> Periods:
    """Sort periods, and join those that overlap or are less than `MIN_GAP_NS` apart."""
    ordered = periods[periods[:, 0].argsort()]
    starts, ends = ordered[:, 0], np.maximum.accumulate(ordered[:, 1])
    is_gap = starts[1:] - ends[:-1] >= MIN_GAP_NS
    return np.column_stack([starts[np.append(True, is_gap)], ends[np.append(is_gap, True)]])


def list_tenures(run: Run, block: LoadBlock) -> list[Tenure]:
    """List the nodes that served a load test on the primary, in chronological order; empty for any other load."""
    is_on_primary = run.experiment == "load-test" and block.arm == PRIMARY_ONLY and len(block.nodes) == 1
    if not is_on_primary or not run.has_table("ops", block.block):
        return []
    successes = read_block_service(run, block).successes
    tenures, node, from_ns, last_ns = [], block.nodes[0], block.from_ns, block.from_ns
    periods = sorted((start, end, name) for name in successes for start, end in successes[name].tolist())
    for first_ns, end_ns, responder in periods:
        if responder != node:
            tenures.append(Tenure(node, from_ns, min(last_ns, first_ns), first_ns, responder))
            node, from_ns = responder, first_ns
        last_ns = max(last_ns, end_ns)
    return [*tenures, Tenure(node, from_ns, last_ns, max(from_ns, block.to_ns))]
