"""Detection of JMeter log rows that duplicate other rows: sub-results, and the totals of transaction controllers.

A thread runs one sample at a time, so rows of one thread that overlap in time describe the same work. Whether a
transaction's samples are in the file depends on "Generate parent sample" and on `saveservice.subresults`. A row is
therefore dropped only if the rows that it duplicates are found.
"""

import re
from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt
import pandas as pd

from labkit._internal.number_formatting import format_quantity
from labkit.importers.request_logs.log_parsing import LogColumns
from labkit.importers.request_logs.parsed_log import detect_coarse_clock_resolution_ns

Int64Array = npt.NDArray[np.int64]
Mask = npt.NDArray[np.bool_]
_TRANSACTION_MESSAGE = "Number of samples in transaction"
_NUMBERED_LABEL = re.compile(r"(.*)-\d+")
_MS = 1_000_000


@dataclass(frozen=True)
class DuplicateRows:
    """The rows of a JMeter log that would count a request twice.

    `left_out` maps the reason for dropping rows to a mask of these rows. `warning` is set if undetected duplicates
    might remain.
    """

    left_out: dict[str, Mask]
    warning: str = ""
    remarks: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class _PerThreadTimeline:
    """Each row's start and end in ms, offset by thread so that rows of different threads never overlap."""

    start: Int64Array
    end: Int64Array
    thread: Int64Array


def has_end_timestamps(columns: LogColumns, time_ns: Int64Array, latency_ns: Int64Array) -> bool:
    """Return whether `timeStamp` is the end of a sample, as with sampleresult.timestamp.start=false.

    If end times are mistaken for start times, consecutive rows of a thread partly overlap.
    """
    if not _has_thread_names(columns) or detect_coarse_clock_resolution_ns(time_ns):
        return False
    order = np.argsort(thread := _assign_thread_numbers(columns), kind="stable")
    same_thread = np.diff(thread[order]) == 0

    def count_partial_overlaps(start_ns: Int64Array) -> int:
        start, end = start_ns[order], (start_ns + latency_ns)[order]
        return int((same_thread & (start[:-1] < start[1:]) & (start[1:] < end[:-1]) & (end[:-1] < end[1:])).sum())

    overlaps_if_starts = count_partial_overlaps(time_ns)
    return (
        overlaps_if_starts > max(2, len(order) // 100)
        and 10 * count_partial_overlaps(time_ns - latency_ns) < overlaps_if_starts
    )


def find_duplicates(
    columns: LogColumns, start_ns: Int64Array, latency_ns: Int64Array, succeeded: Mask
) -> DuplicateRows:
    """Find the rows of a JTL file that would count a request twice."""
    tick_ms = detect_coarse_clock_resolution_ns(start_ns) // _MS
    timeline = _build_timeline(columns, start_ns, latency_ns, tick_ms)
    has_no_message, labels = (columns.rows["responsemessage"] == "").to_numpy(), columns.rows["label"]
    is_transaction = columns.match_rows("responsemessage", _TRANSACTION_MESSAGE)
    # JMeter writes no message for a transaction that was still running when the test ended.
    is_transaction |= has_no_message & labels.isin(labels[is_transaction].unique()).to_numpy()
    is_sub_result = _find_sub_results(columns, timeline)
    is_transaction, is_sample = is_transaction & ~is_sub_result, ~is_transaction & ~is_sub_result
    is_duplicate, is_unexplained = np.zeros((2, len(labels)), bool)
    if is_transaction.any():
        is_duplicate, is_unexplained = _classify_transactions(columns, timeline, is_transaction, is_sample, succeeded)
    is_empty = is_transaction & ~is_duplicate & columns.match_rows("responsemessage", rf"{_TRANSACTION_MESSAGE}\D*0\b")
    is_empty &= succeeded & is_sample.any()
    warning = ""
    if tick_ms or not _has_thread_names(columns):
        if is_transaction.any() and is_sample.any():
            missing = "times in milliseconds" if tick_ms else "threadName"
            warning = f"Without {missing}, the log does not show which samples belong to a transaction"
    elif is_unexplained.any():
        warning = (
            f"{format_quantity(int(is_unexplained.sum()), 'transaction')} failed without "
            "a failed sample, and count as extra requests"
        )
    elif unmatched := (
        is_transaction & ~is_duplicate & ~is_empty & labels.isin(labels[is_duplicate].unique()).to_numpy()
    ).sum():
        warning = (
            f"The samples of {format_quantity(int(unmatched), 'transaction')} were not found, "
            "although those of others with the same name were"
        )
    elif nested := _count_nested_rows(
        columns, timeline, ~is_sub_result & ~is_duplicate, has_no_message | is_transaction.any()
    ):
        warning = (
            f"{format_quantity(nested, 'row is', 'rows are')} nested in another of the same thread, and may count twice"
        )
    left_out = {
        "sub-results within a sample that is counted": is_sub_result,
        "transactions whose samples are counted": is_duplicate,
        "transactions without a sample": is_empty,
    }
    remark = f"{columns.name}: a transaction counts as one request if the log has no rows for its samples."
    return DuplicateRows(left_out, warning, [remark] if (is_transaction & ~is_duplicate & ~is_empty).any() else [])


def read_idle_time_ms(columns: LogColumns) -> Int64Array:
    """Return the time that each row excludes from `elapsed`, such as a transaction's timers; 0 if it is unknown."""
    return np.nan_to_num(columns.parse_numbers("idletime")).clip(0, 2**31).astype(np.int64)


def _has_thread_names(columns: LogColumns) -> bool:
    return bool((columns.rows["threadname"] != "").any())


def _assign_thread_numbers(columns: LogColumns) -> Int64Array:
    """Return a thread number for each row. A thread name can recur on other hosts, and in concatenated files."""
    hosts, names = (columns.rows[column].cat for column in ("hostname", "threadname"))
    part = np.searchsorted(columns.test_start_lines, columns.rows.index, "right")
    source = part * len(hosts.categories) + hosts.codes.to_numpy(np.int64)
    threads, _ = pd.factorize(source * len(names.categories) + names.codes.to_numpy())
    return np.asarray(threads, np.int64)


def _build_timeline(
    columns: LogColumns, start_ns: Int64Array, latency_ns: Int64Array, tick_ms: int
) -> _PerThreadTimeline:
    thread, start = _assign_thread_numbers(columns), (start_ns - start_ns.min()) // _MS
    # Shift each thread into its own time range. The margin of 2**33 ms (99 days) exceeds any sample's duration.
    start += thread * (int(start.max()) + 2**33)
    return _PerThreadTimeline(start, start + latency_ns // _MS + tick_ms, thread)


def _find_sub_results(columns: LogColumns, timeline: _PerThreadTimeline) -> Mask:
    """Return a mask of the sub-results, which JMeter names `LABEL-0`, `LABEL-1`, … and writes after their parent."""
    labels, codes = columns.rows["label"].cat.categories, columns.rows["label"].cat.codes.to_numpy(np.int64)
    bases = [m[1] if (m := _NUMBERED_LABEL.fullmatch(label)) and f"{m[1]}-0" in labels else None for label in labels]
    base_codes = labels.get_indexer(pd.Index(bases))
    is_within = np.zeros(len(codes), bool)
    if not len(children := np.flatnonzero(base_codes[codes] >= 0)):
        return is_within

    def key_by_thread_and_label(rows: Int64Array, label: npt.NDArray[np.integer]) -> pd.DataFrame:
        return pd.DataFrame({"row": rows, "key": timeline.thread[rows] * len(labels) + label})

    parents = np.flatnonzero(np.isin(codes, base_codes))
    candidates = key_by_thread_and_label(parents, codes[parents]).assign(parent=parents)
    pairs = pd.merge_asof(
        key_by_thread_and_label(children, base_codes[codes[children]]), candidates, on="row", by="key"
    ).dropna()
    child, parent = pairs["row"].to_numpy(), pairs["parent"].to_numpy(np.int64)
    # Compare the sub-result's start, not its end: a parallel download may end slightly after its parent page.
    begins_within = (timeline.start[child] >= timeline.start[parent]) & (timeline.start[child] < timeline.end[parent])
    is_within[child] = begins_within | (timeline.end[child] == timeline.end[parent])
    return is_within


def _classify_transactions(
    columns: LogColumns, timeline: _PerThreadTimeline, is_transaction: Mask, is_sample: Mask, succeeded: Mask
) -> tuple[Mask, Mask]:
    """Find the transaction rows whose samples are also in the log, and return them as two masks.

    The first mask has the duplicates, which can be dropped. The second has the transactions that failed although none
    of their samples did. Samples are matched by time. The sample count in a transaction's message is of no use, because
    JMeter includes nested controllers in it.
    """
    rows = np.flatnonzero(is_transaction)
    # A transaction may end later than start + `elapsed`, because `elapsed` can exclude the time spent in timers. If the
    # log has that idle time, add it. Otherwise extend the transaction to the end of the thread's previous row: JMeter
    # writes a transaction's row right after its last sample (unless the samples are stored as its sub-results).
    idle = read_idle_time_ms(columns)[rows]
    previous_end = pd.Series(timeline.end).groupby(timeline.thread).shift(fill_value=0).to_numpy()[rows]
    previous_end *= not idle.any()  # Set to 0, and so ignored, if the log has idle times.
    start, end = timeline.start[rows], np.maximum(timeline.end[rows] + idle, previous_end)

    def sum_within_transactions(parts: Mask, values: npt.NDArray[np.generic]) -> Int64Array:
        """Sum `values` over the rows in the mask `parts` that start within each transaction."""
        order = np.flatnonzero(parts)[np.lexsort((timeline.end[parts], timeline.start[parts]))]
        sums = np.r_[0, np.cumsum(values[order])]
        # A sample that starts exactly at a transaction's end belongs to it only if the sample took 0 ms. To encode this
        # rule, sort a 0 ms sample at 2 * start and any other at 2 * start + 1. The search below ends at the key 2*end,
        # so at the transaction's end it finds only the 0 ms samples.
        sort_keys = 2 * timeline.start[order] + (timeline.end[order] > timeline.start[order])
        return np.asarray(
            sums[np.searchsorted(sort_keys, 2 * end, "right")] - sums[np.searchsorted(sort_keys, 2 * start)]
        )

    duration = timeline.end - timeline.start
    is_empty = (sum_within_transactions(is_sample, duration) == 0) & (duration[rows] > 1)
    order = np.lexsort((-rows, -end, start))
    is_outer = np.zeros(len(rows), bool)
    is_outer[order[:-1]] = (start[order[1:]] < end[order[:-1]]) & (end[order[1:]] <= end[order[:-1]])
    stands_alone = np.zeros(len(is_sample), bool)
    stands_alone[rows] = is_empty & ~is_outer
    parts = is_sample | stands_alone
    has_parts = sum_within_transactions(parts, parts) > 0
    is_explained = succeeded[rows] | (sum_within_transactions(parts, ~succeeded) > 0)
    is_duplicate, is_unexplained = np.zeros((2, len(is_sample)), bool)
    is_duplicate[rows], is_unexplained[rows] = has_parts & is_explained, has_parts & ~is_explained
    return is_duplicate & ~stands_alone, is_unexplained & ~stands_alone


def _count_nested_rows(columns: LogColumns, timeline: _PerThreadTimeline, counted: Mask, may_contain: Mask) -> int:
    """Count the suspected duplicates: rows whose time span lies within that of another row of the same thread.

    A row counts only if the enclosing row has a different label, and either starts at the same time or is marked in the
    mask `may_contain`.
    """
    rows = np.flatnonzero(counted & (timeline.end > timeline.start + 1))
    rows = rows[np.lexsort((-timeline.end[rows], timeline.start[rows]))]
    outer, inner, labels = rows[:-1], rows[1:], columns.rows["label"].cat.codes.to_numpy()
    is_within = (timeline.end[inner] <= timeline.end[outer]) & (labels[inner] != labels[outer])
    return int((is_within & (may_contain[outer] | (timeline.start[inner] == timeline.start[outer]))).sum())
