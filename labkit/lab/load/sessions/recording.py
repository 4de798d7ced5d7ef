"""What sessions and observers remember: rows of fixed size in a buffer, written as a row group whenever it is full."""

from __future__ import annotations

import struct
from collections.abc import Sequence

import numpy as np

from labkit.run.parts import PartWriter
from labkit.run.schema import OUTCOMES

WRITE, READ = range(2)
_OPS = ("write", "read")
_CAPACITY = 1 << 14  # a row group takes some ms to write, and everybody waits for it

_OPERATION = struct.Struct("<iiqqqqBBB")
_OPERATIONS = np.dtype(
    [
        ("session", "<i4"),
        ("key", "<i4"),
        ("version", "<i8"),
        ("start_ns", "<i8"),
        ("end_ns", "<i8"),
        ("reply_to", "<i8"),
        ("op", "u1"),
        ("node", "u1"),
        ("outcome", "u1"),
    ]
)


class _Rows:
    """The buffer in front of a part. `add` takes the fields in the order of the dtype."""

    def __init__(self, writer: PartWriter, row: struct.Struct, dtype: np.dtype[np.void]) -> None:
        assert row.size == dtype.itemsize
        self._writer, self._row, self.rows = writer, row, 0
        self._buffer = bytearray(_CAPACITY * row.size)
        self._view = np.frombuffer(self._buffer, dtype=dtype)

    def _add(self, *fields: int) -> None:
        self._row.pack_into(self._buffer, self.rows % _CAPACITY * self._row.size, *fields)
        self.rows += 1
        if self.rows % _CAPACITY == 0:
            self._write(self._view)

    def flush(self) -> None:
        """Write what is left; nothing is added afterwards."""
        if left := self.rows % _CAPACITY:
            self._write(self._view[:left])

    def _write(self, rows: np.ndarray[tuple[int], np.dtype[np.void]]) -> None:
        raise NotImplementedError


class OperationRows(_Rows):
    """The table `sessions`."""

    def __init__(self, writer: PartWriter, block: int, nodes: Sequence[str]) -> None:
        super().__init__(writer, _OPERATION, _OPERATIONS)
        self._block, self._nodes = block, nodes

    def add(
        self,
        session: int,
        key: int,
        version: int,
        start_ns: int,
        end_ns: int,
        reply_to: int,
        op: int,
        node: int,
        outcome: int,
    ) -> None:
        self._add(session, key, version, start_ns, end_ns, reply_to, op, node, outcome)

    def _write(self, rows: np.ndarray[tuple[int], np.dtype[np.void]]) -> None:
        numbers = {name: rows[name] for name in ("session", "key", "version", "start_ns", "end_ns", "reply_to")}
        words = {"op": _OPS, "node": self._nodes, "outcome": OUTCOMES}
        self._writer.write(
            {"block": np.full(len(rows), self._block, np.int32)}
            | numbers
            | {name: (rows[name].astype(np.int32), known) for name, known in words.items()}
        )


class Snapshots(_Rows):
    """The table `snapshots`, each of so many registers."""

    def __init__(self, writer: PartWriter, block: int, nodes: Sequence[str], registers: int) -> None:
        fields = [("start_ns", "<i8"), ("end_ns", "<i8"), ("observer", "<i4"), ("node", "<i4")]
        dtype = np.dtype([*fields, ("versions", "<i4", (registers,))])
        super().__init__(writer, struct.Struct(f"<qqii{registers}i"), dtype)
        self._block, self._nodes = block, nodes

    def add(self, start_ns: int, end_ns: int, observer: int, node: int, versions: Sequence[int]) -> None:
        self._add(start_ns, end_ns, observer, node, *versions)

    def _write(self, rows: np.ndarray[tuple[int], np.dtype[np.void]]) -> None:
        self._writer.write(
            {
                "block": np.full(len(rows), self._block, np.int32),
                "observer": rows["observer"],
                "node": (rows["node"], self._nodes),
                "start_ns": rows["start_ns"],
                "end_ns": rows["end_ns"],
                "versions": rows["versions"],
            }
        )
