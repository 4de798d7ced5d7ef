"""Statements that bypass libpq: this module writes the request to libpq's socket, and parses the response itself.

It parses only *simple* responses, which are successful, arrive in one piece and hold at most a few rows. For anything
else (errors, notices, fragmented responses, lost connections and abandoned requests), `DirectSocket.hand_back_to_libpq`
replays the exchange so far into libpq, which then takes over. This module therefore needs to parse no other protocol
messages. Only a response that ends with ReadyForQuery is simple, so a commit is never acknowledged earlier.
"""

import contextlib
import functools
import itertools
import os
import re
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
_SMALL_READ_BYTES: Final = (
    470  # Python allocates a buffer of this size from its own pools, which is faster than malloc.
)
_MAX_TEMPLATES: Final = 4096
_ENCODE_BATCH_SIZE: Final = 128  # Encoding a batch of this many requests takes about 0.1 ms.
# If this module cannot parse a response, it hands the request back to libpq, which costs as much as five requests. So
# after one such response, this many of the following requests are sent through libpq instead of bypassing it.
_LIBPQ_FALLBACK_REQUESTS: Final = 100

LEFT_TO_LIBPQ: Final = (BlockingIOError, ConnectionResetError)
"""The errors of a read that libpq can handle. The kernel reports any other, such as a timeout, only once."""


def _encode_message(kind: bytes, body: bytes = b"") -> bytes:
    return kind + struct.pack(">I", 4 + len(body)) + body


_PARSE_COMPLETE: Final = _encode_message(b"1")
_DESCRIBE_EXECUTE_SYNC: Final = _encode_message(b"D", b"P\0") + _encode_message(b"E", bytes(5)) + _encode_message(b"S")
_WITH_ROWS_START: Final = _encode_message(b"2") + b"T"
_WITHOUT_ROWS_START: Final = _encode_message(b"2") + _encode_message(b"n")
_IS_IN_TRANSACTION: Final = {_encode_message(b"Z", b"I"): False, _encode_message(b"Z", b"T"): True}
_COUNTED_COMMAND: Final = re.compile(rb"(?:INSERT \d+|SELECT|UPDATE|DELETE|MERGE|FETCH|MOVE|COPY) (\d+)\0")
_DATA_ROW, _COMMAND_COMPLETE = b"DC"
_TUPLES_OK, _COMMAND_OK = int(pq.ExecStatus.TUPLES_OK), int(pq.ExecStatus.COMMAND_OK)
_FIELD_DESCRIPTION_BYTES: Final = 18  # what follows a column's name in RowDescription
_unpack_header: Final = struct.Struct(">6sIH").unpack_from
_unpack_row: Final = struct.Struct(">BIH").unpack_from
_unpack_length: Final = struct.Struct(">i").unpack_from


KnownResponse = tuple[slice, bytes, slice, bytes, int]
"""A correct response of a certain length: (head, prefix, tail, suffix, number of rows).

Another response matches if `data[head] == prefix + key` and `data[tail] == suffix`. Slicing is faster than startswith.
"""
_EMPTY: Final = slice(0)
NO_KNOWN_RESPONSE: Final[KnownResponse] = (_EMPTY, b"matches nothing", _EMPTY, b"", 0)


class PreparedStatement(dict[Any, bytes]):
    """A statement that is prepared on every connection, with a cache of the protocol messages that execute it.

    The cache is the dictionary itself. A key is the lengths of the parameter values, such as (4, 16). Its value is the
    Bind, Describe, Execute and Sync messages that libpq would send, with `%b` in place of each parameter value.
    """

    __slots__ = ("formats", "known_responses", "libpq_countdown", "name", "read_bytes", "result_format")

    def __init__(self, name: bytes, formats: Sequence[int] | None, result_format: int) -> None:
        super().__init__()
        self.name, self.formats, self.result_format = name, formats, result_format
        self.libpq_countdown = 0
        """How many of the next requests must go through libpq."""
        self.read_bytes = _SMALL_READ_BYTES
        """How many bytes of a response to read at once."""
        self.known_responses: dict[int, KnownResponse] = {}
        """The correct responses so far, by length. `LoadEngine` neither parses nor checks a response that matches."""

    def encode_message(self, values: Sequence[bytes]) -> bytes:
        """Encode one request's parameter values as protocol messages. A request that is too long gives b""."""
        return (template := self[tuple(map(len, values))]) and template % tuple(values)

    def encode_messages(self, requests: Sequence[Any]) -> list[bytes]:
        """Return `encode_message` of each request. A request without parameters may be None."""
        if {*map(len, filter(None, requests))} == {1} and all(requests):
            return [(template := self[len(value)]) and template % value for (value,) in requests]
        return [self.encode_message(values or ()) for values in requests]

    def remember_response(self, response: object, key: bytes = b"") -> None:
        """Add a response that has passed its check to `known_responses`, if it bypassed libpq and has at most one row.

        The check must depend only on the row count, the command tag and, if `key` is given, the first value.
        """
        if isinstance(response, SimpleResponseParser) and (known := response.describe_pattern(key)):
            self.known_responses[response.size] = known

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


class IntegerMessageFormat:
    """The protocol messages of a statement whose parameters are all integers, which it sends in binary format.

    Such messages have a fixed length, so that encoding one takes a single call of `struct`.
    """

    def __init__(self, name: bytes, sizes: Sequence[int], result_format: int) -> None:
        """`sizes` has each parameter's number of bytes: 4 or 8."""
        template = PreparedStatement(name, [1] * len(sizes), result_format)[tuple(sizes)]
        blank = template and template % tuple(map(bytes, sizes))
        at = len(blank) - len(_DESCRIBE_EXECUTE_SYNC) - 4 - sum(sizes) - 4 * len(sizes)  # the first value's length
        self._constants, layout, begin = [], ">", 0
        for size in sizes if blank else ():
            self._constants.append(blank[begin : at + 4])
            layout += f"{at + 4 - begin}s{'i' if size == 4 else 'q'}"
            begin = at = at + 4 + size
        self._constants.append(blank[begin:])
        self._struct = struct.Struct(f"{layout}{len(blank) - begin}s")

    def encode(self, columns: Sequence[Sequence[Any]], count: int) -> list[bytes] | None:
        """Encode `count` requests from one column of integers per parameter. Return None if one does not fit."""
        if not self._struct.size:  # The statement has too many parameters.
            return None
        if not columns:
            return self._constants * count
        fields: list[Iterable[Any]] = [itertools.repeat(self._constants[0])]
        for column, constant in zip(columns, self._constants[1:], strict=True):
            fields += column, itertools.repeat(constant)
        try:
            return list(map(self._struct.pack, *fields, strict=False))
        except struct.error:
            return None

    def decode_values(self, message: bytes) -> list[bytes]:
        """Return the parameter values of a message, in text format."""
        return [b"%d" % value for value in self._struct.unpack(message)[1::2]]


type EncodedRequest = tuple[
    Any, Sequence[bytes | None] | None, int, PreparedStatement, bytes, bytes, "EncodedRequest | None"
]
"""One execution of a statement, encoded in advance. It is a plain tuple, for speed. Its fields are:

0. the original request or the script's step, which is passed to the result checker;
1. the parameter values, or None if there are none or if they are in the messages as binary integers;
2. the script number;
3. the prepared statement;
4. the protocol messages to send, or b"" if libpq must send the statement;
5. the key: the expected value of the result's first column, or b"" if any value will do;
6. the script's next statement, or None if this one ends the request.
"""


def encode_in_batches(
    requests: Iterator[Any], encode: Callable[[list[Any]], Iterable[EncodedRequest]], size: int = _ENCODE_BATCH_SIZE
) -> Iterator[EncodedRequest]:
    """Return an iterator that encodes the requests in batches with `encode`."""
    batches = iter(lambda: list(itertools.islice(requests, size)), [])
    return itertools.chain.from_iterable(map(encode, batches))


@functools.lru_cache(maxsize=1024)
def _parse_ending(ending: bytes) -> tuple[int | None, bool] | None:
    """Parse CommandComplete and ReadyForQuery. Return the tag's row count, and whether a transaction is open.

    Return None unless `ending` consists of exactly these two messages.
    """
    end = 1 + _unpack_length(ending, 1)[0]
    if end < 6 or (in_transaction := _IS_IN_TRANSACTION.get(ending[end:])) is None:
        return None
    count = _COUNTED_COMMAND.fullmatch(ending, 5, end)
    return int(count[1]) if count else None, in_transaction


class SimpleResponseParser:
    """Parses a short, successful response without libpq, and exposes it through the attributes of a PGresult."""

    __slots__ = (
        "_data",
        "_ending_offset",
        "_first_row_offset",
        "command_tuples",
        "in_transaction",
        "nfields",
        "ntuples",
        "status",
    )

    def __init__(self) -> None:
        self._data, self.status, self.in_transaction = b"", _TUPLES_OK, False
        self._first_row_offset = self._ending_offset = self.nfields = self.ntuples = 0
        self.command_tuples: int | None = None

    @property
    def size(self) -> int:
        return len(self._data)

    def try_parse(self, data: bytes) -> bool:
        """Parse `data`, and return whether it is exactly one short, successful response.

        The parser follows the messages' length fields. It cannot search for the bytes that end a response, because a
        value may contain them too.
        """
        try:
            header, at, columns = _unpack_header(data)
            if header == _WITH_ROWS_START and columns:
                self._first_row_offset = at = at + 6
            elif data.startswith(_WITHOUT_ROWS_START):
                at, columns = len(_WITHOUT_ROWS_START), 0
            else:
                return False
            kind, length, values = _unpack_row(data, at)
            rows = 0
            while kind == _DATA_ROW and values == columns and columns and rows < MAX_DIRECTLY_PARSED_ROWS:
                at, rows = at + length + 1, rows + 1
                kind, length, values = _unpack_row(data, at)
        except struct.error:
            return False
        if kind != _COMMAND_COMPLETE or (ending := _parse_ending(data[at:])) is None:
            return False
        self.command_tuples, self.in_transaction = ending
        self._data, self._ending_offset, self.ntuples, self.nfields = data, at, rows, columns
        self.status = _TUPLES_OK if columns else _COMMAND_OK
        return not columns or self.command_tuples in (rows, None)

    def describe_pattern(self, key: bytes) -> KnownResponse | None:
        """Return what this response has in common with all equivalent ones, or None if it has several rows.

        The prefix of a single-row response includes the length of the row, and ends where the value `key` begins. Any
        response of the same length with this prefix and suffix must therefore also hold exactly one row.
        """
        data = self._data
        if not self.ntuples and not key:
            return slice(None), data, _EMPTY, b"", 0
        if self.ntuples != 1 or (key and self.get_value(0, 0) != key):
            return None
        prefix, tail = data[: self._first_row_offset + (11 if key else 7)], slice(self._ending_offset, None)
        return slice(len(prefix) + len(key)), prefix, tail, data[tail], 1

    def fname(self, column: int) -> bytes | None:
        """Return a column's name, or None if the index is out of range."""
        if not 0 <= column < self.nfields:
            return None
        at = len(_WITH_ROWS_START) + 6
        for _ in range(column):
            at = self._data.index(0, at) + 1 + _FIELD_DESCRIPTION_BYTES
        return self._data[at : self._data.index(0, at)]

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

    def try_send(self, request: EncodedRequest) -> bool:
        """Send a request, which must be the slot's `parameters`. Return False if libpq must send it instead."""
        statement, message = request[3], request[4]
        if statement.libpq_countdown:
            statement.libpq_countdown -= 1
            return False
        if not message:
            return False
        try:
            sent = os.write(self._fd, message)
        except OSError:
            return False  # libpq will report the error
        if sent < len(message):
            abort_connection(self._fd)
        self._slot.is_bypassing_libpq = True
        return True

    def read_response(self) -> SimpleResponseParser | None:
        """Read and return a short, complete response. Pass any other input to libpq, and return None.

        Raises OperationalError, OSError.
        """
        slot = self._slot
        if not slot.is_bypassing_libpq:
            self._pgconn.consume_input()
            return None
        data, slot.unread, statement = slot.unread, b"", slot.parameters[3]
        try:
            if not data:
                data = os.read(self._fd, MAX_READ_BYTES)
            elif len(data) == _SMALL_READ_BYTES:
                statement.read_bytes = MAX_READ_BYTES
                data += os.read(self._fd, MAX_READ_BYTES - len(data))
        except LEFT_TO_LIBPQ:
            pass
        if self._response.try_parse(data):
            slot.is_bypassing_libpq = False
            return self._response
        statement.libpq_countdown = _LIBPQ_FALLBACK_REQUESTS
        slot.unread = data
        self.hand_back_to_libpq()
        if not data:
            self._pgconn.consume_input()
        return None

    def hand_back_to_libpq(self) -> None:
        """Let libpq take over a request that bypassed it, along with the response bytes read so far (`slot.unread`).

        libpq sends a request of its own to a fake server that replies with those bytes. Raises CONNECTION_ERRORS.
        """
        slot = self._slot
        if not slot.is_bypassing_libpq:
            return
        statement = slot.parameters[3]
        received, slot.unread, slot.is_bypassing_libpq = slot.unread, b"", False
        with _fake_server(self._fd) as server:
            self._pgconn.send_query_prepared(statement.name, None, None, statement.result_format)
            if not (is_unsent := self._pgconn.flush()) and received:
                server.sendall(received)
                self._pgconn.consume_input()  # one call suffices: libpq reads at least 8 KiB at a time
        if is_unsent:  # The rest of libpq's request must not reach the real server.
            abort_connection(self._fd)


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
    """Shut the connection down after a failed or partial write. Its next read then reports that it is lost."""
    with contextlib.suppress(OSError), _borrow_socket(fd) as sock:
        sock.shutdown(socket.SHUT_RDWR)
