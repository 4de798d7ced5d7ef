"""Masks a notebook's secrets in text and code, for `labkit hand-in` and `labkit.collect`."""

import re
from collections.abc import Iterable, Iterator
from urllib.parse import unquote

from labkit._internal.secret_masking.known_secrets import list_encoded_forms
from labkit._internal.secret_masking.matching import Secret
from labkit._internal.secret_masking.notebook_text import find_secrets
from labkit._internal.secret_masking.parameters import find_secret_parameters
from labkit._internal.secret_masking.values import has_password_symbols, is_distinctive

MASK = "********"
# Not the ast module: a cell may contain IPython's syntax.
_TEXT_IN_PYTHON = re.compile(
    r"""(?P<quote>"{3}|'{3}|["'])(?P<string>(?:\\.?|(?!(?P=quote)).)*)(?P=quote)?"""
    r"|(?:#|(?:^|=)[ \t]*+(?:!(?!=)|%))(?:\\\n|[^\n])*",  # a comment, `!command`, `out = !command` or `%magic`
    re.DOTALL | re.MULTILINE,
)
_OTHER_LANGUAGE = re.compile(r"\s*%%(?!time|capture|prun)")  # %%bash, %%writefile
_WORD_START = re.compile(
    r"(?<![^\W_])(?<![^\W_]_)\S"  # not inside a word or a snake_case name
    r"|(?:(?<=\\[nt]|-p)|(?<=%\w\w))\w"  # directly after \n, -p or %20
    r"|[^\w\s]"  # punctuation
)
_INSIDE_WORD = re.compile(r"(?<=\w)_?[^\W_]")
_FIELD_LABEL = re.compile(
    r"(?<![\w.-])(?P<field>[\w.-]++)"
    r"""(?:\\*+["'](?: *:|\] *=)\s*|=)"""  # "pin":, ["pin"] = or pin=, but not the prose "city: Moscow"
    r"""\[?(?:\\*+["'])?"""  # the start of a list or a string
)
_MAX_LABEL_DISTANCE = 200
_PREFIX_CHARS = 4
_MAX_MEASURED_DIGITS = 8


class NotebookSecrets:
    """The secrets that syntax marks anywhere in a notebook, to be found again where they have no label."""

    def __init__(self) -> None:
        self._name_by_value: dict[str, str] = {}
        # An index, because a table may hold too many secrets to search for each one.
        self._lengths_by_prefix: dict[str, set[int]] = {}
        self._parameter_by_field_and_value: dict[str, dict[str, str]] = {}

    def __contains__(self, value: str) -> bool:
        return value.lower() in self._name_by_value

    def add_from_text(self, text: str) -> None:
        self._add_distinctive(text, find_secrets(text))

    def add_from_code(self, source: str) -> None:
        self._add_distinctive(source, _find_marked_in_code(source))
        # Only from code: the parameters that lab 4 prints are its own proposals.
        for secret in find_secret_parameters(source):
            self._add_parameter_value(source, secret)

    def find_in_text(self, text: str) -> list[Secret]:
        """Find the secrets that the text's syntax marks, and the known secrets."""
        return [*find_secrets(text), *self._find_known(text, 0, len(text))]

    def find_in_code(self, source: str) -> list[Secret]:
        """Find the marked and the known secrets that can be masked without breaking a cell's Python syntax."""
        known = [secret for span in _list_text_spans(source) for secret in self._find_known(source, *span)]
        return [*_find_marked_in_code(source), *known]

    def _find_known(self, text: str, start: int, end: int) -> list[Secret]:
        return [*self._find_distinctive(text, start, end), *self._find_parameter_values(text, start, end)]

    def _find_distinctive(self, text: str, start: int, end: int) -> Iterator[Secret]:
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

    def _find_parameter_values(self, text: str, start: int, end: int) -> Iterator[Secret]:
        """Find the values of SECRET_PARAMETERS that follow their own field's name in JSON, a form or a query."""
        for label in _FIELD_LABEL.finditer(text, start, end):
            for value, parameter in self._parameter_by_field_and_value.get(label["field"], {}).items():
                left, right = label.end(), label.end() + len(value)
                if text.startswith(value, left, end) and not _INSIDE_WORD.match(text, right):
                    yield Secret(left, right, parameter)

    def _add_distinctive(self, text: str, secrets: Iterable[Secret]) -> None:
        """Store the secrets that can be masked without their label."""
        for secret in secrets:
            value = text[secret.start : secret.end]
            if is_distinctive(secret.name, value, is_quoted=text.startswith(("'", '"'), secret.end)):
                self._add_value(secret.name, value)

    def _add_parameter_value(self, source: str, secret: Secret) -> None:
        """Store a string of SECRET_PARAMETERS under the last field name before it. It may be a PIN or a city."""
        value = source[secret.start : secret.end]
        if has_password_symbols(value):
            self._add_value(secret.name, value)
        if fields := _FIELD_LABEL.findall(source, max(0, secret.start - _MAX_LABEL_DISTANCE), secret.start):
            parameter_by_value = self._parameter_by_field_and_value.setdefault(fields[-1], {})
            parameter_by_value.update(dict.fromkeys(_list_forms(value), secret.name))

    def _add_value(self, name: str, value: str) -> None:
        for form in _list_forms(value):
            self._name_by_value.setdefault(form.lower(), name)
            self._lengths_by_prefix.setdefault(form[:_PREFIX_CHARS].lower(), set()).add(len(form))


def replace_secrets(text: str, secrets: Iterable[Secret], mask: str = MASK) -> tuple[str, list[str]]:
    """Return the text with `mask` for each secret, and the secrets' names. Overlapping secrets get one mask."""
    parts, names, position = [], [], 0
    for secret in sorted(secrets):
        if secret.start >= position:
            parts += [text[position : secret.start], f'"{mask}"' if secret.needs_quotes else mask]
            names.append(secret.name)
        position = max(position, secret.end)
    return "".join(parts) + text[position:], names


def _list_forms(value: str) -> set[str]:
    """Return a secret as written, decoded and encoded."""
    unescaped = re.sub(r"\\(\W)", r"\1", value)
    return list_encoded_forms({value, unquote(value), unescaped})


def _may_be_measurement(text: str, start: int, end: int) -> bool:
    """Return whether `text[start:end]` is a short, unquoted number, which may equal a password by chance."""
    is_quoted = text[start - 1 : start] + text[end : end + 1] in ("''", '""', "``")
    return text[start:end].isdigit() and end - start <= _MAX_MEASURED_DIGITS and not is_quoted


def _list_text_spans(source: str) -> list[tuple[int, int]]:
    """List the parts of a code cell that are not Python code: strings' contents, comments, commands and magics."""
    if _OTHER_LANGUAGE.match(source):
        return [(0, len(source))]
    return [match.span("string" if match["quote"] else 0) for match in _TEXT_IN_PYTHON.finditer(source)]


def _find_marked_in_code(source: str) -> Iterator[Secret]:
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
