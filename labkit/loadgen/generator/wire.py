"""Short reads without libpq: the request is written to its socket, and a plain answer is read from there.

A plain answer comes in one piece and holds nothing but a few rows. Everything else is libpq's work: an error, a notice,
an answer in several pieces, a server that has gone, a request that is given up. For that, libpq is made to catch up
(`Wire.hand_back`), so no other message of the protocol is understood here.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import socket
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

from psycopg import pq

from labkit.loadgen.generator.connections import Slot

MOST_ROWS: Final = 24
"""With about 20 rows both ways cost the same; libpq counts more rows faster than Python does."""
_MOST_SENT: Final = 1024  # bytes of a request: the empty buffer of any socket takes so many at once
MOST_READ: Final = 8000  # the server sends 8 KiB at a time, and a pair of sockets holds no more on macOS
_MOST_SHAPES: Final = 4096
_AHEAD: Final = 128  # requests that are made at a time, in a tenth of a millisecond
_PAUSE: Final = 100  # requests that go by libpq after an answer that was not plain: catching up costs as much as five


def _message(kind: bytes, body: bytes = b"") -> bytes:
    return kind + struct.pack(">I", 4 + len(body)) + body


_PARSED: Final = _message(b"1")
_AFTER_BIND: Final = _message(b"D", b"P\0") + _message(b"E", bytes(5)) + _message(b"S")
_BOUND: Final = _message(b"2") + b"T"
_ENDS: Final = tuple((n, _message(b"C", b"SELECT %d\0" % n) + _message(b"Z", b"I")) for n in range(MOST_ROWS + 1))
AFTER_ONE_ROW: Final = _ENDS[1][1]
_DATA_ROW: Final = ord("D")
_head: Final = struct.Struct(">6sIH").unpack_from
_row: Final = struct.Struct(">BIH").unpack_from
_length: Final = struct.Struct(">i").unpack_from


class PreparedStatement(dict[Any, bytes]):
    """A statement that every connection has prepared, and its requests: by the lengths of their values, the bytes that
    libpq would send, with `%b` for each value."""

    __slots__ = ("formats", "frames", "name", "pause", "result_format")

    def __init__(self, name: bytes, formats: Sequence[int] | None, result_format: int) -> None:
        super().__init__()
        self.name, self.formats, self.result_format = name, formats, result_format
        self.pause = 0
        """How many of the next requests go by libpq."""
        self.frames: dict[int, bytes] = {}
        """By their length, the `frame` of answers of one row that were found right."""

    def messages(self, requests: Sequence[Any]) -> list[bytes]:
        """The bytes of requests, each given by its values or None; empty for one that is too long."""
        if {*map(len, filter(None, requests))} == {1} and all(requests):
            return [(shape := self[len(value)]) and shape % value for (value,) in requests]
        return [(shape := self[tuple(map(len, values or ()))]) and shape % tuple(values or ()) for values in requests]

    def __missing__(self, key: int | tuple[int, ...]) -> bytes:
        lengths = (key,) if isinstance(key, int) else key
        formats = self.formats or ()
        before = b"\0%b\0" % self.name + struct.pack(f">H{len(formats)}HH", len(formats), *formats, len(lengths))
        after = struct.pack(">HH", 1, self.result_format)
        size = 4 + len(before) + 4 * len(lengths) + sum(lengths) + len(after)
        if size > _MOST_SENT:
            return b""
        pieces = [b"B" + struct.pack(">I", size) + before, *(struct.pack(">I", n) for n in lengths)]
        first, *others = (piece.replace(b"%", b"%%") for piece in pieces)
        if len(self) >= _MOST_SHAPES:
            self.clear()
        self[key] = shape = first + b"".join(piece + b"%b" for piece in others) + after + _AFTER_BIND
        return shape


Ready = tuple[Any, Sequence[bytes] | None, int, PreparedStatement, bytes, bytes]
"""A request that is made beforehand: what its check needs, its values, which script it is, its statement, its bytes,
and its key. If an answer of one row is right, so is every other of one row whose first value is its request's key, or,
where keys are empty, every other of one row."""


def ahead(requests: Iterator[Any], made: Callable[[list[Any]], Iterable[Ready]]) -> Iterator[Ready]:
    """The requests, some of which are `made` ready at a time."""
    return itertools.chain.from_iterable(map(made, iter(lambda: list(itertools.islice(requests, _AHEAD)), [])))


class PlainAnswer:
    """The last plain answer of a connection, under the names that libpq's results have."""

    __slots__ = ("_data", "_first", "nfields", "ntuples", "status")

    def __init__(self) -> None:
        self._data, self.status = b"", int(pq.ExecStatus.TUPLES_OK)
        self._first = self.nfields = self.ntuples = 0

    def read(self, data: bytes) -> bool:
        """Whether these bytes are one whole plain answer, outside a transaction, and nothing more.

        It goes from message to message by their lengths: a value may hold any bytes, also those that end an answer.
        """
        try:
            begins, at, columns = _head(data)
            self._first = at = at + 6
            for rows, end in _ENDS:
                kind, length, values = _row(data, at)
                if kind != _DATA_ROW or values != columns:
                    self._data, self.ntuples, self.nfields = data, rows, columns
                    return data[at:] == end and begins == _BOUND and columns > 0
                at += length + 1
        except struct.error:
            pass
        return False

    def frame(self, key: bytes) -> bytes:
        """Of an answer of one row, all before the key, with the lengths of row and key; empty if it has another key.

        Whatever is as long, begins with it and ends with AFTER_ONE_ROW is a plain answer of one row too.
        """
        if not key:
            return self._data[: self._first + 7]
        return self._data[: self._first + 11] if self.get_value(0, 0) == key else b""

    def get_value(self, row: int, column: int) -> bytes | None:
        """None if it is null, or there is no such value."""
        if not (0 <= row < self.ntuples and 0 <= column < self.nfields):
            return None
        data, at = self._data, self._first
        while row:
            at, row = at + 1 + _length(data, at + 1)[0], row - 1
        while column:
            at, column = at + 4 + max(_length(data, at + 7)[0], 0), column - 1
        (length,) = _length(data, at + 7)
        return data[at + 11 : at + 11 + length] if length >= 0 else None


class Wire:
    """The socket of an open connection that is not encrypted. libpq takes the connection for idle meanwhile."""

    __slots__ = ("_answer", "_fd", "_pgconn", "_slot")

    def __init__(self, slot: Slot, pgconn: pq.abc.PGconn) -> None:
        self._slot, self._pgconn, self._fd, self._answer = slot, pgconn, pgconn.socket, PlainAnswer()

    def send(self, request: Ready) -> int:
        """Send the slot's request; 1 if libpq has some of it left to send. Raises OperationalError."""
        _, values, self._slot.script, statement, message, _ = request
        if statement.pause:
            statement.pause -= 1
        elif message:
            try:
                sent = os.write(self._fd, message)
            except OSError:
                pass  # libpq will say what is wrong
            else:
                if sent < len(message):
                    cut_short(self._fd)
                self._slot.direct = True
                return 0
        self._pgconn.send_query_prepared(statement.name, values, statement.formats, statement.result_format)
        return self._pgconn.flush()

    def consume(self) -> PlainAnswer | None:
        """Read what has come: a plain answer, or None, and libpq has it. Raises OperationalError, OSError."""
        slot = self._slot
        if not slot.direct:
            self._pgconn.consume_input()
            return None
        try:
            data, slot.unread = slot.unread or os.read(self._fd, MOST_READ), b""
        except OSError:
            data = b""  # libpq will say what is wrong
        if self._answer.read(data):
            slot.direct = False
            return self._answer
        slot.parameters[3].pause = _PAUSE
        slot.unread = data
        self.hand_back()
        if not data:
            self._pgconn.consume_input()
        return None

    def hand_back(self) -> None:
        """Bring libpq to where it would be had it sent the request that is under way, and read what is `unread`.

        It sends the request once more, to a stand-in for the server, which answers with those bytes. Raises OSError.
        """
        slot = self._slot
        if not slot.direct:
            return
        _, values, _, statement, _, _ = slot.parameters
        received, slot.unread, slot.direct = slot.unread, b"", False
        with _stand_in(self._fd) as server:
            self._pgconn.send_query_prepared(statement.name, values, statement.formats, statement.result_format)
            if received:
                server.sendall(received)
                self._pgconn.consume_input()  # it reads 8 KiB or more at a time


@contextlib.contextmanager
def _stand_in(fd: int) -> Iterator[socket.socket]:
    """Meanwhile the number of a socket leads to the socket that this gives. The real one stays open, and in epoll."""
    near, far = socket.socketpair()
    with near, far:
        near.setblocking(False)
        real = os.dup(fd)
        try:
            os.dup2(near.fileno(), fd, inheritable=False)
            yield far
        finally:
            os.dup2(real, fd, inheritable=False)
            os.close(real)


@contextlib.contextmanager
def _borrowed(fd: int) -> Iterator[socket.socket]:
    borrowed = socket.socket(fileno=fd)
    try:
        borrowed.setblocking(False)  # as libpq has it
        yield borrowed
    finally:
        borrowed.detach()


def is_in_the_clear(fd: int) -> bool:
    """Whether the answer to a Parse waits on this socket as the protocol has it: neither TLS nor GSSAPI is between."""
    with contextlib.suppress(OSError), _borrowed(fd) as borrowed:
        return borrowed.recv(len(_PARSED), socket.MSG_PEEK) == _PARSED
    return False


def cut_short(fd: int) -> None:
    """A system without memory took only a part of a request. The connection ends, and the request is lost with it."""
    with contextlib.suppress(OSError), _borrowed(fd) as borrowed:
        borrowed.shutdown(socket.SHUT_RDWR)
