"""Conversion of imported recordings to a run directory: validation, division into rounds, and storage.

A recording holds the requests of one continuous test. A side is one of the compared variants, such as "before". If a
variant has too few rounds for a confidence interval, its recordings are split into equal time windows, which serve as
rounds. How a variant is split does not depend on the other variants.
"""

import contextlib
import itertools
import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt
import pandas as pd

from labkit._internal import files, paths
from labkit._internal.distribution import __version__
from labkit._internal.number_formatting import format_quantity
from labkit._internal.numpy_values import unwrap_numpy
from labkit.analysis.frames.row_helpers import group_by
from labkit.analysis.statistics.batch_means import SEGMENTS, SLICES_PER_SEGMENT, compute_interval_widening_factor
from labkit.analysis.statistics.intervals import MIN_ROUNDS
from labkit.errors import BadInput
from labkit.importers.request_logs.parsed_log import (
    DEFAULT_VARIANT_NAME,
    MIN_PAUSE_GAPS,
    SECOND_NS,
    UNKNOWN_NS,
    RequestRecording,
    check_request_limit,
    find_overlong_names,
)
from labkit.results.cleanup import discard_new_run
from labkit.results.schema import IMPORTED, SQLSTATE_DROPPED, ArmComparison, ImportedBlock, SettingDifference
from labkit.results.store import Run, RunStore

MAX_VARIANTS, MAX_WORKLOADS, MAX_BLOCKS = 12, 30, 2000
_ROW_GROUP_SIZE = 250_000
_MAX_DURATION_S = 400 * 86_400
_MIN_PAUSE_SHARE = 0.1
"""A pause causes a warning only if it exceeds this fraction of the recording's duration."""
_PAIRED_LENGTH_TOLERANCE = 0.1
"""Two rounds are of equal length if their durations differ by at most this fraction."""

RecordingsByRound = Mapping[int, RequestRecording]
"""One variant's recordings by round number."""
IntervalEdgesNs = npt.NDArray[np.int64]
MIN_REQUESTS_PER_WINDOW = 20


@dataclass(frozen=True)
class RecordingSegment:
    """The requests of one workload in a recording or in one of its time windows. Each becomes a block of the run."""

    side: str
    workload: str
    round: int
    recording: RequestRecording
    rows: pd.DataFrame
    from_ns: int
    to_ns: int
    is_time_window: bool
    widening_factor: float = 1.0
    cut_from: int = 0  # for a time window, the number of its variant's recordings
    is_unpaired: bool = False


def split_recordings_into_segments(sides: Mapping[str, RecordingsByRound]) -> list[RecordingSegment]:
    """Return the segments of all variants, ordered by variant, workload and round."""
    segments = [segment for side, rounds in sides.items() for segment in _split_variant_into_segments(side, rounds)]
    groups, baseline = group_by(segments, lambda segment: (segment.side, segment.workload)), next(iter(sides), "")
    unpaired = {key for key, group in groups.items() if not _can_pair(groups.get((baseline, key[1]), []), group)}
    return [replace(segment, is_unpaired=(segment.side, segment.workload) in unpaired) for segment in segments]


def _can_pair(baseline: Sequence[RecordingSegment], candidate: Sequence[RecordingSegment]) -> bool:
    """Return whether two variants have the same number of recordings, and the same rounds with equal lengths."""
    return len(baseline) == len(candidate) and all(
        (a.round, a.cut_from) == (b.round, b.cut_from)
        and math.isclose(a.to_ns - a.from_ns, b.to_ns - b.from_ns, rel_tol=_PAIRED_LENGTH_TOLERANCE)
        for a, b in zip(baseline, candidate, strict=True)
    )


def _split_variant_into_segments(side: str, rounds: RecordingsByRound) -> Iterator[RecordingSegment]:
    recordings, numbers = [rounds[number] for number in sorted(rounds)], list(range(SEGMENTS))
    shares = [len(part) for part in np.array_split(numbers, len(recordings))]
    edges = [
        _compute_interval_edges(recording, max(1, min(share, len(recording.rows) // MIN_REQUESTS_PER_WINDOW)))
        for recording, share in zip(recordings, shares, strict=True)
    ]
    cut = len(rounds) < MIN_ROUNDS <= sum(len(limits) - 1 for limits in edges)
    if not cut:
        edges, numbers = [_compute_interval_edges(recording, 1) for recording in recordings], sorted(rounds)
    parts = [dict(list(test.rows.groupby("workload", observed=True, sort=False))) for test in recordings]
    for workload in dict.fromkeys(name for part in parts for name in part):
        segments, slices, number = [], [], iter(numbers)
        for recording, part, limits in zip(recordings, parts, edges, strict=True):
            rows = part.get(workload, recording.rows.iloc[:0])
            indexes = _assign_requests_to_intervals(rows, limits)
            for index, (from_ns, to_ns) in enumerate(itertools.pairwise(limits.tolist())):
                piece_rows = rows[indexes == index]
                segments.append(
                    RecordingSegment(side, str(workload), next(number), recording, piece_rows, from_ns, to_ns, cut)
                )
            if cut:
                slice_edges = _compute_interval_edges(recording, SLICES_PER_SEGMENT * (len(limits) - 1))
                slices.append(_compute_metrics_per_slice(rows, slice_edges))
        factor = (
            max(compute_interval_widening_factor(figure, len(segments)) for figure in np.hstack(slices)) if cut else 1.0
        )
        factor, cut_from = min(20.0, math.ceil(100 * factor) / 100), len(recordings) if cut else 0
        yield from (replace(segment, widening_factor=factor, cut_from=cut_from) for segment in segments)


def _compute_interval_edges(recording: RequestRecording, parts: int) -> IntervalEdgesNs:
    """Divide the recording into `parts` equal time intervals, and return their boundaries.

    The boundaries are rounded to the timestamps' resolution, so coarse timestamps may give fewer intervals.
    """
    from_ns, to_ns = recording.span_ns
    tick = recording.tick_ns or 1
    return from_ns + np.unique(np.linspace(0, (to_ns - from_ns) // tick, parts + 1).round().astype(np.int64)) * tick


def _assign_requests_to_intervals(rows: pd.DataFrame, edges: IntervalEdgesNs) -> npt.NDArray[np.intp]:
    """Return the index of the interval in which each request ended, or of the nearest interval."""
    return np.searchsorted(edges[1:-1], rows["end_ns"].to_numpy(), side="right")


def _compute_metrics_per_slice(rows: pd.DataFrame, edges: IntervalEdgesNs) -> npt.NDArray[np.float64]:
    """Return an array with a column per time slice and two rows: the throughput, and the mean of log(latency).

    The caller uses them to estimate how strongly neighbouring time windows are correlated. Of all metrics, these two
    reveal a temporary slowdown with the least noise.
    """
    succeeded = rows[(rows["state"] == "") & rows["end_ns"].between(edges[0], edges[-1] - 1)]
    indexes, n = _assign_requests_to_intervals(succeeded, edges), len(edges) - 1
    counts = np.bincount(indexes, minlength=n)
    logarithms = np.bincount(indexes, np.log(succeeded["latency_ns"].to_numpy() + 1e3), minlength=n)
    return np.array([counts / np.diff(edges), logarithms / np.where(counts, counts, np.nan)])


def store_run(
    sides: Mapping[str, RecordingsByRound], tool: str, warmup_s: float = 0.0, left_out: Counter[str] | None = None
) -> Run:
    """Store the recordings as a complete run.

    `sides` maps the name of each compared configuration to its recordings; the first configuration is the baseline.
    `left_out` counts the log rows that were skipped, by reason. Raises BadInput, in which case no run is left behind.
    """
    original_count = _count_requests(sides)
    sides = _trim_and_validate(sides, unwrap_numpy(warmup_s))
    left_out = (left_out or Counter[str]()) + Counter({"in the warm-up": original_count - _count_requests(sides)})
    segments = split_recordings_into_segments(sides)
    zero_ns = min(segment.from_ns for segment in segments)
    first, *others = sides
    comparisons = [
        ArmComparison(arm=side, against=first, differs=[SettingDifference(thing="side", before=first, after=side)])
        for side in others
    ]
    pauses = {id(test): warn_of_long_pause(side, test) for side, rounds in sides.items() for test in rounds.values()}
    parameters = {"tool": tool, "warmup_s": float(warmup_s)}
    run = RunStore(paths.runs_folder()).create(
        IMPORTED, parameters, comparisons=comparisons, versions={"labkit": __version__}
    )
    try:
        # Lock the run if this platform has file locks; an import also works without them.
        with run.hold_lock() if files.HAS_LOCKS else contextlib.nullcontext():
            blocks = [
                build_block(number, segment, zero_ns, pauses[id(segment.recording)])
                for number, segment in enumerate(segments)
            ]
            for block, segment in zip(blocks, segments, strict=True):
                write_requests(run, block.block, segment.rows, zero_ns)
            blocks[0].remarks.insert(0, describe_row_counts(_count_requests(sides), left_out))
            run.update(blocks=blocks)
            run.set_status("complete")
    except BaseException:
        discard_run(run)  # A partial import is useless, and the source files still exist.
        raise
    return run


def _count_requests(sides: Mapping[str, RecordingsByRound]) -> int:
    return sum(len(recording.rows) for rounds in sides.values() for recording in rounds.values())


def describe_row_counts(counted: int, left_out: Counter[str]) -> str:
    """Describe how many rows of the logs were counted, and why the others were left out."""
    reasons = "; ".join(f"{number:,}: {reason}" for reason, number in left_out.most_common())
    rows = (
        f"{format_quantity(counted + left_out.total(), 'row')} read, {counted:,} counted, {left_out.total():,} left out"
    )
    return f"{rows} ({reasons})." if reasons else f"{rows}."


def discard_run(run: Run) -> None:
    """Delete a run that was just created, and point `latest` back to the previous run."""
    with contextlib.suppress(OSError):
        discard_new_run(run.path)


def check_import_limits(sides: int, workloads: int, rounds: int) -> None:
    """Raise BadInput if there are too many variants, workloads or blocks. `rounds` is the total of all variants."""
    counts = {"sides": (sides, MAX_VARIANTS), "workloads": (workloads, MAX_WORKLOADS)}
    problems = [f"there are {n:,} {noun}; the limit is {limit}" for noun, (n, limit) in counts.items() if n > limit]
    if not problems and (n := rounds * workloads) > MAX_BLOCKS:
        problems.append(f"there are {n:,} rounds of all sides and workloads together; the limit is {MAX_BLOCKS:,}")
    if problems:
        raise BadInput(problems, subject="requests")


def _trim_and_validate(sides: Mapping[str, RecordingsByRound], warmup_s: float) -> dict[str, RecordingsByRound]:
    """Return the recordings without their warm-up. Raises BadInput listing those that are unusable."""
    if isinstance(warmup_s, bool) or not isinstance(warmup_s, int | float) or not 0 <= warmup_s < _MAX_DURATION_S:
        raise BadInput(f"the warm-up is {warmup_s!r}; specify 0 or more seconds")
    recordings = [recording for rounds in sides.values() for recording in rounds.values()]
    workloads = list({str(name): None for recording in recordings for name in recording.rows["workload"].unique()})
    check_request_limit(_count_requests(sides), "all sides together")
    check_import_limits(len(sides), len(workloads), len(recordings))
    problems, trimmed = find_overlong_names(list(sides)), {}
    for side, rounds in sides.items():
        trimmed[side] = {
            number: recording.with_short_workload_names().without_warmup(warmup_s)
            for number, recording in rounds.items()
        }
        for number, recording in trimmed[side].items():
            source = recording.files[0] if recording.files else f"side {side}, round {number + 1}"
            if reason := explain_if_unusable(recording, warmup_s):
                problems.append(f"{source}: {reason}")
    if problems:
        raise BadInput(problems[:20], subject="requests")
    return dict(trimmed)


def explain_if_unusable(recording: RequestRecording, warmup_s: float) -> str:
    """Explain why no throughput can be computed from a recording; "" if it can."""
    if recording.rows.empty:
        return f"no request is left after a warm-up of {warmup_s:g} s"
    from_ns, to_ns = recording.span_ns
    if to_ns - from_ns > _MAX_DURATION_S * SECOND_NS:
        return f"its requests are {(to_ns - from_ns) // (86_400 * SECOND_NS):,} days apart; check the times"
    if to_ns - from_ns > 1:
        return ""
    if recording.tick_ns:
        return f"times are in {_format_tick(recording)}, too coarse for a rate; record longer, or use finer times"
    return "its requests have zero duration; check the timestamps"


def _format_tick(recording: RequestRecording) -> str:
    return "whole seconds" if recording.tick_ns == SECOND_NS else f"steps of {recording.tick_ns // SECOND_NS:,} s"


def _build_coarse_clock_remarks(recording: RequestRecording) -> list[str]:
    """Return a note for the summary if the recording's timestamps are whole seconds or coarser; else an empty list."""
    remark = f"Timestamps are in {_format_tick(recording)}, so requests/s excludes a recording's first and last step."
    if recording.tick_ns > SECOND_NS:
        remark += " Charts over time show all requests of a step in one second."
    return [remark] if recording.tick_ns else []


def warn_of_long_pause(side: str, recording: RequestRecording) -> list[str]:
    """Return a warning if no request ended for a long time. The pause may be an outage, or a gap between two tests."""
    gaps = np.diff(np.sort(recording.rows["end_ns"].to_numpy()))
    threshold_ns = max(
        _MIN_PAUSE_SHARE * gaps.sum(), MIN_PAUSE_GAPS * gaps.sum() / max(len(gaps), 1), SECOND_NS, recording.tick_ns
    )
    if not len(gaps) or gaps.max() <= threshold_ns or "requests/s" in recording.unreliable_metrics:
        return []
    of_side = "" if side == DEFAULT_VARIANT_NAME else f" of {side}"
    return [f"No request{of_side} ended for {math.floor(gaps.max() / SECOND_NS):,} s: that counts as measured time"]


def build_block(number: int, segment: RecordingSegment, zero_ns: int, pause_warnings: list[str]) -> ImportedBlock:
    """Build the block of a segment. `zero_ns` is the run's epoch on the log's clock."""
    rows, recording = segment.rows, segment.recording
    failed = rows[rows["state"] != ""].groupby("state", observed=True)["error"]
    states = {str(state): int(n) for state, n in failed.size().items()}
    source = recording.files[0] if len(recording.files) == 1 else segment.side
    return ImportedBlock(
        block=number,
        workload=segment.workload,
        arm=segment.side,
        round=segment.round,
        from_ns=segment.from_ns - zero_ns,
        warm_until_ns=segment.from_ns - zero_ns,
        to_ns=segment.to_ns - zero_ns,
        requests=len(rows),
        measured=len(rows) - states.get(SQLSTATE_DROPPED, 0),
        dropped=states.get(SQLSTATE_DROPPED, 0),
        sqlstates=states,
        problems={str(state): f"{source}: {message:.200}" for state, message in failed.first().items() if message},
        files=list(recording.files),
        cut=segment.is_time_window,
        cut_from=segment.cut_from,
        unpaired=segment.is_unpaired,
        widened_by=segment.widening_factor,
        one_in=recording.sampling_factor,
        paced=recording.is_fixed_rate,
        waits_recorded=bool(len(rows) and rows["wait_ns"].max() != UNKNOWN_NS),
        errors_recorded=recording.errors_recorded,
        undecided=dict(recording.unreliable_metrics),
        doubts=[*recording.warnings, *pause_warnings],
        remarks=[*recording.remarks, *_build_coarse_clock_remarks(recording)],
    )


def write_requests(run: Run, block: int, requests: pd.DataFrame, zero_ns: int, node: str = "") -> None:
    """Write a block's requests to the table `ops`. `zero_ns` is the run's epoch on the log's clock."""
    requests = requests.sort_values("end_ns", kind="stable")
    with run.open_table_writer("ops", block) as part:
        for first in range(0, len(requests), _ROW_GROUP_SIZE):
            rows = requests.iloc[first : first + _ROW_GROUP_SIZE]
            n, state = len(rows), rows["state"].cat
            part.write(
                {
                    "block": np.full(n, block, np.int32),
                    "node": (np.zeros(n, np.int32), [node]),
                    "start_ns": (rows["end_ns"] - zero_ns - rows["latency_ns"]).to_numpy(),
                    "wait_ns": rows["wait_ns"].to_numpy(),
                    "latency_ns": rows["latency_ns"].to_numpy(),
                    "outcome": ((rows["state"] != "").to_numpy(np.int32), ["ok", "fail"]),
                    "sqlstate": (state.codes.to_numpy(np.int32), list(state.categories)),
                    "rows": np.full(n, -1, np.int32),
                }
            )
