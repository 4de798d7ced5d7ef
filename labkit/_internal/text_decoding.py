"""Opening of text files that may be compressed and may be in any encoding."""

import codecs
import contextlib
import io
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO

from labkit._internal.number_formatting import MIB
from labkit.errors import BadInput

_ZIP_SIGNATURE = b"PK\x03\x04"
_HEAD_BYTES = 2 * MIB
"""The first megabyte, and room for the rest of its last line."""
_CHUNK_BYTES = 1 << 18
_CANDIDATE_ENCODINGS = (
    *("ascii", "utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"),
    *("cp1250", "cp1251", "cp1252", "cp1253", "cp1254", "cp1255", "cp1256", "cp1257", "cp866", "cp874"),
    *("iso8859-2", "koi8_r", "cp932", "euc_jp", "cp949", "gb18030", "big5"),
)
"""The encodings that chardet may choose. A log has few words, and these often fit a rare encoding just as well."""


@contextlib.contextmanager
def open_text(file: Path, encoding: str = "", *, verbatim: bool = False) -> Iterator[TextFile]:
    """Open a file or pipe, plain or compressed with gzip, bzip2, xz or zstd. Opening and reading both raise BadInput.

    Without a byte order mark or `encoding`, chardet detects the encoding in the first megabyte. Line breaks become
    `\\n`, and a line that cannot be decoded is refused. `verbatim` is for a caller that decodes each line itself:
    carriage returns are kept, and a file in a legacy encoding is read as UTF-8, with surrogates for invalid bytes.
    """
    from xopen import xopen  # Most commands read no log.

    check_encoding(encoding)
    with contextlib.ExitStack() as stack:
        with _report_read_errors(file):
            descriptor = stack.enter_context(file.open("rb")).fileno()
            # Hide the name from xopen, which would trust a wrong extension over the content.
            unnamed = stack.enter_context(open(descriptor, "rb", closefd=False))
            binary = stack.enter_context(xopen(unnamed, "rb", threads=0))
            head = binary.read(_HEAD_BYTES)
        if head.startswith(_ZIP_SIGNATURE):
            raise BadInput(f"{file} is a zip archive or a workbook; pass a text file, plain or compressed with gzip")
        yield TextFile(file, head, binary, encoding, verbatim)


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
    """Return the encoding of a file that begins with `head`."""
    # One encoding is given for all files of a command, but PowerShell or an editor may have converted some of them.
    if head.startswith(codecs.BOM_UTF8):
        return "utf-8"
    return read_byte_order_mark(head) or given or _detect_encoding(head)


def _detect_encoding(head: bytes) -> str:
    import chardet  # Most commands read no log.

    detected = chardet.detect(
        head,
        max_bytes=head.find(b"\n", MIB) + 1 or _HEAD_BYTES,  # whole lines: half a character is no evidence of UTF-8
        include_encodings=_CANDIDATE_ENCODINGS,
        prefer_superset=False,
        compat_names=False,
    )["encoding"]
    if detected == "ascii":
        return "utf-8"
    if detected is None:  # A binary file. Latin-1 accepts every byte, so the caller can report what the file is.
        return "latin-1"
    return detected


def _is_unicode(encoding: str) -> bool:
    return codecs.lookup(encoding).name.startswith("utf-")


@contextlib.contextmanager
def _report_read_errors(file: Path) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # xopen's decompressors differ by platform, and their errors share no other base class.
        raise BadInput(f"{file} cannot be read: {getattr(error, 'strerror', None) or error}") from error


class TextFile(io.RawIOBase):
    """An open file, read as UTF-8 bytes, or as text from `stream`. It reads its source once, so that may be a pipe.

    `guessed_encoding` is the legacy encoding that chardet detected, or "" if it detected Unicode or was not called.
    """

    def __init__(self, file: Path, head: bytes, rest: BinaryIO, given_encoding: str, verbatim: bool) -> None:
        encoding = _choose_encoding(head, given_encoding)
        self.guessed_encoding = "" if given_encoding or _is_unicode(encoding) else encoding
        self._encoding = "utf-8" if verbatim and not _is_unicode(encoding) else encoding
        self._file, self._head, self._rest, self._verbatim = file, io.BytesIO(head), rest, verbatim
        self._decoder = codecs.getincrementaldecoder(self._encoding)("surrogateescape")
        self._newline_decoder = io.IncrementalNewlineDecoder(self._decoder, translate=not verbatim)
        self._converted = io.BytesIO()
        self._converted_lines = 0
        self._is_at_end = False
        self.stream = io.TextIOWrapper(io.BufferedReader(self), "utf-8-sig", "surrogateescape", newline="\n")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while not (size := self._converted.readinto(buffer)) and not self._is_at_end:
            self._converted = io.BytesIO(self._convert_next_chunk())
        return size

    def _convert_next_chunk(self) -> bytes:
        """Return the next part of the file as UTF-8. Raises BadInput."""
        with _report_read_errors(self._file):
            chunk = self._head.read(_CHUNK_BYTES) or self._rest.read(_CHUNK_BYTES)
        if not chunk:
            self._is_at_end = True
            self._decoder.errors = "replace"  # The file may be cut within a character. Its reader skips a cut line.
        advice = "specify its encoding with --encoding"
        try:
            text = self._newline_decoder.decode(chunk, final=self._is_at_end)
            content = text.encode(errors="surrogateescape" if self._verbatim else "strict")
        except UnicodeEncodeError as error:  # at the surrogate that represents the first invalid byte
            line = self._converted_lines + error.object.count("\n", 0, error.start) + 1
            raise BadInput(f"{self._file}, line {line}: the file is not in {self._encoding}; {advice}") from error
        except UnicodeError as error:  # Surrogates cannot represent every invalid byte of UTF-16.
            raise BadInput(f"{self._file} is not in {self._encoding}; {advice}") from error
        self._converted_lines += content.count(b"\n")
        return content
