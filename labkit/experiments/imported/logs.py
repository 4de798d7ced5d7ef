"""A run from the logs of another load generator: which files make which side, and which of them one round."""

from __future__ import annotations

import glob
import hashlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from labkit import paths
from labkit.errors import BadInput
from labkit.experiments.imported import keeping, over_http, pgbench, recording, texts
from labkit.experiments.imported.recording import ONLY_SIDE, Recording, as_name
from labkit.run.store import Run

READERS: dict[str, Callable[[Path, str], Recording]] = {
    "pgbench": pgbench.read,
    "k6": over_http.k6,
    "jmeter": over_http.jmeter,
}
_MOST_PROBLEMS = 10


def from_logs(tool: str, words: Sequence[str], *, by: str = "", warmup_s: float = 0.0) -> Run:
    """`words` are `SIDE=FILES`, or further files of the side before; FILES may be a pattern. Raises BadInput."""
    problems: list[str] = []
    sides: dict[str, dict[int, Recording]] = {}
    seen: dict[bytes, Path] = {}
    requests = 0
    for side, files in _files(words, problems).items():
        read, others = [], {}
        for file, by_pattern in files.items():
            try:
                found = READERS[tool](file, by.strip().lower())
            except BadInput as error:
                # A shell that has expanded `a.*` does not say so, and the script lies beside its logs.
                if isinstance(error, texts.NotALog) and (by_pattern or file.suffix in (".sql", ".js", ".jmx")):
                    others[as_name(file.name)] = error.reason
                else:
                    problems += error.problems
                continue
            recording.check_size(requests := requests + len(found.rows), "all files together")
            digest = hashlib.sha256(found.rows[["end_ns", "latency_ns"]].to_numpy().tobytes()).digest()
            if digest in seen:
                problems.append(f"{file} holds the same requests as {seen[digest]}; name each log once")
            seen[digest] = file
            read.append(found)
        if not read:
            problems += others.values()
            continue
        if others:
            said = f"Left out of {side}, as no log of {tool}: {', '.join(list(others)[:5])}{', …' * (len(others) > 5)}."
            read[0] = replace(read[0], remarks=(said, *read[0].remarks))
        sides[side] = dict(enumerate(_rounds(read)))
    if problems := list(dict.fromkeys(problems)):
        more = [f"and {len(problems) - _MOST_PROBLEMS} more"] * (len(problems) > _MOST_PROBLEMS)
        raise BadInput([*problems[:_MOST_PROBLEMS], *more], subject="logs")
    return keeping.keep(sides, tool, warmup_s)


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
    until_ns = 0
    for each in sorted(recordings, key=lambda each: each.span_ns):
        from_ns, to_ns = each.span_ns
        if rounds and (from_ns + to_ns) // 2 < until_ns:
            rounds[-1].append(each)
        else:
            rounds.append([each])
        until_ns = max(until_ns, to_ns)
    return [recording.joined(together) for together in rounds]
