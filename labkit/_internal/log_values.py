"""Omits users' data from the server messages that a run stores: rows, keys, parameters and the literals of statements.

Names of tables, columns and constraints stay. The text that a function passes to RAISE has no known form, so all of it
is omitted. Apply these functions before any masking of secrets, which may remove a closing quote.
"""

import functools
import re
from collections.abc import Iterator
from typing import NamedTuple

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
# A CONTEXT in any language: `PL/pgSQL function f() line 2 at RAISE`, or a function of PL/Python, PL/Perl or PL/Tcl.
_RAISING_CONTEXT = re.compile(r"RAISE|ASSERT|PL/(?!pgSQL)")
_RAISING_SOURCE_FUNCTIONS = ("exec_stmt_raise", "exec_stmt_assert")
_RAISED_FIELDS = (*LEVELS, "DETAIL", "HINT")
_LEVELS_OF_RAISE = frozenset(LEVELS) - {"FATAL", "PANIC"}
_RAISED_TEXT = "the text of RAISE is not stored"
_TERSE_TEXT = "the text is not stored, because log_error_verbosity = terse hides whether it comes from RAISE"


class _Field(NamedTuple):
    head: str  # the line's prefix with the field's label
    label: str  # in English; empty for a line of another program
    text: str


def omit_values_from_log(text: str, *, is_terse: bool = False) -> str:
    """Return a log in stderr format without users' data. Lines of other programs stay as they are.

    Set `is_terse` for a server with log_error_verbosity = terse, whose entries have no CONTEXT.
    """
    return "\n".join(line for fields in _split_entries(text) for line in _omit_from_entry(fields, is_terse=is_terse))


def omit_values_from_entry(entry: LogEntry, *, is_terse: bool = False) -> str:
    """Return `LogEntry.message` without users' data."""
    lines = omit_values_from_log("\n".join(entry.raw_lines), is_terse=is_terse).split("\n")
    return "\n".join(each.message for each in parse_entries(lines))


@functools.lru_cache(maxsize=64)  # The load generator calls this for every failed request.
def describe_raise(source_function: str, context: str) -> str:
    """Return what to store in place of a message that a user's function wrote, or "" if PostgreSQL wrote it.

    The arguments are fields of the error or notice. An error that postgres_fdw or dblink relays keeps only its context.
    """
    if source_function not in _RAISING_SOURCE_FUNCTIONS and not _RAISING_CONTEXT.search(context):
        return ""
    place = _omit_from_prose("CONTEXT", context).partition("\n")[0]
    return f"{_RAISED_TEXT} ({place})" if place else _RAISED_TEXT


def omit_values_from_reason(reason: str, error: BaseException) -> str:
    """Return the `reason` of an exception without users' data. Its causes may include an error of psycopg."""
    cause: BaseException | None = error
    while cause is not None:
        fields = getattr(cause, "diag", None)
        if fields and (raised := describe_raise(fields.source_function or "", fields.context or "")):
            return f"SQLSTATE {fields.sqlstate}, {raised}"
        cause = cause.__cause__
    return omit_values_from_error(reason)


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


def _split_entries(text: str) -> Iterator[list[_Field]]:
    """Yield the fields from each primary message up to the next. A log's tail may begin with other fields."""
    fields = list[_Field]()
    for field in _split_fields(text):
        if fields and field.label in LEVELS:
            yield fields
            fields = []
        fields.append(field)
    yield fields


def _omit_from_entry(fields: list[_Field], *, is_terse: bool) -> Iterator[str]:
    """Yield each field of an entry with its head, without users' data."""
    _, level, message = fields[0]
    replacement = _TERSE_TEXT if is_terse and level in _LEVELS_OF_RAISE else ""
    if any(field.label == "CONTEXT" and _RAISING_CONTEXT.search(field.text) for field in fields):
        replacement = _RAISED_TEXT
    for head, label, text in fields:
        if replacement and label in _RAISED_FIELDS:
            yield head + (replacement if label in LEVELS else "…")
        else:
            yield head + _omit_from_field(label, text, message)


def _split_fields(text: str) -> Iterator[_Field]:
    head, label, lines = "", "", list[str]()
    for line in text.split("\n"):
        if lines and line.startswith("\t"):
            lines.append(line)
            continue
        if lines:
            yield _Field(head, label, "\n".join(lines))
        match = find_label(line)
        head, label = (line[: match.end()], ENGLISH_LABELS.get(match[1], match[1])) if match else ("", "")
        lines = [line[len(head) :]]
    yield _Field(head, label, "\n".join(lines))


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
