"""Find the rows of a JMeter log that repeat other rows: sub-results, and the sums of transaction controllers.

A thread runs one sample at a time, so rows of one thread that overlap in time describe the same work. Whether a
transaction's samples are in the file depends on "Generate parent sample" and on `saveservice.subresults`. So a row is
left out only where the rows that it repeats are found.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt
import pandas as pd

from labkit.experiments.imported.recording import coarse_tick_ns
from labkit.experiments.imported.texts import LogColumns
from labkit.units import count

Numbers = npt.NDArray[np.int64]
Mask = npt.NDArray[np.bool_]
_TRANSACTION = re.compile(r"Number of samples in transaction\D*(\d{1,9})")
_NUMBERED = re.compile(r"(.*)-\d+")
_MS = 1_000_000


@dataclass(frozen=True)
class Repeats:
    """`left_out`: reason -> rows. `unclear` says why the other rows may still count something twice."""

    left_out: dict[str, Mask]
    unclear: str = ""
    remarks: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class _Timeline:
    """The rows in ms, on an axis on which the threads follow each other: rows of two threads never overlap."""

    start: Numbers
    end: Numbers
    thread: Numbers


def find(found: LogColumns, start_ns: Numbers, latency_ns: Numbers, succeeded: Mask) -> Repeats:
    """Judge every row of a JTL."""
    tick_ms = coarse_tick_ns(start_ns) // _MS
    timeline = _timeline(found, start_ns, latency_ns, tick_ms)
    messages = found.rows["responsemessage"].cat
    sizes = np.array([int(m[1]) if (m := _TRANSACTION.match(text)) else -1 for text in messages.categories])
    sizes = sizes[messages.codes]
    is_sub_result = _sub_results(found, timeline)
    is_transaction, is_sample = (sizes >= 0) & ~is_sub_result, (sizes < 0) & ~is_sub_result
    is_repeat, is_partial = np.zeros((2, len(sizes)), bool)
    if is_transaction.any():
        is_repeat, is_partial = _transactions(found, timeline, is_transaction, is_sample, sizes, succeeded)
    has_threads = bool((found.rows["threadname"] != "").any())
    unclear = ""
    if is_transaction.any() and is_sample.any() and (tick_ms or not has_threads):
        lacks = "times in milliseconds" if tick_ms else "threadName"
        unclear = f"Without {lacks}, the log does not show which samples belong to a transaction"
    elif is_partial.any():
        unclear = f"The log has only some samples of {count(is_partial.sum(), 'transaction')}: these count twice"
    elif has_threads and not tick_ms and (twins := _simultaneous(found, timeline, ~is_sub_result & ~is_repeat)):
        unclear = f"{count(twins, 'row begins', 'rows begin')} together with another of its thread, and may repeat it"
    is_void = is_transaction & ~is_repeat & (sizes == 0) & succeeded & is_sample.any()
    remark = f"{found.name}: transactions whose samples are not rows of their own count as one request each."
    left_out = {"sub-results within a sample that is counted": is_sub_result}
    left_out["transactions whose samples are counted"] = is_repeat
    left_out["transactions without a sample"] = is_void
    return Repeats(left_out, unclear, [remark] * bool((is_transaction & ~is_repeat & ~is_void).any()))


def _timeline(found: LogColumns, start_ns: Numbers, latency_ns: Numbers, tick_ms: int) -> _Timeline:
    hosts, names = (found.rows[column].cat for column in ("hostname", "threadname"))
    thread = pd.factorize(hosts.codes.to_numpy(np.int64) * len(names.categories) + names.codes.to_numpy())[0]
    start = (start_ns - start_ns.min()) // _MS
    start += thread * (int(start.max()) + 2**33)  # more than any latency and idle time
    return _Timeline(start, start + latency_ns // _MS + tick_ms, thread)


def _sub_results(found: LogColumns, timeline: _Timeline) -> Mask:
    """JMeter names them `LABEL-0`, `LABEL-1`, and writes them after the sample in whose time they lie."""
    labels, codes = found.rows["label"].cat.categories, found.rows["label"].cat.codes.to_numpy(np.int64)
    bases = [m[1] if (m := _NUMBERED.fullmatch(label)) and f"{m[1]}-0" in labels else None for label in labels]
    base_codes = labels.get_indexer(pd.Index(bases))
    is_within = np.zeros(len(codes), bool)
    if not len(children := np.flatnonzero(base_codes[codes] >= 0)):
        return is_within

    def keyed(rows: Numbers, label: npt.NDArray[np.integer]) -> pd.DataFrame:
        return pd.DataFrame({"row": rows, "key": timeline.thread[rows] * len(labels) + label})

    parents = np.flatnonzero(np.isin(codes, base_codes))
    candidates = keyed(parents, codes[parents]).assign(parent=parents)
    pairs = pd.merge_asof(keyed(children, base_codes[codes[children]]), candidates, on="row", by="key").dropna()
    child, parent = pairs["row"].to_numpy(), pairs["parent"].to_numpy(np.int64)
    # A parallel download may end a moment after its page is taken to have ended.
    begins_within = (timeline.start[child] >= timeline.start[parent]) & (timeline.start[child] < timeline.end[parent])
    is_within[child] = begins_within | (timeline.end[child] == timeline.end[parent])
    return is_within


def _transactions(
    found: LogColumns, timeline: _Timeline, is_transaction: Mask, is_sample: Mask, sizes: Numbers, succeeded: Mask
) -> tuple[Mask, Mask]:
    """Return the transactions whose samples are all rows of the file, and those of which only some are."""
    rows = np.flatnonzero(is_transaction)
    # Its elapsed time may leave out the timers. It is written after its samples, or else has them as sub-results.
    idle = np.nan_to_num(found.numbers("idletime")[rows]).clip(0, 2**31).astype(np.int64)
    previous_end = pd.Series(timeline.end).groupby(timeline.thread).shift(fill_value=0).to_numpy()[rows]
    previous_end *= not idle.any()  # where the idle time is known, the order of the rows does not matter
    start, end = timeline.start[rows], np.maximum(timeline.end[rows] + idle, previous_end)

    def total(parts: Mask, values: npt.NDArray[np.generic]) -> Numbers:
        """Sum the values of the parts that lie within each transaction."""
        order = np.flatnonzero(parts)[np.lexsort((timeline.end[parts], timeline.start[parts]))]
        sums = np.r_[0, np.cumsum(values[order])]
        # A row that begins just as the transaction ends belongs to it only if it takes no time.
        places = 2 * timeline.start[order] + (timeline.end[order] > timeline.start[order])
        return np.asarray(sums[np.searchsorted(places, 2 * end, "right")] - sums[np.searchsorted(places, 2 * start)])

    duration = timeline.end - timeline.start
    is_empty = (total(is_sample, duration) == 0) & (duration[rows] > 1)
    order = np.lexsort((-rows, -end, start))
    is_outer = np.zeros(len(rows), bool)
    is_outer[order[:-1]] = (start[order[1:]] < end[order[:-1]]) & (end[order[1:]] <= end[order[:-1]])
    stands_alone = np.zeros(len(sizes), bool)
    stands_alone[rows] = is_empty & ~is_outer
    parts = is_sample | stands_alone
    shown = total(parts, np.where(is_sample, 1, sizes))
    is_complete = (shown >= sizes[rows]) & (shown > 0) & (succeeded[rows] | (total(parts, ~succeeded) > 0))
    is_repeat, is_partial = np.zeros((2, len(sizes)), bool)
    is_repeat[rows], is_partial[rows] = is_complete, ~is_complete & (shown > 0)
    return is_repeat & ~stands_alone, is_partial & ~stands_alone


def _simultaneous(found: LogColumns, timeline: _Timeline, counted: Mask) -> int:
    """Count the rows that begin in the same millisecond as a row of the same thread with another label."""
    rows = np.flatnonzero(counted & (timeline.end > timeline.start + 1))
    rows = rows[np.argsort(timeline.start[rows], kind="stable")]
    labels = found.rows["label"].cat.codes.to_numpy()[rows]
    return int(((np.diff(timeline.start[rows]) == 0) & (labels[1:] != labels[:-1])).sum())
