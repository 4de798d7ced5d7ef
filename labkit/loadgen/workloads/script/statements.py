"""The SQL of a script: its tokens, and the statements that they make up, which end as in postgres' psqlscan.l."""

from __future__ import annotations

import bisect
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from typing import Final

from labkit.errors import BadInput
from labkit.loadgen.workloads.script.commands import Statement, Step
from labkit.loadgen.workloads.script.expressions import Wrong
from labkit.results.checkers.expectations import NAME, WORD

TOKEN: Final = re.compile(
    rf"""(?P<comment>--[^\n]*)
      | (?P<block>/\*)
      | (?P<quoted>[eE]'(?:[^'\\]|\\.|'')*'|'(?:[^']|'')*'|"(?:[^"]|"")*"|\$(?P<tag>(?:{NAME})?)\$.*?\$(?P=tag)\$)
      | (?P<colons>::+)
      | :(?P<variable>{NAME})
      | (?P<psql>:(?=['"{{]))
      | (?P<parameter>\$[0-9]+)
      | (?P<end>;)
      | (?P<command>\\)
      | (?P<word>{NAME}(?:{WORD}|\$)*)
      | (?P<blank>\s+)
      | (?P<other>{WORD}|.)""",
    re.VERBOSE | re.DOTALL,
)
_LINE: Final = re.compile(r"(?:\\\r?\n|[^\n])*")
_ROUTINE: Final = re.compile(r"create (?:or replace )?(?:function|procedure)\b")
_TYPES: Final = ("date", "interval", "time", "timestamp", "timestamptz")
"""Types whose constants may be written as the type's name followed by a string."""


class Draft:
    """A statement while it is read. Comments before its first word are a part of it: some are hints."""

    def __init__(self) -> None:
        self._pieces: list[str] = []
        self._length = 0
        self._moves: list[tuple[int, int]] = []
        self._names: list[str] = []
        self._marks: list[int] = []
        self._head: list[str] = []
        self._parentheses = self._blocks = self._brackets = 0
        self._begin: tuple[int, int] | None = None
        self._kind: str | None = None
        self._last, self._ends = "", -1  # the last token so far, and where it ended in the script

    @property
    def word(self) -> str:
        """The word that it ends with so far, if it does."""
        return self._last if self._kind == "word" else ""

    @property
    def in_brackets(self) -> bool:
        return self._brackets > 0

    def follows_value(self, at: int) -> bool:
        """Whether a colon there comes after a value or a name, as SQL's own do: `a[1:n]`, `json_object('a':b)`."""
        if self._kind == "word" or self._last == ")":  # else it may be a keyword, or DISTINCT ON (…)
            return self._ends == at
        return self._kind in ("quoted", "tag", "variable") or self._last == "]" or self._last[:1].isdigit()

    @property
    def has_begun(self) -> bool:
        """Whether there is more than comments."""
        return self._begin is not None

    @property
    def may_end(self) -> bool:
        """Whether a semicolon here is its end: it is not within parentheses, nor in the body of an SQL function."""
        return not self._parentheses and not self._blocks

    def add(self, at: int, piece: str, kind: str | None) -> None:
        """Add a token that is at `at` in the script."""
        if kind in ("blank", "comment") and not self._pieces:
            return
        if not self._moves or at - self._length != self._moves[-1][1] - self._moves[-1][0]:
            self._moves.append((self._length, at))
        if kind not in ("blank", "comment", "block"):
            self._begin = self._begin or (self._length, at)
            self._kind, self._last, self._ends = kind, piece, at + len(piece)
            self._count(piece, kind)
        self._pieces.append(piece)
        self._length += len(piece)

    def add_variable(self, at: int, name: str) -> None:
        self._names.append(name)  # each place has a type of its own
        self._marks.append(self._length)
        self.add(at, f"${len(self._names)}", "variable")

    def statement(self, place: Callable[[int], tuple[int, int]]) -> Statement | None:
        """None if there are only comments. `place`: line and column of an offset in the script."""
        if self._begin is None:
            return None
        first, at = self._begin
        places = tuple((offset, *place(there)) for offset, there in self._moves)
        sql, marks = "".join(self._pieces).rstrip(), tuple(self._marks)
        return Statement(sql, tuple(self._names), place(at)[0], first=first, places=places, marks=marks)

    def _count(self, piece: str, kind: str | None) -> None:
        if kind != "word":
            self._parentheses = max(0, self._parentheses + (piece == "(") - (piece == ")"))
            self._brackets = max(0, self._brackets + (piece == "[") - (piece == "]"))
            return
        word = piece.lower()
        if len(self._head) < 4:
            self._head.append(word)
        if self._parentheses or not _ROUTINE.match(" ".join(self._head)):
            return
        if word == "begin" or (word == "case" and self._blocks):
            self._blocks += 1
        elif word == "end" and self._blocks:
            self._blocks -= 1


class SqlReader(ABC):
    """Reads statements, and notes every problem. What a backslash or a comment means is up to the kind of file."""

    def __init__(self, text: str, known: Collection[str]) -> None:
        self._text = text
        self._lines = [0, *(match.end() for match in re.finditer("\n", text))]
        self._steps: list[Step] = []
        self._known = set(known)
        self._problems: list[tuple[int, str]] = []

    def read(self, name: str) -> tuple[Step, ...]:
        """Raises BadInput with every problem, each with file, line and column."""
        at, end = 0, len(self._text)
        while at < end:
            try:
                at = self._statement(at)
            except Wrong as wrong:
                self._problems.append((wrong.at, wrong.why))
                at = self._end_of_line(wrong.at) + 1
        problems = self._problems + self._left_open()
        if not problems and not any(isinstance(step, Statement) for step in self._steps):
            problems.append((0, "there is no SQL statement, so nothing would be asked of a server"))
        if problems:
            raise BadInput(["{}:{}:{}: {}".format(name, *self._place(at), why) for at, why in sorted(problems)])
        return tuple(self._steps)

    @abstractmethod
    def _command(self, at: int) -> int:
        """Read what begins with a backslash; gives where to go on."""

    @abstractmethod
    def _use(self, name: str, at: int) -> None:
        """Note a variable."""

    def _look_at(self, token: re.Match[str], draft: Draft) -> None:  # noqa: B027
        """A comment or a $1 is about to be added."""

    def _left_open(self) -> list[tuple[int, str]]:
        """The problems that only the end of the file shows."""
        return []

    def _may_be_set(self, name: str) -> bool:
        return name in self._known

    def _place(self, at: int) -> tuple[int, int]:
        """Line and column, from 1."""
        line = self._line(at)
        return line, at - self._lines[line - 1] + 1

    def _line(self, at: int) -> int:
        return bisect.bisect_right(self._lines, at)

    def _end_of_line(self, at: int) -> int:
        match = _LINE.match(self._text, at)
        return match.end() if match else at

    def _statement(self, at: int) -> int:
        """Read from `at` to the end of a statement, or of the command that ends it; gives where to go on."""
        draft = Draft()
        while match := TOKEN.match(self._text, at):
            kind, piece, begin = match.lastgroup, match[0], match.start()
            at = match.end()
            if kind == "variable":
                self._colon(match, draft)
                continue
            if kind in ("comment", "parameter"):
                self._look_at(match, draft)
            elif kind == "block":
                at = self._end_of_block(begin)
                piece = self._text[begin:at]
            elif kind == "command":
                self._end(draft, begin)
                return self._command(begin)
            elif kind == "end" and draft.may_end:
                break
            elif kind == "psql" and not draft.follows_value(begin):
                raise Wrong(begin, "variables in quotation marks are psql's; a script's variable is written as :name")
            elif piece in ("'", '"'):
                raise Wrong(begin, f"the quotation mark {piece} is not closed")
            elif kind in ("quoted", "tag") and (wrong := _misplaced(piece, draft.word, self._known)):
                self._problems.append((begin + wrong[0], wrong[1]))
            draft.add(begin, piece, kind)
        return self._end(draft, at)

    def _colon(self, token: re.Match[str], draft: Draft) -> None:
        """A colon and a name: a variable, unless there is no such variable and SQL has a use for the colon."""
        name, at = token["variable"], token.start()
        follows = draft.follows_value(at)
        is_bound = draft.in_brackets and (self._text.startswith("(", token.end()) or not self._may_be_set(name))
        if name not in self._known and (follows or is_bound):
            draft.add(at, ":", "other")
            draft.add(at + 1, name, "word")
            return
        if not follows:
            self._use(name, at)
        elif draft.word and not draft.in_brackets:
            why = f"{draft.word}:{name} is not a name: a variable stands for a whole value; choose a name with \\if"
            self._problems.append((at, why))
        else:
            why = f"the variable :{name} takes the colon with it; write `: :{name}`, or `: {name}` for a column"
            self._problems.append((at, why))
        draft.add_variable(at, name)

    def _end(self, draft: Draft, at: int) -> int:
        """The statement has ended at `at`; gives where to go on."""
        if statement := draft.statement(self._place):
            self._steps.append(statement)
        return at

    def _end_of_block(self, begin: int) -> int:
        """Comments of this kind may hold others."""
        depth = 0
        for match in re.compile(r"/\*|\*/").finditer(self._text, begin):
            depth += 1 if match[0] == "/*" else -1
            if not depth:
                return match.end()
        raise Wrong(begin, "the comment that begins with /* is not closed")


def _misplaced(quoted: str, word: str, known: Collection[str]) -> tuple[int, str] | None:
    """What is wrong with a text that has variables within its quotation marks, and where in it; None if it has none.

    `word` comes before the text.
    """
    found = [match for match in re.finditer(rf"(?<!:):({NAME})", quoted) if match[1] in known]
    if not found:
        return None
    said = f"{found[0][0]} within quotation marks is plain text"
    if quoted[0] in '"$':
        return found[0].start(), f"{said}: a variable stands for a whole value, not for a part of a name or of code"
    mark = quoted.index("'") + 1
    pieces, end = list[str](), mark
    for match in [*found, None]:
        if text := quoted[end : match.start() if match else -1]:
            pieces.append(f"{quoted[:mark]}{text}'")
        if match:
            pieces.append(match[0])
            end = match.end()
    instead = " || ".join(pieces)
    instead = f"({instead})" if len(pieces) > 1 else instead
    if word.lower() in _TYPES:
        instead, quoted = f"{instead}::{word}", f"{word} {quoted}"
    return found[0].start(), f"{said}; write {instead} instead of {quoted}"
