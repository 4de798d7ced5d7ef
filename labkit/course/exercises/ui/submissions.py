"""The log of graded submissions: checks.jsonl in the data folder, with one line per submission.

The log lets a teacher regrade the last submission, and its `solved` flags record the student's progress. Each line is
appended in a single write, so concurrent processes do not overwrite each other. A damaged line does not affect the
others.
"""

import contextlib
import json
import os
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from labkit._internal import files, paths
from labkit._internal.remedies import make_text_remedy
from labkit.errors import BadInput

DEFAULT_CLUSTER = "exercise"
_MAX_LINES = 100_000


@dataclass(frozen=True)
class Submission:
    """A student's answer to an exercise, with the cluster or run to grade it against.

    If `run` is None, labkit chooses one of the student's runs. `cluster` is None if the exercise was solved on a
    notebook's temporary cluster. Such a submission cannot be graded again later.
    """

    answer: Sequence[str]
    cluster: str | None = DEFAULT_CLUSTER
    run: str | None = None


def log_path() -> Path:
    """Return the path of the log. Raises BadInput if it is a special file such as a pipe, which could block."""
    path = paths.data_folder() / "checks.jsonl"
    if path.exists() and not path.is_file():
        raise BadInput(f"{path} is not a regular file", remedy=make_text_remedy("remove it"))
    return path


def append_submission(exercise: str, submission: Submission, *, solved: bool) -> None:
    """Append a submission to the log. Raises OSError, BadInput."""
    with log_path().open("a+b", buffering=0) as log:
        ends_mid_line = log.tell() and os.pread(log.fileno(), 1, log.tell() - 1) != b"\n"
        line = json.dumps({"exercise": exercise} | asdict(submission) | {"solved": solved})
        log.write((f"\n{line}\n" if ends_mid_line else f"{line}\n").encode())


def last_submission(exercise: str) -> Submission | None:
    """Return the exercise's latest submission that can be graded again. Raises OSError, BadInput."""
    for line in _read_newest_first():
        match line:
            case {"exercise": logged_exercise, "answer": list(words), "cluster": str(name), "run": str() | None as run}:
                if logged_exercise == exercise:
                    return Submission([str(word) for word in words], name, run)
    return None


def solved_exercises() -> set[str]:
    """Return the names of the exercises that were ever solved, or an empty set if the log is unreadable."""
    names = set()
    with contextlib.suppress(OSError, BadInput):
        for line in _read_newest_first():
            match line:
                case {"exercise": str(name), "solved": True}:
                    names.add(name)
    return names


def _read_newest_first() -> Iterator[object]:
    for line in reversed(files.read_tail(log_path(), _MAX_LINES).splitlines()):
        try:
            yield json.loads(line)
        except ValueError, RecursionError:  # a crash or a full disk leaves part of a line
            continue
