"""Labels and notes of runs: validation, assignment to new runs, and lookup by label."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator, Mapping
from contextvars import ContextVar
from pathlib import Path
from typing import TYPE_CHECKING

from labkit._internal import paths
from labkit._internal.error_text import escape_control_characters
from labkit.errors import BadInput, RunUnreadable
from labkit.results import layout, sanitize

if TYPE_CHECKING:
    from labkit.results.schema import UpdatableRunFields

MAX_LABEL_LENGTH, MAX_NOTE_LENGTH = 40, 2000
PREVIOUS = "previous"

_CURRENT: ContextVar[tuple[str, str]] = ContextVar("labels", default=("", ""))


def validate_label_and_note(label: object, note: object = "") -> list[str]:
    """Return one sentence for each problem with a label and a note. Both may be empty."""
    messages = []
    for name, text, max_length, keep in (
        ("label", label, MAX_LABEL_LENGTH, ""),
        ("note", note, MAX_NOTE_LENGTH, "\n\t"),
    ):
        if not isinstance(text, str):
            messages.append(f"{name}: {text!r} is not a string")
        elif len(text.strip()) > max_length:
            messages.append(f"{name}: {len(text.strip()):,} characters exceed the limit of {max_length:,}")
        elif escape_control_characters(text.strip(), keep) != text.strip():
            messages.append(f"{name}: {text!r:.60} holds a control character")
    if isinstance(label, str) and _is_existing_run_name(label.strip()):
        messages.append(f"label: {label!r} already names a run; choose another")
    return messages


def _is_existing_run_name(label: str) -> bool:
    """Return whether the label clashes with a run's id, or with a reserved name such as `latest`."""
    last = label.rpartition("/")[2]
    if label == PREVIOUS or last == layout.LATEST:
        return True
    return bool(label) and any(
        last == run.name or label == run.name.rpartition("-")[2] for run in layout.list_runs(paths.runs_folder())
    )


def validate_label_applies_to_new_run(parameters: Mapping[str, object], label: str, note: str) -> list[str]:
    """Return errors if a label or note would be ignored, because `run_id` or `resume` selects an existing run."""
    selectors = [name for name in ("run_id", "resume") if parameters.get(name)]
    given = [name for name, text in (("label", label), ("note", note)) if text]
    return [
        f"{name}: it would be ignored, as {selector} names a recorded run" for name in given for selector in selectors
    ]


@contextlib.contextmanager
def label_new_runs(label: str = "", note: str = "") -> Iterator[None]:
    """Give this label and note to the runs that this thread creates inside the with-block. Raises BadInput."""
    if problems := validate_label_and_note(label, note):
        raise BadInput(problems)
    # Inherit an enclosing label: `labkit run` sets one around the notebook that creates the run.
    outer_label, outer_note = _CURRENT.get()
    token = _CURRENT.set((label.strip() or outer_label, note.strip() or outer_note))
    try:
        yield
    finally:
        _CURRENT.reset(token)


def get_current_label_and_note() -> UpdatableRunFields:
    """Return the label and note set by `label_new_runs`, as fields for run.json."""
    label, note = _CURRENT.get()
    fields: UpdatableRunFields = {"label": label} if label else {}
    if note:
        fields["note"] = note
    return fields


def _read_start_time_if_labelled(path: Path, label: str) -> str:
    """Return a run's start time; "" if it lacks the label or is unreadable. This is faster than opening the run."""
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError, RecursionError, RunUnreadable):
        sanitize.check_directory_entry(file := path / layout.RECORD)
        if b'"label"' in (content := file.read_bytes()) and (record := json.loads(content))["label"] == label:
            return str(record["epoch"]["utc"])
    return ""


def find_runs_with_label(root: Path, label: str, experiment: str | None = None) -> list[Path]:
    """Return the runs under `root` that have the label, oldest first, optionally of one experiment only."""
    folders = [path for path in layout.list_runs(root) if experiment in (None, path.parent.name)] if label else []
    start_times = {path: start_time for path in folders if (start_time := _read_start_time_if_labelled(path, label))}
    # Directory names give the time only to the second, so sort runs of the same second by their exact start time.
    return sorted(start_times, key=lambda path: (path.name.partition("-")[0], start_times[path]))
