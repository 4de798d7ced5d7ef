"""Parsing responses without libpq: only a complete, plain result is accepted, and its values are exact."""

import socket
import struct
from random import Random

import pytest

from labkit.loadgen.generator.wire_protocol import (
    MAX_DIRECTLY_PARSED_ROWS,
    IntegerMessageFormat,
    PreparedStatement,
    SimpleResponseParser,
    is_unencrypted,
)

Rows = list[list[bytes | None]]


def message(kind: bytes, body: bytes = b"") -> bytes:
    return kind + struct.pack(">I", 4 + len(body)) + body


def row(values: list[bytes | None]) -> bytes:
    each = (struct.pack(">i", -1) if value is None else struct.pack(">i", len(value)) + value for value in values)
    return message(b"D", struct.pack(">H", len(values)) + b"".join(each))


def ending(rows: int, state: bytes = b"I") -> list[bytes]:
    return [message(b"C", b"SELECT %d\0" % rows), message(b"Z", state)]


def response(rows: Rows, columns: int) -> list[bytes]:
    described = message(b"T", struct.pack(">H", columns) + (b"name\0" + bytes(18)) * columns)
    return [message(b"2"), described, *map(row, rows), *ending(len(rows))]


def some_rows(rng: Random) -> tuple[Rows, int]:
    """Generate rows whose values mimic DataRow messages and the end of a response."""
    columns, count = rng.randint(1, 3), rng.choice([0, 1, 1, 2, 5])

    def value() -> bytes | None:
        end = b"".join(ending(rng.randint(0, count)))
        return rng.choice([None, b"", rng.randbytes(rng.randrange(300)), end, row([b"x"] * columns) + end])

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
def test_simple_response_parser_rejects_truncated_responses_and_unexpected_messages(seed: int) -> None:
    rng, found = Random(seed), SimpleResponseParser()
    for _ in range(50):
        rows, columns = some_rows(rng)
        messages = response(rows, columns)
        whole = b"".join(messages)
        assert found.try_parse(whole)
        assert [[found.get_value(r, c) for c in range(found.nfields)] for r in range(found.ntuples)] == rows
        assert found.get_value(len(rows), 0) is None
        assert not any(found.try_parse(whole[:cut]) for cut in range(len(whole)))
        assert not any(found.try_parse(whole + OTHERS[0][:cut]) for cut in range(1, 8))
        for at in range(len(messages) + 1):
            assert not any(found.try_parse(b"".join([*messages[:at], other, *messages[at:]])) for other in OTHERS)
            assert at == len(messages) or not found.try_parse(b"".join(messages[:at] + messages[at + 1 :]))
        assert not found.try_parse(b"".join(messages[:-2] + ending(len(rows), b"E")))


@pytest.mark.parametrize(
    ("tag", "count"), [(b"BEGIN", None), (b"COMMIT", None), (b"UPDATE 0", 0), (b"INSERT 0 12", 12), (b"MERGE 3", 3)]
)
@pytest.mark.parametrize("state", [b"I", b"T"])
def test_command_without_rows_is_accepted_only_with_its_ready_for_query(tag, count, state) -> None:
    found, messages = (
        SimpleResponseParser(),
        [message(b"2"), message(b"n"), message(b"C", tag + b"\0"), message(b"Z", state)],
    )
    whole = b"".join(messages)
    assert found.try_parse(whole)
    assert (found.command_tuples, found.in_transaction, found.ntuples, found.nfields) == (count, state == b"T", 0, 0)
    assert not any(found.try_parse(whole[:cut]) for cut in range(len(whole)))
    for at in range(len(messages) + 1):
        others = [*OTHERS, row([])]
        assert not any(found.try_parse(b"".join([*messages[:at], other, *messages[at:]])) for other in others)


@pytest.mark.parametrize("sizes", [[], [4], [8, 4, 4], [8] * 20])
def test_integer_messages_equal_those_with_binary_parameters(sizes) -> None:
    rng, integers = Random(len(sizes)), IntegerMessageFormat(b"100%b", sizes, 1)
    columns = [[-(2 ** (8 * size - 1)), 2 ** (8 * size - 1) - 1, rng.randrange(-99, 99)] for size in sizes]
    for run, encoded in enumerate(integers.encode(columns, 3)):
        values = [column[run].to_bytes(size, "big", signed=True) for column, size in zip(columns, sizes, strict=True)]
        assert encoded == PreparedStatement(b"100%b", [1] * len(sizes), 1).encode_message(values)
        assert integers.decode_values(encoded) == [b"%d" % column[run] for column in columns]
    assert not sizes or integers.encode([[2 ** (8 * size - 1)] for size in sizes], 1) is None
    assert IntegerMessageFormat(b"long", [8] * 100, 1).encode([[1]] * 100, 1) is None


def test_responses_above_the_row_limit_are_left_to_libpq() -> None:
    assert SimpleResponseParser().try_parse(b"".join(response([[b"1"]] * MAX_DIRECTLY_PARSED_ROWS, 1)))
    assert not SimpleResponseParser().try_parse(b"".join(response([[b"1"]] * (MAX_DIRECTLY_PARSED_ROWS + 1), 1)))


@pytest.mark.parametrize("key", [b"", b"key"])
def test_truncated_longer_response_is_not_mistaken_for_a_single_row_response(key: bytes) -> None:
    found, whole = SimpleResponseParser(), b"".join(response([[b"key", b"12345"]], 2))
    assert found.try_parse(whole)
    head, prefix, tail, suffix, rows = found.describe_pattern(key)
    assert (whole[head], whole[tail], rows) == (prefix + key, suffix, 1)
    assert found.describe_pattern(b"yek") is None
    longer = b"".join(response([[b"key", b"12345" + suffix]], 2))[: len(whole)]
    assert longer[tail] == suffix
    assert longer[head] != prefix + key


@pytest.mark.parametrize("first", [message(b"1"), b"\x17\x03\x03\x00\x1c", b"\x00\x00\x00\x47\x05"])
def test_encrypted_connection_is_detected_without_consuming_bytes(first: bytes) -> None:
    """The cases are a plain ParseComplete message, a TLS record and a GSSAPI packet."""
    client, server = socket.socketpair()
    with client, server:
        assert not is_unencrypted(client.fileno())
        server.sendall(first)
        assert is_unencrypted(client.fileno()) == (first == message(b"1"))
        assert client.recv(99) == first
