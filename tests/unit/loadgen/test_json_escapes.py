"""`expect_body` finds its text however the server escapes it."""

import itertools
import json
import re

import pytest

from labkit.loadgen.http_api import json_escapes
from labkit.loadgen.http_api.responses import contains_text

JSON_PIECES = r'П é 😀 " / n u041f \u041f \u041F \u00e9 \ud83d \uDE00 \u005c \\ \/ \" \n'.encode().split()
INVALID_PIECES = [b"\\", b"\xd0", b"\n", rb"\x41", rb"\101", rb"\u04", rb"\U0000041f"]
TEXTS = [text.encode() for text in ("П", "ПП", "éП", "😀", "😀😀", "?", "П?", "A", "nП", "П\n", "П/", 'П"', "\\П", "Ð")]


def unescape(body: bytes) -> bytes:
    escapes = rb'(?:\\u[0-9a-fA-F]{4}|\\["\\/bfnrt])+'
    return re.sub(escapes, lambda found: json.loads(b'"%b"' % found[0]).encode(errors="replace"), body)


@pytest.mark.parametrize(("length", "texts"), [(2, TEXTS), (3, [b"?"])])
def test_search_agrees_with_the_json_parser_on_every_short_body(length: int, texts: list[bytes]) -> None:
    for pieces in itertools.product(JSON_PIECES + INVALID_PIECES, repeat=length):
        body = b"".join(pieces)
        decoded = unescape(body)
        for text in (*texts, decoded):
            assert contains_text(body, text) == (text in body or text in decoded), (body, text)


def test_valid_escapes_are_not_decoded_one_by_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(json_escapes, "_decode_matched_escapes")
    body = b"".join(JSON_PIECES)
    assert contains_text(body, "ППé😀".encode())
    assert not contains_text(body, "Орлов".encode())
