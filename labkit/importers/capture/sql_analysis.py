"""Analyses a statement with sqlglot, not on a server: the tables that it references and the role of each parameter."""

import functools
import logging
import re
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from typing import Final, Literal

import sqlglot
from sqlglot import exp
from sqlglot.dialects.postgres import Postgres

from labkit.importers.capture.normalization import PLACEHOLDER
from labkit.importers.capture.server_catalogue import ColumnInfo, RelationInfo, ServerCatalogue

_Node = exp.Expr
_SCOPES: Final = (exp.Select, exp.Update, exp.Delete, exp.Insert, exp.Merge)
_TRANSPARENT_NODES: Final = (exp.Paren, exp.Cast, exp.Lower, exp.Upper)
_MAX_DEPTH: Final = 20
_TYPED_LITERAL: Final = re.compile(
    r"(?i)\b(date|interval|time(?:stamp)?(?:tz| with(?:out)? time zone)?|uuid|jsonb?)\s+\0"
)

ParameterUseKind = Literal[
    "equal", "from", "to", "array", "element", "pattern", "stored", "step", "limit", "offset", "shown", "span", "wild"
]
_Role = tuple[ParameterUseKind, ColumnInfo | None]


@dataclass(frozen=True)
class ParameterUse:
    """The role of a parameter in a statement, and the column that it relates to.

    `kind` is one of:
        equal, from, to: compared with the column, as in `a = $1`, `a > $1` and `a < $1` respectively.
        array, element: the array in `= ANY ($1)`, or one element of a list, as in `IN ($1, $2)`.
        pattern, wild: a LIKE pattern, or a wildcard that is concatenated to the pattern.
        stored, step: stored in the column (`SET a = $1`), or added to or subtracted from it (`a + $1`).
        limit, offset: the value of LIMIT or OFFSET.
        shown: only returned in the result.
        span: a time interval.
    """

    kind: ParameterUseKind
    column: ColumnInfo | None = None
    is_cast: bool = False


def rewrite_typed_literals(shape: str, positions: Collection[int]) -> str:
    """Rewrite `date '…'` as `'…'::date` for the constants at `positions`, because `date $1` is not valid SQL."""

    def rewrite_as_cast(match: re.Match[str]) -> str:
        return f"{PLACEHOLDER}::{match[1]}" if shape.count(PLACEHOLDER, 0, match.start()) in positions else match[0]

    return _TYPED_LITERAL.sub(rewrite_as_cast, shape)


@functools.lru_cache(maxsize=256)
def parse_sql(sql: str) -> _Node | None:
    """Return sqlglot's syntax tree, or None if sqlglot cannot parse the statement."""
    logger = logging.getLogger("sqlglot")
    was_disabled, logger.disabled = logger.disabled, True  # sqlglot would log the statement with its values
    try:
        tree = sqlglot.parse_one(sql, dialect="postgres")
    except sqlglot.errors.SqlglotError, RecursionError:
        return None
    finally:
        logger.disabled = was_disabled
    return None if isinstance(tree, exp.Command) else tree


def _normalize_identifier(node: _Node | None) -> str:
    """Return an identifier as PostgreSQL reads it: folded to lower case unless it is quoted."""
    if isinstance(node, exp.TableAlias | exp.Column):
        node = node.this
    if not isinstance(node, exp.Identifier):
        return ""
    return node.name if node.quoted else re.sub("[A-Z]+", lambda upper: upper[0].lower(), node.name)


def _find_cte(table: exp.Table) -> exp.CTE | None:
    """Return the WITH query that a table name refers to, if any."""
    name = _normalize_identifier(table.this)
    node: _Node | None = None if table.db else table
    while node is not None:
        clause = node.args.get("with_")
        for query in clause.expressions if clause else ():
            if table.find_ancestor(exp.CTE) is query and not (clause and clause.args.get("recursive")):
                break
            if isinstance(query, exp.CTE) and _normalize_identifier(query.args["alias"]) == name:
                return query
        node = node.parent
    return None


def find_referenced_tables(tree: _Node) -> list[tuple[str, str]]:
    """Return (schema, name) for each referenced table or view. The schema is empty if the name is unqualified."""
    tables = []
    for table in tree.find_all(exp.Table):
        name = _normalize_identifier(table.this)
        if name and not table.find_ancestor(exp.Lock) and not _find_cte(table):
            tables.append((_normalize_identifier(table.args.get("db")), name))
    return list(dict.fromkeys(tables))


def select_function_names(tree: _Node, words: Iterable[str]) -> list[str]:
    """Return the `words` that are functions: either sqlglot knows them, or they are called in `tree`."""
    parser = Postgres.parser_class
    names = {*parser.FUNCTIONS, *parser.FUNCTION_PARSERS, *(call.name.upper() for call in tree.find_all(exp.Anonymous))}
    return [word for word in words if word.upper() in names]


class ColumnResolver:
    """Traces a name in a query through aliases, subqueries and views to a table column. Needs a server's catalogue."""

    def __init__(self, catalogue: ServerCatalogue | None) -> None:
        self._catalogue = catalogue

    def classify_parameters(self, tree: _Node) -> dict[int, ParameterUse]:
        """Return the role of each parameter by its number, omitting parameters whose role is unclear."""
        numbered = (parameter for parameter in tree.find_all(exp.Parameter) if parameter.name.isdecimal())
        return {int(parameter.name): use for parameter in numbered if (use := self._classify_parameter(parameter))}

    def _classify_parameter(self, parameter: _Node) -> ParameterUse | None:
        if _must_match_select_list(parameter):
            return None
        node, is_cast = parameter, False
        while isinstance(node.parent, _TRANSPARENT_NODES):
            node, is_cast = node.parent, is_cast or isinstance(node.parent, exp.Cast)
        role = self._classify_by_parent_node(node)
        guessed: _Role | None = ("span", None) if self._is_interval(node) else None
        guessed = guessed or self._classify_in_like_pattern(node)
        if guessed and not modifies_existing_rows(parameter.root()):
            role = guessed
        return role and ParameterUse(*role, is_cast)

    def _is_interval(self, node: _Node) -> bool:
        """Return whether `node` is the interval in an expression such as `now() - $1`.

        Without a cast, that $1 could also be a timestamp. It counts as an interval only if the expression is compared
        with a date or time column, or stored in one.
        """
        total = node.parent
        if not isinstance(total, exp.Add | exp.Sub):
            return False
        if isinstance(node, exp.Cast):
            return isinstance(node.this, exp.Parameter) and node.to.sql().startswith("INTERVAL")
        is_from_now = isinstance(total.this, exp.CurrentTimestamp | exp.CurrentDate | exp.Localtimestamp)
        while isinstance(total.parent, exp.Paren):
            total = total.parent
        _, column = self._classify_by_parent_node(total) or ("", None)
        return is_from_now and column is not None and column.category == "D"

    def _classify_in_like_pattern(self, node: _Node) -> _Role | None:
        """Classify a parameter in a LIKE pattern as the search text ("pattern") or as a wildcard ("wild").

        The search text is taken to be the middle parameter: $2 in `$1 || $2 || $3`, and $1 in `$1 || $2`.
        """
        pattern = node
        while isinstance(pattern.parent, (exp.DPipe, *_TRANSPARENT_NODES)):
            pattern = pattern.parent
        if not isinstance(pattern.parent, exp.Like | exp.ILike) or pattern.arg_key != "expression":
            return None
        parts = [*pattern.find_all(exp.Parameter, bfs=False)]
        is_text = any(child is parts[(len(parts) - 1) // 2] for child in node.walk())
        return self._resolve_compared_column("pattern" if is_text else "wild", pattern.parent.this)

    def _classify_by_parent_node(self, node: _Node) -> _Role | None:
        parent = node.parent
        if isinstance(parent, exp.Limit | exp.Fetch):
            return "limit", None
        if isinstance(parent, exp.Offset):
            return "offset", None
        if isinstance(parent, exp.Select | exp.Alias | exp.Count) and node.arg_key in ("expressions", "this"):
            query = node.find_ancestor(exp.Select)
            if query and isinstance(query.parent, exp.Insert) and not isinstance(parent, exp.Count):
                position = (node if parent is query else parent).index or 0
                return "stored", self._resolve_insert_target_column(query.parent, position)
            is_inner = query and query.parent and not isinstance(query.parent, exp.Exists)
            return None if is_inner and not isinstance(parent, exp.Count) else ("shown", None)
        if isinstance(parent, exp.In) and node.arg_key == "expressions":
            return self._resolve_compared_column("element", parent.this)
        if isinstance(parent, exp.Between) and node.arg_key != "this":
            return self._resolve_compared_column("from" if node.arg_key == "low" else "to", parent.this)
        if isinstance(parent, exp.Any | exp.All):
            return self._resolve_compared_column("array", parent.parent and parent.parent.this)
        if isinstance(parent, exp.Array) and (compared := parent.find_ancestor(exp.Any)):
            return self._resolve_compared_column("element", compared.parent and compared.parent.this)
        if isinstance(parent, exp.Coalesce):
            if parent.this is node:
                return None
            return self._resolve_compared_column("equal", parent.this) or ("shown", None)
        if isinstance(parent, exp.Tuple):
            return self._classify_in_row_constructor(parent, node.index or 0)
        if not isinstance(parent, exp.Binary):
            return None
        other = parent.left if node is parent.right else parent.right
        if isinstance(parent, exp.EQ) and isinstance(parent.parent, exp.Update | exp.OnConflict):
            return self._resolve_compared_column("stored", other)
        if isinstance(parent, exp.EQ | exp.NEQ | exp.NullSafeEQ | exp.NullSafeNEQ):
            return self._resolve_compared_column("equal", other)
        if isinstance(parent, exp.GT | exp.GTE | exp.LT | exp.LTE):
            is_lower = isinstance(parent, exp.GT | exp.GTE) == (node is parent.right)
            return self._resolve_compared_column("from" if is_lower else "to", other)
        return self._resolve_compared_column("step", other) if isinstance(parent, exp.Add | exp.Sub) else None

    def _classify_in_row_constructor(self, row: exp.Tuple, index: int) -> _Role | None:
        parent = row.parent
        if isinstance(parent, exp.Values) and isinstance(parent.parent, exp.Insert):
            return "stored", self._resolve_insert_target_column(parent.parent, index)
        if isinstance(parent, exp.EQ | exp.In | exp.GT | exp.GTE | exp.LT | exp.LTE):
            names = parent.this.expressions if isinstance(parent.this, exp.Tuple) else []
            use: ParameterUseKind = "equal" if isinstance(parent, exp.EQ | exp.In) else "from"
            use = "stored" if isinstance(parent.parent, exp.Update) else use
            return self._resolve_compared_column(use, names[index]) if index < len(names) else None
        return None

    def _resolve_compared_column(self, use: ParameterUseKind, other: _Node | None) -> _Role | None:
        while isinstance(other, exp.Paren):
            other = other.this
        if isinstance(other, exp.Lower | exp.Upper):
            other = other.this
        if isinstance(other, exp.Cast) and other.is_type("text") and isinstance(other.this, exp.Column):
            column = self._resolve_column(other.this, 0)  # ignore the cast, as in Django's UPPER(name::text)
            return (use, column) if column and column.category == "S" else None
        return (use, self._resolve_column(other, 0)) if isinstance(other, exp.Column) else None

    def _resolve_insert_target_column(self, insert: exp.Insert, index: int) -> ColumnInfo | None:
        target = insert.this
        table = target.this if isinstance(target, exp.Schema) else target
        if not isinstance(table, exp.Table) or not (relation := self._find_relation(table)):
            return None
        alias = table.args.get("alias")
        listed = target.expressions if isinstance(target, exp.Schema) else alias.columns if alias else []
        names = [*map(_normalize_identifier, listed)] or [*relation.columns]
        return self._resolve_in_source(table, names[index], 0) if index < len(names) else None

    def _find_relation(self, table: exp.Table) -> RelationInfo | None:
        schema, name = _normalize_identifier(table.args.get("db")), _normalize_identifier(table.this)
        return self._catalogue.relation(schema, name) if self._catalogue and name else None

    def _resolve_column(self, column: exp.Column, depth: int) -> ColumnInfo | None:
        qualifier, scope = _normalize_identifier(column.args.get("table")), column.find_ancestor(*_SCOPES)
        name = _normalize_identifier(column)
        while scope is not None:
            for alias, source in _iter_row_sources(scope):
                if qualifier in ("", alias) and (resolved := self._resolve_in_source(source, name, depth)):
                    return resolved
            scope = scope.find_ancestor(*_SCOPES)
        return None

    def _resolve_in_source(self, source: _Node, name: str, depth: int) -> ColumnInfo | None:
        if depth > _MAX_DEPTH:
            return None
        if not isinstance(source, exp.Table):
            return self._resolve_in_query(source, name, depth + 1)
        if query := _find_cte(source):
            return self._resolve_in_query(query.this, name, depth + 1)
        relation = self._find_relation(source)
        if relation and relation.definition and name in relation.columns:
            return self._resolve_in_query(parse_sql(relation.definition), name, depth + 1)
        return relation.columns.get(name) if relation else None

    def _resolve_in_query(self, query: _Node | None, name: str, depth: int) -> ColumnInfo | None:
        while isinstance(query, exp.Subquery | exp.SetOperation | exp.Lateral):
            query = query.this
        if not isinstance(query, exp.Select):
            return None
        for output in query.expressions:
            if output.is_star:
                for alias, source in _iter_row_sources(query):
                    is_selected = _normalize_identifier(output.args.get("table")) in ("", alias)
                    if is_selected and (resolved := self._resolve_in_source(source, name, depth)):
                        return resolved
            elif _normalize_identifier(output.args.get("alias") or output) == name and isinstance(
                column := output.unalias(), exp.Column
            ):
                return self._resolve_column(column, depth)
        return None


def modifies_existing_rows(tree: _Node) -> bool:
    """Return whether the statement has an UPDATE, DELETE or MERGE.

    The capture never guesses a LIKE pattern or an interval for such a statement, because a wrong guess could empty a
    table that other scripts read.
    """
    return tree.find(exp.Update, exp.Delete, exp.Merge) is not None


def _must_match_select_list(parameter: _Node) -> bool:
    """Return whether a parameter is in an expression that the query must repeat exactly in another clause.

    An expression in GROUP BY, or in ORDER BY after DISTINCT, must match the one in the select list. Parameters would
    break that match, because PostgreSQL treats two parameters as different even if their values are equal. Also,
    pg_stat_statements may replace only one of the two constants with a parameter.
    """
    query = parameter.find_ancestor(exp.Select)
    if not query or parameter.find_ancestor(exp.Where, exp.Join, exp.Select) is not query:
        return False
    clauses = [query.args.get("group"), query.args.get("distinct") and query.args.get("order")]
    keys = [key for clause in clauses if clause for key in clause.expressions if key.find(exp.Literal, exp.Parameter)]
    names = {column.name.lower() for key in keys for column in key.find_all(exp.Column)}
    outermost = parameter
    while outermost.parent and outermost.parent is not query:
        outermost = outermost.parent
    return isinstance(outermost, exp.Group) or any(
        column.name.lower() in names for column in outermost.find_all(exp.Column)
    )


def _iter_row_sources(scope: _Node) -> Iterator[tuple[str, _Node]]:
    """Yield the alias and node of each table or subquery that a statement reads rows from."""
    nested = (*_SCOPES, exp.With, exp.Where)
    for node in scope.walk(prune=lambda child: child is not scope and isinstance(child, nested)):
        if isinstance(node, exp.Table):
            yield _normalize_identifier(node.args.get("alias")) or _normalize_identifier(node.this), node
        elif isinstance(node, exp.Subquery | exp.Lateral) and node.alias:
            yield _normalize_identifier(node.args["alias"]), node
