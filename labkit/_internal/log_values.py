"""Omits users' data from the server messages that a run stores: rows, keys, parameters and the literals of statements.

Names of tables, columns and constraints stay. The text that a function passes to RAISE has no known form, so only its
quoted values are omitted. Apply these functions before any masking of secrets, which may remove a closing quote.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterator

from labkit._internal.log_entries import LEVELS, REPLICATION_COMMAND, LogEntry, find_label, parse_entries
from labkit._internal.log_translations import ENGLISH_LABELS
from labkit._internal.sql_tokens import TOKEN, find_end_of_block_comment

# `Failing row contains (1, Ann)`, `Key (lower(name))=(ann)`, and SQLAlchemy's `[parameters: ('Ann',)]`
_COLUMNS = r"\((?:[^()]|\([^()]*\))*\) ?= ?"
_ROW = re.compile(rf"([Ff]ailing row contains |Key {_COLUMNS})\((?:.*\)|.*)", re.DOTALL)
_DRIVER_PARAMETERS = re.compile(r"(?<=\[parameters: ).*", re.DOTALL)
# In any language, a DETAIL has its rows in parentheses: `Schlüssel »(id)=(1)« existiert bereits`
_PARENTHESES = re.compile(rf"({_COLUMNS})?\((?:.*\)|.*)", re.DOTALL)
# `for type uuid: "abc"`, `Typ uuid: »abc«`, `value "1e99" is out of range`, `Token "abc" is invalid`
_QUOTED_VALUE = re.compile(r"""(: |\b(?:[Vv]alue|Token|found) )["«»](?:.*["«»]|.*)""", re.DOTALL)
_PLAIN_NAME = r"[^\W\d][\w$]*"
# `at or near "Brien"` after 'O'Brien', and `column "ann@x.org" does not exist`. JSON has a backslash before each quote.
_MISQUOTED_VALUE = re.compile(
    rf'(at or near |column (?!\\?"{_PLAIN_NAME}\\?" )(?=.*" does not exist))(\\?").*\2', re.DOTALL
)
_SYNTAX_ERROR = re.compile(r"syntax error|at or near ")
_STRING = re.compile(r"(?<!\w)[eE]?'(?:[^']|'')*+'?")  # `$1 = 'Ann'`, but not `the primary's`
_JSON_EXCERPT = re.compile(r"(JSON[^\n:]{0,40}\d ?: ).*")  # `JSON data, line 1: {"name": Ann`
# `SQL statement "DELETE FROM users WHERE id = 1"`, up to the next line of the call stack
_SQL_IN_CONTEXT = re.compile(
    r'(SQL (?:statement|expression|assignment) ")(.*?)(?="(?:\n\t?(?:PL/|SQL )|\Z))', re.DOTALL
)
# `duration: 1.2 ms  execute <unnamed>: SELECT …`, a deadlock's `Process 71: UPDATE …`, and `… was running: SELECT …`
_BEFORE_SQL = re.compile(
    r"(?:^|\bms  )(?:\w{5}: )?(?:statement|prepare|(?:execute|parse|bind) [^\n:]{1,200}): "
    r"|\n\t?Process \d+: |was running: "
)
_CLIENT_FIELD = re.compile(r"\b(DETAIL|HINT|QUERY|CONTEXT|STATEMENT)(:  )")
_CLIENT_EXCERPT = re.compile(r"(\nLINE \d+: ).*(?:\n *\^)?")  # It may begin or end inside a literal.


def omit_values_from_log(text: str) -> str:
    """Return a log in stderr format without users' data. Lines of other programs stay as they are."""
    fields, message = list[str](), ""
    for head, label, lines in _split_fields(text):
        body = "\n".join(lines)
        if label in LEVELS:
            message = body
        fields.append(head + _omit_from_field(label, body, message))
    return "\n".join(fields)


def omit_values_from_entry(entry: LogEntry) -> str:
    """Return `LogEntry.message` without users' data."""
    lines = omit_values_from_log("\n".join(entry.raw_lines)).split("\n")
    return "\n".join(each.message for each in parse_entries(lines))


@functools.lru_cache(maxsize=64)  # The load generator calls this for every failed request.
def omit_values_from_error(text: str) -> str:
    """Return an error as libpq formats it, or a message that quotes such an error, without users' data."""
    message, *fields = _CLIENT_FIELD.split(_CLIENT_EXCERPT.sub(r"\1…", text))
    parts = [_QUOTED_VALUE.sub(r'\1"…"', omit_rows(message))]
    for label, separator, body in zip(fields[::3], fields[1::3], fields[2::3], strict=True):
        parts += [label, separator, _omit_from_field(label, body, message)]
    return "".join(parts)


def omit_rows(text: str) -> str:
    """Omit a constraint error's row or key, and a misquoted value, from any text, such as the response of a backend."""
    text = _DRIVER_PARAMETERS.sub("…]", _ROW.sub(r"\1(…)", text))
    return _MISQUOTED_VALUE.sub(r"\1\2…\2", text)


def _split_fields(text: str) -> Iterator[tuple[str, str, list[str]]]:
    """Yield each field's prefix with its label, that label in English, and the lines of its text."""
    head, label, lines = "", "", list[str]()
    for line in text.split("\n"):
        if lines and line.startswith("\t"):
            lines.append(line)
            continue
        if lines:
            yield head, label, lines
        match = find_label(line)
        head, label = (line[: match.end()], ENGLISH_LABELS.get(match[1], match[1])) if match else ("", "")
        lines = [line[len(head) :]]
    yield head, label, lines


def _omit_from_field(label: str, text: str, message: str) -> str:
    """Omit users' data from a field of the entry whose primary message is `message`."""
    if label in ("", "LOCATION", "BACKTRACE"):
        return text
    if label in ("STATEMENT", "QUERY"):
        if _SYNTAX_ERROR.search(message):  # A stray apostrophe swaps the literals and the SQL between them.
            return "…"
        return text if REPLICATION_COMMAND.match(text) else _omit_literals(text)
    before_sql = _BEFORE_SQL.search(text)
    if before_sql and not _opens_value(prose := text[: before_sql.end()]):
        return prose + _omit_literals(text[before_sql.end() :])
    return _omit_from_prose(label, text)


def _opens_value(text: str) -> bool:
    """Return whether a row or a quoted value begins in `text`. The words after it may be part of that value."""
    return any(pattern.search(text) for pattern in (_ROW, _QUOTED_VALUE, _STRING, _JSON_EXCERPT))


def _omit_from_prose(label: str, text: str) -> str:
    text = omit_rows(text)
    if label == "CONTEXT":
        text = _SQL_IN_CONTEXT.sub(lambda match: match[1] + _omit_literals(match[2]), text)
        text = _JSON_EXCERPT.sub(r"\1…", text)
    elif label not in (*LEVELS, "HINT"):  # DETAIL, or a label in an unknown language
        text = _PARENTHESES.sub(r"\1(…)", text)
    return _STRING.sub("'…'", _QUOTED_VALUE.sub(r'\1"…"', text))


@functools.lru_cache(maxsize=64)  # A failing load logs the same statement thousands of times.
def _omit_literals(sql: str) -> str:
    """Replace the strings, numbers and comments of a statement, which may be truncated.

    If a token in double quotes is no plain name, the author may quote strings that way, so replace all such tokens.
    """
    parts, at = list[str](), 0
    while match := TOKEN.match(sql, at):
        kind, piece, at = match.lastgroup, match[0], match.end()
        if piece in ("'", '"', "$"):  # a literal that is not closed
            piece, at = "'…", len(sql)
        elif kind == "block":
            piece, at = "/* … */", find_end_of_block_comment(sql, match.start()) or len(sql)
        elif kind == "comment":
            piece = "-- …"
        elif kind == "quoted" and not piece.startswith('"'):
            piece = "'…'"
        elif piece[0].isdigit():
            piece = "…"
        parts.append(piece)
    if any(part.startswith('"') and not re.fullmatch(f'"{_PLAIN_NAME}"', part) for part in parts):
        parts = ['"…"' if part.startswith('"') else part for part in parts]
    return "".join(parts).replace("….…", "…")
