"""What a statement names, and what each of its parameters stands for. sqlglot parses; no server is asked to."""

from __future__ import annotations

import functools
import logging
import re
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from typing import Final, Literal

import sqlglot
from sqlglot import exp
from sqlglot.dialects.postgres import Postgres

from labkit.loadgen.capture.server import Catalogue, KnownColumn, KnownRelation
from labkit.loadgen.capture.shapes import HOLE

_Node = exp.Expr
_SCOPES: Final = (exp.Select, exp.Update, exp.Delete, exp.Insert, exp.Merge)
_SAME_VALUE: Final = (exp.Paren, exp.Cast, exp.Lower, exp.Upper)
_DEEPEST: Final = 20
_TYPED: Final = re.compile(r"(?i)\b(date|interval|time(?:stamp)?(?:tz| with(?:out)? time zone)?|uuid|jsonb?)\s+\0")

Use = Literal[
    "equal", "from", "to", "array", "element", "pattern", "stored", "step", "limit", "offset", "shown", "span", "wild"
]


@dataclass(frozen=True)
class ParameterUse:
    """A parameter is compared with a column (`equal`, `from`, `to`; `array` for `= ANY ($1)`, `element` for one of a
    list, `pattern` after LIKE), is `stored` in it or added to it (`step`); or it is a `limit`, an `offset`, only
    `shown`, a `span` of time, or the `wild` card that || puts beside a pattern."""

    use: Use
    column: KnownColumn | None = None
    is_cast: bool = False


def with_casts(shape: str, holes: Collection[int]) -> str:
    """`date '…'` as `'…'::date` at these holes: only a constant may follow the name of a type."""

    def cast(match: re.Match[str]) -> str:
        return f"{HOLE}::{match[1]}" if shape.count(HOLE, 0, match.start()) in holes else match[0]

    return _TYPED.sub(cast, shape)


@functools.lru_cache(maxsize=256)
def parsed(sql: str) -> _Node | None:
    """None if sqlglot does not understand it."""
    logger = logging.getLogger("sqlglot")
    was, logger.disabled = logger.disabled, True  # it would print the statement, with its values
    try:
        tree = sqlglot.parse_one(sql, dialect="postgres")
    except (sqlglot.errors.SqlglotError, RecursionError):
        return None
    finally:
        logger.disabled = was
    return None if isinstance(tree, exp.Command) else tree


def _name(node: _Node | None) -> str:
    """As the server reads an identifier."""
    if isinstance(node, exp.TableAlias | exp.Column):
        node = node.this
    if not isinstance(node, exp.Identifier):
        return ""
    return node.name if node.quoted else re.sub("[A-Z]+", lambda upper: upper[0].lower(), node.name)


def _with_query(table: exp.Table) -> exp.CTE | None:
    """The WITH query that a name stands for."""
    node: _Node | None = None if table.db else table
    while node is not None:
        clause = node.args.get("with_")
        for query in clause.expressions if clause else ():
            if table.find_ancestor(exp.CTE) is query and not (clause and clause.args.get("recursive")):
                break
            if isinstance(query, exp.CTE) and _name(query.args["alias"]) == _name(table.this):
                return query
        node = node.parent
    return None


def tables(tree: _Node) -> list[tuple[str, str]]:
    """Schema, or an empty text, and name of each table or view."""
    named = (each for each in tree.find_all(exp.Table) if _name(each.this) and not each.find_ancestor(exp.Lock))
    return [*dict.fromkeys((_name(each.args.get("db")), _name(each.this)) for each in named if not _with_query(each))]


def functions(tree: _Node, words: Iterable[str]) -> list[str]:
    """Those of the words that name a function."""
    parser = Postgres.parser_class
    names = {*parser.FUNCTIONS, *parser.FUNCTION_PARSERS, *(each.name.upper() for each in tree.find_all(exp.Anonymous))}
    return [word for word in words if word.upper() in names]


class ColumnFinder:
    """Follows names through aliases, subqueries and views to the columns of tables; without a catalogue to none."""

    def __init__(self, catalogue: Catalogue | None) -> None:
        self._catalogue = catalogue

    def uses(self, tree: _Node) -> dict[int, ParameterUse]:
        """By the number of the parameter, for those whose use is plain."""
        numbered = (each for each in tree.find_all(exp.Parameter) if each.name.isdecimal())
        return {int(each.name): use for each in numbered if (use := self._use(each))}

    def _use(self, parameter: _Node) -> ParameterUse | None:
        if _must_be_repeated(parameter):
            return None
        node, is_cast = parameter, False
        while isinstance(node.parent, _SAME_VALUE):
            node, is_cast = node.parent, is_cast or isinstance(node.parent, exp.Cast)
        found = self._place(node)
        guessed: tuple[Use, KnownColumn | None] | None = ("span", None) if self._is_span(node) else None
        guessed = guessed or self._in_pattern(node)
        if guessed and not changes_old_rows(parameter.root()):
            found = guessed
        return found and ParameterUse(*found, is_cast)

    def _is_span(self, node: _Node) -> bool:
        """Without a cast, what is taken from now() may also be a time; not so if the result is one."""
        total = node.parent
        if not isinstance(total, exp.Add | exp.Sub):
            return False
        if isinstance(node, exp.Cast):
            return isinstance(node.this, exp.Parameter) and node.to.sql().startswith("INTERVAL")
        is_from_now = isinstance(total.this, exp.CurrentTimestamp | exp.CurrentDate | exp.Localtimestamp)
        while isinstance(total.parent, exp.Paren):
            total = total.parent
        _, column = self._place(total) or ("", None)
        return is_from_now and column is not None and column.category == "D"

    def _in_pattern(self, node: _Node) -> tuple[Use, KnownColumn | None] | None:
        """Of `$1 || $2 || $3` the middle is taken for the text, of `$1 || $2` the first."""
        whole = node
        while isinstance(whole.parent, (exp.DPipe, *_SAME_VALUE)):
            whole = whole.parent
        if not isinstance(whole.parent, exp.Like | exp.ILike) or whole.arg_key != "expression":
            return None
        parts = [*whole.find_all(exp.Parameter, bfs=False)]
        is_text = any(each is parts[(len(parts) - 1) // 2] for each in node.walk())
        return self._beside("pattern" if is_text else "wild", whole.parent.this)

    def _place(self, node: _Node) -> tuple[Use, KnownColumn | None] | None:
        parent = node.parent
        if isinstance(parent, exp.Limit | exp.Fetch):
            return "limit", None
        if isinstance(parent, exp.Offset):
            return "offset", None
        if isinstance(parent, exp.Select | exp.Alias | exp.Count) and node.arg_key in ("expressions", "this"):
            query = node.find_ancestor(exp.Select)
            if query and isinstance(query.parent, exp.Insert) and not isinstance(parent, exp.Count):
                return "stored", self._inserted(query.parent, (node if parent is query else parent).index or 0)
            is_inner = query and query.parent and not isinstance(query.parent, exp.Exists)
            return None if is_inner and not isinstance(parent, exp.Count) else ("shown", None)
        if isinstance(parent, exp.In) and node.arg_key == "expressions":
            return self._beside("element", parent.this)
        if isinstance(parent, exp.Between) and node.arg_key != "this":
            return self._beside("from" if node.arg_key == "low" else "to", parent.this)
        if isinstance(parent, exp.Any | exp.All):
            return self._beside("array", parent.parent and parent.parent.this)
        if isinstance(parent, exp.Array) and (compared := parent.find_ancestor(exp.Any)):
            return self._beside("element", compared.parent and compared.parent.this)
        if isinstance(parent, exp.Coalesce):
            return self._beside("equal", parent.this) or ("shown", None) if parent.this is not node else None
        if isinstance(parent, exp.Tuple):
            return self._in_row(parent, node.index or 0)
        if not isinstance(parent, exp.Binary):
            return None
        other = parent.left if node is parent.right else parent.right
        if isinstance(parent, exp.EQ) and isinstance(parent.parent, exp.Update | exp.OnConflict):
            return self._beside("stored", other)
        if isinstance(parent, exp.EQ | exp.NEQ | exp.NullSafeEQ | exp.NullSafeNEQ):
            return self._beside("equal", other)
        if isinstance(parent, exp.GT | exp.GTE | exp.LT | exp.LTE):
            is_lower = isinstance(parent, exp.GT | exp.GTE) == (node is parent.right)
            return self._beside("from" if is_lower else "to", other)
        return self._beside("step", other) if isinstance(parent, exp.Add | exp.Sub) else None

    def _in_row(self, row: exp.Tuple, at: int) -> tuple[Use, KnownColumn | None] | None:
        parent = row.parent
        if isinstance(parent, exp.Values) and isinstance(parent.parent, exp.Insert):
            return "stored", self._inserted(parent.parent, at)
        if isinstance(parent, exp.EQ | exp.In | exp.GT | exp.GTE | exp.LT | exp.LTE):
            names = parent.this.expressions if isinstance(parent.this, exp.Tuple) else []
            use: Use = "equal" if isinstance(parent, exp.EQ | exp.In) else "from"
            use = "stored" if isinstance(parent.parent, exp.Update) else use
            return self._beside(use, names[at]) if at < len(names) else None
        return None

    def _beside(self, use: Use, other: _Node | None) -> tuple[Use, KnownColumn | None] | None:
        while isinstance(other, exp.Paren):
            other = other.this
        if isinstance(other, exp.Lower | exp.Upper):
            other = other.this
        if isinstance(other, exp.Cast) and other.is_type("text") and isinstance(other.this, exp.Column):
            column = self._column(other.this, 0)  # Django's UPPER(name::text)
            return (use, column) if column and column.category == "S" else None
        return (use, self._column(other, 0)) if isinstance(other, exp.Column) else None

    def _inserted(self, insert: exp.Insert, at: int) -> KnownColumn | None:
        target = insert.this
        table = target.this if isinstance(target, exp.Schema) else target
        if not isinstance(table, exp.Table) or not (relation := self._relation(table)):
            return None
        alias = table.args.get("alias")
        listed = target.expressions if isinstance(target, exp.Schema) else alias.columns if alias else []
        names = [*map(_name, listed)] or [*relation.columns]
        return self._of_source(table, names[at], 0) if at < len(names) else None

    def _relation(self, table: exp.Table) -> KnownRelation | None:
        name = _name(table.this)
        return self._catalogue.relation(_name(table.args.get("db")), name) if self._catalogue and name else None

    def _column(self, column: exp.Column, depth: int) -> KnownColumn | None:
        qualifier, scope = _name(column.args.get("table")), column.find_ancestor(*_SCOPES)
        while scope is not None:
            for alias, source in _sources(scope):
                if qualifier in ("", alias) and (found := self._of_source(source, _name(column), depth)):
                    return found
            scope = scope.find_ancestor(*_SCOPES)
        return None

    def _of_source(self, source: _Node, name: str, depth: int) -> KnownColumn | None:
        if depth > _DEEPEST:
            return None
        if not isinstance(source, exp.Table):
            return self._of_query(source, name, depth + 1)
        if query := _with_query(source):
            return self._of_query(query.this, name, depth + 1)
        relation = self._relation(source)
        if relation and relation.definition and name in relation.columns:
            return self._of_query(parsed(relation.definition), name, depth + 1)
        return relation.columns.get(name) if relation else None

    def _of_query(self, query: _Node | None, name: str, depth: int) -> KnownColumn | None:
        while isinstance(query, exp.Subquery | exp.SetOperation | exp.Lateral):
            query = query.this
        if not isinstance(query, exp.Select):
            return None
        for shown in query.expressions:
            if shown.is_star:
                for alias, source in _sources(query):
                    is_meant = _name(shown.args.get("table")) in ("", alias)
                    if is_meant and (found := self._of_source(source, name, depth)):
                        return found
            elif _name(shown.args.get("alias") or shown) == name and isinstance(column := shown.unalias(), exp.Column):
                return self._column(column, depth)
        return None


def changes_old_rows(tree: _Node) -> bool:
    """If so, no pattern or time is guessed: a wrong one could empty the table that other scripts read."""
    return tree.find(exp.Update, exp.Delete, exp.Merge) is not None


def _must_be_repeated(parameter: _Node) -> bool:
    """What GROUP BY has, or ORDER BY after DISTINCT, must be the same in the list of columns. No two variables are,
    and pg_stat_statements may hide only one of the two constants."""
    query = parameter.find_ancestor(exp.Select)
    if not query or parameter.find_ancestor(exp.Where, exp.Join, exp.Select) is not query:
        return False
    clauses = [query.args.get("group"), query.args.get("distinct") and query.args.get("order")]
    keys = [key for clause in clauses if clause for key in clause.expressions if key.find(exp.Literal, exp.Parameter)]
    names = {column.name.lower() for key in keys for column in key.find_all(exp.Column)}
    whole = parameter
    while whole.parent and whole.parent is not query:
        whole = whole.parent
    return isinstance(whole, exp.Group) or any(column.name.lower() in names for column in whole.find_all(exp.Column))


def _sources(scope: _Node) -> Iterator[tuple[str, _Node]]:
    """What a statement takes rows from, each with the name that it has there."""
    for node in scope.walk(prune=lambda each: each is not scope and isinstance(each, (*_SCOPES, exp.With, exp.Where))):
        if isinstance(node, exp.Table):
            yield _name(node.args.get("alias")) or _name(node.this), node
        elif isinstance(node, exp.Subquery | exp.Lateral) and node.alias:
            yield _name(node.args["alias"]), node
