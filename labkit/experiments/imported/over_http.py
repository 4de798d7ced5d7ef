"""Turn the columns of an HTTP load generator's log into recordings, one for each test that the file holds."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import numpy.typing as npt
import pandas as pd

from labkit._internal.units import count
from labkit.experiments.imported import recording, texts
from labkit.experiments.imported.recording import SECOND_NS, WHOLE, Log, Recording
from labkit.experiments.imported.texts import LogColumns
from labkit.results.schema import UNEXPLAINED

Numbers = npt.NDArray[np.int64]
_BETWEEN_TESTS_NS = 600 * SECOND_NS
_PERHAPS_BETWEEN_TESTS_NS = 30 * SECOND_NS
_MIN_PAUSE_NS = 2 * SECOND_NS
_PAUSE_GAPS = 50  # typical distances between requests: chance does not make a pause so long
_PAUSE_SHARE = 0.1
_MAX_TESTS = 500


def log(
    found: LogColumns,
    by: str,
    time_ns: Numbers,
    latency_ns: Numbers,
    succeeded: npt.NDArray[np.bool_],
    cause_columns: Sequence[str],
    *,
    time_is_end: bool = False,
    errors_recorded: bool = True,
    appends: bool = False,
) -> Log:
    """`cause_columns` hold the status, the error message and, if there is one, an assertion's message.

    A tool that `appends` adds a test to an existing file without a mark.
    """
    tick_ns = recording.coarse_tick_ns(time_ns)
    end_ns = time_ns + (tick_ns // 2 if tick_ns else 0 if time_is_end else latency_ns)
    state, error = _causes(found.rows[list(cause_columns)], succeeded)
    workload = found.names(by) if by else WHOLE
    rows = recording.requests(end_ns, latency_ns, workload=workload, state=state, error=error)
    whole = Recording(rows, (found.name,), tick_ns=tick_ns, errors_recorded=errors_recorded)
    parts = _split(whole, np.searchsorted(found.restarts, found.rows.index, "right")) if found.restarts else [whole]
    tests = [test for part in parts for test in _split_at_pauses(part, appends)]
    apart = f"{found.name} holds {count(len(tests), 'test')}; the time between them is not counted."
    return Log(tests, found.left_out, found.remarks + (apart,) * (len(tests) > 1))


def _causes(columns: pd.DataFrame, succeeded: npt.NDArray[np.bool_]) -> tuple[pd.Categorical[str], ...]:
    """Return the state and the error of each request; both are empty if it succeeded."""
    failed = columns[~succeeded]
    kinds = np.zeros(len(columns), np.int32)
    kinds[~succeeded] = failed.groupby(list(failed), observed=True, sort=False).ngroup() + 1
    causes = [("", ""), *(_cause(*row) for row in failed.drop_duplicates().itertuples(index=False))]
    return tuple(pd.Categorical(column).take(kinds) for column in zip(*causes, strict=True))


def _cause(status: str, message: str, assertion: str = "") -> tuple[str, str]:
    if not re.fullmatch(r"[1-5]\d\d", status):
        return UNEXPLAINED, texts.without_secrets(message or assertion)
    if int(status) < 400:  # the status is not why it failed
        return f"LK{status}", texts.without_secrets(assertion or f"marked as failed in spite of status {status}")
    return f"LK{status}", f"status {status}"


def _split(whole: Recording, test_of_row: npt.NDArray[np.intp]) -> list[Recording]:
    """Return one recording per test; the whole one if a test would be too short to have a rate."""
    tests = [replace(whole, rows=rows) for _, rows in whole.rows.groupby(test_of_row)]
    return tests if all(test.span_ns[1] - test.span_ns[0] > 1 for test in tests) else [whole]


def _split_at_pauses(whole: Recording, appends: bool) -> list[Recording]:
    """Split the file of a tool that `appends` where no request was in flight for ten minutes.

    A shorter pause may be think time or an outage too, so thresholds on the rate are undecided. One or two of over
    30 s more likely separate tests, and are not counted; others stay in the measured time.
    """
    start_ns = (whole.rows["end_ns"] - whole.rows["latency_ns"]).to_numpy()
    order = np.argsort(start_ns, kind="stable")
    starts = start_ns[order]
    idle_ns = starts[1:] - np.maximum.accumulate(whole.rows["end_ns"].to_numpy()[order])[:-1]
    steps = np.diff(starts)
    if not (usual := steps[idle_ns < _MIN_PAUSE_NS + whole.tick_ns]).size:
        return [whole]
    is_pause = idle_ns >= max(_MIN_PAUSE_NS + whole.tick_ns, _PAUSE_GAPS * usual.mean())
    is_certain, is_likely = (
        is_pause & (idle_ns >= least + whole.tick_ns) for least in (_BETWEEN_TESTS_NS, _PERHAPS_BETWEEN_TESTS_NS)
    )
    is_guessed = 0 < (is_likely & ~is_certain).sum() <= 2
    resumed_ns, tests = starts[1:][is_likely if is_guessed else is_certain], [whole]
    if appends and 0 < len(resumed_ns) < _MAX_TESTS:
        tests = _split(whole, resumed_ns.searchsorted(start_ns, "right"))
    if is_guessed and len(tests) > 1:
        doubt = f"{whole.files[0]} was split into tests at a pause of a few minutes at most, which may be think time"
        tests = [test.with_doubt(doubt, ("requests/s",)) for test in tests]
    return [_with_pause_doubt(test, starts[1:][is_pause], idle_ns[is_pause]) for test in tests]


def _with_pause_doubt(test: Recording, resumed_ns: Numbers, pauses_ns: Numbers) -> Recording:
    """Add a doubt if the pauses within this test take a noticeable part of its time."""
    from_ns, to_ns = test.span_ns
    pauses_ns = pauses_ns[(resumed_ns - pauses_ns >= from_ns - test.tick_ns) & (resumed_ns <= to_ns + test.tick_ns)]
    if not pauses_ns.size or pauses_ns.sum() <= _PAUSE_SHARE * (to_ns - from_ns):
        return test
    paused = f"{test.files[0]} has no request in flight for {pauses_ns.sum() // SECOND_NS:,} s"
    return test.with_doubt(f"{paused}: that counts as measured time, but it may hold several tests", ("requests/s",))
