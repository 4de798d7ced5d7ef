"""Per-request records and their outcome codes, and buffers of fixed-size rows that are flushed to Parquet."""

import contextlib
import gc
import struct
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.http_api.workload import ApiWorkload
from labkit.loadgen.workloads.base import Workload
from labkit.loadgen.workloads.script.workload import ScriptWorkload
from labkit.results.parquet import ParquetFileWriter
from labkit.results.schema import ALL_TIMEOUT_SQLSTATES, OUTCOMES
from labkit.results.schema import CANNOT_CONNECT as CANNOT_CONNECT
from labkit.results.schema import DEADLINE_EXCEEDED as DEADLINE_EXCEEDED
from labkit.results.schema import SQLSTATE_DROPPED as SQLSTATE_DROPPED
from labkit.results.schema import SQLSTATE_WRONG_RESPONSE as SQLSTATE_WRONG_RESPONSE
from labkit.results.schema.base import CONNECTION_LOST as CONNECTION_LOST

# Client-side errors are recorded as SQLSTATEs of class LK, which the SQL standard leaves to implementations.
COMMIT_WARNING = "LK004"
ROUTED_AWAY = "LK005"
SCRIPT_ERROR = "LK008"
CLIENT_ERROR_MESSAGES = {
    DEADLINE_EXCEEDED: "no response before the deadline",
    SQLSTATE_DROPPED: "dropped: max_in_flight requests were already awaiting a response",
    SQLSTATE_WRONG_RESPONSE: "the response was wrong",
    COMMIT_WARNING: "the server warned that the commit is local only",
    ROUTED_AWAY: "the request was abandoned because the load was rerouted to another node",
    SCRIPT_ERROR: "the script stopped with an error",
    CANNOT_CONNECT: "no connection to the node could be made",
    CONNECTION_LOST: "the connection was lost before the response arrived",
}

OK, FAIL, UNKNOWN = range(len(OUTCOMES))
SUCCESS_CODE = 0
"""The value of a record's field `ended` if the request succeeded.

For other requests, `ended` holds a code that the recorder assigns to each distinct (SQLSTATE, outcome) pair.
"""

_FORMAT = struct.Struct("<qqqihBB")
REQUEST_RECORD_DTYPE = np.dtype(
    [
        ("start_ns", "<i8"),
        ("wait_ns", "<i8"),
        ("latency_ns", "<i8"),
        ("rows", "<i4"),
        ("ended", "<i2"),
        ("node", "u1"),
        ("script", "u1"),
    ]
)
_CAPACITY = 1 << 16

_ROW_GROUP_SIZE = 1 << 14  # writing a row group blocks the event loop for a few ms
_STRUCT_CODES = {1: "B", 4: "i", 8: "q"}


class RequestRecorder:
    """A buffer of per-request records, which is written to a Parquet file whenever it is full.

    To avoid an allocation per request, the event loop does not call `add` for a successful request. It packs the same
    fields directly into `buffer` at `offset`, and calls `flush` when `offset` reaches `limit`.
    """

    record_size = _FORMAT.size
    pack_into: Callable[..., None] = _FORMAT.pack_into

    def __init__(
        self,
        writer: ParquetFileWriter | None,
        block: int,
        nodes: Sequence[str],
        *,
        keep_fresh: bool = False,
        scripts: tuple[ParquetFileWriter, Sequence[str]] | None = None,
    ) -> None:
        """Create the buffer. Without a `writer`, the records are discarded.

        `keep_fresh` keeps each record in memory until `take_new_records` has returned it. `scripts` is a pair (second
        writer, script names). The second writer gets a copy of each record, labelled with the script that the request
        ran.
        """
        self.buffer = bytearray(_CAPACITY * self.record_size)
        self.limit = len(self.buffer)
        self.offset = 0
        self._view = np.frombuffer(self.buffer, dtype=REQUEST_RECORD_DTYPE)
        self._writer, self._block, self._nodes = writer, block, list(nodes)
        self._scripts = scripts
        self._codes = {("", OK): SUCCESS_CODE}
        self._taken_rows = 0  # `take_new_records` has already returned this many rows of the buffer.
        self._keep_fresh = keep_fresh
        self._unseen: list[np.ndarray[Any, Any]] = []
        self.flushed_rows = 0
        self.window = (0, 0)  # The start and end of the measurement window, on the same clock as start_ns.
        self._measured = 0
        # When the flushed requests completed that came after the window. A stall can still extend a turn's window.
        self._later_completions_ns = np.empty(0, np.int64)
        # The total time that connections spent on requests within the measurement window.
        self.busy_ns = 0

    @property
    def record_count(self) -> int:
        """The number of records so far, flushed or not."""
        return self.flushed_rows + self.offset // self.record_size

    @property
    def measured(self) -> int:
        """The number of flushed requests that completed in the measurement window."""
        return self._measured + int((self._later_completions_ns < self.window[1]).sum())

    def add(
        self,
        start_ns: int,
        wait_ns: int,
        latency_ns: int,
        rows: int,
        sqlstate: str,
        node: int,
        outcome: int,
        script: int = 0,
    ) -> None:
        """Record one request. The event loop calls this only for failures, and writes successes into `buffer`."""
        ended = self._codes.setdefault((sqlstate, outcome), len(self._codes))
        self.pack_into(self.buffer, self.offset, start_ns, wait_ns, latency_ns, rows, ended, node, script)
        self.offset += self.record_size
        if self.offset >= self.limit:
            self.flush()

    def take_new_records(self) -> np.ndarray[Any, Any]:
        """Return copies of the records added since the last call. The recorder must have `keep_fresh` set."""
        end = self.offset // self.record_size
        parts = [*self._unseen, self._view[self._taken_rows : end]]
        self._unseen, self._taken_rows = [], end
        # Copy as bytes: numpy copies structured records field by field, which would stall the event loop for longer.
        return np.concatenate([part.view(np.uint8) for part in parts]).view(REQUEST_RECORD_DTYPE)

    def count_errors(self, records: np.ndarray[Any, Any]) -> Counter[str]:
        """Count the unsuccessful requests among this recorder's `records`, by SQLSTATE."""
        counts, errors = np.bincount(records["ended"], minlength=len(self._codes)), Counter[str]()
        for (sqlstate, _), code in self._codes.items():
            if code != SUCCESS_CODE and counts[code]:
                errors[sqlstate] += int(counts[code])
        return errors

    def select_timed(self, records: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
        """Return a mask of this recorder's `records` that count as latency, because they succeeded or timed out."""
        is_timed = [code == SUCCESS_CODE or state in ALL_TIMEOUT_SQLSTATES for (state, _), code in self._codes.items()]
        return np.asarray(np.take(is_timed, records["ended"]))

    def estimate_usual_service_times_ns(self) -> dict[int, int]:
        """Map each script number to the upper quartile of the service times of its recent successful requests.

        An earlier stall hardly moves this value, because it prolongs the service of only one request per connection.
        """
        recent = self._view[: self.record_count]  # flushed rows stay in the buffer until they are overwritten
        recent = recent[recent["ended"] == SUCCESS_CODE]
        service_ns, scripts = recent["latency_ns"] - recent["wait_ns"], recent["script"]
        return {int(script): int(np.quantile(service_ns[scripts == script], 0.75)) for script in np.unique(scripts)}

    def flush(self) -> None:
        """Write the buffer as one row group and empty it."""
        end = self.offset // self.record_size
        if not end:
            return
        view = self._view[:end]
        if self._keep_fresh:
            self._unseen.append(view[self._taken_rows :].copy())
        sqlstates = list(dict.fromkeys(state for state, _ in self._codes))
        by_code = [(sqlstates.index(state), outcome) for state, outcome in self._codes]
        sqlstate_indexes, outcomes = np.array(by_code, np.int32).T
        ended = view["ended"].astype(np.intp)
        columns = {
            "block": np.full(end, self._block, dtype=np.int32),
            "node": (view["node"].astype(np.int32), self._nodes),
            "start_ns": view["start_ns"],
            "wait_ns": view["wait_ns"],
            "latency_ns": view["latency_ns"],
            "outcome": (outcomes[ended], OUTCOMES),
            "sqlstate": (sqlstate_indexes[ended], sqlstates),
            "rows": view["rows"],
        }
        if self._writer is not None:
            self._writer.write(columns)
        if self._scripts is not None:
            writer, names = self._scripts
            writer.write(columns | {"script": (view["script"].astype(np.int32), names)})
        begin, end_ns = self.window
        completed_ns = view["start_ns"] + view["latency_ns"]
        self._measured += int(((completed_ns >= begin) & (completed_ns < end_ns)).sum())
        self._later_completions_ns = np.append(self._later_completions_ns, completed_ns[completed_ns >= end_ns])
        busy_ns = np.minimum(completed_ns, end_ns) - np.maximum(view["start_ns"] + view["wait_ns"], begin)
        self.busy_ns += int(busy_ns.clip(min=0).sum())
        self.flushed_rows += end
        self.offset = self._taken_rows = 0


class RowBuffer:
    """A buffer of fixed-size rows for one block, written as a Parquet row group whenever it is full.

    `columns` maps each column to its numpy type. For a column named in `categories`, a row holds an index into that
    column's list of strings.
    """

    def __init__(
        self, writer: ParquetFileWriter, block: int, columns: Mapping[str, str], **categories: Sequence[str]
    ) -> None:
        self._writer, self._block, self._categories, self.rows = writer, block, categories, 0
        self._types = {name: np.dtype(dtype) for name, dtype in columns.items()}
        packed = (
            _STRUCT_CODES[dtype.base.itemsize] * (dtype.itemsize // dtype.base.itemsize)
            for dtype in self._types.values()
        )
        self._row = struct.Struct("=" + "".join(packed))
        self._buffer = bytearray(_ROW_GROUP_SIZE * self._row.size)

    def add(self, *numbers: int) -> None:
        """Append one row, with its values in column order."""
        self._row.pack_into(self._buffer, self.rows % _ROW_GROUP_SIZE * self._row.size, *numbers)
        self.rows += 1
        if self.rows % _ROW_GROUP_SIZE == 0:
            self._write(_ROW_GROUP_SIZE)

    def flush(self) -> None:
        """Write the remaining rows. No row may be added afterwards."""
        if remaining := self.rows % _ROW_GROUP_SIZE:
            self._write(remaining)

    def _write(self, count: int) -> None:
        rows = np.frombuffer(self._buffer, np.dtype([*self._types.items()]), count)
        self._writer.write(
            {"block": np.full(count, self._block, np.int32)}
            | {name: rows[name] for name in self._types}
            | {name: (rows[name].astype(np.int32), labels) for name, labels in self._categories.items()}
        )


@contextlib.contextmanager
def disable_garbage_collection() -> Iterator[None]:
    """Disable the garbage collector. A load creates no reference cycles, and a collection would stall every user."""
    was_enabled = gc.isenabled()
    gc.collect()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def list_mixed_names(workload: Workload) -> list[str]:
    """Return the names of a workload's scripts or HTTP requests, for the table `scripts`; [] for other workloads."""
    if isinstance(workload, ApiWorkload):
        return [request.name for request in workload.requests]
    return [script.name for script in workload.scripts] if isinstance(workload, ScriptWorkload) else []


@contextlib.contextmanager
def open_recorder(spec: LoadSpec) -> Iterator[RequestRecorder]:
    """Yield the recorder of a load, and flush and close its Parquet files on exit."""
    with contextlib.ExitStack() as stack:
        writer, scripts = stack.enter_context(ParquetFileWriter(spec.part, "ops")), None
        if spec.extra_table_file is not None and (mixed := list_mixed_names(spec.workload)):
            names = ["", *mixed]
            scripts = stack.enter_context(ParquetFileWriter(spec.extra_table_file, "scripts")), names
        nodes = [target.name for target in spec.targets]
        recorder = RequestRecorder(writer, spec.block, nodes, keep_fresh=spec.live_file is not None, scripts=scripts)
        try:
            yield recorder
        finally:
            recorder.flush()
