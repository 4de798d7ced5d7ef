"""What `labkit runs` has said of runs that have ended, kept for the next time: the samples alone take seconds."""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, Self

import labkit
from labkit._internal import files, paths
from labkit.clusters import folders

Row = dict[str, Any]
"""Plain values, among them the run's `state`."""


class KnownAnswers:
    """A context manager over cache/answers.json of the data folder, which may be deleted at any time.

    `read` gives the row of a run's directory in a form. It is asked again when a file of that run has changed, or
    labkit's code is another. Nothing is written into a run.
    """

    def __init__(self, read: Callable[[str, Path], Row]) -> None:
        self._read = read
        self._file = paths.data() / "cache" / "answers.json"
        self._code = _code()
        self._known: dict[tuple[str, str], tuple[str, Row]] = {}
        self._changed = False

    def __enter__(self) -> Self:
        with contextlib.suppress(OSError, ValueError, TypeError):
            kept = json.loads(self._file.read_text(encoding="utf-8"))
            self._known = {(form, path): (stamp, row) for form, path, stamp, row in kept}
        return self

    def of(self, form: str, path: Path) -> Row:
        """The row of a run's directory."""
        key, stamp = (form, str(path)), f"{self._code} {_stamp(path)}"
        if key in self._known and self._known[key][0] == stamp:
            return self._known[key][1]
        row = self._read(form, path)
        if row["state"] in ("complete", "failed"):  # the others can change while no file does
            self._known[key], self._changed = (stamp, row), True
        return row

    def __exit__(self, *_: object) -> None:
        if not self._changed:
            return
        kept = [(form, path, *known) for (form, path), known in self._known.items() if Path(path).is_dir()]
        with contextlib.suppress(OSError):  # a data folder that is read-only makes the list slower, no more
            folders.private(self._file.parent)
            (self._file.parent / ".gitignore").write_text("*\n", encoding="utf-8")
            files.replace(self._file, json.dumps(kept), durable=False)


def _code() -> str:
    """By what the files hold: a checkout or an installation writes them anew without changing an answer."""
    sources = sorted(Path(labkit.__file__).parent.rglob("*.py"))
    return hashlib.sha256(b"\0".join(file.read_bytes() for file in sources)).hexdigest()


def _stamp(folder: Path) -> str:
    """What changes when a file or folder below it is changed, added or removed."""
    times = []
    for place, below, names in os.walk(folder):
        for name in (*below, *names):
            with contextlib.suppress(OSError):  # a run that is under way removes files of its own
                times.append(os.lstat(f"{place}/{name}").st_ctime_ns)
    return f"{len(times)}:{sum(times)}"
