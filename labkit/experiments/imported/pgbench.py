"""The log of `pgbench -l`: PostgreSQL's manual, pgbench, "Per-Transaction Logging".

A line has client, transaction, latency in µs, script, and its end in seconds and µs; then with -R the schedule lag, and
with --max-tries the retries. The latency includes both. A transaction that failed has a word in its place.
"""

from __future__ import annotations

import io
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import TextIO

import numpy as np
import numpy.typing as npt
import pandas as pd

from labkit._internal.units import count
from labkit.errors import BadInput
from labkit.experiments.imported import other_files, texts
from labkit.experiments.imported.recording import (
    SECOND_NS,
    UNKNOWN_NS,
    WHOLE,
    Log,
    Recording,
    as_name,
    check_size,
    requests,
)
from labkit.results.schema import DROPPED, UNEXPLAINED

Numbers = npt.NDArray[np.int64]
_FAILURES = {
    "skipped": (DROPPED, "skipped, as it was later than --latency-limit"),
    "failed": (UNEXPLAINED, "failed; --failures-detailed says why"),
    "serialization": ("40001", "serialization failure"),
    "deadlock": ("40P01", "deadlock"),
    "other": (UNEXPLAINED, "another SQL error"),
}
_SIX = rf"\d{{1,9}} +\d{{1,18}} +(?:\d{{1,14}}|{'|'.join(_FAILURES)}) +\d{{1,9}} +[1-3]\d{{9}} +\d{{1,6}}"
_MORE = r" +-?\d{1,14}"
_AGGREGATED = re.compile(r" *\d{10}(?: +[\d.]+){5,} *$")
_AT_ONCE = 1 << 22
_LEAST_LAG_US = 10
_MAX_RUNS = 200
_MIN_EARLY_NS = 100_000_000
_UNLIKELY_GAPS = 15
"""With -R or --sampling-rate the gaps in a client's log are exponential: three in ten million are so much longer."""


class EmptyLog(other_files.NotALog):
    """Among other logs, the file of a thread whose clients were all aborted in their first transaction."""


def read(file: Path, text: TextIO, by: str = "") -> Log:
    """Read one thread's log, or several in one file. `by`: "script" tells the scripts apart. Raises BadInput."""
    if by not in ("", "script"):
        raise BadInput(f"--by: pgbench's log tells only `script` apart, not {by!r}")
    left_out: Counter[str] = Counter()
    parts = list(_parts(file, text, left_out))
    if not parts:
        raise EmptyLog(f"{file} holds no transaction")
    lines = np.concatenate(parts)
    parts.clear()
    client, number, was_sent = lines[:, 0], lines[:, 1], lines[:, 2] != -1
    # Each client numbers its transactions. Only a skipped one may have the number of the one before.
    if not pd.DataFrame({"client": client, "number": number})[was_sent].duplicated().any():
        return Log([_recording(file, lines, by)], left_out)
    run_of_line = _runs(client, number, lines[:, 4] * 1_000_000 + lines[:, 5])
    if not 0 < run_of_line.max() < _MAX_RUNS:
        raise BadInput(f"{file} has a client's transaction twice; give each run as a file of its own")
    runs = [_recording(file, lines[run_of_line == run], by) for run in range(run_of_line.max() + 1)]
    return Log(runs, left_out, (f"{as_name(file.name)} holds {len(runs)} runs; the time between them is not counted.",))


def _runs(client: Numbers, number: Numbers, end_us: Numbers) -> Numbers:
    """Return the run of each line. The client whose numbers restart most often took part in all runs."""
    restarts = (pd.Series(number).groupby(client).diff() < 0).groupby(client).cumsum().to_numpy()
    mine = client == client[restarts.argmax()]
    spans = pd.Series(end_us[mine]).groupby(restarts[mine]).agg(["min", "max"]).sort_values("min")
    every, begins = np.sort(end_us), []
    for last, first in zip(spans["max"], spans["min"][1:], strict=False):
        between = every[every.searchsorted(last) : every.searchsorted(first, "right")]
        if len(between) > 1:  # other clients end later and begin earlier: the longest gap separates the runs
            begins.append(between[np.diff(between).argmax() + 1])
    return np.searchsorted(begins, end_us, "right")


def _recording(file: Path, lines: Numbers, by: str) -> Recording:
    remarks: list[str] = []
    client, number, latency_us, script, second, us, *more = lines.T
    failure = (-latency_us).clip(min=0)
    right, skipped = failure == 0, failure == 1
    # The log does not say which of the two a seventh column is. Retries are mostly 0; to wake up takes microseconds.
    paced = len(more) == 2 or bool(
        more and (skipped.any() or (right.any() and np.median(more[0][right]) >= _LEAST_LAG_US))
    )
    if paced:
        remarks.append("pgbench ran at a rate (-R): latency counts from the scheduled start, so it includes the lag.")
    if len(more) > paced and more[-1].any():
        remarks.append("Some transactions were retried (--max-tries): their latency includes all tries.")
    states, errors = (np.array(["", *column], object) for column in zip(*_FAILURES.values(), strict=True))
    rows = requests(
        second * SECOND_NS + us * 1000,
        np.where(right, latency_us * 1000, UNKNOWN_NS),
        wait_ns=more[0].clip(min=0) * 1000 if paced else UNKNOWN_NS,
        workload=pd.Categorical(script).rename_categories(lambda n: f"script {n}") if by else WHOLE,
        state=states[failure],
        error=errors[failure],
    )
    one_in = _one_in(file, client, number, skipped)
    clients = _clients(rows, client, number)
    return Recording(rows, (as_name(file.name),), one_in=one_in, paced=paced, remarks=tuple(remarks), clients=clients)


def _clients(rows: pd.DataFrame, client: Numbers, number: Numbers) -> pd.DataFrame:
    """One row per client: its last transaction, and for how long it was idle between two on average."""
    busy_ns = (rows["latency_ns"] - rows["wait_ns"].clip(lower=0)).clip(lower=0)
    lines = pd.DataFrame({"number": number, "start": rows["end_ns"] - busy_ns, "end": rows["end_ns"], "busy": busy_ns})
    each = lines.groupby(client)
    idle_ns = (each["end"].max() - each["start"].min() - each["busy"].sum()) / (each.size() - 1)
    return each[["number", "start", "end"]].max().assign(idle_ns=idle_ns.where(each.size() > 1))


def with_aborted_clients(recording: Recording) -> Recording:
    """Warn about the clients of a round that ended early: pgbench does not log the SQL error that aborts one.

    With -T all clients go on until the end, and with -t all reach the same number. An aborted client does neither.
    """
    if (clients := recording.clients) is None:
        return recording
    slack_ns = max(_MIN_EARLY_NS, _UNLIKELY_GAPS * np.nan_to_num(clients["idle_ns"].dropna().median()))
    stopped_early = clients["end"] < clients["start"].max() - slack_ns
    has_fewer = clients["number"] < clients["number"].max() - _UNLIKELY_GAPS * (recording.one_in - 1)
    unlogged = int(clients.index.max()) + 1 - clients.index.nunique() if recording.one_in == 1 else 0
    if not (aborted := int((stopped_early & has_fewer).sum()) + unlogged):
        return recording
    ended = f"{aborted} of {count(len(clients) + unlogged, 'client')} ended early in {recording.files[0]}"
    return recording.with_doubt(f"{ended}: pgbench does not log an error that aborts a client", ("errors",))


def _parts(file: Path, text: TextIO, left_out: Counter[str]) -> Iterator[Numbers]:
    """Its lines as numbers, many at a time; the words of `_FAILURES` become −1, −2 and so on."""
    wrong, before = None, 0
    while part := text.read(_AT_ONCE):
        part = (part + text.readline(texts.LONGEST_LINE)).replace("\t", " ")
        if wrong is None and part.strip():
            more = _columns(file, part.lstrip()) - 6
            wrong = re.compile(rf"^(?! *(?:{_SIX}(?:{_MORE}){{{more}}} *)?$).+", re.MULTILINE)
        if wrong and (found := wrong.search(part)):
            if found.end() < len(part) or text.read(1):
                line = before + part.count("\n", 0, found.start()) + 1
                raise BadInput(f"{file}, line {line}: {found[0]!r:.60} is not a transaction like the first line's")
            part = part[: found.start()]
            left_out[texts.CUT_OFF] += 1
        check_size(before := before + part.count("\n"), file)
        for code, word in enumerate(_FAILURES, 1):
            part = part.replace(word, f"-{code}")
        if part.strip():
            yield np.loadtxt(io.StringIO(part), np.int64, ndmin=2)


def _columns(file: Path, head: str) -> int:
    first = head.partition("\n")[0]
    if _AGGREGATED.match(first):
        raise BadInput(
            f"{file} is an aggregated log, without single transactions; run pgbench -l without --aggregate-interval"
        )
    if not re.fullmatch(rf"{_SIX}(?:{_MORE}){{0,2}} *", first):
        raise other_files.refusal(file, head, f"is not a log of pgbench -l: it begins with {first!r:.60}")
    return len(first.split())


def _one_in(file: Path, client: Numbers, number: Numbers, skipped: npt.NDArray[np.bool_]) -> float:
    """Each client numbers all its transactions, so the gaps show --sampling-rate."""
    lines = pd.DataFrame({"client": client, "number": number})
    if lines[~skipped].duplicated().any():
        raise BadInput(f"{file} has a client's transaction twice; give each run as a file of its own")
    of_client = lines.groupby("client")["number"]
    steps = len(lines) - of_client.ngroups
    return max(1.0, float((of_client.max() - of_client.min()).sum()) / steps) if steps else 1.0
