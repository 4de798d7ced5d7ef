"""Rows of fixed size in a buffer, written to a part as a row group whenever it is full."""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence

import numpy as np

from labkit.results.parts import PartWriter

_CAPACITY = 1 << 14  # a row group takes some ms to write, and everybody waits for it
_PACKED = {1: "B", 4: "i", 8: "q"}


class PackedRows:
    """The rows of one block. `columns` has the numpy type of each; of those in `words` a row holds a word's place."""

    def __init__(self, writer: PartWriter, block: int, columns: Mapping[str, str], **words: Sequence[str]) -> None:
        self._writer, self._block, self._words, self.rows = writer, block, words, 0
        self._types = {name: np.dtype(kind) for name, kind in columns.items()}
        packed = (_PACKED[kind.base.itemsize] * (kind.itemsize // kind.base.itemsize) for kind in self._types.values())
        self._row = struct.Struct("=" + "".join(packed))
        self._buffer = bytearray(_CAPACITY * self._row.size)

    def add(self, *numbers: int) -> None:
        """One row, in the order of the columns."""
        self._row.pack_into(self._buffer, self.rows % _CAPACITY * self._row.size, *numbers)
        self.rows += 1
        if self.rows % _CAPACITY == 0:
            self._write(_CAPACITY)

    def flush(self) -> None:
        """Write what is left; nothing is added afterwards."""
        if left := self.rows % _CAPACITY:
            self._write(left)

    def _write(self, count: int) -> None:
        rows = np.frombuffer(self._buffer, np.dtype([*self._types.items()]), count)
        self._writer.write(
            {"block": np.full(count, self._block, np.int32)}
            | {name: rows[name] for name in self._types}
            | {name: (rows[name].astype(np.int32), known) for name, known in self._words.items()}
        )
