"""A capture from its beginning to its folder: a script for each statement, their weights, and what was left out."""

from __future__ import annotations

import codecs
import contextlib
import dataclasses
import os
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from time import sleep
from typing import Final

from labkit._internal import files
from labkit._internal.progress import waiting
from labkit._internal.units import MIB, all_of, count
from labkit._internal.wording import printable
from labkit.clusters.providers.attach.connection_strings import VARIABLE, connection_strings
from labkit.errors import BadInput
from labkit.loadgen.capture import columns, kinds, passwords
from labkit.loadgen.capture.drawing import ValueDrawer, opened
from labkit.loadgen.capture.logs import LogReader, describe
from labkit.loadgen.capture.server import COUNTING, QUESTIONS, Catalogue, catalogue_of
from labkit.loadgen.capture.shapes import CountedStatement, StatementCounts, Unusable
from labkit.loadgen.workloads.script.mix import MOST_SCRIPTS, SCRIPT_MIB, WEIGHTS
from labkit.loadgen.workloads.script.reading import read

LEFT_OUT: Final = "left_out.txt"
_HEAVIEST: Final = 1_000_000_000
"""pgbench takes no weight beyond an integer."""
_MOST_VALUES: Final = 10_000
_MOST_SECONDS: Final = 86_400
_LISTED: Final = 200
_NAME_IT: Final = "add db=%d to log_line_prefix"
_SETS_NAMES: Final = re.compile(r'(?i)set\s+(?:(?:session|local)\s+)?"?(?:search_path|schema|role)\b')


@dataclass(frozen=True)
class CapturedScript:
    """`writes` says why it is no plain read, and is empty for one. `guesses`: what is not known of production."""

    name: str
    statement: str
    calls: int
    time_ms: float
    writes: str
    guesses: tuple[str, ...]
    text: str = dataclasses.field(repr=False)


@dataclass(frozen=True)
class LeftOutCalls:
    """Statements that were left out for one reason, each with its calls; the most frequent first."""

    why: str
    calls: int
    time_ms: float
    statements: tuple[tuple[int, str], ...]


@dataclass(frozen=True)
class CapturedWorkload:
    """What a capture found. `calls` and `time_ms` are those of all statements, kept or not.

    `log_entries` has the number of entries of each kind, and is empty for pg_stat_statements.
    """

    source: str
    calls: int
    time_ms: float
    scripts: tuple[CapturedScript, ...]
    left_out: tuple[LeftOutCalls, ...]
    notes: tuple[str, ...]
    log_entries: dict[str, int] = dataclasses.field(default_factory=dict)


@dataclass(frozen=True)
class CaptureRequest:
    """What `labkit capture` was asked for. Without `logs` the statements are those of pg_stat_statements."""

    folder: Path
    logs: Sequence[Path] = ()
    seconds: float = 0.0
    database: str = ""
    encoding: str = ""
    most: int = MOST_SCRIPTS
    values: int = 100

    def servers(self) -> dict[str, str]:
        """The servers to ask, by name; for a log the first is enough. Raises BadInput with every problem."""
        problems = [f"{log} is no file that can be read" for log in self.logs if not _is_readable(log)]
        if len({os.path.realpath(log) for log in self.logs}) < len(self.logs):
            problems.append("a log is named twice; its calls would count twice")
        if os.path.lexists(self.folder):
            problems.append(f"{self.folder} exists, and may hold your changes; name a new folder with -o")
        if "," in str(self.folder) or not str(self.folder).isprintable():
            problems.append("-o: a workload's name cannot have a comma or a control character")
        if not 1 <= self.most <= MOST_SCRIPTS:
            problems.append(f"--most is from 1 to {MOST_SCRIPTS}, as pgbench takes no more scripts")
        if not 1 <= self.values <= _MOST_VALUES:
            problems.append(f"--values is from 1 to {_MOST_VALUES:,}")
        if not 0 <= self.seconds <= _MOST_SECONDS:
            problems.append(f"--seconds is from 0 to {_MOST_SECONDS:,}")
        if self.logs and self.seconds:
            problems.append("--seconds is for pg_stat_statements; a log is read whole")
        if not self.logs and (self.database or self.encoding):
            problems.append(f"--database and --encoding are for logs; {VARIABLE} names the database of a server")
        if self.encoding and not _codec(self.encoding):
            problems.append(f"--encoding: {self.encoding!r} is not known; examples are latin1, win1251 and euc_jp")
        found: dict[str, str] = {}
        if not self.logs and not os.environ.get(VARIABLE, "").strip():
            problems.append(f"name a log, or set {VARIABLE} to a server, such as postgresql://user@host/database")
        elif os.environ.get(VARIABLE, "").strip():
            try:
                found = connection_strings(os.environ)
            except BadInput as error:
                problems += error.problems
        if problems:
            raise BadInput(problems, subject="request")
        return dict([*found.items()][:1]) if self.logs else found

    @property
    def questions(self) -> Mapping[str, str]:
        """Every statement that a server may be sent, by what it is for."""
        return QUESTIONS if self.logs else {**QUESTIONS, **COUNTING}


def _is_readable(log: Path) -> bool:
    return os.access(log, os.R_OK) and not log.is_dir()


def _codec(encoding: str) -> str:
    """Python's name for one of its own or of PostgreSQL's; empty if there is none."""
    name = re.sub(r"^win(?=\d)", "cp", encoding.lower()).replace("koi8", "koi8_")
    try:
        b"a".decode(name, "ignore")
    except (LookupError, ValueError):
        return ""
    return codecs.lookup(name).name


def captured(request: CaptureRequest, servers: Mapping[str, str]) -> CapturedWorkload:
    """Find the statements, and make scripts of them; nothing is written. Raises BadInput, ClusterError."""
    counts, entries = StatementCounts(request.values), dict[str, int]()
    with contextlib.ExitStack() as stack:
        asked = [stack.enter_context(catalogue_of(name, dsn)) for name, dsn in servers.items()]
        catalogue = asked[0] if asked else None
        if request.logs:
            source = all_of(log.name for log in request.logs) if len(request.logs) < 4 else f"{len(request.logs)} logs"
            reader = LogReader(counts, _codec(request.encoding or (catalogue.encoding if catalogue else "")))
            database, notes = _read_logs(request, reader, catalogue)
            entries = dict(+reader.tally)
        else:
            when = f"for {request.seconds:g} s" if request.seconds else "since the last reset"
            source = f"pg_stat_statements of {all_of(servers)}, {when}"
            database, notes = "", _read_statistics(asked, request.seconds, counts)
        workload = _workload(request, source, [*counts], database, catalogue, notes)
        return dataclasses.replace(workload, log_entries=entries)


def _read_logs(request: CaptureRequest, reader: LogReader, catalogue: Catalogue | None) -> tuple[str, list[str]]:
    """Return the database whose statements are taken, which is empty if the logs name none, and notes."""
    with waiting("reading the log", about_s=5):
        empty = [log for log in request.logs if not reader.read(log)]
    if len(empty) == len(request.logs):
        raise reader.without_statements(empty)
    calls: dict[str, int] = {}
    for counted in reader.counts:
        calls[counted.database] = calls.get(counted.database, 0) + counted.calls
    named = [name for name in sorted(calls, key=lambda name: -calls[name]) if name]
    database = request.database or (catalogue.database if catalogue else "".join(named[:1]))
    if named and database not in named:
        there = printable(all_of(named[:10]))
        raise BadInput(f"the log has no statement of the database {database}; choose with --database among {there}")
    notes = reader.notes + [f"No statement was found in {log}." for log in empty]
    if not named:
        ignored = f"Warning: --database {request.database} had no effect. " if request.database else ""
        notes.append(f"{ignored}The log names no database, so the statements of all of them were taken; {_NAME_IT}.")
    elif "" in calls and not request.database:
        notes.append(f"The log names no database for {count(calls[''], 'call')}; --database leaves such calls out.")
    if not catalogue:
        notes.append(f"No server was asked ({VARIABLE}), so views that lock rows or call functions count as reads.")
    return database if named else "", notes


def _read_statistics(asked: Sequence[Catalogue], seconds: float, counts: StatementCounts) -> list[str]:
    before = [(server.statements(), server.dropped()) if seconds else ({}, 0) for server in asked]
    if seconds:
        with waiting("counting calls", about_s=seconds):
            sleep(seconds)
    notes = []
    if len(asked) > 1 and not seconds:
        notes.append("Each server counts since its own last reset or crash; --seconds counts the same time on all.")
    for server, (earlier, dropped) in zip(asked, before, strict=True):
        for key, row in server.statements().items():
            calls, time_ms, rows = row.calls, row.time_ms, row.rows
            if (was := earlier.get(key)) and was.calls <= calls:  # else it was reset meanwhile
                calls, time_ms, rows = calls - was.calls, time_ms - was.time_ms, rows - was.rows
            if calls and row.refused:
                counts.refuse(row.refused, calls, time_ms)
            elif calls:
                counts.add_counted(kinds.unprepared(row.sql), calls, time_ms, rows)
        if (times := server.dropped() - dropped) > 0:
            full = f"pg_stat_statements of {server.name} was full {count(times, 'time')}"
            notes.append(f"{full}, and forgot rare statements; raise pg_stat_statements.max.")
    return notes


def _workload(
    request: CaptureRequest,
    source: str,
    found: Sequence[CountedStatement],
    database: str,
    catalogue: Catalogue | None,
    notes: list[str],
) -> CapturedWorkload:
    scripts: list[CapturedScript] = []
    left: dict[str, list[CountedStatement]] = {}
    for counted in found:
        try:
            if counted.database not in ("", database):
                counted = dataclasses.replace(counted, shape="")
                raise Unusable(f"of the database {counted.database}; choose it with --database")
            if request.database and database and not counted.database:
                raise Unusable(f"of an unknown database, so --database cannot select it; {_NAME_IT}")
            if counted.refused:
                raise Unusable(counted.refused)
            if _SETS_NAMES.match(counted.shape):
                notes.append("Sessions set search_path or their role, and the scripts do not; use PGOPTIONS.")
            kinds.verb(counted.shape)
            if len(scripts) == request.most:
                raise Unusable(f"rarer than the {count(request.most, 'statement')} that --most allows")
            scripts.append(_script(len(scripts) + 1, counted, catalogue, request.values, notes))
        except Unusable as why:
            left.setdefault(_line(str(why)), []).append(counted)
        except RecursionError:
            left.setdefault("nested too deeply to analyse; write its script by hand", []).append(counted)
    left_out = [
        LeftOutCalls(why, *_sums(each), tuple((one.calls, _line(one.text)) for one in each if one.shape))
        for why, each in left.items()
    ]
    left_out.sort(key=lambda each: -each.calls)
    if not scripts:
        reasons = "".join(f"\n  {count(each.calls, 'call')}: {each.why}" for each in left_out)
        raise BadInput(f"no statement of {source} can become a script{':' if reasons else ': it has none'}{reasons}")
    said = tuple(dict.fromkeys(map(_line, notes)))
    return CapturedWorkload(_line(source), *_sums(found), tuple(scripts), tuple(left_out), said)


def _sums(statements: Sequence[CountedStatement]) -> tuple[int, float]:
    return sum(each.calls for each in statements), sum(each.time_ms for each in statements)


def _line(text: str) -> str:
    """Names are the users': none may end a comment, or steer a terminal."""
    return printable(" ".join(text.split()), keep="")


def _script(
    number: int, counted: CountedStatement, catalogue: Catalogue | None, values: int, notes: list[str]
) -> CapturedScript:
    """Raises Unusable."""
    sql, _ = opened(counted)
    writes = kinds.why_it_writes(sql, catalogue)
    harmless = passwords.without(counted, catalogue)
    drawn = ValueDrawer(harmless, catalogue, values).drawn()
    drawn.guesses += [] if harmless is counted else [passwords.ZEROS]
    tree = columns.parsed(sql)
    tables = columns.tables(tree) if tree else []
    for relation in (catalogue.relation(*each) for each in tables) if catalogue else ():
        if not relation.is_on_path:
            notes.append(f"The scripts need the schema {relation.schema} in their user's search_path.")
    about = re.sub(r"[^a-z0-9]+", "_", " ".join([kinds.verb(sql), *(name for _, name in tables[:1])]).lower())
    name = f"{number:02}_{about[:40].strip('_')}.sql"
    each = [f"{counted.time_ms / counted.calls:.3f} ms"] if counted.time_ms else []
    each += [count(counted.rows / counted.calls, "row")] if counted.rows is not None else []
    comments = [
        f"Captured: {count(counted.calls, 'call')}{', on average ' if each else ''}{' and '.join(each)}.",
        *drawn.remarks,
        *(f"Guessed: {guess}" for guess in drawn.guesses),
        *([f"No plain read: {writes}. The next line keeps it on the primary.", "writes"] if writes else []),
    ]
    text = "\n".join([*(f"-- {_line(comment)}" for comment in comments), *drawn.lines, ""])
    try:
        if len(text.encode()) > SCRIPT_MIB * MIB:
            raise Unusable(f"its script would have more than {SCRIPT_MIB} MiB; lower --values")
        read(text, name)
    except (BadInput, UnicodeError):
        raise Unusable("pgbench's language cannot hold it") from None
    guesses = tuple(map(_line, drawn.guesses))
    return CapturedScript(name, _line(counted.text), counted.calls, counted.time_ms, _line(writes), guesses, text)


def write(workload: CapturedWorkload, folder: Path) -> None:
    """All of it or nothing, and for its owner only: the values are users' data. Raises BadInput, OSError."""
    scale = min(1.0, _HEAVIEST / max(script.calls for script in workload.scripts))
    weights = [f"-f {script.name}@{max(1, round(script.calls * scale))}\n" for script in workload.scripts]
    texts = {script.name: script.text for script in workload.scripts}
    texts |= {WEIGHTS: "".join(weights), LEFT_OUT: "\n".join(_left_out(workload))}
    with files.new_folder(folder, "a workload") as fresh:
        for name, text in texts.items():
            files.replace(fresh / name, text, mode=0o600, durable=False)


def _left_out(workload: CapturedWorkload) -> Iterable[str]:
    yield f"From {workload.source}: {count(workload.calls, 'call')}."
    yield from [describe(workload.log_entries)] if workload.log_entries else ()
    yield from workload.notes
    for each in workload.left_out:
        yield f"\n{count(each.calls, 'call')}, {each.time_ms:,.0f} ms: {each.why}"
        yield from (f"{calls:>12,}  {text[:2000]}" for calls, text in each.statements[:_LISTED])
        if len(each.statements) > _LISTED:
            yield f"{'':>12}  and {count(len(each.statements) - _LISTED, 'other')}"
    yield "" if workload.left_out else "Nothing was left out.\n"
