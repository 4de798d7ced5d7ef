"""Finds SQL that is meant for a later call of `Node.sql`, which it cannot affect: every call is a new session.

The patterns match `Statement.tokens`. A transaction that stays open is found before anything runs, because the server
would have committed the earlier transactions of the same text.
"""

import itertools
import re
from typing import NamedTuple

from labkit._internal.remedies import Remedy, make_text_remedy
from labkit.clusters.queries.query_text import Statement
from labkit.clusters.queries.temporary_tables import find_lost_temporary_table

# BEGIN, START TRANSACTION READ ONLY
_BEGINS_TRANSACTION = re.compile(r"(?:begin|start transaction)\b")
# COMMIT, ROLLBACK WORK AND NO CHAIN; not COMMIT AND CHAIN, ROLLBACK TO or COMMIT PREPARED
_ENDS_TRANSACTION = re.compile(r"(?:commit|end|rollback|abort)(?: work| transaction)?(?: and no chain)?$")
# The same, and also COMMIT AND CHAIN
_ENDS_OR_CHAINS_TRANSACTION = re.compile(
    r"(?P<verb>commit|end|rollback|abort)(?: work| transaction)?(?: and no chain|(?P<chain> and chain))?$"
)
# ROLLBACK, ABORT or ROLLBACK TO a savepoint
_ROLLS_BACK = re.compile(r"(?:rollback|abort)\b(?! prepared)")
# PREPARE TRANSACTION 'transfer'
_PREPARES_TRANSACTION = re.compile(r"prepare transaction (?!as\b|\()")
_CHANGES_SESSION = re.compile(
    "|".join(
        [
            r"(?:set|reset|discard|prepare|deallocate|declare|listen|unlisten|load)\b",
            # CREATE TEMP TABLE notes (…), which would hide the table public.notes from later statements
            r"create (?:or replace )?(?:global |local )?temp(?:orary)?\b",
            r"create table (?:if not exists )?pg_temp \. ",
            r"select [^']*\binto (?:global |local )?temp(?:orary)?\b",
            # SELECT set_config('search_path', lower('Scratch'), false) AS path
            r"select (?:pg_catalog \. )?(?:set_config|pg_advisory_lock(?:_shared)?) \((?:[^()]|\([^()]*\))*\)"
            r"(?: as)?(?: \S+)?$",
        ]
    )
)
# The setting in SET SESSION app.tenant = 7, or its first word in SET TIME ZONE 'UTC'
_SETTING = re.compile(r"set (?:session |local )?(\S+(?: \. \S+)?)")
# SELECT set_config('search_path', lower('Scratch'), false) AS path
_SET_CONFIG = re.compile(
    r"select (?:pg_catalog \. )?set_config \( '([^']+)' ,(?:[^()]|\([^()]*\))*, false \)(?: as)?(?: \S+)?$"
)
# SHOW work_mem, or SELECT current_setting('work_mem') AS memory, current_setting('jit')::bool
_CURRENT_SETTING = r"(?:pg_catalog \. )?current_setting \( [^()]* \)(?: :: \w+)?(?: as)?(?: [^ ,]+)?"
_SHOWS_SETTING = re.compile(rf"show\b|select {_CURRENT_SETTING}(?: , {_CURRENT_SETTING})*$")
_SETTING_BY_KEYWORD = {"time": "timezone", "schema": "search_path", "names": "client_encoding", "xml": "xmloption"}
_SESSION_ONLY_SETTING = re.compile(
    r"role|session|(?:session_)?authorization|characteristics|constraints|seed"
    r"|transaction(?:_isolation|_read_only|_deferrable)?"
)
_DUMP_HEADER = re.compile(r"^-- PostgreSQL database (?:cluster )?dump\b", re.MULTILINE)


class SessionNeed(NamedTuple):
    """Why some SQL is refused. `remedies` are the alternatives to keeping a session open."""

    reason: str
    remedies: tuple[Remedy, ...] = ()


def find_need_for_session(text: str, statements: list[Statement]) -> SessionNeed | None:
    """Describe why the `statements` of `text` need a session that outlasts the call; None if they do not."""
    if opening := _find_open_transaction(statements):
        return SessionNeed(f"the transaction that begins in line {opening.line} has no COMMIT or ROLLBACK")
    if table := find_lost_temporary_table(_omit_rolled_back(statements)):
        return _describe_lost_table(table)
    if not statements or _DUMP_HEADER.search(text):  # the dump of an empty database has only SET statements
        return None
    if all(_ROLLS_BACK.match(statement.tokens) for statement in statements):
        return SessionNeed("ROLLBACK has nothing to undo, because the earlier calls are committed")
    if unused := _find_unused_set(statements):
        reason = f"the setting in line {unused.line} would end with this call, before any statement uses it"
        return SessionNeed(reason, _suggest_configure(unused))
    if all(map(_affects_only_session, statements)):
        return SessionNeed("this SQL would affect only its own session")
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


def _omit_rolled_back(statements: list[Statement]) -> list[Statement]:
    """Return the statements without the transaction blocks that end with ROLLBACK."""
    kept: list[Statement] = []
    block_start = None
    for statement in statements:
        if _BEGINS_TRANSACTION.match(statement.tokens) and block_start is None:
            block_start = len(kept)
        kept.append(statement)
        if block_start is not None and (ending := _ENDS_OR_CHAINS_TRANSACTION.match(statement.tokens)):
            if ending["verb"] in ("rollback", "abort"):
                del kept[block_start:]
            block_start = len(kept) if ending["chain"] else None
    return kept


def _find_unused_set(statements: list[Statement]) -> Statement | None:
    """Return the last SET if nothing uses its value, unless it restores what an earlier SET has changed."""
    ending = list(itertools.takewhile(_sets_or_shows_setting, reversed(statements)))
    last_set = next(filter(_find_setting, ending), None)
    used_settings = map(_find_setting, statements[: len(statements) - len(ending)])
    return last_set if last_set and _find_setting(last_set) not in used_settings else None


def _sets_or_shows_setting(statement: Statement) -> bool:
    return bool(_find_setting(statement) or _SHOWS_SETTING.match(statement.tokens))


def _find_setting(statement: Statement) -> str | None:
    match = _SETTING.match(statement.tokens) or _SET_CONFIG.match(statement.tokens)
    return match[1].replace(" ", "") if match else None


def _suggest_configure(statement: Statement) -> tuple[Remedy, ...]:
    """Return the remedy for a SET of a setting that ALTER SYSTEM can change too."""
    setting = _find_setting(statement) or ""
    setting = _SETTING_BY_KEYWORD.get(setting, setting)
    if not setting.replace(".", "").isidentifier() or _SESSION_ONLY_SETTING.fullmatch(setting):
        return ()
    return (make_text_remedy(f"change the setting for all sessions with `node.configure({{{setting!r}: …}})`"),)


def _describe_lost_table(table: str) -> SessionNeed:
    return SessionNeed(
        f"this SQL deletes rows, and never copies the rows of the temporary table {table}, which ends with the call",
        (
            make_text_remedy("create that table without TEMP"),
            make_text_remedy(f"end with `DROP TABLE {table}` if you do not need its rows"),
        ),
    )
