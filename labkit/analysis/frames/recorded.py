"""The measured requests of a run, block by block, in little memory however long the run is.

`measured` reads a run once: it keeps counts, sums and how many latencies lie in each class. The rows themselves are
kept only of a run that has few; those of a longer one are read again, piece by piece, by whoever needs them.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, get_args

import numpy as np
import numpy.typing as npt
import pandas as pd

from labkit._internal.percentiles import between, neighbours
from labkit.analysis.frames import reported
from labkit.analysis.frames.per_run_cache import read_once
from labkit.analysis.frames.rows import grouped
from labkit.analysis.frames.selection import Counts, Selection
from labkit.analysis.statistics.pieces import PIECES, SLICES, widening
from labkit.errors import RunUnreadable
from labkit.results.parts import Place, Tables
from labkit.results.schema import DROPPED, UNEXPLAINED, LoadBlock, Reported
from labkit.results.store import Run

Floats = npt.NDArray[np.float32]
Flags = npt.NDArray[np.bool_]
Column = Literal["latency", "wait", "service"]
_KINDS: tuple[Column, ...] = get_args(Column)

KEPT_ROWS = 4_000_000
"""For a run with at most this many requests, the rows stay in memory: 15 bytes each."""
MOST_SPANS = 600
"""The most points over time that are drawn for a workload and arm: one per second up to ten minutes."""
ROWS_AT_ONCE = 500_000
"""For a longer run, this many rows are held at a time."""
_TIMES = ("block", "start_ns", "wait_ns", "latency_ns", "outcome")
_COLUMNS = (*_TIMES, "sqlstate")


@dataclass(frozen=True)
class Rows:
    """Some requests of one block, in columns of equal length: due in its measured part, or answered in it, or both."""

    done_s: Floats  # when the answer came, since the end of the warm-up
    latency_ms: Floats
    wait_ms: Floats
    ok: Flags
    due: Flags
    came: Flags

    def right(self, column: Column) -> Floats:
        """Of the right answers, ms: latency, waiting for a connection, or latency without that wait."""
        if column == "latency":
            return self.latency_ms[self.ok]
        if column == "wait":
            return self.wait_ms[self.ok]
        return self.latency_ms[self.ok] - self.wait_ms[self.ok]

    @property
    def asked_s(self) -> Floats:
        """When each was asked for, since the end of the warm-up."""
        return self.done_s - self.latency_ms / np.float32(1e3)

    def at(self, chosen: npt.NDArray[Any]) -> Rows:
        """The requests that an index selects."""
        return Rows(*(column[chosen] for column in vars(self).values()))

    @classmethod
    def joined(cls, rows: Iterable[Rows]) -> Rows:
        """All of these requests joined into one."""
        columns = (vars(each).values() for each in rows)
        empty = (*(np.empty(0, np.float32) for _ in range(3)), *(np.empty(0, np.bool_) for _ in range(3)))
        return cls(*map(np.concatenate, zip(empty, *columns, strict=True)))


class Batch:
    """A row group of ops as NumPy arrays, converted once for all the blocks that it holds."""

    def __init__(self, frame: pd.DataFrame) -> None:
        self.block, self.start_ns, self.wait_ns, self.latency_ns = (
            frame[name].to_numpy() for name in ("block", "start_ns", "wait_ns", "latency_ns")
        )
        outcomes, codes = _decode(frame["outcome"])
        self.ok: Flags = (outcomes == "ok")[codes]
        self.states, self.state_codes = _decode(frame["sqlstate"]) if "sqlstate" in frame else (outcomes[:0], codes[:0])


def _decode(column: pd.Series[Any]) -> tuple[npt.NDArray[np.object_], npt.NDArray[Any]]:
    """Return the distinct values of a text column and each row's index into them; a null (index -1) selects ""."""
    values = pd.Categorical(column.array)
    return np.array([*values.categories.tolist(), ""], object), values.codes


@dataclass
class _Piece:
    """Rows of one block that were written together: how many, when, and where they are found again."""

    place: Place
    count: int
    asked_s: float  # when the first of them was asked for, since the end of the warm-up
    first_s: float  # when the first answer came
    last_s: float  # and the last one
    rows: Rows | None

    def begins_s(self, *, asked: bool) -> float:
        return self.asked_s if asked else self.first_s


@dataclass
class MeasuredBlock:
    """One block: what the requests add up to that were due in its measured part, and the way to their rows."""

    facts: LoadBlock
    begins_s: float  # where its measured part begins on its arm's time axis
    answers: float = 0.0  # right ones, by the shares of them that belong to the measured part: its throughput
    ended: float = 0.0  # the same of all that were sent, answered rightly or not
    requests: int = 0
    errors: Counter[str] = field(default_factory=Counter)  # SQLSTATE -> requests that were not answered rightly
    latency_ms: float = 0.0  # the sum over all requests
    right_latency_ms: float = 0.0  # the sum over right answers
    right_wait_ms: float = 0.0
    fastest_ms: float = np.inf  # of the right answers
    slowest_ms: float = -np.inf
    counts: dict[Column, Counts] = field(default_factory=dict)  # of the right answers, for `order_statistics`
    _pieces: list[_Piece] = field(default_factory=list)

    @property
    def measured_s(self) -> float:
        return self.facts.measured_s

    @property
    def right(self) -> int:
        """Requests that were answered rightly."""
        return self.requests - self.errors.total()

    def named(self, *names: str) -> dict[str, Any]:
        """Some of its facts, with which its row of a frame begins."""
        return {name: getattr(self.facts, name) for name in names}

    def report(self, said: Reported) -> None:
        """Take over what a load generator said that kept no record of each request; such a block has no rows."""
        self.requests, self.errors = said.requests, Counter({UNEXPLAINED: said.errors} if said.errors else {})
        self.answers, self.ended = self.right, self.requests
        self.latency_ms = _sum(self.requests, said.turn_ms)
        self.right_latency_ms = _sum(self.right, said.mean_ms)
        self.right_wait_ms = np.nan
        self.fastest_ms = said.percentiles_ms.get("0", np.nan)
        self.slowest_ms = said.percentiles_ms.get("100", np.nan)

    def rows(self) -> Iterator[Rows]:
        """Its requests, some at a time, in the order in which they were written. Raises RunUnreadable."""
        return ((rows := self._read(piece)).at(rows.due) for piece in self._pieces)

    def spans(self, width_s: float, count: int | None = None, *, asked: bool = False) -> Iterator[tuple[int, Rows]]:
        """Its requests by spans of `width_s`, from the end of the warm-up on: number and rows, in order of time.

        A request belongs to the span in which its answer came, or, with `asked`, to the one in which it was asked for;
        what was asked for in the warm-up has none. Spans without requests are left out. `count`: there are so many, and
        the last one takes what comes later. Raises RunUnreadable.
        """
        last_span = np.inf if count is None else count - 1
        edges, held = [0.0], 0
        for piece in sorted(self._pieces, key=lambda piece: piece.begins_s(asked=asked)):
            span = min(piece.begins_s(asked=asked) // width_s, last_span)
            if held + piece.count > ROWS_AT_ONCE and span > edges[-1]:
                edges, held = [*edges, span], 0
            held += piece.count
        for first, end in itertools.pairwise([*edges, np.inf]):
            # Where a piece begins and ends is known to 32 bits: a span more on both sides, the rows decide.
            near = [
                piece
                for piece in self._pieces
                if piece.last_s >= (first - 1) * width_s and piece.begins_s(asked=asked) <= (end + 1) * width_s
            ]
            parts = []
            for rows in map(self._read, near):
                when = rows.asked_s if asked else rows.done_s
                # Rounded to 32 bits, what was due at the very beginning may seem to be before it.
                number = np.clip(np.floor(when / np.float32(width_s)), 0, last_span)
                inside = (number >= first) & (number < end) & (rows.due if asked else rows.came)
                parts.append((number[inside], rows.at(inside)))
            if not any(len(number) for number, _ in parts):
                continue
            number, rows = np.concatenate([part[0] for part in parts]), Rows.joined(part[1] for part in parts)
            order = np.argsort(number, kind="stable")
            spans, begins = np.unique(number[order], return_index=True)
            for span, begin, stop in zip(spans, begins, [*begins[1:], len(order)], strict=True):
                yield int(span), rows.at(order[begin:stop])

    def _read(self, piece: _Piece) -> Rows:
        if piece.rows is not None:
            return piece.rows
        table = Tables(piece.place.part.parents[1]).piece(piece.place, _TIMES)
        return _rows(Batch(table), self.facts)[0]

    def _take(self, batch: Batch, place: Place, *, keep: bool) -> None:
        """Count the rows of this block in a piece of the table, and keep them if they are few."""
        rows, mine = _rows(batch, self.facts)
        self._count(batch)
        if not len(rows.ok):
            return
        asked_s, first_s, last_s = float(rows.asked_s.min()), float(rows.done_s.min()), float(rows.done_s.max())
        self._pieces.append(_Piece(place, len(rows.ok), asked_s, first_s, last_s, rows if keep else None))
        rows, codes = rows.at(rows.due), batch.state_codes[mine][rows.due]
        self.requests += len(rows.ok)
        self.errors.update(batch.states[codes[~rows.ok]].tolist())
        latency = rows.right("latency")
        self.latency_ms += float(rows.latency_ms.sum(dtype=np.float64))
        self.right_latency_ms += float(latency.sum(dtype=np.float64))
        self.right_wait_ms += float(rows.right("wait").sum(dtype=np.float64))
        if len(latency):
            self.fastest_ms = min(self.fastest_ms, float(latency.min()))
            self.slowest_ms = max(self.slowest_ms, float(latency.max()))
        for column in _KINDS if self.facts.knows_waits else _KINDS[:1]:
            fresh = Counts.of(rows.right(column))
            self.counts[column] = Counts.together([self.counts[column], fresh]) if column in self.counts else fresh

    def _count(self, batch: Batch) -> None:
        """Add up what was answered. Requests that were under way all the time belong to the measured part too."""
        mine = batch.block == self.facts.block
        shares = self.facts.shares(batch.start_ns[mine], batch.latency_ns[mine])
        self.answers += float(shares[batch.ok[mine]].sum())
        self.ended += float(shares[(batch.states != DROPPED)[batch.state_codes[mine]]].sum())

    def _forget(self) -> None:
        """Let go of the rows: they are read again when they are asked for."""
        for piece in self._pieces:
            piece.rows = None


def _sum(count: int, mean: float | None) -> float:
    return 0.0 if not count else np.nan if mean is None else count * mean


def _rows(batch: Batch, facts: LoadBlock) -> tuple[Rows, Flags]:
    """Return the measured requests of a block among those of a batch, and the mask that selects them."""
    start_ns, latency_ns = batch.start_ns, batch.latency_ns
    due, came = facts.asked_for(start_ns, latency_ns), facts.came(start_ns, latency_ns)
    mine = (batch.block == facts.block) & (due | came)
    rows = Rows(
        ((start_ns[mine] + latency_ns[mine] - facts.warm_until_ns) / 1e9).astype(np.float32),
        (latency_ns[mine] / 1e6).astype(np.float32),
        (batch.wait_ns[mine] / (1e6 if facts.knows_waits else np.nan)).astype(np.float32),
        batch.ok[mine],
        due[mine],
        came[mine],
    )
    return rows, mine


def timeline(blocks: Sequence[LoadBlock]) -> list[float]:
    """Where each block's measured part begins, in seconds, when the rounds of its workload and arm are joined."""
    ends: dict[tuple[str, str], float] = {}
    begins = []
    for facts in blocks:
        group = (facts.workload, facts.arm)
        begins.append(ends.get(group, 0.0))
        ends[group] = begins[-1] + facts.measured_s
    return begins


def widths(blocks: Sequence[LoadBlock]) -> list[float]:
    """How long the spans are into which each block is cut, in seconds: one second, or so long that the time axis of its
    workload and arm has `MOST_SPANS` of them."""
    arms = grouped(blocks, lambda facts: (facts.workload, facts.arm))
    seconds = {arm: sum(facts.measured_s for facts in mine) for arm, mine in arms.items()}
    return [max(1.0, seconds[facts.workload, facts.arm] / MOST_SPANS) for facts in blocks]


@read_once
def measured(run: Run) -> list[MeasuredBlock]:
    """The blocks that count, with their measured requests, in the order they ran. Raises RunUnreadable if there are
    none."""
    facts = counted(run)
    if not facts:
        raise RunUnreadable(f"{run.id} has no finished block: it was cut off before anything was measured")
    kept = any(block.reported is None for block in facts)
    return _with_requests(facts, run.tables.pieces("ops", _COLUMNS) if kept else ())


def counted(run: Run) -> list[LoadBlock]:
    """The blocks that figures are made of: no short rounds, none that another one stands for, or that was interrupted
    before its warm-up was over."""
    return [block for block in run.blocks_of(LoadBlock) if block.has_figures]


def short(run: Run) -> list[LoadBlock]:
    """The blocks after the measured ones, in each of which one thing was changed, or nothing."""
    return [block for block in run.blocks_of(LoadBlock) if block.intervention and block.measured_s > 0]


def short_rounds(run: Run) -> list[MeasuredBlock]:
    """The blocks of `short`, with their measured requests."""
    facts = short(run)
    kept = [block.block for block in facts if block.reported is None]
    return _with_requests(facts, (piece for number in kept for piece in run.tables.pieces("ops", _COLUMNS, number)))


def in_pieces(run: Run, block: MeasuredBlock) -> list[MeasuredBlock]:
    """Cut one continuous block into pieces that stand for rounds, widened for their correlation (see pieces.py)."""
    slices, width_s = np.full((2, PIECES * SLICES), np.nan), block.measured_s / PIECES / SLICES
    for number, rows in block.spans(width_s, PIECES * SLICES):
        latency_ms = rows.right("latency")
        slices[:, number] = len(latency_ms), np.log(latency_ms + 1e-3).mean() if len(latency_ms) else np.nan
    factor, facts = min(20.0, max(widening(figure, PIECES) for figure in slices)), block.facts
    edges = np.linspace(facts.warm_until_ns, facts.to_ns, PIECES + 1).astype(np.int64).tolist()
    pieces = [
        facts.changed(
            round=number,
            warm_until_ns=start,
            to_ns=end,
            widened_by=factor,
            interrupted=facts.interrupted and end == edges[-1],
        )
        for number, (start, end) in enumerate(itertools.pairwise(edges))
    ]
    return [_with_requests([piece], run.tables.pieces("ops", _COLUMNS, facts.block))[0] for piece in pieces]


def _with_requests(facts: Sequence[LoadBlock], pieces: Iterable[tuple[Place, pd.DataFrame]]) -> list[MeasuredBlock]:
    blocks = {each.block: MeasuredBlock(each, begins_s) for each, begins_s in zip(facts, timeline(facts), strict=True)}
    for block in blocks.values():
        if block.facts.reported is not None:
            block.report(block.facts.reported)
    keep = True
    for place, frame in pieces:
        batch = Batch(frame)
        # Requests of a block that was cut off have no measured part to belong to.
        for number in blocks.keys() & set(pd.unique(batch.block).tolist()):
            blocks[number]._take(batch, place, keep=keep)
        if keep and sum(block.requests for block in blocks.values()) > KEPT_ROWS:
            keep = False
            for block in blocks.values():
                block._forget()
    return list(blocks.values())


def groups(run: Run) -> Iterator[tuple[str, str, list[MeasuredBlock]]]:
    """Workload, arm and their blocks, workloads first, in the order in which they first ran."""
    found = grouped(measured(run), lambda block: (block.facts.workload, block.facts.arm))
    workloads, arms = map(dict.fromkeys, zip(*found, strict=True))
    return ((*key, found[key]) for key in itertools.product(workloads, arms) if key in found)


def reports(blocks: Sequence[MeasuredBlock]) -> list[Reported]:
    """What load generators said of these blocks that kept no record of each request."""
    return [block.facts.reported for block in blocks if block.facts.reported is not None]


def order_statistics(
    blocks: Sequence[MeasuredBlock], wanted: dict[Column, npt.NDArray[np.int64]]
) -> dict[Column, Floats]:
    """The latencies at the wanted ranks, counted from 0, among the right answers of some blocks in ascending order."""
    if sum(block.requests for block in blocks) <= ROWS_AT_ONCE:
        together = Rows.joined(rows for block in blocks for rows in block.rows())
        return {name: np.partition(together.right(name), places)[places] for name, places in wanted.items()}
    chosen = {
        name: Selection(Counts.together(block.counts[name] for block in blocks if block.requests), places)
        for name, places in wanted.items()
    }
    for rows in (rows for block in blocks for rows in block.rows()):
        for name, each in chosen.items():
            each.take(rows.right(name))
    return {name: each.values() for name, each in chosen.items()}


def percentiles(blocks: Sequence[MeasuredBlock], wanted: dict[Column, Sequence[float]]) -> dict[Column, list[float]]:
    """Percentiles of the right answers of some blocks pooled, as `labkit._internal.percentiles` defines them; NaN if there is
    none, and for what a load generator that only sums up did not say."""
    unknown = {name: [float("nan")] * len(percents) for name, percents in wanted.items()}
    if summed_up := reports(blocks):
        alone = len(summed_up) == len(blocks)  # records and reports cannot be pooled
        return unknown | ({"latency": reported.percentiles(summed_up, wanted["latency"])} if alone else {})
    count = sum(block.right for block in blocks)
    if not count:
        return unknown
    waits = all(block.facts.knows_waits for block in blocks)
    at = {name: neighbours(count, percents) for name, percents in wanted.items() if waits or name == "latency"}
    found = order_statistics(blocks, {name: places for name, (places, _) in at.items()})
    return unknown | {name: between(found[name], share).tolist() for name, (_, share) in at.items()}
