"""The reader for the log of `pgbench -l` (see "Per-Transaction Logging" in the pgbench manual).

A line holds the client, the transaction number, the latency in µs, the script, and the end time in seconds and µs. The
schedule lag follows with -R, and the number of retries with --max-tries; the latency includes both. A failed
transaction has a word such as `failed` instead of its latency.
"""

import io
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import TextIO

import numpy as np
import numpy.typing as npt
import pandas as pd

from labkit._internal.number_formatting import format_quantity
from labkit.errors import BadInput
from labkit.importers.request_logs import log_parsing
from labkit.importers.request_logs.parsed_log import (
    DEFAULT_WORKLOAD,
    SECOND_NS,
    UNKNOWN_NS,
    ParsedLog,
    RequestRecording,
    build_request_rows,
    check_request_limit,
    sanitize_name,
)
from labkit.results.schema import SQLSTATE_DROPPED, SQLSTATE_UNEXPLAINED

Int64Array = npt.NDArray[np.int64]
_FAILURES = {
    "skipped": (SQLSTATE_DROPPED, "skipped, as it was later than --latency-limit"),
    "failed": (SQLSTATE_UNEXPLAINED, "failed; --failures-detailed says why"),
    "serialization": ("40001", "serialization failure"),
    "deadlock": ("40P01", "deadlock"),
    "other": (SQLSTATE_UNEXPLAINED, "another SQL error"),
}
_BASE_COLUMNS = rf"\d{{1,9}} +\d{{1,18}} +(?:\d{{1,14}}|{'|'.join(_FAILURES)}) +\d{{1,9}} +[1-3]\d{{9}} +\d{{1,6}}"
_EXTRA_COLUMN = r" +-?\d{1,14}"
_AGGREGATED = re.compile(r" *\d{10}(?: +[\d.]+){5,} *$")
_CHUNK_SIZE = 1 << 22
_MIN_LAG_US = 10
_MAX_RUNS = 200
_MIN_EARLY_NS = 100_000_000
_UNLIKELY_GAPS = 15
"""A gap between a client's transactions counts as abnormal if it is over this many times the mean gap.

With -R or --sampling-rate the gaps are exponentially distributed, so only 3 in 10 million are that long by chance.
"""


class EmptyLog(log_parsing.NotARequestLog):
    """A log without transactions, as from a thread whose clients were all aborted in their first transaction."""


def read_pgbench_log(file: Path, text: TextIO, by: str = "", split: bool = True) -> ParsedLog:
    """Read a log of one or more pgbench threads. `by="script"` makes each script a workload. Raises BadInput."""
    if by not in ("", "script"):
        raise BadInput(f"--by: pgbench's log can be grouped only by `script`, not {by!r}")
    left_out: Counter[str] = Counter()
    parts = list(_read_chunks(file, text, left_out))
    if not parts:
        raise EmptyLog(f"{file} contains no transaction")
    lines = np.concatenate(parts)
    parts.clear()
    client, number, was_sent = lines[:, 0], lines[:, 1], lines[:, 2] != -1
    # Within one pgbench run, each client uses a transaction number only once, apart from skipped transactions. So if no
    # (client, number) pair repeats, the file holds a single run.
    if not pd.DataFrame({"client": client, "number": number})[was_sent].duplicated().any():
        return ParsedLog([_build_recording(file, lines, by)], left_out)
    run_of_line = _assign_lines_to_runs(client, number, lines[:, 4] * 1_000_000 + lines[:, 5])
    if not 0 < run_of_line.max() < _MAX_RUNS:
        raise BadInput(f"{file} has a client's transaction twice; put each pgbench run in a separate file")
    runs = [_build_recording(file, lines[run_of_line == run], by) for run in range(run_of_line.max() + 1)]
    remark = f"{sanitize_name(file.name)} has {len(runs)} runs; the time between them is not counted."
    return ParsedLog(runs, left_out, (remark,) if split else ())


def _assign_lines_to_runs(client: Int64Array, number: Int64Array, end_us: Int64Array) -> Int64Array:
    """Return the number of the pgbench run that wrote each line, for a file that holds several runs.

    A client's transaction numbers restart in each run. The client with the most restarts took part in every run, so
    its lines show where the runs begin.
    """
    restarts = (pd.Series(number).groupby(client).diff() < 0).groupby(client).cumsum().to_numpy()
    is_reference = client == client[restarts.argmax()]
    spans = pd.Series(end_us[is_reference]).groupby(restarts[is_reference]).agg(["min", "max"]).sort_values("min")
    all_ends, begins = np.sort(end_us), []
    for last, first in zip(spans["max"], spans["min"][1:], strict=False):
        between = all_ends[all_ends.searchsorted(last) : all_ends.searchsorted(first, "right")]
        # The boundary lies between the reference client's last line of one run and its first line of the next. Other
        # clients also log during that time, so put the boundary at the longest gap between any two lines.
        if len(between) > 1:
            begins.append(between[np.diff(between).argmax() + 1])
    return np.searchsorted(begins, end_us, "right")


def _build_recording(file: Path, lines: Int64Array, by: str) -> RequestRecording:
    remarks: list[str] = []
    client, number, latency_us, script, second, us, *extra = lines.T
    failure = (-latency_us).clip(min=0)
    succeeded, skipped = failure == 0, failure == 1
    # Detect a rate limit (-R) from the optional columns. If there is only one, it is either the schedule lag (-R) or
    # the retry count (--max-tries). Distinguish them by size: retry counts are mostly 0, while the lag is many
    # microseconds.
    paced = len(extra) == 2 or bool(
        extra and (skipped.any() or (succeeded.any() and np.median(extra[0][succeeded]) >= _MIN_LAG_US))
    )
    if paced:
        remarks.append("pgbench ran at a rate (-R): latency counts from the scheduled start, so it includes the lag.")
    if len(extra) > paced and extra[-1].any():
        remarks.append("Some transactions were retried (--max-tries): their latency includes all tries.")
    states, errors = (np.array(["", *column], object) for column in zip(*_FAILURES.values(), strict=True))
    rows = build_request_rows(
        second * SECOND_NS + us * 1000,
        np.where(succeeded, latency_us * 1000, UNKNOWN_NS),
        wait_ns=extra[0].clip(min=0) * 1000 if paced else UNKNOWN_NS,
        workload=pd.Categorical(script).rename_categories(lambda n: f"script {n}") if by else DEFAULT_WORKLOAD,
        state=states[failure],
        error=errors[failure],
    )
    one_in = _estimate_sampling_factor(file, client, number, skipped)
    clients = _summarize_clients(rows, client, number)
    return RequestRecording(
        rows,
        (sanitize_name(file.name),),
        sampling_factor=one_in,
        is_fixed_rate=paced,
        remarks=tuple(remarks),
        clients=clients,
    )


def _summarize_clients(rows: pd.DataFrame, client: Int64Array, number: Int64Array) -> pd.DataFrame:
    """Return one row per client, with its last transaction and its mean idle time between transactions."""
    busy_ns = (rows["latency_ns"] - rows["wait_ns"].clip(lower=0)).clip(lower=0)
    lines = pd.DataFrame({"number": number, "start": rows["end_ns"] - busy_ns, "end": rows["end_ns"], "busy": busy_ns})
    by_client = lines.groupby(client)
    idle_ns = (by_client["end"].max() - by_client["start"].min() - by_client["busy"].sum()) / (by_client.size() - 1)
    return by_client[["number", "start", "end"]].max().assign(idle_ns=idle_ns.where(by_client.size() > 1))


def warn_of_aborted_clients(recording: RequestRecording) -> RequestRecording:
    """Add a warning if clients ended early, because pgbench does not log the SQL error that aborts a client.

    With -T all clients run until the end, and with -t all reach the same transaction number. An aborted client does
    neither.
    """
    if (clients := recording.clients) is None:
        return recording
    slack_ns = max(_MIN_EARLY_NS, _UNLIKELY_GAPS * np.nan_to_num(clients["idle_ns"].dropna().median()))
    stopped_early = clients["end"] < clients["start"].max() - slack_ns
    has_fewer = clients["number"] < clients["number"].max() - _UNLIKELY_GAPS * (recording.sampling_factor - 1)
    unlogged = int(clients.index.max()) + 1 - clients.index.nunique() if recording.sampling_factor == 1 else 0
    if not (aborted := int((stopped_early & has_fewer).sum()) + unlogged):
        return recording
    ended = f"{aborted} of {format_quantity(len(clients) + unlogged, 'client')} ended early in {recording.files[0]}"
    return recording.with_warning(f"{ended}: pgbench does not log an error that aborts a client", ("errors",))


def _read_chunks(file: Path, text: TextIO, left_out: Counter[str]) -> Iterator[Int64Array]:
    """Yield the log's lines as integer arrays, in chunks. The words in `_FAILURES` become −1, −2 and so on."""
    invalid_line, lines_read = None, 0
    while part := text.read(_CHUNK_SIZE):
        part = (part + text.readline(log_parsing.MAX_LINE_LENGTH)).replace("\t", " ")
        if invalid_line is None and part.strip():
            extra_columns = _count_columns(file, part.lstrip()) - 6
            invalid_line = re.compile(
                rf"^(?! *(?:{_BASE_COLUMNS}(?:{_EXTRA_COLUMN}){{{extra_columns}}} *)?$).+", re.MULTILINE
            )
        if invalid_line and (match := invalid_line.search(part)):
            if match.end() < len(part) or text.read(1):
                line = lines_read + part.count("\n", 0, match.start()) + 1
                raise BadInput(f"{file}, line {line}: {match[0]!r:.60} does not match the format of the first line")
            part = part[: match.start()]
            left_out[log_parsing.TRUNCATED_ROW] += 1
        elif _ends_within_timestamp(part):
            part = part[: part.rfind("\n") + 1]
            left_out[log_parsing.TRUNCATED_ROW] += 1
        check_request_limit(lines_read := lines_read + part.count("\n"), file)
        for code, word in enumerate(_FAILURES, 1):
            part = part.replace(word, f"-{code}")
        if part.strip():
            yield np.loadtxt(io.StringIO(part), np.int64, ndmin=2)


def _ends_within_timestamp(text: str) -> bool:
    """Return whether the last line was cut in its microseconds, which dates it before the preceding line."""
    lines = [line.split() for line in text[-1000:].split("\n")[-2:]]
    if [len(fields) for fields in lines] != [6, 6]:
        return False
    (*_, previous_second, previous_us), (*_, second, us) = lines
    return second == previous_second and len(us) < len(previous_us)


def _count_columns(file: Path, head: str) -> int:
    first = head.partition("\n")[0]
    if _AGGREGATED.match(first):
        raise BadInput(
            f"{file} is an aggregated log, without per-transaction data; run pgbench -l without --aggregate-interval"
        )
    if not re.fullmatch(rf"{_BASE_COLUMNS}(?:{_EXTRA_COLUMN}){{0,2}} *", first):
        raise log_parsing.build_not_a_log_error(file, head, f"is not a pgbench -l log: it begins with {first!r:.60}")
    return len(first.split())


def _estimate_sampling_factor(
    file: Path, client: Int64Array, number: Int64Array, skipped: npt.NDArray[np.bool_]
) -> float:
    """Return N if one in N transactions was logged (--sampling-rate), judging by gaps in the transaction numbers."""
    lines = pd.DataFrame({"client": client, "number": number})
    if lines[~skipped].duplicated().any():
        raise BadInput(f"{file} has a client's transaction twice; put each pgbench run in a separate file")
    numbers_by_client = lines.groupby("client")["number"]
    steps = len(lines) - numbers_by_client.ngroups
    return max(1.0, float((numbers_by_client.max() - numbers_by_client.min()).sum()) / steps) if steps else 1.0
