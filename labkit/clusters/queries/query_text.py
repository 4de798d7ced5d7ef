"""Decides how the SQL text of `Node.sql` is sent: as one transaction, statement by statement, or not at all."""

import re
from collections.abc import Callable
from dataclasses import dataclass

from labkit._internal.sql_tokens import TOKEN, StatementNesting, find_end_of_block_comment

_IS_OFF = r"= (?:false|off|0|'false'|'off')"
_NOT_IN_TRANSACTION = re.compile(
    "|".join(
        [
            r"(?:alter system|vacuum|discard all|(?:commit|rollback) prepared|drop subscription|wait for)\b",
            r"(?:create|drop) (?:database|tablespace)\b",
            r"alter database \S+ (?:set |with )?tablespace\b",
            r"(?:create (?:unique )?|drop )index concurrently\b",
            r"reindex (?:\( [^)]* \) )?(?:schema|database|system|\w+ concurrently)\b",
            r"reindex \( [^)]*\bconcurrently\b",
            r"(?:cluster|repack)(?: verbose| \( [^)]* \))?$",
            r"alter table .* detach partition .* concurrently$",
            rf"create subscription (?!.*\b(?:create_slot|connect) {_IS_OFF})",
            rf"alter subscription \S+ (?:refresh|set|add|drop) publication\b(?!.*\brefresh {_IS_OFF})",
            r"alter subscription \S+ set \( .*\b(?:failover|two_phase)\b",
        ]
    ),
    re.DOTALL,
)
"""The statements that PostgreSQL rejects in a transaction block (its calls of PreventInTransactionBlock).

They are recognized in advance. Running the text again after the server's error would repeat the effects that a rollback
does not undo, such as creating a replication slot.
"""
_CREATES_LOGICAL_SLOT = re.compile(r"select .*\bpg_create_logical_replication_slot \(", re.DOTALL)
_DOLLAR_QUOTED = re.compile(r"(\$\w*\$)(.*)\1", re.DOTALL)
_DO_BODY = re.compile(rf"do\s+(?:language\s+\w+\s+)?{_DOLLAR_QUOTED.pattern}", re.DOTALL | re.IGNORECASE)
_ENDS_TRANSACTION = re.compile(r"(?:^| )(?:commit|rollback)(?: and(?: no)? chain)?$")
_RESTRICT = re.compile(r"\\(?:un)?restrict\s+\w+\s*")
_CLIENT_COPY = re.compile(r"copy .*\b(from stdin|to stdout)\b", re.DOTALL)


@dataclass(frozen=True)
class Statement:
    """One statement of an SQL text.

    Attributes:
        text: the statement as it was written.
        line: the line of the whole text on which the statement begins.
        tokens: the statement in lower case, without comments, and with one space between its tokens.
        offset: the position in the whole text at which the statement begins.
        pieces: the tokens as they were written. Unlike `tokens`, they include the quoted names.
    """

    text: str
    line: int
    tokens: str
    offset: int
    pieces: tuple[str, ...]


def split_statements(text: str) -> list[Statement]:
    """Split `text` as psql does. A backslash command counts as a statement that ends with its line.

    After an unclosed quotation or comment, the rest of the text is part of that statement. The server rejects it.
    """
    statements: list[Statement] = []
    at, line, counted_to = 0, 1, 0
    while at < len(text):
        begin, at, pieces = _scan_statement(text, at)
        if pieces:
            line, counted_to = line + text.count("\n", counted_to, begin), begin
            # The patterns above take a quoted name for one token, and must not find keywords in it.
            tokens = " ".join('""' if piece.startswith('"') else piece for piece in pieces).lower()
            statements.append(Statement(text[begin:at], line, tokens, begin, tuple(pieces)))
    return statements


def split_do_block(statement: Statement) -> list[Statement]:
    """Split the body of a DO statement at its semicolons; empty for any other statement."""
    block = _DO_BODY.match(statement.text)
    return split_statements(block[2]) if block else []


def split_dollar_quoted_bodies(statement: Statement) -> list[Statement]:
    """Split the dollar-quoted strings of a statement, such as the body in CREATE FUNCTION, at their semicolons."""
    bodies = filter(None, map(_DOLLAR_QUOTED.fullmatch, statement.pieces))
    return [inner for body in bodies for inner in split_statements(body[2])]


def remove_restrict_commands(text: str) -> str:
    """Remove the psql commands that pg_dump puts around its output, and keep the line numbers.

    They only disable psql's other commands, none of which `Node.sql` runs.
    """
    if _RESTRICT.search(text):
        for statement in reversed(split_statements(text)):
            if _RESTRICT.fullmatch(statement.text):
                text = text[: statement.offset] + text[statement.offset + len(statement.text) :]
    return text


def _scan_statement(text: str, at: int) -> tuple[int, int, list[str]]:
    """Return the offsets at which the next statement begins and ends, and its tokens."""
    nesting, tokens, begin = StatementNesting(), list[str](), at
    while match := TOKEN.match(text, at):
        kind, piece, at = match.lastgroup, match[0], match.end()
        if kind in ("blank", "comment"):
            continue
        if kind == "block" and (comment_end := find_end_of_block_comment(text, match.start())):
            at = comment_end
            continue
        if not tokens:
            begin = match.start()
        if kind == "command" and tokens:
            return begin, match.start(), tokens
        if kind == "command":
            line_end = text.find("\n", at)
            at = line_end if line_end >= 0 else len(text)
            return begin, at, text[begin:at].split()
        if kind == "end" and nesting.can_end_at_semicolon:
            break
        if kind == "block" or piece in ("'", '"', "$"):
            return begin, len(text), [*tokens, piece]
        nesting.track(piece, kind)
        tokens.append(piece)
    return begin, at, tokens


def needs_separate_transactions(statements: list[Statement]) -> bool:
    """Return whether PostgreSQL would refuse to run `statements` as one transaction."""
    if len(statements) < 2:
        return False
    # A logical slot cannot be created in a transaction that has already written.
    return any(map(_cannot_run_in_transaction, statements)) or any(
        _CREATES_LOGICAL_SLOT.match(statement.tokens) for statement in statements[1:]
    )


def _cannot_run_in_transaction(statement: Statement) -> bool:
    if body := split_do_block(statement):
        return any(_ENDS_TRANSACTION.search(inner.tokens) for inner in body)
    return _NOT_IN_TRANSACTION.match(statement.tokens) is not None


def find_unsupported_statements(statements: list[Statement], describe_psql: Callable[[], str]) -> list[str]:
    """Describe each statement that only psql or an open connection can run, and name the alternative."""
    problems = []
    for statement in statements:
        if statement.text.startswith("\\"):
            problem = f"{statement.text.split()[0]} is a command of psql, not SQL"
            problems.append(f"line {statement.line}: {problem}; remove it, or run `{describe_psql()}` in a shell")
        elif re.match(r"\w+ = (?:\* )?[#>] ", statement.tokens):
            problems.append(f"line {statement.line}: {statement.text.split()[0]} is psql's prompt; remove it")
        elif copy := _CLIENT_COPY.match(statement.tokens):
            problem = f"COPY … {copy[1].upper()} exchanges data with the client"
            problems.append(f"line {statement.line}: {problem}; use `node.connect().cursor().copy(…)`")
            if copy[1] == "from stdin":
                break  # the lines that follow are data
    return problems
