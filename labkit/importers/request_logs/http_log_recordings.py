"""The import steps that k6 and JMeter logs share: turn parsed columns into requests, and split them into tests.

One log file can hold several tests, if the tool appended to it or if files were concatenated.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import numpy.typing as npt
import pandas as pd

from labkit._internal.number_formatting import format_names_or_count, format_quantity
from labkit._internal.secret_masking import mask_secrets
from labkit.importers.request_logs import log_parsing, parsed_log
from labkit.importers.request_logs.log_parsing import LogColumns
from labkit.importers.request_logs.parsed_log import (
    DEFAULT_WORKLOAD,
    MIN_PAUSE_GAPS,
    SECOND_NS,
    ParsedLog,
    RequestRecording,
)
from labkit.results.schema import DEADLINE_EXCEEDED, SQLSTATE_UNEXPLAINED

Int64Array = npt.NDArray[np.int64]
_CERTAIN_TEST_GAP_NS = 600 * SECOND_NS
_LIKELY_TEST_GAP_NS = 30 * SECOND_NS
_MIN_PAUSE_NS = 2 * SECOND_NS
_MIN_PAUSE_SHARE = 0.1
_MAX_TESTS = 500
# k6: "request timeout", "context deadline exceeded". JMeter: "java.net.SocketTimeoutException", "Read timed out".
_TIMEOUT_ERROR = re.compile(r"timeout|timed out|deadline exceeded", re.IGNORECASE)
_FAILED_DURATION_ASSERTION = "The operation lasted too long"  # JMeter's message


def build_parsed_log(
    columns: LogColumns,
    by: str,
    time_ns: Int64Array,
    latency_ns: Int64Array,
    succeeded: npt.NDArray[np.bool_],
    cause_columns: Sequence[str],
    *,
    time_is_end: bool = False,
    errors_recorded: bool = True,
    appends: bool = False,
    split: bool = True,
) -> ParsedLog:
    """Build a `ParsedLog` from parsed columns, with one recording per test in the file.

    `cause_columns` name the columns of the HTTP status, the error message and, optionally, an assertion's message.
    Set `appends` if the tool adds new tests to an existing file without a marker. The log is then split at long pauses.
    If `split` is False, the whole log is one recording.
    """
    tick_ns = parsed_log.detect_coarse_clock_resolution_ns(time_ns)
    end_ns = time_ns + (tick_ns // 2 if tick_ns else 0 if time_is_end else latency_ns)
    state, error = _build_error_columns(columns.rows[list(cause_columns)], succeeded)
    workload = columns.parse_workload_names(by) if by else DEFAULT_WORKLOAD
    rows = parsed_log.build_request_rows(end_ns, latency_ns, workload=workload, state=state, error=error)
    remarks = (*columns.remarks, *(_describe_merged_labels(columns.rows[by], rows["workload"]) if by else ()))
    unsplit = RequestRecording(rows, (columns.name,), tick_ns=tick_ns, errors_recorded=errors_recorded)
    if not split:
        return ParsedLog([unsplit], columns.left_out, remarks)
    parts = [unsplit]
    if columns.test_start_lines:
        parts = _split_into_tests(unsplit, np.searchsorted(columns.test_start_lines, columns.rows.index, "right"))
    tests = [test for part in parts for test in _split_at_pauses(part, appends)]
    remark = f"{columns.name} contains {format_quantity(len(tests), 'test')}; the time between them is not counted."
    return ParsedLog(tests, columns.left_out, remarks + ((remark,) if len(tests) > 1 else ()))


def _describe_merged_labels(labels: pd.Series[str], workloads: pd.Series[str]) -> list[str]:
    """Return a remark if labels became one workload when their query strings and secrets were removed."""
    counts = labels.groupby(workloads.set_axis(labels.index), observed=True).nunique()
    if not (merged := [f"{name!s:.60}" for name in counts.index[counts > 1]]):
        return []
    names = format_names_or_count(merged, "workload")
    return [f"Labels that differ only in a query string or a secret are counted together, in {names}."]


def _build_error_columns(columns: pd.DataFrame, succeeded: npt.NDArray[np.bool_]) -> tuple[pd.Categorical[str], ...]:
    """Return two columns: each request's error code and error message. Both are empty for a successful request."""
    failed = columns[~succeeded]
    kinds = np.zeros(len(columns), np.int32)
    kinds[~succeeded] = failed.groupby(list(failed), observed=True, sort=False).ngroup() + 1
    causes = [("", ""), *(_classify_error(*row) for row in failed.drop_duplicates().itertuples(index=False))]
    return tuple(pd.Categorical(column).take(kinds) for column in zip(*causes, strict=True))


def _classify_error(status: str, message: str, assertion: str = "") -> tuple[str, str]:
    if not re.fullmatch(r"[1-5]\d\d", status):
        reason = mask_secrets(log_parsing.strip_url_secrets(message or assertion))
        return DEADLINE_EXCEEDED if _TIMEOUT_ERROR.search(f"{status} {reason}") else SQLSTATE_UNEXPLAINED, reason
    if int(status) < 400:  # The HTTP status is a success, so the request failed for another reason.
        reason = mask_secrets(log_parsing.strip_url_secrets(assertion))
        if reason.startswith(_FAILED_DURATION_ASSERTION):
            return DEADLINE_EXCEEDED, reason
        return f"LK{status}", reason or f"marked as failed in spite of status {status}"
    return f"LK{status}", f"status {status}"


def _split_into_tests(unsplit: RequestRecording, test_of_row: npt.NDArray[np.intp]) -> list[RequestRecording]:
    """Return one recording per test, or the unsplit recording if any test is too short to compute its requests/s."""
    tests = [replace(unsplit, rows=rows) for _, rows in unsplit.rows.groupby(test_of_row)]
    return tests if all(test.span_ns[1] - test.span_ns[0] > 1 for test in tests) else [unsplit]


def _split_at_pauses(unsplit: RequestRecording, appends: bool) -> list[RequestRecording]:
    """Split a log into separate tests at long pauses, which are periods with no request in flight.

    The log is split only if the tool appends each new test to the same file (`appends`). The rules are:

    - A pause of ten minutes or more always separates two tests.
    - A pause between 30 s and ten minutes separates two tests if the log has at most two such pauses.
    - Every other pause counts as measured time.

    A pause below ten minutes could also be think time or an outage. It therefore makes requests/s unreliable, and a
    threshold on that metric is inconclusive.
    """
    start_ns = (unsplit.rows["end_ns"] - unsplit.rows["latency_ns"]).to_numpy()
    order = np.argsort(start_ns, kind="stable")
    starts = start_ns[order]
    idle_ns = starts[1:] - np.maximum.accumulate(unsplit.rows["end_ns"].to_numpy()[order])[:-1]
    steps = np.diff(starts)
    if not (usual_gaps := steps[idle_ns < _MIN_PAUSE_NS + unsplit.tick_ns]).size:
        return [unsplit]
    is_pause = idle_ns >= max(_MIN_PAUSE_NS + unsplit.tick_ns, MIN_PAUSE_GAPS * usual_gaps.mean())
    is_certain, is_likely = (
        is_pause & (idle_ns >= min_ns + unsplit.tick_ns) for min_ns in (_CERTAIN_TEST_GAP_NS, _LIKELY_TEST_GAP_NS)
    )
    is_guessed = 0 < (is_likely & ~is_certain).sum() <= 2
    resumed_ns, tests = starts[1:][is_likely if is_guessed else is_certain], [unsplit]
    if appends and 0 < len(resumed_ns) < _MAX_TESTS:
        tests = _split_into_tests(unsplit, resumed_ns.searchsorted(start_ns, "right"))
    if is_guessed and len(tests) > 1:
        warning = (
            f"{unsplit.files[0]} was split into tests at a pause of a few minutes at most, which may be think time"
        )
        tests = [test.with_warning(warning, ("requests/s",)) for test in tests]
    return [_add_pause_warning(test, starts[1:][is_pause], idle_ns[is_pause]) for test in tests]


def _add_pause_warning(test: RequestRecording, resumed_ns: Int64Array, pauses_ns: Int64Array) -> RequestRecording:
    """Add a warning if pauses, in which no request was in flight, exceed `_MIN_PAUSE_SHARE` of the test's duration."""
    from_ns, to_ns = test.span_ns
    pauses_ns = pauses_ns[(resumed_ns - pauses_ns >= from_ns - test.tick_ns) & (resumed_ns <= to_ns + test.tick_ns)]
    if not pauses_ns.size or pauses_ns.sum() <= _MIN_PAUSE_SHARE * (to_ns - from_ns):
        return test
    paused = f"{test.files[0]} has no request in flight for {pauses_ns.sum() // SECOND_NS:,} s"
    return test.with_warning(
        f"{paused}: that counts as measured time, but the file may hold several tests", ("requests/s",)
    )
