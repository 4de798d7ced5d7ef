"""The tokens of SQL text and the end of a statement, by the rules of PostgreSQL's psqlscan.l."""

import re
from typing import Final

# _LETTER matches a letter, `_` or any non-ASCII character, and WORD_PATTERN also matches digits. The character
# classes are negated because the equivalent positive range takes 20 ms to compile.
_LETTER, WORD_PATTERN = r"[^\x00-@\[-^`{-\x7f]", r"[^\x00-/:-@\[-^`{-\x7f]+"
NAME_PATTERN = rf"{_LETTER}(?:{WORD_PATTERN})?"
"""The pattern for the name of a column or script variable."""
TOKEN: Final = re.compile(
    rf"""(?P<comment>--[^\n]*)
      | (?P<block>/\*)
      | (?P<quoted>[eE]'(?:[^'\\]|\\.|'')*'|'(?:[^']|'')*'|"(?:[^"]|"")*"
          | \$(?P<tag>(?:{NAME_PATTERN})?)\$.*?\$(?P=tag)\$)
      | (?P<colons>::+)
      | :(?P<variable>{NAME_PATTERN})
      | (?P<psql>:(?=['"{{]))
      | (?P<parameter>\$[0-9]+)
      | (?P<end>;)
      | (?P<command>\\)
      | (?P<word>{NAME_PATTERN}(?:{WORD_PATTERN}|\$)*)
      | (?P<blank>\s+)
      | (?P<other>{WORD_PATTERN}|.)""",
    re.VERBOSE | re.DOTALL,
)
_COMMENT_DELIMITER: Final = re.compile(r"/\*|\*/")
_ROUTINE: Final = re.compile(r"create (?:or replace )?(?:function|procedure)\b")


class StatementNesting:
    """Tracks the open parentheses, brackets and SQL function bodies of one statement."""

    def __init__(self) -> None:
        self._first_words: list[str] = []
        self._parentheses = self._blocks = self._brackets = 0

    @property
    def in_brackets(self) -> bool:
        return self._brackets > 0

    @property
    def can_end_at_semicolon(self) -> bool:
        """Whether a semicolon would end the statement, that is, outside parentheses and SQL function bodies."""
        return not self._parentheses and not self._blocks

    def track(self, piece: str, kind: str | None) -> None:
        """Account for the next token; `kind` is the name of its group in `TOKEN`."""
        if kind != "word":
            self._parentheses = max(0, self._parentheses + (piece == "(") - (piece == ")"))
            self._brackets = max(0, self._brackets + (piece == "[") - (piece == "]"))
            return
        word = piece.lower()
        if len(self._first_words) < 4:
            self._first_words.append(word)
        if self._parentheses or not _ROUTINE.match(" ".join(self._first_words)):
            return
        if word == "begin" or (word == "case" and self._blocks):
            self._blocks += 1
        elif word == "end" and self._blocks:
            self._blocks -= 1


def find_end_of_block_comment(text: str, begin: int) -> int | None:
    """Return the offset after the block comment at `begin`; None if it is not closed. Block comments can be nested."""
    depth = 0
    for match in _COMMENT_DELIMITER.finditer(text, begin):
        depth += 1 if match[0] == "/*" else -1
        if not depth:
            return match.end()
    return None
