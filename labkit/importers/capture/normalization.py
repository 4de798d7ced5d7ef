"""Normalizes SQL statements, counts their calls, and quotes constants safely for pgbench.

A statement's *shape* is its text with a placeholder for each constant or parameter, as in pg_stat_statements.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from random import Random
from typing import Final

from labkit._internal.sql_tokens import find_end_of_block_comment

PLACEHOLDER: Final = "\0"
"""Stands for a constant or parameter in a normalized statement. SQL text cannot contain this character."""
SQUASHED_LIST_SUFFIX: Final = "..."
"""Marks a parameter that stands for a whole list. In PostgreSQL 18, pg_stat_statements shows `IN ($1 /*, ... */)`."""
NUMBER: Final = r"(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][-+]?\d+)?"
INVALID_UTF8: Final = re.compile("[\udc80-\udcff]")
"""Matches the surrogate that represents a byte that is not valid UTF-8."""
_MAX_STATEMENT_CHARS: Final = 100_000
_MAX_SHAPES: Final = 20_000
_MAX_STORED_CHARS: Final = 200_000_000
"""The limit on the total size of stored statements and sampled values, so that a log of any size fits into memory."""

_TOKEN: Final = re.compile(
    rf"""(?=[-/'"$;:.\dEeBbXxNnUu])(?:
        (?P<comment>--[^\n\r]*)
      | (?P<block>/\*)
      | (?P<name>"[^"]*+")
      | (?P<text>(?<![\w$])[eE]'(?:[^'\\]++|\\.|'')*+'|(?:(?<![\w$])(?:[bBxXnN]|[uU]&))?'(?:[^']++|'')*+')
      | (?<![\w$])(?P<parameter>\$\d+)(?P<squashed>\ /\*,\ \.\.\.\ \*/)?
      | (?<![\w$])(?P<dollars>\$(?:[^\W\d]\w*)?\$)
      | (?P<number>-?(?<![\w$.])(?>{NUMBER})(?!\w))
      | (?P<colons>:+)
      | (?P<end>;)
      | (?P<open>['"]))""",
    re.VERBOSE | re.DOTALL,
)
_STRING_CONTINUATION: Final = re.compile(r"(?:\s|--[^\n\r]*+)++'")
_CREATE_WITH_BODY: Final = re.compile(r"(?is)\s*create\s+(?:(?:or\s+replace\s+)?rule\b|.*\bbegin\s+atomic\b)")
_ESCAPED_QUOTE: Final = re.compile(r"(?<!\\)(?:\\\\)*+\\'")
_INTERVAL: Final = re.compile(r"'-?\d+(?: (?:year|mon|day)s?\b|:\d\d:\d\d)[-+:. \dadeymnors]*'")
_IN_LIST: Final = re.compile(rf"(?i)(\bIN\s*\(\s*{PLACEHOLDER})((?:\s*,\s*{PLACEHOLDER})+)(?=\s*\))")
_VARIABLE: Final = re.compile(r":(?=[A-Za-z_\x80-\U0010ffff])")
"""Matches a colon that pgbench reads as the start of a variable, even inside quotation marks."""
_NEEDS_ESCAPING: Final = re.compile(rf"{_VARIABLE.pattern}|[\x01-\x1f\x7f]")
_PLAIN_STRING: Final = re.compile(r"'((?:[^']++|'')*+)'")


class UnusableStatement(Exception):
    """Raised if a statement cannot become a pgbench script.

    The report groups statements by the error message, so keep details of the statement out of the message.
    """


@dataclass
class StatementTotals:
    """The call count and total time of one statement, over all calls that differ only in their constants.

    `shape` is the statement's text with a placeholder for each constant. `samples` holds the constants of randomly
    chosen calls, one tuple per call. `first_constants` holds the constants of the first call, with `$1`, `$2`, …
    for unknown values; it is used when there are no samples.
    """

    shape: str
    first_constants: tuple[str, ...]
    database: str = ""
    calls: int = 0
    time_ms: float = 0.0
    rows: int | None = None
    samples: list[tuple[str, ...]] = field(default_factory=list)
    calls_with_values: int = 0
    unusable_reason: str = ""
    """The reason why the statement cannot become a script, if that is already known."""

    @property
    def normalized_sql(self) -> str:
        """The statement on one line, with $1, $2, … in place of its constants."""
        parameters = [f"${number}" for number in range(1, self.shape.count(PLACEHOLDER) + 1)]
        return " ".join(fill_placeholders(self.shape, parameters).split())


class StatementAggregator:
    """Counts the calls of each statement, and keeps a reservoir sample of up to `max_samples` calls' constants."""

    def __init__(self, max_samples: int) -> None:
        self._statements: dict[tuple[str, str], StatementTotals] = {}
        self._max_samples, self._rng, self._stored_chars = max_samples, Random(0), 0

    def __iter__(self) -> Iterator[StatementTotals]:
        """Iterate over the statements, most frequent first."""
        return iter(sorted(self._statements.values(), key=lambda totals: (-totals.calls, totals.shape)))

    def add_unusable_calls(self, reason: str, calls: int = 1, time_ms: float = 0.0, database: str = "") -> None:
        """Count calls whose text is unusable, grouped by the reason."""
        key = database, PLACEHOLDER + reason
        totals = self._statements.setdefault(key, StatementTotals("", (), database, unusable_reason=reason))
        totals.calls += calls
        totals.time_ms += time_ms

    def add_logged_query(self, sql: str, parameters: Mapping[str, str], time_ms: float, database: str) -> None:
        """Count one logged query. If it contains several statements, its duration is split evenly among them."""
        try:
            if not (statements := normalize_sql(sql)):
                raise UnusableStatement("empty, or only a comment, as in a driver's connection check")
            if "\\'" in sql and any(_has_ambiguous_quote(*statement) for statement in statements):
                raise UnusableStatement(
                    "a string has \\', so its end depends on the session's standard_conforming_strings"
                )
        except UnusableStatement as reason:
            return self.add_unusable_calls(str(reason), 1, time_ms, database)
        for shape, tokens in statements:
            constants = tuple(parameters.get(token, token) for token in tokens) if parameters else tokens
            if parameters and _INTERVAL.search("".join(constants)):
                shape = _cast_intervals(shape, constants)
            if is_complete := not any(map(is_parameter, constants)):
                shape, constants = _collapse_in_lists(shape, constants)
            totals = self._add_calls(shape, constants, "", 1, time_ms / len(statements), database)
            if totals and is_complete:
                self._add_sample(totals, constants)
        return None

    def add_statistics_row(self, sql: str, calls: int, time_ms: float, rows: int) -> None:
        """Count the calls in a row of pg_stat_statements.

        pg_stat_statements keeps some constants in the text, as in `ORDER BY 2`. Rows that differ in such a constant
        count as different statements.
        """
        try:
            statements = normalize_sql(sql)
        except UnusableStatement as reason:
            return self.add_unusable_calls(str(reason), calls, time_ms)
        for shape, constants in statements[:1]:
            if totals := self._add_calls(shape, constants, repr(constants), calls, time_ms, ""):
                totals.rows = (totals.rows or 0) + rows
        return None

    def _add_calls(
        self, shape: str, constants: tuple[str, ...], key_suffix: str, calls: int, time_ms: float, database: str
    ) -> StatementTotals | None:
        key = database, " ".join(shape.split()) + key_suffix
        if (totals := self._statements.get(key)) is None:
            if len(self._statements) >= _MAX_SHAPES or self._stored_chars > _MAX_STORED_CHARS:
                reason = "first seen after the limit on distinct statements was reached"
                self.add_unusable_calls(reason, calls, time_ms, database)
                return None
            totals = self._statements[key] = StatementTotals(shape, constants, database)
            self._stored_chars += 2 * len(shape) + _estimate_stored_size(constants)
        totals.calls += calls
        totals.time_ms += time_ms
        return totals

    def _add_sample(self, totals: StatementTotals, constants: tuple[str, ...]) -> None:
        totals.calls_with_values += 1
        has_memory = self._stored_chars < _MAX_STORED_CHARS / 2
        if len(totals.samples) < self._max_samples and (has_memory or not totals.samples):
            totals.samples.append(constants)
            self._stored_chars += _estimate_stored_size(constants)
        elif (index := int(self._rng.random() * totals.calls_with_values)) < len(totals.samples):
            self._stored_chars += _estimate_stored_size(constants) - _estimate_stored_size(totals.samples[index])
            totals.samples[index] = constants


def _has_ambiguous_quote(shape: str, constants: tuple[str, ...]) -> bool:
    """Return whether the end of a string literal depends on standard_conforming_strings.

    The log does not show that setting, and a wrong guess would treat part of the string as SQL.
    """
    return any(
        constant[0] in "nN'" and _ESCAPED_QUOTE.search(constant) and not before.rstrip().lower().endswith("escape")
        for before, constant in zip(shape.split(PLACEHOLDER), constants, strict=False)
    )


def _cast_intervals(shape: str, constants: tuple[str, ...]) -> str:
    """Add `::interval` to the parameters that look like an interval and follow `+` or `-`.

    The log does not record parameter types. Without the cast, the server would read '3 days' in `now() - '3 days'` as a
    timestamp.
    """
    pieces = shape.split(PLACEHOLDER)
    for index, constant in enumerate(constants):
        is_bare = pieces[index].rstrip().endswith(("+", "-")) and not pieces[index + 1].lstrip().startswith("::")
        if is_bare and _INTERVAL.fullmatch(constant):
            pieces[index + 1] = f"::interval{pieces[index + 1]}"
    return PLACEHOLDER.join(pieces)


def _estimate_stored_size(constants: tuple[str, ...]) -> int:
    return sum(map(len, constants)) + 60 * len(constants)


def is_parameter(constant: str) -> bool:
    """Return whether a constant is still a parameter such as `$1`, so that its value is unknown."""
    return constant[0] == "$"


def normalize_sql(sql: str) -> list[tuple[str, tuple[str, ...]]]:
    """Return (text with placeholders, constants) for each statement in `sql`.

    Comments are dropped, except planner hints. Raises UnusableStatement.
    """
    if len(sql) > _MAX_STATEMENT_CHARS:
        raise UnusableStatement(f"longer than {_MAX_STATEMENT_CHARS:,} characters")
    sql = sql.replace(PLACEHOLDER, "")
    statements: list[tuple[str, tuple[str, ...]]] = []
    pieces, constants, offset = list[str](), list[str](), 0
    while token := _TOKEN.search(sql, offset):
        before, kind, piece, offset = sql[offset : token.start()], token.lastgroup, token[0], token.end()
        pieces.append(before)
        if kind == "number" and piece[0] == "-" and not before.rstrip().endswith((*"(,=<>+*/[",)):
            pieces.append("-")  # This minus is a subtraction, not the number's sign.
            piece = piece[1:]
        elif kind == "squashed":
            piece = token["parameter"] + SQUASHED_LIST_SUFFIX
        elif kind == "dollars" and (end := sql.find(piece, offset)) >= 0:
            piece, offset = quote_literal(sql[offset:end]), end + len(piece)
        elif kind in ("dollars", "open"):
            raise UnusableStatement("truncated within a quoted string")
        elif kind == "text" and _STRING_CONTINUATION.match(sql, offset):
            raise UnusableStatement("a string literal is continued on another line")
        if kind == "end":
            if _CREATE_WITH_BODY.match("".join(pieces)):  # the rest defines a rule or function, and was not executed
                offset = len(sql)
                break
            statements.append(("".join(pieces), tuple(constants)))
            pieces, constants = [], []
        elif kind == "block":
            if not (offset := find_end_of_block_comment(sql, token.start()) or 0):
                raise UnusableStatement("truncated within a comment")
            pieces.append(_VARIABLE.sub(": ", sql[token.start() : offset]) if sql.startswith("+", token.end()) else " ")
        elif kind == "name":
            is_safe = not _VARIABLE.search(piece)
            pieces.append(piece if is_safe else "U&" + piece.replace("\\", "\\\\").replace(":", "\\003A"))
        elif kind == "colons":
            # Add a space, or pgbench would read the `:n` of `a[1:n]` as a variable.
            pieces.append(": " if piece == ":" and not sql.startswith("=", offset) else piece)
        elif kind != "comment":
            pieces.append(PLACEHOLDER)
            constants.append(piece)
    statements.append(("".join([*pieces, sql[offset:]]), tuple(constants)))
    return [(shape.strip(), constants) for shape, constants in statements if shape.strip()]


def _collapse_in_lists(shape: str, constants: tuple[str, ...]) -> tuple[str, tuple[str, ...]]:
    """Collapse each IN list into one constant, so that `IN (1, 2)` and `IN (1, 2, 3)` count as one statement."""
    merged, taken, offset = list[str](), 0, 0
    for match in _IN_LIST.finditer(shape) if len(constants) > 1 else ():
        begin = taken + shape.count(PLACEHOLDER, offset, match.start())
        end = begin + match[0].count(PLACEHOLDER)
        merged += [*constants[taken:begin], ", ".join(map(escape_for_pgbench, constants[begin:end]))]
        taken, offset = end, match.end()
    return (_IN_LIST.sub(r"\1", shape), (*merged, *constants[taken:])) if merged else (shape, constants)


def fill_placeholders(shape: str, constants: list[str] | tuple[str, ...]) -> str:
    first, *rest = shape.split(PLACEHOLDER)
    return first + "".join(constant + after for constant, after in zip(constants, rest, strict=True))


def quote_literal(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def unquote_literal(constant: str) -> str | None:
    """Return the value of a plain string literal or number, or None for any other constant."""
    if plain := _PLAIN_STRING.fullmatch(constant):
        return plain[1].replace("''", "'")
    return constant if re.fullmatch(f"-?{NUMBER}", constant) else None


def escape_for_pgbench(constant: str) -> str:
    """Return an equivalent literal in which control characters and pgbench's `:variable` syntax are escaped."""
    if not _NEEDS_ESCAPING.search(constant):
        return constant
    if constant[0] in "nN'":
        constant = "E" + constant.lstrip("nN").replace("\\", "\\\\")
    escape = "\\u{:04x}" if constant[0] in "eE" else "\\{:04x}"

    def escape_match(match: re.Match[str]) -> str:
        return match[0] if match[0] == "\\\\" else escape.format(ord(match[0][-1]))

    return re.sub(rf"\\\\|\\?(?:{_NEEDS_ESCAPING.pattern})", escape_match, constant)
