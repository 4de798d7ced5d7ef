"""Opening of text files that may be compressed and may be in any encoding."""

from __future__ import annotations

import bz2
import codecs
import contextlib
import gzip
import io
import lzma
import re
import zlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TextIO

from labkit.errors import BadInput

_DECOMPRESSORS: dict[bytes, Callable[[Any], Any]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh91AY": bz2.open,
    b"\xfd7zXZ": lzma.open,
}
_UNSUPPORTED = {b"PK\x03\x04": "a zip archive or a workbook", b"\x28\xb5\x2f\xfd": "compressed with zstd"}
_XML_ENCODING = re.compile(rb"""\s*<\?xml[^>]*encoding=["'](?!utf-?(?:8|16))([\w.-]+)""", re.IGNORECASE)
_CHUNK_BYTES = 1 << 20
# Encodings are listed in order of preference, because a short sample often fits several equally well.
_LATIN = ("cp1252", "cp1250")
_OTHER_SCRIPTS = ("cp1251", "cp866", "koi8_r", "cp932", "gb18030", "cp949", "big5", "cp1253")
_SAMPLE_WORDS = 2000
_BYTES_FOR_LANGUAGE = 100
"""The minimum bytes of text from which letter frequencies can identify its language, and so its encoding."""


@dataclass
class TextFile:
    """An open file. `guessed_encoding` is set as soon as a line is read that is not UTF-8."""

    stream: TextIO
    guessed_encoding: str = ""


@contextlib.contextmanager
def open_text(file: Path, encoding: str = "") -> Iterator[TextFile]:
    """Open a file or pipe, plain or compressed with gzip, bzip2 or xz. Opening and reading both raise BadInput.

    The encoding comes from the first of these that is present: a byte order mark, the argument `encoding`, an XML
    declaration. If there is none, each line is read as UTF-8. Lines that are not valid UTF-8 are read in a legacy
    encoding, which is guessed once for the whole file.
    """
    check_encoding(encoding)
    try:
        with file.open("rb") as raw:
            magic = re.sub(rb"^BZh[1-9]", b"BZh9", raw.peek(8)[:8])
            stream = next((opener(raw) for start, opener in _DECOMPRESSORS.items() if magic.startswith(start)), raw)
            head = stream.peek(200)[:200]
            if kind := _UNSUPPORTED.get(head[:4]):
                raise BadInput(f"{file} is {kind}; pass a text file, plain or compressed with gzip, bzip2 or xz")
            if encoding := _detect_utf16_or_utf32(head) or encoding or _read_xml_encoding(head):
                yield TextFile(io.TextIOWrapper(stream, "utf-8-sig" if head.startswith(codecs.BOM_UTF8) else encoding))
            else:
                yield _Utf8Transcoder(stream).file
    except UnicodeError as error:
        raise BadInput(f"{file} is not written in {encoding}; specify its encoding with --encoding") from error
    except (OSError, EOFError, zlib.error, lzma.LZMAError) as error:
        raise BadInput(f"{file} cannot be read: {getattr(error, 'strerror', None) or error}") from error


def check_encoding(encoding: str) -> None:
    """Raise BadInput unless `encoding` is empty or names a text encoding."""
    try:
        io.TextIOWrapper(io.BytesIO(), encoding or "utf-8")
    except LookupError, ValueError:
        raise BadInput(f"--encoding: {encoding!r} is unknown; examples are utf-8, cp1251 and cp1252") from None


def read_byte_order_mark(head: bytes) -> str:
    """Return `utf-16` or `utf-32` if `head` begins with the byte order mark of that encoding, else ""."""
    if head.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):  # first, because it may begin with that of UTF-16
        return "utf-32"
    return "utf-16" if head.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else ""


def _detect_utf16_or_utf32(head: bytes) -> str:
    if not (encoding := read_byte_order_mark(head)) and head[:4].count(0) == 2:
        return "utf-16-le" if head[0] else "utf-16-be"
    return encoding


def _read_xml_encoding(head: bytes) -> str:
    if declared := _XML_ENCODING.match(head):
        with contextlib.suppress(BadInput):
            check_encoding(declared[1].decode())
            return declared[1].decode()
    return ""


def _guess_encoding(lines: list[bytes]) -> str:
    """Guess the encoding from only the non-ASCII words, because ASCII text would dominate the statistics."""
    from charset_normalizer import from_bytes  # This import is slow, and few files need it.

    words = dict.fromkeys(word for line in lines for word in re.findall(rb"[@-\xff]+", line) if not word.isascii())
    sample = b" ".join(list(words)[:_SAMPLE_WORDS])
    # In Latin-script text, non-ASCII bytes are isolated accented letters. In other scripts, such as Cyrillic, they make
    # up whole words. To distinguish the two, count the non-ASCII bytes in runs of three or more.
    bytes_in_words = sum(map(len, re.findall(rb"[\x80-\xff]{3,}", sample)))
    non_ascii_bytes = len(re.findall(rb"[\x80-\xff]", sample))
    candidates: tuple[str, ...] = _OTHER_SCRIPTS if 2 * bytes_in_words > non_ascii_bytes else _LATIN
    # Detect Japanese katakana in cp932 (Shift JIS) separately: the second byte of each character looks like ASCII, so
    # the test for runs of non-ASCII bytes misses it.
    if re.search(rb"(?:\x83[@-~]){2}", sample):
        candidates = ("cp932",)
    ranked = [
        (round(match.chaos, 1), -round(match.coherence, 1) * (len(sample) >= _BYTES_FOR_LANGUAGE), preference, name)
        for match in from_bytes(sample, cp_isolation=list(candidates))
        for preference, name in enumerate(candidates)
        if name in match.could_be_from_charset
    ]
    return min(ranked)[-1] if ranked else candidates[0]


class _Utf8Transcoder(io.RawIOBase):
    """A wrapper that converts a binary stream to UTF-8. It reads its source only once, so it also works on a pipe."""

    def __init__(self, source: io.BufferedIOBase) -> None:
        self._source, self._undecoded, self._ready = source, b"", io.BytesIO()
        self.file = TextFile(io.TextIOWrapper(io.BufferedReader(self), "utf-8-sig"))

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while not (size := self._ready.readinto(buffer)):
            more = self._source.read(_CHUNK_BYTES)
            if not more and not self._undecoded:
                return 0
            self._ready = io.BytesIO(self._transcode(self._undecoded + more, is_last=not more))
        return size

    def _transcode(self, chunk: bytes, *, is_last: bool) -> bytes:
        """Return the complete lines of a chunk as UTF-8, and keep the rest for the next chunk."""
        end = len(chunk) if is_last else max(chunk.rfind(b"\n"), chunk.rfind(b"\r")) + 1 or len(chunk)
        with contextlib.suppress(UnicodeDecodeError):
            _, end = codecs.utf_8_decode(chunk[:end], "strict", False)  # a very long line may end within a character
            if not is_last or end == len(chunk):
                self._undecoded = chunk[end:]
                return chunk[:end]
            end = len(chunk)
        lines, self._undecoded = chunk[:end].splitlines(keepends=True), chunk[end:]
        legacy = dict.fromkeys(line for line in lines if not _is_utf8(line))
        encoding = self.file.guessed_encoding = self.file.guessed_encoding or _guess_encoding(list(legacy))
        return b"".join(line.decode(encoding, "replace").encode() if line in legacy else line for line in lines)


def _is_utf8(line: bytes) -> bool:
    try:
        line.decode()
    except UnicodeDecodeError:
        return False
    return True
