"""Splits the SQL in a script into statements, and replaces its variables with parameters."""

import bisect
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from typing import Final

from labkit._internal.sql_tokens import NAME_PATTERN, TOKEN, StatementNesting, find_end_of_block_comment
from labkit.errors import BadInput
from labkit.loadgen.workloads.script.expressions import ParseError
from labkit.loadgen.workloads.script.steps import Statement, Step

_LINE: Final = re.compile(r"(?:\\\r?\n|[^\n])*")
_TYPED_LITERAL_NAMES: Final = ("date", "interval", "time", "timestamp", "timestamptz")
"""Types whose literals may be written as the type's name followed by a string, as in `date '2024-01-31'`."""


class StatementBuilder(StatementNesting):
    """Collects the tokens of one statement. Leading comments are kept, because some are planner hints."""

    def __init__(self) -> None:
        super().__init__()
        self._pieces: list[str] = []
        self._length = 0
        self._source_map: list[tuple[int, int]] = []
        self._names: list[str] = []
        self._parameter_offsets: list[int] = []
        self._begin: tuple[int, int] | None = None
        self._last_kind: str | None = None
        self._last_token, self._last_end = "", -1  # the last token so far, and where it ended in the script

    @property
    def last_word(self) -> str:
        """The last token if it is a keyword or identifier, otherwise an empty string."""
        return self._last_token if self._last_kind == "word" else ""

    def colon_follows_value(self, at: int) -> bool:
        """Return whether a colon at `at` follows a value or name, as in SQL's `a[1:n]` or `json_object('a':b)`."""
        # Directly after a word or ")", a colon is SQL, as in `a[i:n]`. With a space in between, it starts a variable,
        # as in `LIMIT :n` or `DISTINCT ON (a) :x`.
        if self._last_kind == "word" or self._last_token == ")":
            return self._last_end == at
        is_number = self._last_token[:1].isdigit()
        return is_number or self._last_kind in ("quoted", "tag", "variable") or self._last_token == "]"

    @property
    def has_sql_tokens(self) -> bool:
        """Whether the statement has any token other than comments."""
        return self._begin is not None

    def add_token(self, at: int, piece: str, kind: str | None) -> None:
        """Append a token whose offset in the script is `at`."""
        if kind in ("blank", "comment") and not self._pieces:
            return
        if not self._source_map or at - self._length != self._source_map[-1][1] - self._source_map[-1][0]:
            self._source_map.append((self._length, at))
        if kind not in ("blank", "comment", "block"):
            self._begin = self._begin or (self._length, at)
            self._last_kind, self._last_token, self._last_end = kind, piece, at + len(piece)
            self.track(piece, kind)
        self._pieces.append(piece)
        self._length += len(piece)

    def add_variable(self, at: int, name: str) -> None:
        self._names.append(name)  # each occurrence is a separate parameter, with its own type
        self._parameter_offsets.append(self._length)
        self.add_token(at, f"${len(self._names)}", "variable")

    def build(self, locate: Callable[[int], tuple[int, int]]) -> Statement | None:
        """Return the statement, or None if it has only comments. `locate` maps a script offset to line and column."""
        if self._begin is None:
            return None
        first, at = self._begin
        source_map = tuple((offset, *locate(script_offset)) for offset, script_offset in self._source_map)
        sql, offsets = "".join(self._pieces).rstrip(), tuple(self._parameter_offsets)
        return Statement(
            sql,
            tuple(self._names),
            locate(at)[0],
            keyword_offset=first,
            source_map=source_map,
            parameter_offsets=offsets,
        )


class SqlParser(ABC):
    """A base parser that splits SQL into statements and collects errors. Subclasses handle commands and comments."""

    def __init__(self, text: str, variables: Collection[str]) -> None:
        self._text = text
        self._line_starts = [0, *(match.end() for match in re.finditer("\n", text))]
        self._steps: list[Step] = []
        self._known_variables = set(variables)
        self._problems: list[tuple[int, str]] = []

    def parse(self, name: str) -> tuple[Step, ...]:
        """Parse the whole text into steps. Raises BadInput with every problem, each with file, line and column."""
        at, end = 0, len(self._text)
        while at < end:
            try:
                at = self._parse_statement(at)
            except ParseError as error:
                self._problems.append((error.at, error.reason))
                at = self._find_end_of_line(error.at) + 1
        problems = self._problems + self._find_unclosed_blocks()
        if not problems and not any(isinstance(step, Statement) for step in self._steps):
            problems.append((0, "there is no SQL statement, so nothing would be sent to a server"))
        if problems:
            raise BadInput(
                ["{}:{}:{}: {}".format(name, *self._get_line_and_column(at), reason) for at, reason in sorted(problems)]
            )
        return tuple(self._steps)

    @abstractmethod
    def _parse_command(self, at: int) -> int:
        """Parse the backslash command at `at`, and return the offset at which to continue."""

    @abstractmethod
    def _record_variable_use(self, name: str, at: int) -> None:
        """Handle a `:name` in the SQL at offset `at`, and add to `_problems` if the variable is not allowed there."""

    def _inspect_token(self, token: re.Match[str], builder: StatementBuilder) -> None:  # noqa: B027
        """Inspect a comment or a `$1` token before it is added to the statement."""

    def _find_unclosed_blocks(self) -> list[tuple[int, str]]:
        """Return an error for each block that is still open at the end of the file."""
        return []

    def _is_variable_possibly_set(self, name: str) -> bool:
        return name in self._known_variables

    def _get_line_and_column(self, at: int) -> tuple[int, int]:
        line = self._get_line_number(at)
        return line, at - self._line_starts[line - 1] + 1

    def _get_line_number(self, at: int) -> int:
        return bisect.bisect_right(self._line_starts, at)

    def _find_end_of_line(self, at: int) -> int:
        match = _LINE.match(self._text, at)
        return match.end() if match else at

    def _parse_statement(self, at: int) -> int:
        """Parse one statement and any backslash command that ends it; return the offset at which to continue."""
        builder = StatementBuilder()
        while match := TOKEN.match(self._text, at):
            kind, piece, begin = match.lastgroup, match[0], match.start()
            at = match.end()
            if kind == "variable":
                self._parse_colon(match, builder)
                continue
            if kind in ("comment", "parameter"):
                self._inspect_token(match, builder)
            elif kind == "block":
                if (comment_end := find_end_of_block_comment(self._text, begin)) is None:
                    raise ParseError(begin, "the comment that begins with /* is not closed")
                at = comment_end
                piece = self._text[begin:at]
            elif kind == "command":
                self._finish_statement(builder, begin)
                return self._parse_command(begin)
            elif kind == "end" and builder.can_end_at_semicolon:
                break
            elif kind == "psql" and not builder.colon_follows_value(begin):
                raise ParseError(begin, "quoted variables are psql syntax and are not supported; write :name")
            elif piece in ("'", '"'):
                raise ParseError(begin, f"the quotation mark {piece} is not closed")
            elif kind in ("quoted", "tag") and (
                problem := _check_quoted_variables(piece, builder.last_word, self._known_variables)
            ):
                self._problems.append((begin + problem[0], problem[1]))
            builder.add_token(begin, piece, kind)
        return self._finish_statement(builder, at)

    def _parse_colon(self, token: re.Match[str], builder: StatementBuilder) -> None:
        """Parse `:name` as a variable, unless the name is unknown and SQL allows a colon here, as in `a[1:n]`."""
        name, at = token["variable"], token.start()
        follows_value = builder.colon_follows_value(at)
        is_slice_bound = builder.in_brackets and (
            self._text.startswith("(", token.end()) or not self._is_variable_possibly_set(name)
        )
        if name not in self._known_variables and (follows_value or is_slice_bound):
            builder.add_token(at, ":", "other")
            builder.add_token(at + 1, name, "word")
            return
        if not follows_value:
            self._record_variable_use(name, at)
        elif builder.last_word and not builder.in_brackets:
            reason = f"{builder.last_word}:{name}: a variable cannot be part of an identifier; use \\if to choose one"
            self._problems.append((at, reason))
        else:
            reason = f"the variable :{name} consumes the colon; write `: :{name}`, or `: {name}` for a column"
            self._problems.append((at, reason))
        builder.add_variable(at, name)

    def _finish_statement(self, builder: StatementBuilder, at: int) -> int:
        """Finish the statement that ends at `at`, and return the offset at which to continue."""
        if statement := builder.build(self._get_line_and_column):
            self._steps.append(statement)
        return at


def _check_quoted_variables(quoted: str, word: str, variables: Collection[str]) -> tuple[int, str] | None:
    """Return (offset, error message) if a quoted string contains a known `:variable`, otherwise None.

    Variables are not substituted inside quotation marks, so this is probably a mistake. `word` is the token before the
    string, such as `date` in `date ':day'`.
    """
    matches = [match for match in re.finditer(rf"(?<!:):({NAME_PATTERN})", quoted) if match[1] in variables]
    if not matches:
        return None
    problem = f"{matches[0][0]} within quotation marks is plain text"
    if quoted[0] in '"$':
        reason = "a variable can replace only a whole value, not part of an identifier or of code"
        return matches[0].start(), f"{problem}: {reason}"
    content_start = quoted.index("'") + 1
    pieces, end = list[str](), content_start
    for match in [*matches, None]:
        if text := quoted[end : match.start() if match else -1]:
            pieces.append(f"{quoted[:content_start]}{text}'")
        if match:
            pieces.append(match[0])
            end = match.end()
    suggestion = " || ".join(pieces)
    suggestion = f"({suggestion})" if len(pieces) > 1 else suggestion
    if word.lower() in _TYPED_LITERAL_NAMES:
        suggestion, quoted = f"{suggestion}::{word}", f"{word} {quoted}"
    return matches[0].start(), f"{problem}; write {suggestion} instead of {quoted}"
