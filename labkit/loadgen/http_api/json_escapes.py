"""Searches a body for text that may be written as JSON escapes. The body need not be valid JSON or UTF-8."""

import json
import re

import numpy as np

_JSON_ESCAPES = re.compile(rb'(?:\\u[0-9a-fA-F]{4}|\\["\\/bfnrt])+')
_SUPPLEMENTARY_CHARACTER = re.compile("[\U00010000-\U0010ffff]")
# Matches \ud83d or \ude00, unless they form the pair \ud83d\ude00.
_LONE_SURROGATE = re.compile(r"[\ud800-\udbff](?![\udc00-\udfff])|(?<![\ud800-\udbff])[\udc00-\udfff]")


def contains_escaped_text(body: bytes, text: bytes) -> bool:
    """Return whether `body` contains `text` once its JSON escapes are decoded. A lone surrogate decodes to "?"."""
    try:
        return _contains_with_surrogates(_decode_all_escapes(body), text.decode())
    except ValueError:  # The body is not JSON, so decode only its valid escapes, which is much slower.
        return text in _JSON_ESCAPES.sub(_decode_matched_escapes, body)


def _decode_all_escapes(body: bytes) -> str:
    """Decode a body with the codec `unicode_escape`, which is faster than a JSON parser, but keeps surrogate pairs.

    Raises ValueError for invalid UTF-8, and for an escape that JSON does not have.
    """
    escaped = _find_short_escapes(body)
    if b"\\" in escaped:
        body = rb"\u005c".join(body.split(rb"\\"))  # Every remaining backslash begins an escape.
        escaped = _find_short_escapes(body)
    if escaped.translate(None, delete=b'"/bfnrt'):
        raise ValueError("not a JSON escape")
    if b"/" in escaped:
        body = b"/".join(body.split(rb"\/"))  # The codec lacks this escape. `replace` would scan the body twice.
    if not body.isascii():
        body = body.decode().encode("raw_unicode_escape")  # The codec reads Latin-1, not UTF-8.
    return body.decode("unicode_escape")


def _find_short_escapes(body: bytes) -> bytes:
    """Return the bytes other than "u" that follow a backslash. A regular expression would cost more than decoding."""
    codes = np.frombuffer(body, dtype=np.uint8)
    previous, following = codes[:-1], codes[1:]
    return bytes(following[(previous == ord("\\")) & (following != ord("u"))])


def _contains_with_surrogates(content: str, text: str) -> bool:
    """Search `content`, in which a character beyond U+FFFF, such as an emoji, may be a surrogate pair."""
    for character in set(_SUPPLEMENTARY_CHARACTER.findall(text)):
        high, low = divmod(ord(character) - 0x10000, 0x400)
        pair = chr(0xD800 + high) + chr(0xDC00 + low)
        content, text = content.replace(character, pair), text.replace(character, pair)
    if text in content:
        return True
    may_match_lone_surrogate = "?" in text and all(part in content for part in text.split("?"))
    return may_match_lone_surrogate and text in _LONE_SURROGATE.sub("?", content)


def _decode_matched_escapes(escapes: re.Match[bytes]) -> bytes:
    return str(json.loads(b'"%b"' % escapes[0])).encode(errors="replace")
