"""Which statements belong in a workload, and which of them are plain reads. In doubt, it is no plain read."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from labkit.loadgen.capture import columns
from labkit.loadgen.capture.server import Catalogue
from labkit.loadgen.capture.shapes import Unusable, shapes

_QUERIES: Final = ("select", "with", "values", "table")
_CHANGES: Final = ("insert", "update", "delete", "merge", "call")
_OF_SESSIONS: Final = (
    *("begin", "start", "commit", "end", "rollback", "abort", "savepoint", "release"),
    *("set", "reset", "show", "discard", "deallocate"),
)
_NAME_OR_HINT: Final = re.compile(r'"[^"]*"|/\*.*?\*/', re.DOTALL)
_PREPARE: Final = re.compile(r'(?is)prepare\s+(?:\w+|"[^"]*")\s*(?:\((?:[^()]|\([^()]*\))*\))?\s*as\s+')
_CALLED: Final = re.compile(r'(?:"([^"]+)"|(?<![\w$])([\w$]++))\s*\(')
_LOCKS: Final = re.compile(r"\bfor\s+(?:no\s+key\s+update|update|key\s+share|share)\b")
_CHANGING: Final = re.compile(r"(?<![\w$.])(?:insert\s+into|update|delete\s+from|merge\s+into)(?![\w$])")
_USUAL: Final = re.compile(
    r"and|or|not|in|i?like|exists|any|all|some|case|filter|array|row|cast|coalesce|nullif|greatest|least|char|date|time"
    r"|count|sum|avg|min|max|every|bool_(?:and|or)|(?:array|string|jsonb?(?:_object)?)_agg|stddev|percentile_(?:cont|disc)"
    r"|row_number|(?:dense_)?rank|ntile|lag|lead|(?:first|last)_value|grouping|abs|ceil(?:ing)?|floor|round|trunc|mod|power"
    r"|sqrt|lower|upper|initcap|(?:char_)?length|[lrb]?trim|[lr]pad|left|right|substr(?:ing)?|position|strpos|replace|md5"
    r"|concat(?:_ws)?|split_part|format|(?:en|de)code|regexp_(?:replace|match|matches)|now|age|extract|timezone|timestamp"
    r"|(?:current|statement|transaction)_timestamp|current_(?:schema|database|setting)|version|log|ln|exp"
    r"|date_(?:trunc|part|bin)|make_(?:date|interval)|unnest"
    r"|to_(?:char|date|number|timestamp|jsonb?|tsvector)|(?:plain|websearch_)?to_tsquery|ts_rank|generate_series"
    r"|cardinality|array_(?:length|position|to_string|to_json)|string_to_array|row_to_json"
    r"|jsonb?_(?:build_(?:object|array)|(?:array_elements|each|extract_path)(?:_text)?|array_length|typeof)"
)
"""Words of SQL, and functions of PostgreSQL's that only read. sqlglot also knows those of other databases."""
_ADMINISTERS: Final = re.compile(
    r"set_config|dblink\w*|pg_(?!(?:try_)?advisory_xact_lock|sleep|notify|typeof|column_size|size_pretty)\w+"
)
"""To run these again could end sessions, promote a replica, or take a lock that nobody gives back."""
_SYSTEM: Final = "asks about the server, or administers it, as monitoring and drivers do"


def unprepared(shape: str) -> str:
    """pg_stat_statements counts EXECUTE under the text of its PREPARE."""
    prepare = _PREPARE.match(shape)
    return shape[prepare.end() :] if prepare else shape


def verb(sql: str) -> str:
    """Raises Unusable unless it reads or changes rows."""
    first = re.search(r"[a-z]+", _bare(sql))
    word = first[0] if first else ""
    if word in _OF_SESSIONS:
        raise Unusable("BEGIN, COMMIT, SET and the like: each script is a transaction of its own")
    if word not in _QUERIES + _CHANGES:
        raise Unusable("neither a query nor a change of rows: DDL, COPY, cursors, EXECUTE and the like")
    return word


def why_it_writes(sql: str, catalogue: Catalogue | None) -> str:
    """Empty for a plain read. Raises Unusable."""
    word, bare, tree = verb(sql), _bare(sql), columns.parsed(sql)
    named = columns.tables(tree) if tree else []
    is_system = any(
        schema in ("pg_catalog", "information_schema") or (not schema and name.startswith("pg_"))
        for schema, name in named or [("", name) for name in re.findall(r"\b(?:from|join)\s+(pg_\w+)", bare)]
    )
    if is_system or "pg_stat_statements" in bare or any(map(_ADMINISTERS.fullmatch, _called(sql))):
        raise Unusable(_SYSTEM)
    if word in _QUERIES and re.search(r"\binto\b", re.sub(r"\b(?:insert|merge)\s+into\b", "", bare)):
        raise Unusable("SELECT INTO makes a table, which it can do only once")
    if re.search(r"\bwhere\s+current\s+of\b", bare):
        raise Unusable("it needs a cursor")
    views = dict(_views(named, catalogue, set())) if catalogue else {}
    if word in _CHANGES:
        return "it calls a procedure" if word == "call" else "it changes rows"
    if word == "with" and _CHANGING.search(_LOCKS.sub("", bare)):
        return "it changes rows"
    for who, text in [("it", sql), *((f"its view {name}", text) for name, text in views.items())]:
        if _LOCKS.search(_bare(text)):
            return f"{who} locks rows"
        if "txid_current" in _called(text):  # stable, by the catalogue
            return f"{who} calls txid_current(), which a replica refuses"
        if catalogue and (volatile := [name for name in _called(text) if name in catalogue.volatile]):
            return f"{who} calls {volatile[0]}(), which is volatile"
    if not tree:
        return "labkit cannot parse it, and so cannot tell"
    trees = [tree, *filter(None, map(columns.parsed, views.values()))]
    for each in (each for one in trees for each in columns.tables(one)):
        if catalogue and catalogue.relation(*each).is_unlogged:
            return f"{each[1]} is unlogged, so a replica cannot read it"
    unknown = [name for name in columns.functions(tree, _called(sql)) if not _USUAL.fullmatch(name)]
    if not catalogue and unknown:
        return f"it calls {unknown[0]}(), and no server was asked whether that is volatile"
    return ""


def _views(named: list[tuple[str, str]], catalogue: Catalogue, seen: set[tuple[str, str]]) -> Iterator[tuple[str, str]]:
    """Name and definition of the views among them, and of those that these read."""
    for each in named:
        if each not in seen and (definition := catalogue.relation(*each).definition):
            seen.add(each)
            yield each[1], shapes(definition)[0][0]
            tree = columns.parsed(definition)
            yield from _views(columns.tables(tree) if tree else [], catalogue, seen)


def _bare(sql: str) -> str:
    """Its words, in lower case."""
    found = shapes(sql)
    return _NAME_OR_HINT.sub(lambda each: '""' if each[0][0] == '"' else " ", found[0][0] if found else "").lower()


def _called(sql: str) -> list[str]:
    """Whatever stands before a parenthesis; not the table of an INSERT."""
    shape = re.sub(r'(?i)\binto\s+[\w$."]+', "", shapes(sql)[0][0])
    return [exact or folded.lower() for exact, folded in _CALLED.findall(shape)]
