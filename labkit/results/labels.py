"""Labels and notes: what people call their runs, and which runs a label stands for."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator, Mapping
from contextvars import ContextVar
from pathlib import Path
from typing import TYPE_CHECKING

from labkit._internal import paths
from labkit._internal.wording import printable
from labkit.errors import BadInput, RunUnreadable
from labkit.results import foreign, layout

if TYPE_CHECKING:
    from labkit.results.schema import Facts

LONGEST_LABEL, LONGEST_NOTE = 40, 2000
PREVIOUS = "previous"

_GIVEN: ContextVar[tuple[str, str]] = ContextVar("labels", default=("", ""))


def problems(label: object, note: object = "") -> list[str]:
    """What is wrong with a label and a note, one sentence each. Both may be empty."""
    found = []
    for name, text, longest, keep in (("label", label, LONGEST_LABEL, ""), ("note", note, LONGEST_NOTE, "\n\t")):
        if not isinstance(text, str):
            found.append(f"{name}: {text!r} is not a text")
        elif len(text.strip()) > longest:
            found.append(f"{name}: it has {len(text.strip()):,} characters, and may have {longest:,}")
        elif printable(text.strip(), keep) != text.strip():
            found.append(f"{name}: {text!r:.60} holds a control character")
    if isinstance(label, str) and _is_taken(label.strip()):
        found.append(f"label: {label!r} already names a run; choose another")
    return found


def _is_taken(label: str) -> bool:
    """Whether it is the name of a run already. Labels are looked up first, so it would hide that run."""
    last = label.rpartition("/")[2]
    if label == PREVIOUS or last == layout.LATEST:
        return True
    return bool(label) and any(
        last == run.name or label == run.name.rpartition("-")[2] for run in layout.runs(paths.runs())
    )


def ignored(parameters: Mapping[str, object], label: str, note: str) -> list[str]:
    """The problems of a label or a note that would be ignored, because the parameters name a recorded run."""
    by = [name for name in ("run_id", "resume") if parameters.get(name)]
    named = [name for name, text in (("label", label), ("note", note)) if text]
    return [f"{name}: it would be ignored, as {each} names a recorded run" for name in named for each in by]


@contextlib.contextmanager
def given(label: str = "", note: str = "") -> Iterator[None]:
    """Within the with-block, the runs that this thread creates have this label and note. Raises BadInput."""
    if wrong := problems(label, note):
        raise BadInput(wrong)
    outer_label, outer_note = _GIVEN.get()  # `labkit run` names a run that a notebook makes
    token = _GIVEN.set((label.strip() or outer_label, note.strip() or outer_note))
    try:
        yield
    finally:
        _GIVEN.reset(token)


def facts() -> Facts:
    """What `given` wants a new run to note."""
    label, note = _GIVEN.get()
    found: Facts = {"label": label} if label else {}
    if note:
        found["note"] = note
    return found


def _begun(path: Path, label: str) -> str:
    """When a run began; empty if it has not that label, or cannot be read. Quicker than to open the run."""
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError, RecursionError, RunUnreadable):
        foreign.check_entry(file := path / layout.RECORD)
        if b'"label"' in (content := file.read_bytes()) and (record := json.loads(content))["label"] == label:
            return str(record["epoch"]["utc"])
    return ""


def runs(root: Path, label: str, experiment: str | None = None) -> list[Path]:
    """The runs with a label in a folder of runs, oldest first; those of an experiment, if one is named."""
    every = [path for path in layout.runs(root) if experiment in (None, path.parent.name)] if label else []
    begun = {path: when for path in every if (when := _begun(path, label))}
    # Names tell only the second, and one second can see several imports.
    return sorted(begun, key=lambda path: (path.name.partition("-")[0], begun[path]))
