"""The measured requests of a run, block by block, read in bounded memory however long the run is.

`read_measured_blocks` reads a run once and keeps counts, sums and a latency histogram for each block. Individual
requests stay in memory only for small runs; for larger ones they are read again in chunks when needed.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, get_args

import numpy as np
import numpy.typing as npt
import pandas as pd

from labkit._internal.names import shorten_arm_name
from labkit._internal.percentiles import find_neighbour_indices, interpolate_percentiles
from labkit.analysis.frames.per_run_cache import cache_per_run
from labkit.analysis.frames.percentile_algorithms import BucketCounts, RankSelector, percentiles_from_summaries
from labkit.analysis.frames.row_helpers import group_by
from labkit.analysis.statistics.batch_means import SEGMENTS, SLICES_PER_SEGMENT, compute_interval_widening_factor
from labkit.errors import RunUnreadable
from labkit.results import throughput
from labkit.results.parquet import RowGroupLocation, RunTables
from labkit.results.schema import (
    ALL_TIMEOUT_SQLSTATES,
    POSSIBLE_TIMEOUT_SQLSTATES,
    RECORDING,
    SQLSTATE_DROPPED,
    SQLSTATE_UNEXPLAINED,
    GeneratorSummary,
    LoadBlock,
)
from labkit.results.store import Run

Float32Array = npt.NDArray[np.float32]
BoolArray = npt.NDArray[np.bool_]
LatencyKind = Literal["latency", "wait", "service"]
_LATENCY_KINDS: tuple[LatencyKind, ...] = get_args(LatencyKind)

MAX_CACHED_ROWS = 4_000_000
"""A run's requests are cached in memory (16 bytes each) only if the run has at most this many requests."""
MAX_TIME_BINS = 600
"""The maximum number of time bins per workload and arm: one per second for up to ten minutes."""
ROWS_PER_PASS = 500_000
"""The number of requests that are processed at a time in a large run."""
_COLUMNS = ("block", "start_ns", "wait_ns", "latency_ns", "outcome", "sqlstate")


@dataclass(frozen=True)
class RequestArrays:
    """The requests that were scheduled or completed in a block's measured part (after warm-up), as parallel arrays."""

    done_s: Float32Array  # when the response arrived, in seconds since the end of the warm-up
    latency_ms: Float32Array
    wait_ms: Float32Array
    ok: BoolArray
    due: BoolArray  # whether the request counts towards latencies and errors; see `LoadBlock.counted_mask`
    completed: BoolArray  # whether the request's response arrived in the measured part
    timed_out: BoolArray  # see `OpsRowGroup.timed_out`

    @property
    def timed(self) -> BoolArray:
        """The mask of the requests that latency statistics cover: the successful ones, and those that timed out.

        A timeout is an error, but its waiting time also counts as latency. Otherwise a request that never gets a
        response would leave a better p99 than one that gets it late.
        """
        return self.ok | self.timed_out

    def get_latencies_ms(self, column: LatencyKind) -> Float32Array:
        """Return each `timed` request's latency, connection wait or service time in ms, as `column` selects."""
        selection = self.timed
        if column == "latency":
            return self.latency_ms[selection]
        if column == "wait":
            return self.wait_ms[selection]
        return self.latency_ms[selection] - self.wait_ms[selection]

    @property
    def scheduled_start_s(self) -> Float32Array:
        """The time at which each request was due, in seconds since the end of the warm-up."""
        return self.done_s - self.latency_ms / np.float32(1e3)

    def select(self, selection: npt.NDArray[Any]) -> RequestArrays:
        """Return the requests selected by a mask or an index array."""
        return RequestArrays(*(column[selection] for column in vars(self).values()))

    @classmethod
    def concatenate(cls, rows: Iterable[RequestArrays]) -> RequestArrays:
        columns = (vars(part).values() for part in rows)
        empty = (*(np.empty(0, np.float32) for _ in range(3)), *(np.empty(0, np.bool_) for _ in range(4)))
        return cls(*map(np.concatenate, zip(empty, *columns, strict=True)))


class OpsRowGroup:
    """A Parquet row group of the `ops` table as NumPy arrays, converted once for all the blocks in it."""

    def __init__(self, frame: pd.DataFrame) -> None:
        self.block, self.start_ns, self.wait_ns, self.latency_ns = (
            frame[name].to_numpy() for name in ("block", "start_ns", "wait_ns", "latency_ns")
        )
        outcomes, codes = _decode_categorical(frame["outcome"])
        self.ok: BoolArray = (outcomes == "ok")[codes]
        self.unknown: BoolArray = (outcomes == "unknown")[codes]
        self.states, self.state_codes = (
            _decode_categorical(frame["sqlstate"]) if "sqlstate" in frame else (outcomes[:0], codes[:0])
        )
        has_timeout_state = np.isin(self.states, ALL_TIMEOUT_SQLSTATES)[self.state_codes]
        # The requests that timed out, or hung when the load stopped. k6 logs no duration if connecting timed out.
        self.timed_out: BoolArray = has_timeout_state & (self.latency_ns > 0)


def _decode_categorical(column: pd.Series[Any]) -> tuple[npt.NDArray[np.object_], npt.NDArray[Any]]:
    """Return the distinct values of a text column, and for each row the index of its value.

    An empty string is appended to the values, so that a null, whose index is -1, reads as "".
    """
    values = pd.Categorical(column.array)
    return np.array([*values.categories.tolist(), ""], object), values.codes


@dataclass
class _RequestChunk:
    """The part of a block's requests that is stored in one Parquet row group. `rows` is None unless cached."""

    location: RowGroupLocation
    count: int
    first_due_s: float  # due time of the first request, since the end of the warm-up
    first_done_s: float  # time of the first response
    last_done_s: float  # time of the last response
    rows: RequestArrays | None

    def get_first_time_s(self, *, asked: bool) -> float:
        return self.first_due_s if asked else self.first_done_s


@dataclass
class MeasuredBlock:
    """Counts and sums of the requests scheduled in a block's measured part, with access to the individual requests."""

    facts: LoadBlock
    begins_s: float  # the total measured time of the earlier blocks of the same workload and arm
    answers: float = 0.0  # successful responses; a request partly outside the measured part counts as a fraction
    ended: float = 0.0  # all responses, including errors, counted in the same way as `answers`
    requests: int = 0
    errors: Counter[str] = field(default_factory=Counter)  # SQLSTATE -> number of failed requests
    latency_ms: float = 0.0  # the total latency of all requests
    right_latency_ms: float = 0.0  # the total latency of the `timed_requests`
    right_wait_ms: float = 0.0  # the total time that the `timed_requests` waited before they were sent
    fastest_ms: float = np.inf  # the lowest latency of the `timed_requests`
    slowest_ms: float = -np.inf
    counts: dict[LatencyKind, BucketCounts] = field(default_factory=dict)  # latency histograms for exact percentiles
    _chunks: list[_RequestChunk] = field(default_factory=list)
    timeouts: int = 0  # the errors that count as latency; see `RequestArrays.timed`
    shortest_timeout_ms: float = np.inf
    longest_timeout_ms: float = 0.0
    # The longest wait of a failed request that latency omits, but that may have timed out; inf if it is unknown.
    possible_timeout_ms: float = 0.0
    load_end_ns: int | None = None  # set if `facts` is only a segment of a load
    unknown: int = 0  # the errors whose outcome is unknown: writes that may have committed
    service_limit_ns: int | None = None  # see `throughput.estimate_service_limits_ns`
    time_bins: int = 1  # the number of equal time bins in charts over time
    _responses_per_bin: npt.NDArray[np.float64] | float = 0.0  # filled only if `service_limit_ns` is set

    @property
    def measured_s(self) -> float:
        return self.facts.measured_s

    @property
    def successful_requests(self) -> int:
        return self.requests - self.errors.total()

    @property
    def timed_requests(self) -> int:
        """The number of requests that latency statistics cover: the successful ones, and those that timed out."""
        return self.successful_requests + self.timeouts

    def get_block_fields(self, *names: str) -> dict[str, Any]:
        """Return the named attributes of the underlying LoadBlock, for the first columns of a DataFrame row."""
        return {name: getattr(self.facts, name) for name in names}

    def set_totals_from_summary(self, summary: GeneratorSummary) -> None:
        """Take the totals from the summary of a load generator that does not record individual requests."""
        self.requests, self.errors = (
            summary.requests,
            Counter({SQLSTATE_UNEXPLAINED: summary.errors} if summary.errors else {}),
        )
        self.answers, self.ended = self.successful_requests, self.requests
        self.latency_ms = _total_from_mean(self.requests, summary.turn_ms)
        self.right_latency_ms = _total_from_mean(self.successful_requests, summary.mean_ms)
        self.right_wait_ms = np.nan
        self.fastest_ms = summary.percentiles_ms.get("0", np.nan)
        self.slowest_ms = summary.percentiles_ms.get("100", np.nan)
        self.possible_timeout_ms = np.inf if summary.errors else 0.0

    def list_row_groups(self) -> list[RowGroupLocation]:
        """List the row groups of `ops` that hold the block's requests, for reading further columns."""
        return [chunk.location for chunk in self._chunks]

    def read_timeouts(self) -> pd.MultiIndex:
        """Return (start_ns, latency_ns) of the block's requests that timed out. Raises RunUnreadable."""
        times_ns = [np.empty((2, 0), np.int64)]
        for location in self.list_row_groups() if self.timeouts else ():
            batch = _read_row_group(location)
            selected = batch.timed_out & (batch.block == self.facts.block)
            times_ns.append(np.stack([batch.start_ns[selected], batch.latency_ns[selected]]))
        return pd.MultiIndex.from_arrays(list(np.hstack(times_ns)))

    def iter_request_chunks(self) -> Iterator[RequestArrays]:
        """Yield the block's requests in chunks, in the order they were written. Raises RunUnreadable."""
        return ((rows := self._read_chunk(chunk)).select(rows.due) for chunk in self._chunks)

    def iter_time_bins(
        self, width_s: float, count: int | None = None, *, asked: bool = False
    ) -> Iterator[tuple[int, RequestArrays]]:
        """Yield (bin number, requests) for time bins of `width_s` seconds, starting at the end of the warm-up.

        By default a request belongs to the bin in which its response arrived. With `asked`, it belongs to the bin in
        which it was scheduled, and a request of the warm-up that counts in the results belongs to the first bin. A turn
        counts the requests that completed in it, so it is always divided by response: its last scheduled requests are
        only the fast ones.

        Empty bins are skipped. If `count` is given, there are that many bins and the last one also takes all later
        requests. Raises RunUnreadable.
        """
        last_bin = np.inf if count is None else count - 1
        is_binned_by_start = asked and self.facts.batch is None
        for first, end in self._plan_passes(width_s, last_bin, asked=asked):
            # Allow a margin of one bin, because a chunk's start and end times have float32 rounding errors.
            chunks = self._list_chunks_between((first - 1) * width_s, (end + 1) * width_s, asked=asked)
            parts = []
            for rows in map(self._read_chunk, chunks):
                times_s = rows.scheduled_start_s if is_binned_by_start else rows.done_s
                # Clip at 0, because a request of the warm-up has a negative time.
                number = np.clip(np.floor(times_s / np.float32(width_s)), 0, last_bin)
                selected = (number >= first) & (number < end) & (rows.due if asked else rows.completed)
                parts.append((number[selected], rows.select(selected)))
            yield from _group_by_bin(parts)

    def _plan_passes(self, width_s: float, last_bin: float, *, asked: bool) -> Iterable[tuple[float, float]]:
        """Divide the time bins into ranges (first, end), each with about `ROWS_PER_PASS` requests."""
        edges, buffered_rows = [0.0], 0
        for chunk in sorted(self._chunks, key=lambda chunk: chunk.get_first_time_s(asked=asked)):
            span = min(chunk.get_first_time_s(asked=asked) // width_s, last_bin)
            if buffered_rows + chunk.count > ROWS_PER_PASS and span > edges[-1]:
                edges, buffered_rows = [*edges, span], 0
            buffered_rows += chunk.count
        return itertools.pairwise([*edges, np.inf])

    def _list_chunks_between(self, from_s: float, to_s: float, *, asked: bool) -> list[_RequestChunk]:
        return [
            chunk
            for chunk in self._chunks
            if chunk.last_done_s >= from_s and chunk.get_first_time_s(asked=asked) <= to_s
        ]

    def count_responses_per_bin(self) -> npt.NDArray[np.float64]:
        """Divide the successful responses among the `time_bins`. Raises RunUnreadable."""
        counts = np.zeros(self.time_bins)
        if self.service_limit_ns is not None:
            return counts + self._responses_per_bin
        for number, rows in self.iter_time_bins(self.measured_s / self.time_bins, self.time_bins):
            counts[number] = rows.ok.sum() * self.facts.sample_weight
        return counts

    def _read_chunk(self, chunk: _RequestChunk) -> RequestArrays:
        if chunk.rows is not None:
            return chunk.rows
        return _select_requests(_read_row_group(chunk.location), self.facts, self.load_end_ns)[0]

    def _add_row_group(self, batch: OpsRowGroup, location: RowGroupLocation, *, keep: bool) -> None:
        """Add this block's requests from one row group to the totals. With `keep`, also cache the requests."""
        rows, in_block = _select_requests(batch, self.facts, self.load_end_ns)
        self._add_responses(batch)
        if not len(rows.ok):
            return
        first_due_s = float(rows.scheduled_start_s.min())
        first_done_s = float(rows.done_s.min())
        last_done_s = float(rows.done_s.max())
        self._chunks.append(
            _RequestChunk(location, len(rows.ok), first_due_s, first_done_s, last_done_s, rows if keep else None)
        )
        self.unknown += int(batch.unknown[in_block][rows.due].sum())
        rows, codes = rows.select(rows.due), batch.state_codes[in_block][rows.due]
        self.requests += len(rows.ok)
        self._add_failures(rows.select(~rows.ok), batch.states[codes[~rows.ok]])
        latency = rows.get_latencies_ms("latency")
        self.latency_ms += float(rows.latency_ms.sum(dtype=np.float64))
        self.right_latency_ms += float(latency.sum(dtype=np.float64))
        self.right_wait_ms += float(rows.get_latencies_ms("wait").sum(dtype=np.float64))
        if len(latency):
            self.fastest_ms = min(self.fastest_ms, float(latency.min()))
            self.slowest_ms = max(self.slowest_ms, float(latency.max()))
        for column in _LATENCY_KINDS if self.facts.has_queue_wait_data else _LATENCY_KINDS[:1]:
            new_counts = BucketCounts.from_values(rows.get_latencies_ms(column))
            self.counts[column] = (
                BucketCounts.merge([self.counts[column], new_counts]) if column in self.counts else new_counts
            )

    def _add_failures(self, failed: RequestArrays, states: npt.NDArray[np.object_]) -> None:
        self.errors.update(states.tolist())
        self.timeouts += int(failed.timed_out.sum())
        timeouts_ms = failed.latency_ms[failed.timed_out]
        self.shortest_timeout_ms = float(timeouts_ms.min(initial=self.shortest_timeout_ms))
        self.longest_timeout_ms = float(timeouts_ms.max(initial=self.longest_timeout_ms))
        possible_timeouts_ms = failed.latency_ms[np.isin(states, POSSIBLE_TIMEOUT_SQLSTATES)]
        self.possible_timeout_ms = float(possible_timeouts_ms.max(initial=self.possible_timeout_ms))

    def _add_responses(self, batch: OpsRowGroup) -> None:
        """Add a row group's responses to the throughput counters: `answers` (successful) and `ended` (all).

        Unlike `_select_requests`, this includes a request that began before the measured part and ended after it.
        """
        in_block = batch.block == self.facts.block
        start_ns, latency_ns = batch.start_ns[in_block], batch.latency_ns[in_block]
        weights = throughput.weigh_responses(self.facts, start_ns, latency_ns, self.service_limit_ns)
        ok = batch.ok[in_block]
        self.answers += float(weights[ok].sum())
        if self.service_limit_ns is not None:
            self._responses_per_bin += throughput.count_responses_per_bin(
                self.facts, start_ns[ok], latency_ns[ok], self.service_limit_ns, self.time_bins
            )
        self.ended += float(weights[(batch.states != SQLSTATE_DROPPED)[batch.state_codes[in_block]]].sum())

    def _drop_cached_rows(self) -> None:
        """Free the cached requests; they are read from disk again when needed."""
        for chunk in self._chunks:
            chunk.rows = None


def _group_by_bin(parts: Sequence[tuple[Float32Array, RequestArrays]]) -> Iterator[tuple[int, RequestArrays]]:
    """Yield (bin number, requests) in ascending order. Each part has requests, and the bin number of each."""
    if not any(len(number) for number, _ in parts):
        return
    number = np.concatenate([part[0] for part in parts])
    rows = RequestArrays.concatenate(part[1] for part in parts)
    order = np.argsort(number, kind="stable")
    bins, begins = np.unique(number[order], return_index=True)
    for bin_number, begin, stop in zip(bins, begins, [*begins[1:], len(order)], strict=True):
        yield int(bin_number), rows.select(order[begin:stop])


def _read_row_group(location: RowGroupLocation) -> OpsRowGroup:
    return OpsRowGroup(RunTables(location.part.parents[1]).read_row_group_at(location, _COLUMNS))


def _total_from_mean(count: int, mean: float | None) -> float:
    return 0.0 if not count else np.nan if mean is None else count * mean


def _select_requests(
    batch: OpsRowGroup, load_block: LoadBlock, load_end_ns: int | None
) -> tuple[RequestArrays, BoolArray]:
    """Return one block's measured requests in a row group, and the mask over the row group that selects them."""
    start_ns, latency_ns = batch.start_ns, batch.latency_ns
    due = load_block.counted_mask(start_ns, latency_ns, batch.ok, load_end_ns)
    completed = load_block.completed_mask(start_ns, latency_ns)
    selected = (batch.block == load_block.block) & (due | completed)
    done_ns = start_ns[selected] + latency_ns[selected]
    rows = RequestArrays(
        ((done_ns - load_block.warm_until_ns) / 1e9).astype(np.float32),
        (latency_ns[selected] / 1e6).astype(np.float32),
        (batch.wait_ns[selected] / (1e6 if load_block.has_queue_wait_data else np.nan)).astype(np.float32),
        batch.ok[selected],
        due[selected],
        completed[selected],
        batch.timed_out[selected],
    )
    return rows, selected


def compute_block_offsets(blocks: Sequence[LoadBlock]) -> list[float]:
    """Return each block's start in seconds, if the measured parts of each workload and arm are joined end to end."""
    ends: dict[tuple[str, str], float] = {}
    offsets = []
    for block in blocks:
        group = (block.workload, block.arm)
        offsets.append(ends.get(group, 0.0))
        ends[group] = offsets[-1] + block.measured_s
    return offsets


def choose_time_bin_widths(blocks: Sequence[LoadBlock]) -> list[float]:
    """Return the width in seconds of each block's time bins, for charts over time.

    The width is 1 s. In a long run it grows, so that each arm has at most `MAX_TIME_BINS` bins per workload.
    """
    arms = group_by(blocks, lambda block: (block.workload, block.arm))
    seconds = {arm: sum(block.measured_s for block in arm_blocks) for arm, arm_blocks in arms.items()}
    return [max(1.0, seconds[block.workload, block.arm] / MAX_TIME_BINS) for block in blocks]


@cache_per_run
def read_measured_blocks(run: Run) -> list[MeasuredBlock]:
    """Read the requests of the load blocks that count towards the run's results, in the order the blocks ran.

    Raises RunUnreadable if there are none.
    """
    load_blocks = list_result_blocks(run)
    if not load_blocks:
        raise RunUnreadable(f"{run.id} has no finished block: it was interrupted before anything was measured")
    has_requests = any(block.reported is None for block in load_blocks) and not has_only_samples(run)
    row_groups = run.tables.iter_batches_with_location("ops", _COLUMNS) if has_requests else ()
    return _read_blocks(load_blocks, throughput.estimate_service_limits_ns(run, load_blocks), row_groups)


def has_only_samples(run: Run) -> bool:
    """Return whether the run is a recording without a request log."""
    return run.experiment == RECORDING and not any(block.requests for block in run._blocks_of(LoadBlock))


def name_load(workload: str, arm: str) -> str:
    """Name a workload and arm at the start of a validity problem, such as "get-user, replicas"."""
    return f"{workload}, {shorten_arm_name(arm)}"


def list_result_blocks(run: Run) -> list[LoadBlock]:
    """Return the load blocks that count towards the run's results.

    This excludes the short extra rounds that look for the bottleneck, blocks that were replaced by a repetition, and
    blocks that were interrupted during their warm-up.
    """
    return [block for block in run._blocks_of(LoadBlock) if block.has_results]


def find_recorded_arm(run: Run, arm: str) -> str:
    """Return the name under which a run has recorded one of labkit's arms, which depends on the run's policy."""
    short_name = shorten_arm_name(arm)
    return short_name if any(block.arm == short_name for block in run._blocks_of(LoadBlock)) else arm


def list_bottleneck_test_blocks(run: Run) -> list[LoadBlock]:
    """Return the blocks of the short extra rounds that look for the bottleneck.

    Each block changes one setting, or is a control that changes none.
    """
    return [block for block in run._blocks_of(LoadBlock) if block.intervention and block.measured_s > 0]


def read_bottleneck_test_blocks(run: Run) -> list[MeasuredBlock]:
    """Read the requests of the short extra rounds that look for the bottleneck."""
    load_blocks = list_bottleneck_test_blocks(run)
    numbers = [block.block for block in load_blocks if block.reported is None]
    row_groups = (run.tables.iter_batches_with_location("ops", _COLUMNS, number) for number in numbers)
    limits_ns = throughput.estimate_service_limits_ns(run, load_blocks)
    return _read_blocks(load_blocks, limits_ns, itertools.chain.from_iterable(row_groups))


def split_into_segments(run: Run, block: MeasuredBlock) -> list[MeasuredBlock]:
    """Split one continuous block into segments that the statistics treat as rounds.

    Consecutive segments are correlated, which would make confidence intervals too narrow. Each segment therefore stores
    the factor by which the intervals must be widened; see `batch_means`.
    """
    slices = np.full((2, SEGMENTS * SLICES_PER_SEGMENT), np.nan)
    width_s = block.measured_s / SEGMENTS / SLICES_PER_SEGMENT
    for number, rows in block.iter_time_bins(width_s, SEGMENTS * SLICES_PER_SEGMENT):
        latency_ms = rows.latency_ms[rows.ok]
        slices[:, number] = len(latency_ms), np.log(latency_ms + 1e-3).mean() if len(latency_ms) else np.nan
    factor = min(20.0, max(compute_interval_widening_factor(series, SEGMENTS) for series in slices))
    load_block = block.facts
    edges = np.linspace(load_block.warm_until_ns, load_block.to_ns, SEGMENTS + 1).astype(np.int64).tolist()
    segments = [
        load_block.with_changes(
            round=number,
            from_ns=start if number else load_block.from_ns,  # only the first segment has a warm-up
            warm_until_ns=start,
            to_ns=end,
            widened_by=factor,
            cut_short=load_block.cut_short if end == edges[-1] else 0,
        )
        for number, (start, end) in enumerate(itertools.pairwise(edges))
    ]
    return [
        _read_blocks(
            [segment],
            {load_block.block: block.service_limit_ns},
            run.tables.iter_batches_with_location("ops", _COLUMNS, load_block.block),
            load_block.to_ns,
        )[0]
        for segment in segments
    ]


def _read_blocks(
    load_blocks: Sequence[LoadBlock],
    service_limits_ns: Mapping[int, int | None],
    row_groups: Iterable[tuple[RowGroupLocation, pd.DataFrame]],
    load_end_ns: int | None = None,
) -> list[MeasuredBlock]:
    blocks = {
        load_block.block: MeasuredBlock(load_block, begins_s, load_end_ns=load_end_ns)
        for load_block, begins_s in zip(load_blocks, compute_block_offsets(load_blocks), strict=True)
    }
    for block, width_s in zip(blocks.values(), choose_time_bin_widths(load_blocks), strict=True):
        block.service_limit_ns = service_limits_ns.get(block.facts.block)
        block.time_bins = max(1, round(block.measured_s / width_s))
        if block.facts.reported is not None:
            block.set_totals_from_summary(block.facts.reported)
    keep = True
    for location, frame in row_groups:
        batch = OpsRowGroup(frame)
        # A row group may also hold requests of blocks that the caller did not ask for, such as one that was interrupted
        # during its warm-up. Skip those.
        for number in blocks.keys() & set(pd.unique(batch.block).tolist()):
            blocks[number]._add_row_group(batch, location, keep=keep)
        if keep and sum(block.requests for block in blocks.values()) > MAX_CACHED_ROWS:
            keep = False
            for block in blocks.values():
                block._drop_cached_rows()
    return list(blocks.values())


def group_blocks_by_workload_and_arm(run: Run) -> Iterator[tuple[str, str, list[MeasuredBlock]]]:
    """Yield (workload, arm, blocks), ordered by workload and then by arm, each in the order they first ran."""
    blocks = group_by(read_measured_blocks(run), lambda block: (block.facts.workload, block.facts.arm))
    workloads, arms = map(dict.fromkeys, zip(*blocks, strict=True))
    return ((*key, blocks[key]) for key in itertools.product(workloads, arms) if key in blocks)


def list_load_generator_summaries(blocks: Sequence[MeasuredBlock]) -> list[GeneratorSummary]:
    """Return the aggregate results of the blocks whose load generator did not record individual requests."""
    return [block.facts.reported for block in blocks if block.facts.reported is not None]


def select_latencies_at_ranks(
    blocks: Sequence[MeasuredBlock], ranks_by_kind: dict[LatencyKind, npt.NDArray[np.int64]]
) -> dict[LatencyKind, Float32Array]:
    """Return the latencies at the given ranks (from 0, ascending) among the `timed_requests` of some blocks."""
    if sum(block.requests for block in blocks) <= ROWS_PER_PASS:
        pooled = RequestArrays.concatenate(rows for block in blocks for rows in block.iter_request_chunks())
        return {
            name: np.partition(pooled.get_latencies_ms(name), ranks)[ranks] for name, ranks in ranks_by_kind.items()
        }
    selectors = {
        name: RankSelector(BucketCounts.merge(block.counts[name] for block in blocks if block.requests), ranks)
        for name, ranks in ranks_by_kind.items()
    }
    for rows in (rows for block in blocks for rows in block.iter_request_chunks()):
        for name, selector in selectors.items():
            selector.add(rows.get_latencies_ms(name))
    return {name: selector.get_selected_values() for name, selector in selectors.items()}


def pooled_percentiles(
    blocks: Sequence[MeasuredBlock], percents_by_kind: dict[LatencyKind, Sequence[float]]
) -> dict[LatencyKind, list[float]]:
    """Return percentiles of the pooled `timed_requests` of some blocks; see `labkit._internal.percentiles`.

    A value is NaN if there are no such requests, or if a load generator's summary does not provide it.
    """
    unknown = {name: [float("nan")] * len(percents) for name, percents in percents_by_kind.items()}
    if summaries := list_load_generator_summaries(blocks):
        if len(summaries) < len(blocks):  # a mix of summaries and raw latencies cannot be pooled
            return unknown
        return unknown | {"latency": percentiles_from_summaries(summaries, percents_by_kind["latency"])}
    count = sum(block.timed_requests for block in blocks)
    if not count:
        return unknown
    has_queue_wait_data = all(block.facts.has_queue_wait_data for block in blocks)
    neighbour_ranks = {
        name: find_neighbour_indices(count, percents)
        for name, percents in percents_by_kind.items()
        if has_queue_wait_data or name == "latency"
    }
    latencies = select_latencies_at_ranks(blocks, {name: ranks for name, (ranks, _) in neighbour_ranks.items()})
    return unknown | {
        name: interpolate_percentiles(latencies[name], share).tolist() for name, (_, share) in neighbour_ranks.items()
    }
