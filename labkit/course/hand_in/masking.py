"""Masking of a notebook's secrets in its code, text and outputs."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Any

from bs4 import BeautifulSoup

from labkit._internal.secret_masking import list_encoded_forms
from labkit._internal.secret_masking.matching import Secret
from labkit._internal.secret_masking.notebook_text import find_secrets, read_distinctive_secrets
from labkit._internal.secret_masking.table_cells import find_secret_cells
from labkit.course.hand_in.outputs import strip_ansi_codes

MASK = "********"
# Not the ast module: a cell may contain IPython's syntax.
_TEXT_IN_PYTHON = re.compile(
    r"""(?P<quote>"{3}|'{3}|["'])(?P<string>(?:\\.?|(?!(?P=quote)).)*)(?P=quote)?"""
    r"|(?:#|(?:^|=)[ \t]*+(?:!(?!=)|%))(?:\\\n|[^\n])*",  # a comment, `!command`, `out = !command` or `%magic`
    re.DOTALL | re.MULTILINE,
)
_OTHER_LANGUAGE = re.compile(r"\s*%%(?!time|capture|prun)")  # %%bash, %%writefile
# ](plot.png, src="data:image/png;base64,AAAA or ]: attachment:plot.png
_LOCAL_LINK = re.compile(r"""(?:\]\(<?|src=["']|\]: )(?:data:image/[\w+/;,=]+|(?:attachment:)?[\w%./-]+\.\w{3,4}\b)""")
_WORD_START = re.compile(
    r"(?<![^\W_])(?<![^\W_]_)\S"  # not inside a word or a snake_case name
    r"|(?:(?<=\\[nt]|-p)|(?<=%\w\w))\w"  # directly after \n, -p or %20
    r"|[^\w\s]"  # punctuation
)
_INSIDE_WORD = re.compile(r"(?<=\w)_?[^\W_]")
_PREFIX_CHARS = 4
_MAX_MEASURED_DIGITS = 8


class SecretMasker:
    """Masks the values that syntax marks as secret, and the same values elsewhere in the notebook.

    Set `cell` to the current cell's number. `masked` lists the names of what was masked in each cell.
    """

    def __init__(self, notebook: Any, enabled: bool = True) -> None:
        self.cell, self._enabled = 0, enabled
        self.masked: dict[int, list[str]] = {}
        self._known = _KnownSecrets()
        if enabled:
            for cell in notebook.cells:
                self._known.add_from_cell(cell)

    def mask_text(self, text: str) -> str:
        return self._replace(text, [*find_secrets(text), *self._known.find(text, 0, len(text))])

    def mask_markdown(self, source: str) -> str:
        """Mask with bullets, because asterisks are Markdown syntax. Leave the paths and data of pictures unchanged."""
        text = _LOCAL_LINK.sub(lambda link: "]".ljust(len(link[0])), source)
        return self._replace(source, [*find_secrets(text), *self._known.find(text, 0, len(text))], "•" * len(MASK))

    def mask_code(self, source: str) -> str:
        """Mask literals, comments and other languages, and leave the Python around them valid."""
        known = [secret for span in _list_text_spans(source) for secret in self._known.find(source, *span)]
        return self._replace(source, [*_find_in_code(source), *known])

    def mask_table(self, header: list[str], body: list[list[str]]) -> tuple[list[str], list[list[str]]]:
        """Mask the secrets inside each cell, and each whole cell whose column or row has a secret's name."""
        rows = [[self.mask_text(text) for text in row] for row in body]
        for name, row, column in find_secret_cells(header, body):
            value = body[row][column]
            rows[row][column] = self._replace(value, [Secret(0, len(value), name)])
        return [self.mask_text(label) for label in header], rows

    def _replace(self, text: str, secrets: list[Secret], mask: str = MASK) -> str:
        """Replace the secrets with `mask`, and record their names. Overlapping secrets get one mask."""
        if not self._enabled:
            return text
        parts, position = [], 0
        for secret in sorted(secrets):
            if secret.start >= position:
                parts += [text[position : secret.start], f'"{mask}"' if secret.needs_quotes else mask]
                self._record_name(secret.name)
            position = max(position, secret.end)
        return "".join(parts) + text[position:]

    def _record_name(self, name: str) -> None:
        if name in self._known:  # a password such as "my_secret" looks like a name, and the names are printed
            name = "secret"
        names = self.masked.setdefault(self.cell, [])
        if name not in names:
            names.append(name)


class _KnownSecrets:
    """The secrets that syntax marks anywhere in a notebook, to be found again where they have no label."""

    def __init__(self) -> None:
        self._name_by_value: dict[str, str] = {}
        # An index, because a table may hold too many secrets to search for each one.
        self._lengths_by_prefix: dict[str, set[int]] = {}

    def __contains__(self, value: str) -> bool:
        return value.lower() in self._name_by_value

    def add_from_cell(self, cell: Any) -> None:
        in_source = _find_in_code(cell.source) if cell.cell_type == "code" else find_secrets(cell.source)
        self._add(cell.source, in_source)
        for text in _read_outputs(cell.get("outputs", [])):
            self._add(text, find_secrets(text))

    def find(self, text: str, start: int, end: int) -> Iterator[Secret]:
        """Find the known secrets that are whole words of `text[start:end]`, ignoring case."""
        if not self._name_by_value:
            return
        for word in _WORD_START.finditer(text, start, end):
            left = word.start()
            for length in self._lengths_by_prefix.get(text[left : left + _PREFIX_CHARS].lower(), ()):
                right = left + length
                name = self._name_by_value.get(text[left:right].lower())
                ends_word = right <= end and not _INSIDE_WORD.match(text, right)
                if name and ends_word and not _may_be_measurement(text, left, right):
                    yield Secret(left, right, name)

    def _add(self, text: str, secrets: Iterable[Secret]) -> None:
        """Store the distinctive ones among a text's secrets, in their decoded and encoded forms."""
        for name, value in read_distinctive_secrets(text, secrets):
            for form in list_encoded_forms([value]):
                self._name_by_value.setdefault(form.lower(), name)
                self._lengths_by_prefix.setdefault(form[:_PREFIX_CHARS].lower(), set()).add(len(form))


def _may_be_measurement(text: str, start: int, end: int) -> bool:
    """Return whether `text[start:end]` is a short, unquoted number, which may equal a password by chance."""
    is_quoted = text[start - 1 : start] + text[end : end + 1] in ("''", '""', "``")
    return text[start:end].isdigit() and end - start <= _MAX_MEASURED_DIGITS and not is_quoted


def _read_outputs(outputs: list[Any]) -> Iterator[str]:
    """Yield the texts of a cell's outputs. HTML is read twice: as plain text, and as table rows with bars."""
    yield strip_ansi_codes("".join(output.get("text", "") for output in outputs))
    yield from (strip_ansi_codes(output["evalue"]) for output in outputs if "evalue" in output)
    for data in (output.get("data", {}) for output in outputs):
        yield data.get("text/markdown") or data.get("text/plain", "")
        if "text/html" in data:
            page: Any = BeautifulSoup(data["text/html"], "html.parser")
            yield page.get_text()
            yield "\n".join("|".join(cell.get_text() for cell in row(["th", "td"])) for row in page("tr"))


def _list_text_spans(source: str) -> list[tuple[int, int]]:
    """List the parts of a code cell that are not Python code: strings' contents, comments, commands and magics."""
    if _OTHER_LANGUAGE.match(source):
        return [(0, len(source))]
    return [match.span("string" if match["quote"] else 0) for match in _TEXT_IN_PYTHON.finditer(source)]


def _find_in_code(source: str) -> Iterator[Secret]:
    """Find the secrets of a code cell that can be masked without breaking its Python syntax."""
    span_at_position: dict[int, tuple[int, int]] = {}
    # The label and the value are in the same string or comment: "password=x".
    for start, end in _list_text_spans(source):
        span_at_position |= dict.fromkeys(range(start, end), (start, end))
        for secret in find_secrets(source[start:end]):
            yield Secret(start + secret.start, start + secret.end, secret.name)
    # The label is in the code, and the value is a string or an integer: password = "x".
    for secret in find_secrets(source, is_python=True):
        span = span_at_position.get(secret.start)
        if span and span == span_at_position.get(secret.end - 1):
            yield secret
        elif source[secret.start : secret.end].isdigit():
            yield secret._replace(needs_quotes=True)
