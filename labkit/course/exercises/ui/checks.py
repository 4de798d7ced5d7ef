"""checks.jsonl in the data folder: a line for each answer that was judged.

A teacher has the last one judged again, and the lines that say `solved` are the student's progress. Lines are only
appended, each in one write, so two processes lose nothing of each other's, and damage costs only the lines it hits.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from labkit._internal import files, paths
from labkit._internal.remedies import advice
from labkit.errors import BadInput

CLUSTER = "exercise"
_LAST_LINES = 100_000


@dataclass(frozen=True)
class Submission:
    """A student's answer, and what it is about: the cluster of that name, or a run, if not the newest.

    `cluster` is None for the servers of a lesson, which nobody can ask again.
    """

    answer: Sequence[str]
    cluster: str | None = CLUSTER
    run: str | None = None


def file() -> Path:
    """Raises BadInput if a pipe or the like is in its place, which may never end."""
    path = paths.data() / "checks.jsonl"
    if path.exists() and not path.is_file():
        raise BadInput(f"{path} is not a regular file", remedy=advice("remove it"))
    return path


def note(exercise: str, attempt: Submission, *, solved: bool) -> None:
    """Raises OSError, BadInput."""
    with file().open("a+b", buffering=0) as opened:
        is_torn = opened.tell() and os.pread(opened.fileno(), 1, opened.tell() - 1) != b"\n"
        line = json.dumps({"exercise": exercise} | asdict(attempt) | {"solved": solved})
        opened.write((f"\n{line}\n" if is_torn else f"{line}\n").encode())


def last(exercise: str) -> Submission | None:
    """The last answer that can be judged again. Raises OSError, BadInput."""
    for line in _newest_first():
        match line:
            case {"exercise": of, "answer": list(words), "cluster": str(name), "run": str() | None as run}:
                if of == exercise:
                    return Submission([str(word) for word in words], name, run)
    return None


def solved() -> set[str]:
    """The exercises that were solved at least once; none if the file cannot be read."""
    found = set()
    with contextlib.suppress(OSError, BadInput):
        for line in _newest_first():
            match line:
                case {"exercise": str(name), "solved": True}:
                    found.add(name)
    return found


def _newest_first() -> Iterator[object]:
    for line in reversed(files.tail(file(), _LAST_LINES).splitlines()):
        try:
            yield json.loads(line)
        except (ValueError, RecursionError):  # a crash or a full disk leaves part of a line
            continue
