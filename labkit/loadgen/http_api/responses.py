"""Reads the responses of the user's API: compressed bodies, expected text, and the description of a failure."""

import re
import zlib
from collections.abc import Sequence

from labkit.errors import LoadError
from labkit.loadgen.http_api.json_escapes import contains_escaped_text
from labkit.loadgen.http_api.secrets import excerpt_body, mask_redirect_target

_GZIP_AND_ZLIB_MAGIC = (b"\x1f\x8b", b"\x78\x01", b"\x78\x5e", b"\x78\x9c", b"\x78\xda")
_DETECT_GZIP_OR_ZLIB = zlib.MAX_WBITS | 32
_MAX_DECOMPRESSED_BYTES = 1 << 26
_START_BYTES = 1 << 16


def decompress_body(body: bytes, *, only_start: bool = False) -> bytes:
    """Decompress a gzip or deflate body. Its first bytes identify it, because a load does not parse headers.

    Raises LoadError if the content is too large, unless `only_start` is set.
    """
    if not body.startswith(_GZIP_AND_ZLIB_MAGIC):
        return body
    decompressor = zlib.decompressobj(_DETECT_GZIP_OR_ZLIB)
    try:
        content = decompressor.decompress(body, _START_BYTES if only_start else _MAX_DECOMPRESSED_BYTES + 1)
    except zlib.error:
        return body
    if len(content) > _MAX_DECOMPRESSED_BYTES:
        raise LoadError(f"the decompressed response exceeds labkit's limit of {_MAX_DECOMPRESSED_BYTES >> 20} MiB")
    return content if decompressor.eof or (only_start and len(content) == _START_BYTES) else body


def describe_unreadable_encoding(encodings: str) -> str:
    """Explain why labkit cannot read one of the encodings in Accept-Encoding or Content-Encoding, or return ""."""
    found = re.search(r"\b(?:br|zstd|compress)\b", encodings, re.IGNORECASE)
    return f"labkit cannot read the encoding {found[0]}; set the header Accept-Encoding to gzip" if found else ""


def contains_text(body: bytes, text: bytes) -> bool:
    """Return whether a body contains `text`, also as JSON escapes, which many servers use for non-ASCII letters."""
    return text in body or (b"\\" in body and contains_escaped_text(body, text))


def excerpt_response(status: int, location: str, body: bytes, secrets: Sequence[str], *, lacks_text: bool) -> str:
    """Return a redirect's target or the start of a body, without secrets. `lacks_text` refers to `expect_body`."""
    if location and 300 <= status < 400:
        return f"a redirect to {mask_redirect_target(location, secrets)}, which labkit does not follow"
    excerpt = excerpt_body(decompress_body(body, only_start=True), secrets)
    return f"the text of expect_body is missing from {excerpt or 'the empty body'}" if lacks_text else excerpt
