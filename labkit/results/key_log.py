"""The key log: the key and the outcome of every HTTP request that has a `key` or a `sent_key`, for `labkit.audit`.

Each load generator appends JSON lines to a file of its own: one before a request is sent, and one for its response.
Lines are written unbuffered, so killing labkit loses none. A request without a second line timed out, lost its
connection or was still in flight, so its outcome is unknown. No headers or bodies are stored, only keys.
"""

import contextlib
import json
import os
import re
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Literal, NamedTuple

from labkit.results import digests, layout

Outcome = Literal["ok", "fail", "unknown"]
WHOLE_BODY = "."
"""In place of a field's name, the whole body of a response."""
_MAX_KEY_LENGTH = 1000
# An id, with or without JSON's quotes. Keys are stored, so a JWT is not accepted.
_BARE_KEY = re.compile(rb'("?)(?!eyJ|(?:null|true|false)$)([^\s"<>{}\[\]]+)\1')
_NOT_IN_POSTGRES_TEXT = re.compile("[\\x00\\ud800-\\udfff]")


class KeyLogFile:
    """The writer of one load generator's key log, in the run directory `run_path`.

    Call `record_sent` before each write, and `record_response` if its response arrives. A timeout or a broken
    connection needs no call.
    """

    def __init__(self, run_path: Path, epoch_ns: int) -> None:
        path = layout.make_key_log_path(run_path)
        path.parent.mkdir(exist_ok=True)
        self._file = path.open("xb", buffering=0)
        self._epoch_ns, self._writes = epoch_ns, 0

    def record_sent(self, request_name: str, sent_key: object = None) -> int:
        """Record that a write is about to be sent, with the value of its `sent_key`. Return the write's number."""
        self._writes += 1
        self._append({"write": self._writes, "request": request_name, "key": format_key(sent_key)})
        return self._writes

    def record_response(self, write: int, status: int, is_success: bool, body: bytes, key_field: str | None) -> None:
        """Record the response to a write. `key_field` is the request's `key`, or None if it has a `sent_key`."""
        outcome: Outcome = "unknown"
        if 400 <= status < 500 and status != 408:
            outcome = "fail"
        elif is_success and status < 400:
            outcome = "ok"
        key = read_response_key(body, key_field) if key_field and outcome == "ok" else None
        self._append({"write": write, "status": status, "outcome": outcome, "key": key})

    def close(self) -> None:
        if not self._file.closed:
            with self._file:
                os.fsync(self._file.fileno())

    def _append(self, record: dict[str, Any]) -> None:
        record["t_ns"] = time.monotonic_ns() - self._epoch_ns
        line = json.dumps(record, separators=(",", ":")).encode() + b"\n"
        while line:  # On a full disk, a short write is followed by one that raises.
            line = line[self._file.write(line) :]


def find_field(document: Any, field: str) -> Any:
    """Return a field of a JSON document, or None. "data.id" is a nested field, and "0.id" is in a list's first item."""
    if isinstance(document, dict) and field in document:
        return document[field]
    for name in field.split("."):
        if isinstance(document, list) and name.isdecimal() and int(name) < len(document):
            document = document[int(name)]
        elif isinstance(document, dict):
            document = document.get(name)
        else:
            return None
    return document


def format_key(value: object) -> str | None:
    """Return a JSON value as the text of a key, or None if it is not a number or a non-empty string."""
    if isinstance(value, bool) or not isinstance(value, str | int | float):
        return None
    text = str(int(value) if isinstance(value, float) and value.is_integer() else value)
    return text if 0 < len(text) <= _MAX_KEY_LENGTH and not _NOT_IN_POSTGRES_TEXT.search(text) else None


def read_response_key(body: bytes, field: str) -> str | None:
    """Return the key in a response's body, or None if the body lacks it."""
    try:
        if field == WHOLE_BODY and (bare := _BARE_KEY.fullmatch(body.strip())):
            return format_key(json.loads(bare[0]) if bare[1] else bare[2].decode())
        return format_key(find_field(json.loads(body), field))
    except ValueError, RecursionError:
        return None


class LoggedWrite(NamedTuple):
    """One write of a key log. `key` is None if it was to come from a response, and none had it."""

    request: str
    key: str | None
    outcome: Outcome
    sent_ns: int
    response_ns: int = -1  # -1 if no response arrived


def read_logged_writes(run_path: Path) -> Iterator[LoggedWrite]:
    """Yield the writes in all key logs of a run. Raises RunDamaged."""
    for path in layout.list_key_logs(run_path):
        try:
            yield from _read_key_log(path)
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise digests.make_damage_error(path, "is not a valid key log") from error


def read_acknowledgement_times(run_path: Path) -> Iterator[int]:
    """Yield the time of each acknowledged write's response, in ns since the run's epoch. Skip damaged data."""
    for path in layout.list_key_logs(run_path):
        with contextlib.suppress(OSError, ValueError, KeyError, AttributeError), path.open("rb") as file:
            yield from (record["t_ns"] for record in map(json.loads, file) if record.get("outcome") == "ok")


def _read_key_log(path: Path) -> Iterator[LoggedWrite]:
    in_flight: dict[int, LoggedWrite] = {}
    with path.open("rb") as file:
        for line in file:
            record = json.loads(line)
            if "request" in record:
                write = LoggedWrite(record["request"], record["key"], "unknown", record["t_ns"])
                in_flight[record["write"]] = write
            else:
                write = in_flight.pop(record["write"])
                key = write.key or record["key"]
                yield write._replace(key=key, outcome=record["outcome"], response_ns=record["t_ns"])
    yield from in_flight.values()
