"""Finds SQL that deletes rows, and keeps others in a temporary table that would end with the session.

The text decides, before anything runs, because the server may commit a part of it. The bodies of DO statements are
read too. A function or procedure that the text defines counts as saving the tables that it reads. Other functions,
triggers and dynamic SQL are not read.
"""

import re
from dataclasses import dataclass, field

from labkit.clusters.queries.query_text import Statement, split_do_block, split_dollar_quoted_bodies

# The patterns match the result of `_join_tokens`, anywhere, to find a command in a WITH clause or after BEGIN or THEN.
_NAME = r"[^ (),]+(?: \. [^ ]+)*"  # people, or pg_temp . "Kept"
_TEMP = r"(?:global |local )?temp(?:orary)? "
# CREATE TEMP TABLE IF NOT EXISTS kept, or CREATE OR REPLACE VIEW recent
_CREATE = re.compile(
    rf" create (?:or replace )?(?P<temp>{_TEMP})?(?:unlogged )?(?:(?P<view>view)|table|materialized view) "
    rf"(?:if not exists )?(?P<name>{_NAME}) "
)
# SELECT * INTO TEMP TABLE kept FROM people. In SELECT * INTO temp FROM people, the table's name is temp.
_SELECT_INTO = re.compile(
    rf"(?<! insert)(?<! merge) into (?P<temp>{_TEMP}(?!from ))?(?:unlogged )?(?:table )?(?P<name>{_NAME}) "
)
# … AS SELECT, but not the AS of a generated column, or … WITH NO DATA
_HAS_ROWS = re.compile(r"(?<! always)(?<! default) as (?!.* with no data $)")
_ENDS_AT_COMMIT = re.compile(r" on commit (?:drop|delete rows) ")
_INSERTS = (
    re.compile(rf" (?:insert|merge) into (?:only )?({_NAME}) "),
    re.compile(rf"^ copy ({_NAME}) (?:\( [^()]* \) )?from "),
)
_UPDATE = re.compile(rf" update (?:only )?({_NAME})(?: as)?(?: [^ ]+)? set ")
_DELETES = (
    re.compile(rf" delete from (?:only )?({_NAME}) "),
    re.compile(rf" merge into (?:only )?({_NAME}) .* then delete "),
)
# COPY kept TO 'file', or a loop or an assignment of PL/pgSQL, whose values may be written anywhere
_EXPORTS = re.compile(r"^ copy .* to (?:program )?'' | for .* loop | : = ")
# FROM kept, or FROM (kept JOIN people ON …)
_SOURCE = re.compile(rf" (?:from|join|using|table|copy|only|,)(?=(?: \()* ({_NAME}) )")
_DEFINES_ROUTINE = re.compile(r"create (?:or replace )?(?:function|procedure) ")
# TRUNCATE TABLE people, ONLY pets, or DROP TABLE IF EXISTS people, pets
_REMOVES_ALL_ROWS = re.compile(
    r"(?:^| begin| then| else| loop) (?:truncate(?: table)?|(?P<drop>drop table)(?P<if_exists> if exists)?) "
    rf"(?P<names>(?:only )?{_NAME}(?: , (?:only )?{_NAME})*) "
)
_DROPS_UNNAMED_TABLES = re.compile(r"^ drop (?:schema .* cascade|owned) ")
_RENAME = re.compile(rf"^ alter table (?:if exists )?({_NAME}) rename to ({_NAME}) ")
_DISCARD = re.compile(r"^ discard (?:all|temp|temporary) ")
# These statements contain commands, but do not run them.
_RUNS_NOTHING = re.compile(r"^ (?:create (?:or replace )?(?:function|procedure|rule) |explain (?!.*analy[sz]e ))")
_SPACE_IN_NAME = "\0"  # SQL cannot contain this character


def find_lost_temporary_table(statements: list[Statement]) -> str | None:
    """Name a temporary table that `statements` fill and never write from; None unless they also delete rows."""
    if not any("temp" in statement.text.lower() for statement in statements):
        return None
    session = _Session()
    for statement in statements:
        for command in split_do_block(statement) or [statement]:
            session.follow(_join_tokens(command))
    for statement in statements:  # last, because a routine may be defined before the table that it reads
        if _DEFINES_ROUTINE.match(statement.tokens):
            for command in (statement, *split_dollar_quoted_bodies(statement)):
                session.save_sources(_join_tokens(command))
    return session.find_lost_table()


def _join_tokens(statement: Statement) -> str:
    """Put a space around each token, empty the strings, and keep each quoted name as one token."""
    return f" {' '.join(map(_normalize_token, statement.pieces))} "


def _normalize_token(piece: str) -> str:
    if piece.startswith('"'):
        return piece.replace(" ", _SPACE_IN_NAME)
    if piece.endswith("'") or piece.startswith("$"):
        return "''"
    return re.sub("[A-Z]+", lambda letters: letters[0].lower(), piece)  # PostgreSQL folds only ASCII letters


def _unquote(name: str) -> str:
    return name.replace('"', "")


def _identify(name: str) -> str:
    """Return one key for all spellings of a temporary table's name. Any other schema remains in the key."""
    return _unquote(name).removeprefix("pg_temp . ")


def _find_tables(text: str, *patterns: re.Pattern[str]) -> set[str]:
    return {_identify(name) for pattern in patterns for name in pattern.findall(text)}


@dataclass(eq=False)
class _TemporaryRelation:
    """A temporary table or view. `sources` are the others whose rows have gone into it."""

    name: str
    can_lose_rows: bool
    has_unsaved_rows: bool = False
    sources: set[_TemporaryRelation] = field(default_factory=set)


class _Session:
    """Follows the temporary relations of one session, and its deletions from other tables."""

    def __init__(self) -> None:
        self._relations: dict[str, _TemporaryRelation] = {}
        self._has_deleted = False
        self._dropped_if_exists: set[str] = set()

    def find_lost_table(self) -> str | None:
        if not (self._has_deleted or self._dropped_if_exists):
            return None
        lost = (each.name for each in self._relations.values() if each.can_lose_rows and each.has_unsaved_rows)
        return next((name.replace(" ", "").replace(_SPACE_IN_NAME, " ") for name in lost), None)

    def follow(self, text: str) -> None:
        if _RUNS_NOTHING.match(text):
            return
        if removal := _REMOVES_ALL_ROWS.search(text):
            self._remove_all_rows(removal)
        elif _DROPS_UNNAMED_TABLES.match(text):
            self._has_deleted = True
        elif _DISCARD.match(text):
            self._relations.clear()
        elif rename := _RENAME.match(text):
            self._rename(*rename.groups())
        else:
            self._write(text)

    def save_sources(self, text: str) -> None:
        """Count the rows of the temporary relations that `text` reads as saved."""
        for source in self._find_sources(text):
            source.has_unsaved_rows = False

    def _find_sources(self, text: str) -> set[_TemporaryRelation]:
        read = self._list_temporary(_find_tables(text, _SOURCE))
        return {source for relation in read for source in (relation, *relation.sources)}

    def _remove_all_rows(self, removal: re.Match[str]) -> None:
        for table in (_identify(name.removeprefix("only ")) for name in removal["names"].split(" , ")):
            if table in self._relations:
                self._relations[table].has_unsaved_rows = False
                if removal["drop"]:
                    del self._relations[table]
            elif removal["if_exists"]:
                self._dropped_if_exists.add(table)
            else:
                self._has_deleted = True

    def _rename(self, old_name: str, new_name: str) -> None:
        if relation := self._relations.pop(_identify(old_name), None):
            relation.name = new_name
            self._relations[_identify(new_name)] = relation

    def _write(self, text: str) -> None:
        """Account for a command that may read temporary relations, and write to tables of any kind."""
        sources = self._find_sources(text)
        deleted_from = _find_tables(text, *_DELETES)
        if deleted_from - self._relations.keys():
            self._has_deleted = True
        filled = _find_tables(text, *_INSERTS) | self._create(text)
        written = filled | deleted_from | _find_tables(text, _UPDATE)
        if written - self._relations.keys() or _EXPORTS.search(text):
            for source in sources:
                source.has_unsaved_rows = False
        for relation in self._list_temporary(written):
            relation.sources |= sources
        for relation in self._list_temporary(filled):
            relation.has_unsaved_rows = True

    def _create(self, text: str) -> set[str]:
        """Record the relation that `text` creates, if it is temporary. Return its key if it begins with rows."""
        if not (creation := _CREATE.search(text) or _SELECT_INTO.search(text)):
            return set()
        name, key = creation["name"], _identify(creation["name"])
        is_view = bool(creation.groupdict().get("view"))  # a view of a temporary table is temporary too
        if creation["temp"] or is_view or _unquote(name).startswith("pg_temp . "):
            self._relations[key] = _TemporaryRelation(name, can_lose_rows=not (is_view or _ENDS_AT_COMMIT.search(text)))
            self._dropped_if_exists.discard(key)  # that DROP only made the script repeatable
        elif key in self._relations:  # the new table has the name of a temporary one, which hides it
            key = f"public . {key}"
        return {key} if creation.re is _SELECT_INTO or _HAS_ROWS.search(text) else set()

    def _list_temporary(self, tables: set[str]) -> list[_TemporaryRelation]:
        return [self._relations[table] for table in tables & self._relations.keys()]
