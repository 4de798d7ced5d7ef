"""Reading and writing of a run's JSON files: run.json, events.jsonl and summary.json.

If a file is damaged, the error message identifies the file and the field.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import TypeAdapter, ValidationError
from pydantic_core import ErrorDetails, from_json

from labkit._internal import files
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit.errors import RunDamaged, RunError, RunUnreadable
from labkit.results import digests, sanitize
from labkit.results.event_types import get_event_class
from labkit.results.schema import SCHEMA_VERSION, AppendOnlyFileDigest, Event, RunRecord, Summary, get_run_record_class

if TYPE_CHECKING:
    import pandas as pd


_MAX_PROBLEMS = 3
_MAX_VALUE_LENGTH = 60


def read_run_json(file: Path) -> RunRecord[Any]:
    """Read run.json. Raises RunUnreadable (also for a newer schema version), or RunDamaged if it was modified."""
    content = _read_bytes(file)
    fields = _parse_object(content, str(file))
    schema, experiment = fields.get("schema"), fields.get("experiment")
    if isinstance(schema, int) and schema > SCHEMA_VERSION:
        reason = f"{file} has schema {schema}, but this labkit reads up to {SCHEMA_VERSION}"
        raise RunUnreadable(reason, remedy=make_text_remedy("update labkit"))
    record_type = get_run_record_class(experiment if isinstance(experiment, str) else "")
    try:
        parsed = record_type.model_validate_json(sanitize.escape_control_characters_in_json(content, file), strict=True)
    except ValidationError as error:
        raise RunUnreadable(f"{file} cannot be read as a run: {format_validation_error(error)}") from error
    if parsed.seal is not None and parsed.seal != digests.hash_run_record(content):
        raise digests.make_damage_error(file, digests.MISMATCH)
    return parsed


def read_parameter[P: (bool, int, float, str)](file: Path, run_record: RunRecord[Any], name: str, kind: type[P]) -> P:
    """Return a parameter from run.json. Raises RunUnreadable if it is missing or has another type."""
    where = f"{file} cannot be read as a run"
    if name not in run_record.parameters:
        raise RunUnreadable(f"{where}: parameters.{name} is missing")
    try:
        return TypeAdapter(kind).validate_python(run_record.parameters[name], strict=True)
    except ValidationError as error:
        (details,) = error.errors(include_url=False)
        raise RunUnreadable(f"{where}: {_format_problem(details, 'parameters', name)}") from error


def read_events(file: Path) -> list[Event]:
    """Read the events in order; none if the file is missing. Raises RunUnreadable.

    A truncated last line, as left by a crash, is skipped; `has_truncated_last_line` detects it.
    """
    lines, _ = _split_lines(file)
    return [_parse_event(line, f"{file}, line {number}") for number, line in enumerate(lines, start=1)]


def append_json_lines(file: Path, records: list[dict[str, Any]]) -> None:
    """Append records to a file of JSON lines, which is created if it is missing."""
    with file.open("a", encoding="utf-8") as opened:
        opened.writelines(json.dumps(record, ensure_ascii=False, separators=(",", ":")) + "\n" for record in records)


def read_json_lines(file: Path) -> list[dict[str, Any]]:
    """Return the records of a file of JSON lines, without a truncated last line. Raises RunUnreadable."""
    try:
        return [from_json(line) for line in file.read_bytes().split(b"\n")[:-1]]
    except FileNotFoundError:
        return []
    except (OSError, ValueError) as error:
        raise RunUnreadable(f"{file} cannot be read: {error}") from error


def has_truncated_last_line(file: Path) -> bool:
    """Return whether the last line of events.jsonl is truncated. Raises RunUnreadable."""
    return bool(_split_lines(file)[1])


def remove_truncated_last_line(file: Path) -> None:
    """Remove a truncated last line, so that the next event starts on a new line. Raises RunUnreadable."""
    lines, _ = _split_lines(file)
    complete = b"".join(line + b"\n" for line in lines)
    if file.exists() and complete != _read_bytes(file):
        files.write_atomically(file, complete)


def _split_lines(file: Path) -> tuple[list[bytes], bytes]:
    """Return a file's complete lines (none if it is missing), and the remains of a truncated last line."""
    content = _read_bytes(file) if file.exists() else b""
    complete, newline, rest = content.rpartition(b"\n")
    lines = (complete + newline).splitlines()
    try:
        from_json(rest)
    except ValueError:
        return lines, rest
    return [*lines, rest], b""  # The last line is valid JSON, so it lacks only its newline.


def read_summary(file: Path) -> Summary | None:
    """Read summary.json; None if the file is missing. Raises RunUnreadable."""
    if not file.exists():
        return None
    content = _read_bytes(file)
    _parse_object(content, str(file))
    try:
        return Summary.model_validate_json(sanitize.escape_control_characters_in_json(content, file), strict=True)
    except ValidationError as error:
        remedy = Remedy("report", "makes it again", run=str(file.parents[1]))
        raise RunUnreadable(f"{file} cannot be read: {format_validation_error(error)}", remedy=remedy) from error


def format_validation_error(error: ValidationError) -> str:
    """Describe the first few validation errors, each with its field."""
    errors = error.errors(include_url=False)
    text = "; ".join(_format_problem(details) for details in errors[:_MAX_PROBLEMS])
    return text + (f"; and {len(errors) - _MAX_PROBLEMS} more" if len(errors) > _MAX_PROBLEMS else "")


def _format_problem(details: ErrorDetails, *within: str) -> str:
    field = ".".join(str(part) for part in (*within, *details["loc"]))
    if details["type"] == "missing":
        return f"{field} is missing"
    if details["type"] == "value_error":
        return f"{field}: {details['ctx']['error']}"
    value = repr(details["input"])
    value = value if len(value) <= _MAX_VALUE_LENGTH else f"{value[:_MAX_VALUE_LENGTH]}…"
    return f"{field} {details['msg'].removeprefix('Input ')}, not {value}"


def _read_bytes(file: Path) -> bytes:
    try:
        return file.read_bytes()
    except OSError as error:
        raise RunUnreadable(f"{file} cannot be read: {error.strerror}") from error


def _parse_object(content: bytes, where: str) -> dict[str, Any]:
    try:
        parsed = from_json(content)
    except ValueError as error:
        raise RunUnreadable(f"{where} is not JSON, it was truncated or overwritten: {error}") from error
    if not isinstance(parsed, dict):
        raise RunUnreadable(f"{where} is not a JSON object")
    return parsed


def _parse_event(line: bytes, where: str) -> Event:
    fields = _parse_object(line, where)
    kind, line = fields.get("kind"), sanitize.escape_control_characters_in_json(line, where)
    try:
        parsed = get_event_class(kind if isinstance(kind, str) else "").model_validate_json(line, strict=True)
    except ValidationError as error:
        raise RunUnreadable(f"{where} cannot be read as an event: {format_validation_error(error)}") from error
    if missing := {"kind", "t_ns"} - parsed.model_fields_set:
        raise RunUnreadable(f"{where} cannot be read as an event: {', '.join(sorted(missing))} is missing")
    return parsed


class RunRecordWriter:
    """The writer of run.json. It replaces the file atomically, and adds a digest of the content."""

    def __init__(self, file: Path, record: RunRecord[Any]) -> None:
        self._file, self._record = file, record
        self._experiment, self._parameters = record.experiment, dict(record.parameters)
        self._scripts = dict(record.scripts)

    def write(self) -> None:
        """Write the record to the file.

        Raises RunError if the experiment, its parameters or an already recorded script have changed.
        """
        current = self._record
        is_same = (current.experiment, current.parameters) == (self._experiment, self._parameters)
        if not is_same or not self._scripts.items() <= current.scripts.items():
            remedy = Remedy("run", "makes another run", experiment=self._experiment)
            raise RunError(f"{self._file} records the run's parameters; they cannot be changed later", remedy=remedy)
        self._scripts = dict(current.scripts)
        content = current.model_dump_json(indent=1, by_alias=True, exclude_unset=True, exclude={"seal"})
        current.seal = digests.hash_run_record(content)
        with_digest = f'{content.removesuffix("}").rstrip()},\n "seal": "{current.seal}"\n}}'
        files.write_atomically(self._file, with_digest)


class EventLog:
    """A run's events.jsonl. `record.events` holds the file's length and digest as of the last recorded block."""

    def __init__(self, file: Path, record: RunRecord[Any]) -> None:
        self._file, self._record = file, record

    def append(self, event: Event, t_ns: int) -> None:
        """Add an event, stamped with a time on the run's clock."""
        content = {"t_ns": t_ns, "kind": event.kind} | event.as_json()
        with self._file.open("a", encoding="utf-8") as file:
            file.write(json.dumps(content, ensure_ascii=False) + "\n")

    def read(self) -> list[Event]:
        """Return the events in order. Raises RunUnreadable, or RunDamaged if the file does not match its digest."""
        if damaged := self.find_damage():
            raise damaged[0]
        return read_events(self._file)

    def to_dataframe(self) -> pd.DataFrame:
        """Return one row per event: t_ns, kind and its fields. Without events, the frame has only those two columns."""
        import pandas as pd  # imported late: processes that only write runs do not need it

        from labkit.results.event_frame import build_event_frame

        recorded = self.read()
        if not recorded:
            return pd.DataFrame({"t_ns": pd.Series(dtype="int64"), "kind": pd.Series(dtype="str")})
        return build_event_frame([event.as_json() for event in recorded])

    def compute_current_digest(self) -> AppendOnlyFileDigest | None:
        """Return the length and digest of events.jsonl, to store in run.json.

        If the file is damaged, return the recorded values instead, so that the damage stays detectable.
        """
        return self._record.events if self.find_damage() else digests.hash_lines(self._file)

    def find_damage(self) -> list[RunDamaged]:
        """Return `[error]` if events.jsonl does not match its recorded digest, and `[]` if it does."""
        if self._record.events is None:
            return []
        try:
            digests.verify_lines(self._file, self._record.events, ended=self._record.status == "complete")
        except RunDamaged as error:
            return [error]
        return []
