"""Finds SQL that is meant for a later call of `Node.sql`, which it cannot affect: every call is a new session.

The patterns match `Statement.tokens`. A transaction that stays open is found before anything runs, because the server
would have committed the earlier transactions of the same text.
"""

import re

from labkit.clusters.queries.query_text import Statement

# BEGIN, START TRANSACTION READ ONLY
_BEGINS_TRANSACTION = re.compile(r"(?:begin|start transaction)\b")
# COMMIT, ROLLBACK WORK AND NO CHAIN; not COMMIT AND CHAIN, ROLLBACK TO or COMMIT PREPARED
_ENDS_TRANSACTION = re.compile(r"(?:commit|end|rollback|abort)(?: work| transaction)?(?: and no chain)?$")
# PREPARE TRANSACTION 'transfer'
_PREPARES_TRANSACTION = re.compile(r"prepare transaction (?!as\b|\()")
_CHANGES_SESSION = re.compile(
    "|".join(
        [
            r"(?:set|reset|discard|prepare|deallocate|declare|listen|unlisten|load)\b",
            # CREATE TEMP TABLE notes (…), which would hide the table public.notes from later statements
            r"create (?:or replace )?(?:global |local )?temp(?:orary)?\b",
            r"select [^']*\binto (?:global |local )?temp(?:orary)?\b",
            # SELECT set_config('search_path', lower('Scratch'), false) AS path
            r"select (?:pg_catalog \. )?(?:set_config|pg_advisory_lock(?:_shared)?) \((?:[^()]|\([^()]*\))*\)"
            r"(?: as)?(?: \S+)?$",
        ]
    )
)
# The first word of the setting in SET SESSION search_path = scratch, or in SET ROLE reader
_SETTING = re.compile(r"set (?:session |local )?(\S+)")
_DUMP_HEADER = re.compile(r"^-- PostgreSQL database (?:cluster )?dump\b", re.MULTILINE)


def find_need_for_session(text: str, statements: list[Statement]) -> str | None:
    """Describe why the `statements` of `text` need a session that outlasts the call; None if they do not."""
    if opening := _find_open_transaction(statements):
        return f"the transaction that begins in line {opening.line} has no COMMIT or ROLLBACK"
    if not statements or _DUMP_HEADER.search(text):  # the dump of an empty database has only SET statements
        return None
    if all(map(_affects_only_session, statements)):
        return "this SQL would affect only its own session"
    if _ends_with_new_setting(statements):
        return f"no statement follows the SET in line {statements[-1].line}"
    return None


def _find_open_transaction(statements: list[Statement]) -> Statement | None:
    """Return the statement that begins a transaction block which no later statement ends."""
    opening = None
    for statement in statements:
        if _BEGINS_TRANSACTION.match(statement.tokens):
            opening = opening or statement
        elif _ENDS_TRANSACTION.match(statement.tokens) or _PREPARES_TRANSACTION.match(statement.tokens):
            opening = None
    return opening


def _affects_only_session(statement: Statement) -> bool:
    if _PREPARES_TRANSACTION.match(statement.tokens):
        return False
    return any(
        pattern.match(statement.tokens) for pattern in (_BEGINS_TRANSACTION, _ENDS_TRANSACTION, _CHANGES_SESSION)
    )


def _ends_with_new_setting(statements: list[Statement]) -> bool:
    """Return whether the last statement is a SET, other than one that restores what an earlier SET has changed."""
    *earlier, last = map(_find_setting, statements)
    return last is not None and last not in earlier


def _find_setting(statement: Statement) -> str | None:
    match = _SETTING.match(statement.tokens)
    return match[1] if match else None
