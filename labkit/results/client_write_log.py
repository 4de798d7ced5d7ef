"""The client-side write log: a record of each transaction before it is sent, and of its outcome.

The load generator appends to a file outside the database: one fixed-size record before each transaction and one after.
Each record is written unbuffered, so killing labkit loses none. The file is fsynced once a second, so a machine crash
loses at most the last second. A transaction without a second record was in flight when labkit ended, and is read as
`unknown`.
"""

from __future__ import annotations

import json
import os
import struct
import threading
import time
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from labkit.errors import RunUnreadable
from labkit.results import layout
from labkit.results.schema import SQLSTATE_LABKIT_KILLED, WRITE_OUTCOMES
from labkit.results.store import Run

if TYPE_CHECKING:
    import pandas as pd

Keys = np.ndarray[Any, np.dtype[np.int64]]
OK, WARNED, FAIL, UNKNOWN = range(len(WRITE_OUTCOMES))
SYNC_EVERY_S = 1.0
_TIME_EVERY = 31  # transactions; a prime, so that the timed writes do not keep step with a pool of connections
_MAX_TIMINGS = 4096

_RECORD = struct.Struct("<qqi5sBB")
_DTYPE = np.dtype(
    [("key", "<i8"), ("t_ns", "<i8"), ("rows", "<i4"), ("sqlstate", "S5"), ("node", "u1"), ("kind", "u1")]
)
INTENT = 255
_MAGIC = b"labkit ledger 1\n"


class WriteLogCost(NamedTuple):
    """The median duration of a write to the log, and the number of writes."""

    median_ns: int = 0
    writes: int = 0


class WriteLogFile:
    """The writer of the client-side transaction log. Times are ns since the run started. `close` fsyncs the file.

    If `most_transactions` is given, the file is replaced by an empty one after that many transactions. The older
    records are then lost, unless a `WriteLogTail` is following the file.
    """

    def __init__(self, path: Path, nodes: Sequence[str], epoch_ns: int, most_transactions: int | None = None) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        self._path, self._header = path, _MAGIC + json.dumps(list(nodes)).encode() + b"\n"
        self._file = self._create_file(path)
        self._max_transactions, self._transactions = most_transactions, 0
        self._epoch_ns = epoch_ns
        self._timings_ns, self._timed_writes = deque[int](maxlen=_MAX_TIMINGS), 0
        self._closing = threading.Event()
        # fsync runs in a thread, so that it does not block the load.
        self._sync_thread = threading.Thread(target=self._sync_periodically, name="labkit-write-log", daemon=True)
        self._sync_thread.start()

    def record_intent(self, key: int, rows: int, node: int, now: int) -> None:
        """Record that a transaction with `rows` rows, starting at `key`, is about to be sent to a node."""
        if self._transactions == self._max_transactions:
            self._rotate_file()
        self._transactions += 1
        record = _RECORD.pack(key, now - self._epoch_ns, rows, b"", node, INTENT)
        if self._transactions % _TIME_EVERY:
            os.write(self._file, record)
        else:
            self._write_timed(record)

    def record_outcome(self, key: int, rows: int, node: int, now: int, outcome: int, sqlstate: str = "") -> None:
        """Record how a transaction ended. `outcome` is OK, WARNED, FAIL or UNKNOWN."""
        os.write(self._file, _RECORD.pack(key, now - self._epoch_ns, rows, sqlstate.encode(), node, outcome))

    def take_cost(self) -> WriteLogCost:
        """Estimate the cost of the writes since the last call.

        Use the median, because on a busy machine a few writes include a long wait for a core.
        """
        median_ns = sorted(self._timings_ns)[(len(self._timings_ns) - 1) // 2] if self._timings_ns else 0
        transactions, self._timed_writes = self._timed_writes * _TIME_EVERY, 0
        self._timings_ns.clear()
        return WriteLogCost(median_ns, writes=2 * transactions)

    def close(self) -> None:
        if not self._closing.is_set():
            self._closing.set()
            self._sync_thread.join()
            os.close(self._file)

    def _write_timed(self, record: bytes) -> None:
        began_ns = time.monotonic_ns()
        os.write(self._file, record)
        self._timings_ns.append(time.monotonic_ns() - began_ns)
        self._timed_writes += 1

    def _create_file(self, path: Path) -> int:
        file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND, 0o644)
        os.write(file, self._header)
        return file

    def _rotate_file(self) -> None:
        next_path = self._path.with_name(f"{self._path.name}.next")
        file = self._create_file(next_path)
        next_path.replace(self._path)
        os.dup2(file, self._file, inheritable=False)  # reuse the descriptor, which the fsync thread holds
        os.close(file)
        self._transactions = 0

    def _sync_periodically(self) -> None:
        is_closing = False
        while not is_closing:
            is_closing = self._closing.wait(SYNC_EVERY_S)
            os.fsync(self._file)


class WriteLogEntry(NamedTuple):
    """One record of the client-side write log. `kind` is INTENT or the transaction's outcome."""

    key: int
    t_ns: int
    rows: int
    node: str
    kind: int


class WriteLogTail:
    """Follows the client-side write log as any process appends to it, like `tail -F`. The file need not exist yet."""

    def __init__(self, path: Path) -> None:
        self._path, self._unread = path, b""
        self._file: int | None = None
        self._nodes: list[str] | None = None

    def read_new(self) -> list[WriteLogEntry]:
        """Return the complete records added since the last call, in order. Raises RunUnreadable."""
        try:
            # Look up the inode before reading. If it shows that the writer has replaced the file, the old file is
            # already complete, so the read below misses none of its records.
            current_inode = self._path.stat().st_ino
            if self._file is None:
                self._file = os.open(self._path, os.O_RDONLY)
                current_inode = os.fstat(self._file).st_ino
        except FileNotFoundError:
            return [] if self._file is None else self._read_new_entries(self._file)
        entries = self._read_new_entries(self._file)
        if os.fstat(self._file).st_ino != current_inode:
            self.close()
            entries += self.read_new()
        return entries

    def close(self) -> None:
        if self._file is not None:
            os.close(self._file)
        self._file, self._nodes, self._unread = None, None, b""

    def _read_new_entries(self, file: int) -> list[WriteLogEntry]:
        while more := os.read(file, 2**16):
            self._unread += more
        if self._nodes is None:
            if self._unread[: len(_MAGIC)] != _MAGIC[: len(self._unread)]:
                raise RunUnreadable(f"{self._path} is not a write log")
            names, newline, rest = self._unread[len(_MAGIC) :].partition(b"\n")
            if not newline:
                return []
            self._nodes, self._unread = json.loads(names), rest
        complete = len(self._unread) - len(self._unread) % _RECORD.size
        records, self._unread = _RECORD.iter_unpack(self._unread[:complete]), self._unread[complete:]
        return [WriteLogEntry(key, t_ns, rows, self._nodes[node], kind) for key, t_ns, rows, _, node, kind in records]


def read_write_log_columns(path: Path) -> tuple[dict[str, Any], int]:
    """Convert a write log to columns for the `writes` table. Also return the number of transactions with no outcome.

    The column `block` is not included. Each transaction has two records: an intent before it is sent, and an outcome.
    An outcome is matched to the first unmatched intent with its key. An outcome without an intent still becomes a row,
    so that the audit finds the defect. A partly written record is skipped. Raises RunUnreadable.
    """
    records, nodes = _read_records(path)
    outcomes = records[records["kind"] != INTENT]
    by_key = np.argsort(outcomes["key"], kind="stable")
    outcomes = outcomes[by_key]
    intents = records[records["kind"] == INTENT]
    without_intent = outcomes[
        _count_earlier_occurrences(outcomes["key"]) >= _count_occurrences(intents["key"], outcomes["key"])
    ]
    intents = np.concatenate([intents, without_intent])
    index = np.searchsorted(outcomes["key"], intents["key"]) + _count_earlier_occurrences(intents["key"])
    has_outcome = np.zeros(len(intents), dtype=bool)
    inside = index < len(outcomes)
    has_outcome[inside] = outcomes["key"][index[inside]] == intents["key"][inside]
    done_ns = np.full(len(intents), -1, dtype=np.int64)
    done_ns[has_outcome] = outcomes["t_ns"][index[has_outcome]]
    outcome = np.full(len(intents), UNKNOWN, dtype=np.int32)
    outcome[has_outcome] = outcomes["kind"][index[has_outcome]]
    sqlstate = np.full(len(intents), SQLSTATE_LABKIT_KILLED.encode(), dtype="S5")
    sqlstate[has_outcome] = outcomes["sqlstate"][index[has_outcome]]
    node = intents["node"].astype(np.int32)
    # Prefer the node in the outcome record: behind a pooler, only the response identifies the server.
    node[has_outcome] = outcomes["node"][index[has_outcome]]
    distinct_states, codes = np.unique(sqlstate, return_inverse=True)
    columns = {
        "key": intents["key"],
        "rows": intents["rows"],
        "node": (node, nodes),
        "intent_ns": intents["t_ns"],
        "done_ns": done_ns,
        "outcome": (outcome, WRITE_OUTCOMES),
        "sqlstate": (codes.astype(np.int32), [state.decode() for state in distinct_states]),
    }
    return columns, int((~has_outcome).sum())


def _count_earlier_occurrences(keys: Keys) -> Keys:
    """Return, for each key, the number of equal keys before it."""
    order = np.argsort(keys, kind="stable")
    ordered = keys[order]
    before = np.empty(len(keys), dtype=np.int64)
    before[order] = np.arange(len(keys)) - np.searchsorted(ordered, ordered)
    return before


def _count_occurrences(keys: Keys, wanted: Keys) -> Keys:
    """Return how often each of `wanted` occurs in `keys`."""
    ordered = np.sort(keys)
    counts: Keys = np.searchsorted(ordered, wanted, side="right") - np.searchsorted(ordered, wanted)
    return counts


def count_records(path: Path) -> int:
    """Return the number of records (intents and outcomes) in the file; 0 if it does not exist yet."""
    try:
        return len(_read_records(path)[0])
    except FileNotFoundError, RunUnreadable:  # A file that was just created may not have its header yet.
        return 0


def count_acknowledged(path: Path, node: str | None, since: int = 0) -> int:
    """Count the transactions that `node` acknowledged, or that any node did if it is None.

    The first `since` records of the write log are skipped. Returns 0 if the file does not exist yet.
    """
    try:
        records, nodes = _read_records(path, since)
    except FileNotFoundError, RunUnreadable:
        return 0
    on_node = node is None or records["node"] == nodes.index(node)
    return int(((records["kind"] == OK) & on_node).sum())


def _read_records(path: Path, since: int = 0) -> tuple[np.ndarray[Any, Any], list[str]]:
    """Return a write log's complete records, skipping the first `since` of them, and the node names in its header.

    Raises RunUnreadable, FileNotFoundError.
    """
    with path.open("rb") as file:
        magic, names = file.readline(), file.readline()
        if magic != _MAGIC or not names.endswith(b"\n"):
            raise RunUnreadable(f"{path} is not a write log, or is truncated before its first record")
        file.seek(since * _DTYPE.itemsize, os.SEEK_CUR)
        content = file.read()
    return np.frombuffer(content, dtype=_DTYPE, count=len(content) // _DTYPE.itemsize), json.loads(names)


def move_write_log_to_table(path: Path, run: Run, block: int) -> int:
    """Move a finished write log into the run's `writes` table. Return the number of transactions with no outcome."""
    columns, without_outcome = read_write_log_columns(path)
    with run.open_table_writer("writes", block) as writer:
        writer.write({"block": np.full(len(columns["key"]), block, np.int32), **columns})
    path.unlink()
    return without_outcome


def has_writes(run: Run) -> bool:
    """Return whether the run has a record of its writes, in the `writes` table or in a leftover write log file."""
    return run.has_table("writes") or bool(layout.list_write_logs(run.path))


def read_writes(run: Run, block: int | None = None) -> pd.DataFrame:
    """Return the `writes` table, or one block of it, including write logs left behind when labkit was killed.

    Raises RunUnreadable if there is neither a table nor a write log.
    """
    import pandas as pd  # imported late: load generators do not need it

    frames = [run.table("writes", block=block)] if run.has_table("writes", block) else []
    for path in layout.list_write_logs(run.path, layout.optional_block_prefix(block)):
        columns, _ = read_write_log_columns(path)
        frame_columns = {
            name: pd.Categorical.from_codes(value[0], value[1]) if isinstance(value, tuple) else value
            for name, value in columns.items()
        }
        frames.append(pd.DataFrame({"block": layout.parse_block_number(path), **frame_columns}))
    if not frames:
        what = "write log" if block is None else f"write log of trial {block}"
        raise RunUnreadable(f"{run.id} holds no {what}, so there is nothing to audit")
    return pd.concat(frames, ignore_index=True) if len(frames) > 1 else frames[0]
