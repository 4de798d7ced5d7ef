"""Statements without their constants, counted; and constants written so that pgbench leaves them alone."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from random import Random
from typing import Final

HOLE: Final = "\0"
"""Stands for a constant or a parameter in a shape: no SQL can hold it."""
SQUASHED: Final = "..."
"""Follows a parameter that stands for a list of unknown length: PostgreSQL 18's `IN ($1 /*, ... */)`."""
NUMBER: Final = r"(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][-+]?\d+)?"
NO_TEXT: Final = re.compile("[\udc80-\udcff]")
"""Stands for a byte that is not UTF-8."""
_LONGEST: Final = 100_000
_MOST_SHAPES: Final = 20_000
_MOST_KEPT: Final = 200_000_000
"""Characters of shapes and of their values, so that a log of any size fits into memory."""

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
_NESTED: Final = re.compile(r"/\*|\*/")
_CONTINUED: Final = re.compile(r"(?:\s|--[^\n\r]*+)++'")
_WITH_BODY: Final = re.compile(r"(?is)\s*create\s+(?:(?:or\s+replace\s+)?rule\b|.*\bbegin\s+atomic\b)")
_ESCAPED_QUOTE: Final = re.compile(r"(?<!\\)(?:\\\\)*+\\'")
_INTERVAL: Final = re.compile(r"'-?\d+(?: (?:year|mon|day)s?\b|:\d\d:\d\d)[-+:. \dadeymnors]*'")
_LIST: Final = re.compile(rf"(?i)(\bIN\s*\(\s*{HOLE})((?:\s*,\s*{HOLE})+)(?=\s*\))")
_VARIABLE: Final = re.compile(r":(?=[A-Za-z_\x80-\U0010ffff])")
"""pgbench takes this for a variable even within quotation marks."""
_HARMFUL: Final = re.compile(rf"{_VARIABLE.pattern}|[\x01-\x1f\x7f]")
_PLAIN: Final = re.compile(r"'((?:[^']++|'')*+)'")


class Unusable(Exception):
    """A statement is left out; the argument says why, in words that hold for others like it."""


@dataclass
class CountedStatement:
    """Calls that differ only in their constants. Each of `samples` has a constant for each hole of `shape`; if there
    are none, `first` has what is known, and `$1` for what is not."""

    shape: str
    first: tuple[str, ...]
    database: str = ""
    calls: int = 0
    time_ms: float = 0.0
    rows: int | None = None
    samples: list[tuple[str, ...]] = field(default_factory=list)
    sampled_from: int = 0
    refused: str = ""
    """Why it cannot become a script, if that is known already."""

    @property
    def text(self) -> str:
        """In one line, and without values."""
        holes = [f"${number}" for number in range(1, self.shape.count(HOLE) + 1)]
        return " ".join(filled(self.shape, holes).split())


class StatementCounts:
    """Counts calls, and keeps the constants of `most_samples` of each statement, every call being as likely."""

    def __init__(self, most_samples: int) -> None:
        self._found: dict[tuple[str, str], CountedStatement] = {}
        self._most, self._rng, self._kept = most_samples, Random(0), 0

    def __iter__(self) -> Iterator[CountedStatement]:
        """The most frequent first."""
        return iter(sorted(self._found.values(), key=lambda each: (-each.calls, each.shape)))

    def refuse(self, why: str, calls: int = 1, time_ms: float = 0.0, database: str = "") -> None:
        """Count calls whose text is of no use."""
        counted = self._found.setdefault((database, HOLE + why), CountedStatement("", (), database, refused=why))
        counted.calls += calls
        counted.time_ms += time_ms

    def add_logged(self, sql: str, parameters: Mapping[str, str], time_ms: float, database: str) -> None:
        """Count what a client sent once: it may be several statements, which then share the time."""
        try:
            if not (found := shapes(sql)):
                raise Unusable("empty, or only a comment, as in a driver's connection check")
            if "\\'" in sql and any(_may_end_elsewhere(*each) for each in found):
                raise Unusable("a text has \\', so only the session's standard_conforming_strings tells where it ends")
        except Unusable as why:
            return self.refuse(str(why), 1, time_ms, database)
        for shape, written in found:
            constants = tuple(parameters.get(each, each) for each in written) if parameters else written
            if parameters and _INTERVAL.search("".join(constants)):
                shape = _with_intervals(shape, constants)
            if is_whole := not any(map(is_unknown, constants)):
                shape, constants = _lists_as_one(shape, constants)
            if (counted := self._count(shape, constants, "", 1, time_ms / len(found), database)) and is_whole:
                self._sample(counted, constants)
        return None

    def add_counted(self, sql: str, calls: int, time_ms: float, rows: int) -> None:
        """Count a row of pg_stat_statements. The constants that it still has, as in ORDER BY 2, tell it from others."""
        try:
            found = shapes(sql)
        except Unusable as why:
            return self.refuse(str(why), calls, time_ms)
        for shape, constants in found[:1]:
            if counted := self._count(shape, constants, repr(constants), calls, time_ms, ""):
                counted.rows = (counted.rows or 0) + rows
        return None

    def _count(
        self, shape: str, constants: tuple[str, ...], apart: str, calls: int, time_ms: float, database: str
    ) -> CountedStatement | None:
        key = database, " ".join(shape.split()) + apart
        if (counted := self._found.get(key)) is None:
            if len(self._found) >= _MOST_SHAPES or self._kept > _MOST_KEPT:
                self.refuse("first seen when there were too many different statements", calls, time_ms, database)
                return None
            counted = self._found[key] = CountedStatement(shape, constants, database)
            self._kept += 2 * len(shape) + _size(constants)
        counted.calls += calls
        counted.time_ms += time_ms
        return counted

    def _sample(self, counted: CountedStatement, constants: tuple[str, ...]) -> None:
        counted.sampled_from += 1
        if len(counted.samples) < self._most and (self._kept < _MOST_KEPT / 2 or not counted.samples):
            counted.samples.append(constants)
            self._kept += _size(constants)
        elif (at := int(self._rng.random() * counted.sampled_from)) < len(counted.samples):
            self._kept += _size(constants) - _size(counted.samples[at])
            counted.samples[at] = constants


def _may_end_elsewhere(shape: str, constants: tuple[str, ...]) -> bool:
    """Read in the wrong way, the rest of a value would be taken for SQL."""
    return any(
        constant[0] in "nN'" and _ESCAPED_QUOTE.search(constant) and not before.rstrip().lower().endswith("escape")
        for before, constant in zip(shape.split(HOLE), constants, strict=False)
    )


def _with_intervals(shape: str, constants: tuple[str, ...]) -> str:
    """The log has no types of parameters, and in `now() - '3 days'` the server would expect a timestamp."""
    pieces = shape.split(HOLE)
    for at, constant in enumerate(constants):
        is_bare = pieces[at].rstrip().endswith(("+", "-")) and not pieces[at + 1].lstrip().startswith("::")
        if is_bare and _INTERVAL.fullmatch(constant):
            pieces[at + 1] = f"::interval{pieces[at + 1]}"
    return HOLE.join(pieces)


def _size(constants: tuple[str, ...]) -> int:
    return sum(map(len, constants)) + 60 * len(constants)


def is_unknown(constant: str) -> bool:
    return constant[0] == "$"


def shapes(sql: str) -> list[tuple[str, tuple[str, ...]]]:
    """Each statement of a text, and its constants. Comments are dropped, except hints. Raises Unusable."""
    if len(sql) > _LONGEST:
        raise Unusable(f"longer than {_LONGEST:,} characters")
    sql = sql.replace(HOLE, "")
    found: list[tuple[str, tuple[str, ...]]] = []
    pieces, constants, at = list[str](), list[str](), 0
    while token := _TOKEN.search(sql, at):
        before, kind, piece, at = sql[at : token.start()], token.lastgroup, token[0], token.end()
        pieces.append(before)
        if kind == "number" and piece[0] == "-" and not before.rstrip().endswith((*"(,=<>+*/[",)):
            pieces.append("-")  # it subtracts
            piece = piece[1:]
        elif kind == "squashed":
            piece = token["parameter"] + SQUASHED
        elif kind == "dollars" and (end := sql.find(piece, at)) >= 0:
            piece, at = quoted(sql[at:end]), end + len(piece)
        elif kind in ("dollars", "open"):
            raise Unusable("cut off within a quoted text")
        elif kind == "text" and _CONTINUED.match(sql, at):
            raise Unusable("a text is continued on another line")
        if kind == "end":
            if _WITH_BODY.match("".join(pieces)):  # what follows was only defined, and did not run
                at = len(sql)
                break
            found.append(("".join(pieces), tuple(constants)))
            pieces, constants = [], []
        elif kind == "block":
            at = _end_of_comment(sql, token.start())
            pieces.append(_VARIABLE.sub(": ", sql[token.start() : at]) if sql.startswith("+", token.end()) else " ")
        elif kind == "name":
            is_safe = not _VARIABLE.search(piece)
            pieces.append(piece if is_safe else "U&" + piece.replace("\\", "\\\\").replace(":", "\\003A"))
        elif kind == "colons":
            pieces.append(": " if piece == ":" and not sql.startswith("=", at) else piece)  # a[1:n] has no variable
        elif kind != "comment":
            pieces.append(HOLE)
            constants.append(piece)
    found.append(("".join([*pieces, sql[at:]]), tuple(constants)))
    return [(shape.strip(), constants) for shape, constants in found if shape.strip()]


def _end_of_comment(sql: str, begin: int) -> int:
    depth = 0
    for match in _NESTED.finditer(sql, begin):
        depth += 1 if match[0] == "/*" else -1
        if not depth:
            return match.end()
    raise Unusable("cut off within a comment")


def _lists_as_one(shape: str, constants: tuple[str, ...]) -> tuple[str, tuple[str, ...]]:
    """`IN (1, 2)` and `IN (1, 2, 3)` are one statement, whose constant is the list."""
    merged, taken, at = list[str](), 0, 0
    for match in _LIST.finditer(shape) if len(constants) > 1 else ():
        begin = taken + shape.count(HOLE, at, match.start())
        end = begin + match[0].count(HOLE)
        merged += [*constants[taken:begin], ", ".join(map(harmless, constants[begin:end]))]
        taken, at = end, match.end()
    return (_LIST.sub(r"\1", shape), (*merged, *constants[taken:])) if merged else (shape, constants)


def filled(shape: str, constants: list[str] | tuple[str, ...]) -> str:
    first, *rest = shape.split(HOLE)
    return first + "".join(constant + after for constant, after in zip(constants, rest, strict=True))


def quoted(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def unquoted(constant: str) -> str | None:
    """The text of a plain constant or number; None for any other."""
    if plain := _PLAIN.fullmatch(constant):
        return plain[1].replace("''", "'")
    return constant if re.fullmatch(f"-?{NUMBER}", constant) else None


def harmless(constant: str) -> str:
    """The same constant without what pgbench would take for a variable, and without control characters."""
    if not _HARMFUL.search(constant):
        return constant
    if constant[0] in "nN'":
        constant = "E" + constant.lstrip("nN").replace("\\", "\\\\")
    escape = "\\u{:04x}" if constant[0] in "eE" else "\\{:04x}"

    def escaped(match: re.Match[str]) -> str:
        return match[0] if match[0] == "\\\\" else escape.format(ord(match[0][-1]))

    return re.sub(rf"\\\\|\\?(?:{_HARMFUL.pattern})", escaped, constant)
