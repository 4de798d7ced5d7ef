"""Opening of text files that may be compressed and may be in any encoding."""

import codecs
import contextlib
import io
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from labkit.errors import BadInput

_ZIP_SIGNATURE = b"PK\x03\x04"
# <?xml version="1.0" encoding="ISO-8859-2"?>
_XML_ENCODING = re.compile(rb"""\s*<\?xml[^>]*encoding=["'](?!utf-?(?:8|16))([\w.-]+)""", re.IGNORECASE)
_WORD = re.compile(rb"[@-\xff]{2,}")  # Größe. A lone symbol, such as €, is a letter in other encodings.
_CHUNK_CHARS = 1 << 20
_LEGACY_ENCODINGS = ("cp1250", "cp1251", "cp1252", "cp1253", "cp866", "koi8_r", "cp932", "cp949", "gb18030", "big5")
"""The candidates for a guess. A log has few words, and these often fit a rare encoding just as well."""


@contextlib.contextmanager
def open_text(file: Path, encoding: str = "", *, verbatim: bool = False) -> Iterator[TextFile]:
    """Open a file or pipe, plain or compressed with gzip, bzip2, xz or zstd. Opening and reading both raise BadInput.

    The encoding comes from the first of these that is present: a byte order mark, the argument `encoding`, an XML
    declaration. If there is none, lines that are not valid UTF-8 are read in a legacy encoding, which is guessed once
    for the whole file. A byte that does not fit the guess either appears as an escape, such as `\\x81`. Line breaks
    become `\\n`. With `verbatim`, carriage returns are kept, and invalid bytes appear as surrogates in any encoding.
    """
    from xopen import xopen  # Most commands read no log.

    check_encoding(encoding)
    with contextlib.ExitStack() as stack:
        with _report_read_errors(file, encoding):
            descriptor = stack.enter_context(file.open("rb")).fileno()
            # Hide the name from xopen, which would trust a wrong extension over the content.
            unnamed = stack.enter_context(open(descriptor, "rb", closefd=False))
            binary: Any = stack.enter_context(xopen(unnamed, "rb", threads=0))
            head = binary.peek(200)[:200]
        if head.startswith(_ZIP_SIGNATURE):
            raise BadInput(f"{file} is a zip archive or a workbook; pass a text file, plain or compressed with gzip")
        yield TextFile(file, binary, _choose_encoding(head, encoding), verbatim)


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


def _choose_encoding(head: bytes, given: str) -> str:
    """Return the encoding that the first bytes or the user specify, or "" if neither does."""
    if marked := read_byte_order_mark(head):
        return marked
    if head[:4].count(0) == 2:
        return "utf-16-le" if head[0] else "utf-16-be"
    if not given and (declared := _XML_ENCODING.match(head)):
        with contextlib.suppress(BadInput):
            check_encoding(declared[1].decode())
            return declared[1].decode()
    if given and head.startswith(codecs.BOM_UTF8):
        return "utf-8"
    return given


@contextlib.contextmanager
def _report_read_errors(file: Path, encoding: str) -> Iterator[None]:
    try:
        yield
    except UnicodeError as error:
        raise BadInput(f"{file} is not written in {encoding}; specify its encoding with --encoding") from error
    except Exception as error:  # xopen's decompressors differ by platform, and their errors share no other base class.
        raise BadInput(f"{file} cannot be read: {getattr(error, 'strerror', None) or error}") from error


def _guess_encoding(lines: list[bytes]) -> str:
    """Guess the encoding from only the non-ASCII words, because a log's ASCII text would dominate the statistics."""
    import chardet  # This import is slow, and few files need it.

    words = dict.fromkeys(word for line in lines for word in _WORD.findall(line) if not word.isascii())
    if not words:
        return "cp1252"
    sample = b" ".join(words) + b"\n"
    return chardet.detect(sample, include_encodings=_LEGACY_ENCODINGS, compat_names=False)["encoding"] or "cp1252"


class TextFile(io.RawIOBase):
    """An open file, read as UTF-8 bytes, or as text from `stream`. It reads its source once, so that may be a pipe.

    `guessed_encoding` is set as soon as a line is read that is not UTF-8.
    """

    def __init__(self, file: Path, binary: io.BufferedReader, encoding: str, verbatim: bool) -> None:
        self._file, self._encoding, self._ready = file, encoding, io.BytesIO()
        self._verbatim = verbatim
        errors = "strict" if encoding and not verbatim else "surrogateescape"
        self._source = io.TextIOWrapper(binary, encoding or "utf-8", errors, newline="" if verbatim else None)
        self.stream = io.TextIOWrapper(io.BufferedReader(self), "utf-8-sig", "surrogateescape", newline="\n")
        self.guessed_encoding = ""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if size := self._ready.readinto(buffer):
            return size
        with _report_read_errors(self._file, self._encoding):
            text = self._source.read(_CHUNK_CHARS) + self._source.readline(_CHUNK_CHARS)
        try:
            content = text.encode()
        except UnicodeEncodeError:
            content = self._convert_to_utf8(text)
            if not self._verbatim:
                content = content.decode(errors="backslashreplace").encode()
        self._ready = io.BytesIO(content)
        return self._ready.readinto(buffer)

    def _convert_to_utf8(self, text: str) -> bytes:
        """Encode text in which surrogates stand for invalid bytes. Read lines that have any in the guessed encoding."""
        with _report_read_errors(self._file, self._encoding):
            content = text.encode(errors="surrogateescape")
        if self._encoding:
            return content
        lines = content.splitlines(keepends=True)
        legacy = [line for line in lines if not _is_utf8(line)]
        encoding = self.guessed_encoding = self.guessed_encoding or _guess_encoding(legacy)
        converted = {line: line.decode(encoding, "surrogateescape").encode(errors="surrogateescape") for line in legacy}
        return b"".join(converted.get(line, line) for line in lines)


def _is_utf8(content: bytes) -> bool:
    try:
        content.decode()
    except UnicodeDecodeError:
        return False
    return True
