"""Answers that are read without libpq: only a whole plain one is taken, and it says what was sent."""

from __future__ import annotations

import socket
import struct
from random import Random

import pytest

from labkit.loadgen.generator.wire_protocol import MAX_ROWS, ONE_ROW_SUFFIX, SimpleResponse, is_unencrypted

Rows = list[list[bytes | None]]


def message(kind: bytes, body: bytes = b"") -> bytes:
    return kind + struct.pack(">I", 4 + len(body)) + body


def row(values: list[bytes | None]) -> bytes:
    each = (struct.pack(">i", -1) if value is None else struct.pack(">i", len(value)) + value for value in values)
    return message(b"D", struct.pack(">H", len(values)) + b"".join(each))


def ending(rows: int, state: bytes = b"I") -> list[bytes]:
    return [message(b"C", b"SELECT %d\0" % rows), message(b"Z", state)]


def answer(rows: Rows, columns: int) -> list[bytes]:
    described = message(b"T", struct.pack(">H", columns) + (b"name\0" + bytes(18)) * columns)
    return [message(b"2"), described, *map(row, rows), *ending(len(rows))]


def some_rows(chance: Random) -> tuple[Rows, int]:
    """Their values look like rows, and like the end of an answer."""
    columns, count = chance.randint(1, 3), chance.choice([0, 1, 1, 2, 5])

    def value() -> bytes | None:
        end = b"".join(ending(chance.randint(0, count)))
        return chance.choice([None, b"", chance.randbytes(chance.randrange(300)), end, row([b"x"] * columns) + end])

    return [[value() for _ in range(columns)] for _ in range(count)], columns


OTHERS = [
    message(b"N", b"SNOTICE\0Mhello\0\0"),
    message(b"E", b"SERROR\0C22012\0Mno\0\0"),
    message(b"A", bytes(4) + b"channel\0\0"),
    message(b"S", b"TimeZone\0UTC\0"),
    message(b"Z", b"I"),
    row([b""] * 4),
]


@pytest.mark.parametrize("seed", range(4))
def test_a_whole_plain_answer_is_read_and_nothing_else(seed: int) -> None:
    chance, found = Random(seed), SimpleResponse()
    for _ in range(50):
        rows, columns = some_rows(chance)
        messages = answer(rows, columns)
        whole = b"".join(messages)
        assert found.read(whole)
        assert [[found.get_value(r, c) for c in range(found.nfields)] for r in range(found.ntuples)] == rows
        assert found.get_value(len(rows), 0) is None
        assert not any(found.read(whole[:cut]) for cut in range(len(whole)))
        assert not any(found.read(whole + OTHERS[0][:cut]) for cut in range(1, 8))
        for at in range(len(messages) + 1):
            assert not any(found.read(b"".join([*messages[:at], other, *messages[at:]])) for other in OTHERS)
            assert at == len(messages) or not found.read(b"".join(messages[:at] + messages[at + 1 :]))
        assert not found.read(b"".join(messages[:-2] + ending(len(rows), b"T")))


def test_many_rows_are_left_to_libpq() -> None:
    assert SimpleResponse().read(b"".join(answer([[b"1"]] * MAX_ROWS, 1)))
    assert not SimpleResponse().read(b"".join(answer([[b"1"]] * (MAX_ROWS + 1), 1)))


@pytest.mark.parametrize("key", [b"", b"key"])
def test_no_piece_of_a_longer_answer_has_the_frame_of_one_row(key: bytes) -> None:
    found, whole = SimpleResponse(), b"".join(answer([[b"key", b"12345"]], 2))
    assert found.read(whole)
    begins = found.row_prefix(key) + key
    assert whole.startswith(begins)
    assert found.row_prefix(b"yek") == b""
    longer = b"".join(answer([[b"key", b"12345" + ONE_ROW_SUFFIX]], 2))[: len(whole)]
    assert longer.endswith(ONE_ROW_SUFFIX)
    assert not longer.startswith(begins)


@pytest.mark.parametrize("first", [message(b"1"), b"\x17\x03\x03\x00\x1c", b"\x00\x00\x00\x47\x05"])
def test_an_encrypted_connection_is_left_to_libpq_with_all_its_bytes(first: bytes) -> None:
    """The answer to a Parse as it is, in a record of TLS, and in a packet of GSSAPI."""
    client, server = socket.socketpair()
    with client, server:
        assert not is_unencrypted(client.fileno())
        server.sendall(first)
        assert is_unencrypted(client.fileno()) == (first == message(b"1"))
        assert client.recv(99) == first
