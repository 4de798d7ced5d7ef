"""Short reads that bypass libpq: this module writes the request to libpq's socket, and parses the response itself.

It parses only *simple* responses, which arrive in one piece and hold only a few rows. For anything else (errors,
notices, fragmented responses, lost connections and abandoned requests), `DirectSocket.hand_back_to_libpq` replays the
exchange so far into libpq, which then takes over. This module therefore needs to parse no other protocol messages.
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

from labkit.loadgen.generator.connections import ConnectionSlot

MAX_DIRECTLY_PARSED_ROWS: Final = 24
"""The most rows that are parsed without libpq. Beyond about 20 rows, libpq is faster than this module."""
_MAX_REQUEST_BYTES: Final = 1024  # A request of this size always fits into an empty socket buffer in one write.
# Read less than 8 KiB at a time. The server sends at most 8 KiB at once. Also, `hand_back_to_libpq` passes the bytes
# through a socketpair, which holds only 8 KiB on macOS.
MAX_READ_BYTES: Final = 8000
_MAX_TEMPLATES: Final = 4096
_ENCODE_BATCH_SIZE: Final = 128  # Encoding a batch of this many requests takes about 0.1 ms.
# If this module cannot parse a response, it hands the request back to libpq, which costs as much as five requests. So
# after one such response, this many of the following requests are sent through libpq instead of bypassing it.
_LIBPQ_FALLBACK_REQUESTS: Final = 100


def _encode_message(kind: bytes, body: bytes = b"") -> bytes:
    return kind + struct.pack(">I", 4 + len(body)) + body


_PARSE_COMPLETE: Final = _encode_message(b"1")
_DESCRIBE_EXECUTE_SYNC: Final = _encode_message(b"D", b"P\0") + _encode_message(b"E", bytes(5)) + _encode_message(b"S")
_RESPONSE_START: Final = _encode_message(b"2") + b"T"
_SUFFIX_BY_ROW_COUNT: Final = tuple(
    (n, _encode_message(b"C", b"SELECT %d\0" % n) + _encode_message(b"Z", b"I"))
    for n in range(MAX_DIRECTLY_PARSED_ROWS + 1)
)
ONE_ROW_SUFFIX: Final = _SUFFIX_BY_ROW_COUNT[1][1]
_DATA_ROW: Final = ord("D")
_unpack_header: Final = struct.Struct(">6sIH").unpack_from
_unpack_row: Final = struct.Struct(">BIH").unpack_from
_unpack_length: Final = struct.Struct(">i").unpack_from


class PreparedStatement(dict[Any, bytes]):
    """A statement that is prepared on every connection, with a cache of the protocol messages that execute it.

    The cache is the dictionary itself. A key is the lengths of the parameter values, such as (4, 16). Its value is the
    Bind, Describe, Execute and Sync messages that libpq would send, with `%b` in place of each parameter value.
    """

    __slots__ = ("formats", "libpq_countdown", "name", "result_format", "row_prefixes")

    def __init__(self, name: bytes, formats: Sequence[int] | None, result_format: int) -> None:
        super().__init__()
        self.name, self.formats, self.result_format = name, formats, result_format
        self.libpq_countdown = 0
        """How many of the next requests must go through libpq."""
        self.row_prefixes: dict[int, bytes] = {}
        """A cache of how a correct single-row response begins, keyed by the response's length.

        The fast path compares a new response with these bytes, and skips parsing it if they match.
        """

    def encode_messages(self, requests: Sequence[Any]) -> list[bytes]:
        """Encode each request's parameter values as protocol messages. A request that is too long gives b""."""
        if {*map(len, filter(None, requests))} == {1} and all(requests):
            return [(template := self[len(value)]) and template % value for (value,) in requests]
        return [
            (template := self[tuple(map(len, values or ()))]) and template % tuple(values or ()) for values in requests
        ]

    def __missing__(self, key: int | tuple[int, ...]) -> bytes:
        lengths = (key,) if isinstance(key, int) else key
        formats = self.formats or ()
        bind_header = b"\0%b\0" % self.name + struct.pack(f">H{len(formats)}HH", len(formats), *formats, len(lengths))
        result_formats = struct.pack(">HH", 1, self.result_format)
        size = 4 + len(bind_header) + 4 * len(lengths) + sum(lengths) + len(result_formats)
        if size > _MAX_REQUEST_BYTES:
            return b""
        pieces = [b"B" + struct.pack(">I", size) + bind_header, *(struct.pack(">I", n) for n in lengths)]
        first, *others = (piece.replace(b"%", b"%%") for piece in pieces)
        if len(self) >= _MAX_TEMPLATES:
            self.clear()
        bind = first + b"".join(piece + b"%b" for piece in others) + result_formats
        self[key] = template = bind + _DESCRIBE_EXECUTE_SYNC
        return template


EncodedRequest = tuple[Any, Sequence[bytes] | None, int, PreparedStatement, bytes, bytes]
"""A request that was encoded in advance. Its fields are:

0. the original request, which is passed to the workload's result checker;
1. the parameter values;
2. the script number;
3. the prepared statement;
4. the protocol messages to send;
5. the key: the expected value of the result's first column, or b"" if any value will do.

After the checker has accepted a first single-row response, later ones are only compared with their key (field 5).
"""


def encode_in_batches(
    requests: Iterator[Any], encode: Callable[[list[Any]], Iterable[EncodedRequest]]
) -> Iterator[EncodedRequest]:
    """Return an iterator that encodes the requests in batches with `encode`."""
    batches = iter(lambda: list(itertools.islice(requests, _ENCODE_BATCH_SIZE)), [])
    return itertools.chain.from_iterable(map(encode, batches))


class SimpleResponseParser:
    """Parses a short, successful response without libpq, and exposes it through the attributes of a PGresult."""

    __slots__ = ("_data", "_first_row_offset", "nfields", "ntuples", "status")

    def __init__(self) -> None:
        self._data, self.status = b"", int(pq.ExecStatus.TUPLES_OK)
        self._first_row_offset = self.nfields = self.ntuples = 0

    def try_parse(self, data: bytes) -> bool:
        """Parse `data`, and return whether it is exactly one short, successful response with no open transaction.

        The parser follows the messages' length fields. It cannot search for the bytes that end a response, because a
        value may contain them too.
        """
        try:
            header, at, columns = _unpack_header(data)
            self._first_row_offset = at = at + 6
            for rows, suffix in _SUFFIX_BY_ROW_COUNT:
                kind, length, values = _unpack_row(data, at)
                if kind != _DATA_ROW or values != columns:
                    self._data, self.ntuples, self.nfields = data, rows, columns
                    return data[at:] == suffix and header == _RESPONSE_START and columns > 0
                at += length + 1
        except struct.error:
            pass
        return False

    def get_row_prefix(self, key: bytes) -> bytes:
        """Return the bytes of a single-row response that precede its first value, or b"" if that value is not `key`.

        These bytes include the length of the row and of the value. Any other response of the same length that starts
        with them and ends with ONE_ROW_SUFFIX must therefore also hold exactly one row.
        """
        if not key:
            return self._data[: self._first_row_offset + 7]
        return self._data[: self._first_row_offset + 11] if self.get_value(0, 0) == key else b""

    def get_value(self, row: int, column: int) -> bytes | None:
        """Return a value, or None if it is NULL or the indexes are out of range."""
        if not (0 <= row < self.ntuples and 0 <= column < self.nfields):
            return None
        data, at = self._data, self._first_row_offset
        while row:
            at, row = at + 1 + _unpack_length(data, at + 1)[0], row - 1
        while column:
            at, column = at + 4 + max(_unpack_length(data, at + 7)[0], 0), column - 1
        (length,) = _unpack_length(data, at + 7)
        return data[at + 11 : at + 11 + length] if length >= 0 else None


class DirectSocket:
    """Sends requests and reads responses directly on an unencrypted connection's socket, without telling libpq."""

    __slots__ = ("_fd", "_pgconn", "_response", "_slot")

    def __init__(self, slot: ConnectionSlot, pgconn: pq.abc.PGconn) -> None:
        self._slot, self._pgconn, self._fd, self._response = slot, pgconn, pgconn.socket, SimpleResponseParser()

    def send(self, request: EncodedRequest) -> int:
        """Send a request, bypassing libpq if possible. Return 1 if `flush` must follow. Raises OperationalError."""
        _, values, self._slot.script, statement, message, _ = request
        if statement.libpq_countdown:
            statement.libpq_countdown -= 1
        elif message:
            try:
                sent = os.write(self._fd, message)
            except OSError:
                pass  # libpq will report the error
            else:
                if sent < len(message):
                    abort_connection(self._fd)
                self._slot.is_bypassing_libpq = True
                return 0
        self._pgconn.send_query_prepared(statement.name, values, statement.formats, statement.result_format)
        return self._pgconn.flush()

    def read_response(self) -> SimpleResponseParser | None:
        """Read and return a short, complete response. Pass any other input to libpq, and return None.

        Raises OperationalError, OSError.
        """
        slot = self._slot
        if not slot.is_bypassing_libpq:
            self._pgconn.consume_input()
            return None
        try:
            data, slot.unread = slot.unread or os.read(self._fd, MAX_READ_BYTES), b""
        except OSError:
            data = b""  # libpq will report the error
        if self._response.try_parse(data):
            slot.is_bypassing_libpq = False
            return self._response
        slot.parameters[3].libpq_countdown = _LIBPQ_FALLBACK_REQUESTS
        slot.unread = data
        self.hand_back_to_libpq()
        if not data:
            self._pgconn.consume_input()
        return None

    def hand_back_to_libpq(self) -> None:
        """Let libpq take over a request that bypassed it, along with the response bytes read so far (`slot.unread`).

        libpq sends the request again, to a fake server that replies with those bytes. Raises OSError.
        """
        slot = self._slot
        if not slot.is_bypassing_libpq:
            return
        _, values, _, statement, _, _ = slot.parameters
        received, slot.unread, slot.is_bypassing_libpq = slot.unread, b"", False
        with _fake_server(self._fd) as server:
            self._pgconn.send_query_prepared(statement.name, values, statement.formats, statement.result_format)
            if received:
                server.sendall(received)
                self._pgconn.consume_input()  # one call suffices: libpq reads at least 8 KiB at a time


@contextlib.contextmanager
def _fake_server(fd: int) -> Iterator[socket.socket]:
    """Temporarily redirect `fd` to a socketpair, and yield the other end. The real socket stays open and in epoll."""
    client_end, server_end = socket.socketpair()
    with client_end, server_end:
        client_end.setblocking(False)
        saved_fd = os.dup(fd)
        try:
            os.dup2(client_end.fileno(), fd, inheritable=False)
            yield server_end
        finally:
            os.dup2(saved_fd, fd, inheritable=False)
            os.close(saved_fd)


@contextlib.contextmanager
def _borrow_socket(fd: int) -> Iterator[socket.socket]:
    sock = socket.socket(fileno=fd)
    try:
        sock.setblocking(False)  # keep libpq's nonblocking mode
        yield sock
    finally:
        sock.detach()


def is_unencrypted(fd: int) -> bool:
    """Return whether the connection is unencrypted. Call this when the response to a Parse message has arrived.

    It peeks at the socket for a plaintext ParseComplete message, which TLS or GSSAPI would have encrypted.
    """
    with contextlib.suppress(OSError), _borrow_socket(fd) as sock:
        return sock.recv(len(_PARSE_COMPLETE), socket.MSG_PEEK) == _PARSE_COMPLETE
    return False


def abort_connection(fd: int) -> None:
    """Shut the connection down after a partial write, which means the kernel is low on memory. The request is lost."""
    with contextlib.suppress(OSError), _borrow_socket(fd) as sock:
        sock.shutdown(socket.SHUT_RDWR)
