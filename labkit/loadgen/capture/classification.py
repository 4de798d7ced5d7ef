"""Classifies captured statements as reads, writes, or unsuitable for a workload. A doubtful case counts as a write."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from labkit.loadgen.capture import sql_analysis
from labkit.loadgen.capture.normalization import UnusableStatement, normalize_sql
from labkit.loadgen.capture.server_catalogue import ServerCatalogue

_QUERY_VERBS: Final = ("select", "with", "values", "table")
_WRITE_VERBS: Final = ("insert", "update", "delete", "merge", "call")
_SESSION_VERBS: Final = (
    *("begin", "start", "commit", "end", "rollback", "abort", "savepoint", "release"),
    *("set", "reset", "show", "discard", "deallocate"),
)
_NAME_OR_HINT: Final = re.compile(r'"[^"]*"|/\*.*?\*/', re.DOTALL)
_PREPARE: Final = re.compile(r'(?is)prepare\s+(?:\w+|"[^"]*")\s*(?:\((?:[^()]|\([^()]*\))*\))?\s*as\s+')
_FUNCTION_CALL: Final = re.compile(r'(?:"([^"]+)"|(?<![\w$])([\w$]++))\s*\(')
_ROW_LOCK: Final = re.compile(r"\bfor\s+(?:no\s+key\s+update|update|key\s+share|share)\b")
_DATA_MODIFICATION: Final = re.compile(r"(?<![\w$.])(?:insert\s+into|update|delete\s+from|merge\s+into)(?![\w$])")
_READ_ONLY_FUNCTIONS: Final = re.compile(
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
"""SQL keywords and PostgreSQL functions that only read. sqlglot's own list includes other databases' functions."""
_ADMIN_FUNCTIONS: Final = re.compile(
    r"set_config|dblink\w*|pg_(?!(?:try_)?advisory_xact_lock|sleep|notify|typeof|column_size|size_pretty)\w+"
)
"""Functions that are unsafe to replay: they could end sessions, promote a replica or never release a lock."""
_SYSTEM_QUERY_REASON: Final = "queries the system catalogue or administers the server, as monitoring and drivers do"


def strip_prepare(shape: str) -> str:
    """Strip a leading `PREPARE … AS`, because pg_stat_statements counts EXECUTE under the text of its PREPARE."""
    prepare = _PREPARE.match(shape)
    return shape[prepare.end() :] if prepare else shape


def statement_verb(sql: str) -> str:
    """Return the statement's first keyword. Raises UnusableStatement unless the statement reads or changes rows."""
    first = re.search(r"[a-z]+", _strip_to_keywords(sql))
    word = first[0] if first else ""
    if word in _SESSION_VERBS:
        raise UnusableStatement("BEGIN, COMMIT, SET and the like: each script is a transaction of its own")
    if word not in _QUERY_VERBS + _WRITE_VERBS:
        raise UnusableStatement("neither a query nor a change of rows: DDL, COPY, cursors, EXECUTE and the like")
    return word


def find_write_reason(sql: str, catalogue: ServerCatalogue | None) -> str:
    """Return why the statement must run on the primary, or "" for a plain read. Raises UnusableStatement."""
    word, bare, tree = statement_verb(sql), _strip_to_keywords(sql), sql_analysis.parse_sql(sql)
    relations = sql_analysis.referenced_tables(tree) if tree else []
    is_system = any(
        schema in ("pg_catalog", "information_schema") or (not schema and name.startswith("pg_"))
        for schema, name in relations or [("", name) for name in re.findall(r"\b(?:from|join)\s+(pg_\w+)", bare)]
    )
    if is_system or "pg_stat_statements" in bare or any(map(_ADMIN_FUNCTIONS.fullmatch, _called_names(sql))):
        raise UnusableStatement(_SYSTEM_QUERY_REASON)
    if word in _QUERY_VERBS and re.search(r"\binto\b", re.sub(r"\b(?:insert|merge)\s+into\b", "", bare)):
        raise UnusableStatement("SELECT INTO creates a table, which it can do only once")
    if re.search(r"\bwhere\s+current\s+of\b", bare):
        raise UnusableStatement("it needs a cursor")
    views = dict(_view_definitions(relations, catalogue, set())) if catalogue else {}
    if word in _WRITE_VERBS:
        return "it calls a procedure" if word == "call" else "it changes rows"
    if word == "with" and _DATA_MODIFICATION.search(_ROW_LOCK.sub("", bare)):
        return "it changes rows"
    for subject, text in [("it", sql), *((f"its view {name}", text) for name, text in views.items())]:
        if _ROW_LOCK.search(_strip_to_keywords(text)):
            return f"{subject} locks rows"
        if "txid_current" in _called_names(text):  # pg_proc marks it as stable, not volatile
            return f"{subject} calls txid_current(), which a replica refuses"
        if catalogue and (volatile := [name for name in _called_names(text) if name in catalogue.volatile_functions]):
            return f"{subject} calls {volatile[0]}(), which is volatile"
    if not tree:
        return "labkit cannot parse it, so it may write"
    trees = [tree, *filter(None, map(sql_analysis.parse_sql, views.values()))]
    for relation in (relation for parsed_tree in trees for relation in sql_analysis.referenced_tables(parsed_tree)):
        if catalogue and catalogue.relation(*relation).is_unlogged:
            return f"{relation[1]} is unlogged, so a replica cannot read it"
    unknown = [
        name
        for name in sql_analysis.filter_function_names(tree, _called_names(sql))
        if not _READ_ONLY_FUNCTIONS.fullmatch(name)
    ]
    if not catalogue and unknown:
        return f"it calls {unknown[0]}(), and no server was asked whether that is volatile"
    return ""


def _view_definitions(
    relations: list[tuple[str, str]], catalogue: ServerCatalogue, seen: set[tuple[str, str]]
) -> Iterator[tuple[str, str]]:
    """Yield the name and definition of each view among `relations`, and recursively of the views that they read."""
    for relation in relations:
        if relation not in seen and (definition := catalogue.relation(*relation).definition):
            seen.add(relation)
            yield relation[1], normalize_sql(definition)[0][0]
            tree = sql_analysis.parse_sql(definition)
            yield from _view_definitions(sql_analysis.referenced_tables(tree) if tree else [], catalogue, seen)


def _strip_to_keywords(sql: str) -> str:
    """Return the statement in lower case, without constants, comments and the contents of quoted identifiers."""
    statements = normalize_sql(sql)
    return _NAME_OR_HINT.sub(
        lambda match: '""' if match[0][0] == '"' else " ", statements[0][0] if statements else ""
    ).lower()


def _called_names(sql: str) -> list[str]:
    """Return every name that precedes an opening parenthesis, except the target table of an INSERT."""
    shape = re.sub(r'(?i)\binto\s+[\w$."]+', "", normalize_sql(sql)[0][0])
    return [exact or folded.lower() for exact, folded in _FUNCTION_CALL.findall(shape)]
