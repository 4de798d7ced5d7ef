"""A run from the logs of another load generator: which files make which side, and which of them one round."""

from __future__ import annotations

import glob
import hashlib
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TextIO

from labkit._internal import paths, text_files
from labkit.errors import BadInput
from labkit.experiments.imported import jmeter, k6, keeping, pgbench, recording
from labkit.experiments.imported.other_files import NotALog
from labkit.experiments.imported.recording import ONLY_SIDE, Log, Recording, as_name
from labkit.results.store import Run

READERS: dict[str, Callable[[Path, TextIO, str], Log]] = {
    "pgbench": pgbench.read,
    "k6": k6.read,
    "jmeter": jmeter.read,
}
_MOST_PROBLEMS = 10


def from_logs(tool: str, words: Sequence[str], *, by: str = "", warmup_s: float = 0.0, encoding: str = "") -> Run:
    """`words` are `SIDE=FILES`, or further files of the side before; FILES may be a pattern. Raises BadInput."""
    problems: list[str] = []
    sides: dict[str, dict[int, Recording]] = {}
    seen: dict[bytes, Path] = {}
    left_out: Counter[str] = Counter()
    requests = 0
    for side, files in _files(words, problems).items():
        tests, others, empty = [], {}, []
        for file, by_pattern in files.items():
            try:
                log = read(tool, file, by.strip().lower(), encoding)
            except BadInput as error:
                # A shell that has expanded `a.*` does not say so, and the script lies beside its logs.
                is_empty = isinstance(error, pgbench.EmptyLog) and file.suffix[1:].isdigit()
                empty += [as_name(file.name)] * is_empty
                if isinstance(error, NotALog) and (by_pattern or is_empty or file.suffix in (".sql", ".js", ".jmx")):
                    others[as_name(file.name)] = error.reason
                else:
                    problems += error.problems
                continue
            left_out += log.left_out
            for test in log.tests:
                recording.check_size(requests := requests + len(test.rows), "all files together")
                digest = hashlib.sha256(test.rows["end_ns"].to_numpy().tobytes())
                digest.update(test.rows["latency_ns"].to_numpy().tobytes())
                if earlier := seen.get(digest.digest()):
                    problems.append(f"{file} holds the same requests as {earlier}; name each log once")
                seen[digest.digest()] = file
                tests.append(replace(test, remarks=(*test.remarks, *log.remarks)))
        if not tests:
            problems += others.values()
            continue
        if empty:
            doubt = f"{empty[0]} is empty: pgbench does not log an error that aborts a client"
            tests = [test.with_doubt(doubt, ("errors",)) for test in tests]
        if others:
            names = ", ".join(list(others)[:5]) + ", …" * (len(others) > 5)
            said = f"Left out of {side}, as empty or no log of {tool}: {names}."
            tests[0] = replace(tests[0], remarks=(said, *tests[0].remarks))
        sides[side] = dict(enumerate(map(pgbench.with_aborted_clients, _rounds(tests))))
    if problems := list(dict.fromkeys(problems)):
        more = [f"and {len(problems) - _MOST_PROBLEMS} more"] * (len(problems) > _MOST_PROBLEMS)
        raise BadInput([*problems[:_MOST_PROBLEMS], *more], subject="logs")
    return keeping.keep(sides, tool, warmup_s, left_out)


def read(tool: str, file: Path, by: str = "", encoding: str = "") -> Log:
    """Read one file. Raises BadInput."""
    with text_files.opened(file, encoding) as opened:
        log = READERS[tool](file, opened.stream, by)
    if not opened.guessed_encoding:
        return log
    guessed = f"Warning: the encoding of {as_name(file.name)} was guessed as {opened.guessed_encoding}"
    return replace(log, remarks=(*log.remarks, f"{guessed}; if names look wrong, give --encoding."))


def split(word: str) -> tuple[str | None, str]:
    """The side that a word names, if it does, and its files."""
    side, equals, files = word.partition("=")
    return (as_name(side), files) if equals and "/" not in side and not _exists(word) else (None, word)


def _exists(word: str) -> bool:
    try:
        return paths.from_here(Path(word)).exists()
    except OSError:  # too long for a name
        return False


def _files(words: Sequence[str], problems: list[str]) -> dict[str, dict[Path, bool]]:
    """Side -> its files, each with whether a pattern found it."""
    sides: dict[str, dict[Path, bool]] = {}
    side = ONLY_SIDE
    for word in words:
        name, pattern = split(word)
        if name == "" or not pattern:
            problems.append(f"{word!r} is not SIDE=FILES, such as before='a.*'")
            continue
        side = name or side
        path = paths.from_here(Path(pattern).expanduser() if pattern.startswith("~/") else Path(pattern))
        if _exists(str(path)) and not path.is_dir():
            found = {path: False}
        else:
            matches = path.iterdir() if _exists(str(path)) else map(Path, glob.glob(str(path)))  # noqa: PTH207
            found = {each: True for each in sorted(matches) if each.is_file()}
        if not found:
            problems.append(f"no file matches {pattern!r}")
        sides.setdefault(side, {}).update(found)
    return sides


def _rounds(recordings: Sequence[Recording]) -> list[Recording]:
    """In the order of time. Files that share most of their time are one round: threads of pgbench, or machines."""
    rounds: list[list[Recording]] = []
    since_ns = until_ns = 0
    for each in sorted(recordings, key=lambda each: each.span_ns):
        from_ns, to_ns = each.span_ns
        # The shorter of the two decides: a thread's log may end early.
        if rounds and 2 * (min(to_ns, until_ns) - from_ns) > min(to_ns - from_ns, until_ns - since_ns):
            rounds[-1].append(each)
        else:
            rounds.append([each])
            since_ns = from_ns
        until_ns = max(until_ns, to_ns)
    return [recording.joined(together) for together in rounds]
