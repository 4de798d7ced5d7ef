"""Redacts passwords, tokens and keys in captured scripts. They are recognised only by column or function name."""

from __future__ import annotations

import dataclasses
import re
from typing import Final

from sqlglot import exp

from labkit.loadgen.capture import sql_analysis
from labkit.loadgen.capture.normalization import CountedStatement, UnusableStatement, fill_placeholders
from labkit.loadgen.capture.server_catalogue import ServerCatalogue

_SECRET_NAME: Final = re.compile(
    r"(?i)(?:pass(?:word|wd|phrase)|(?<![a-z])(?:pass|pwd?)|secret|token|(?:api|secret|private|session)_?key)"
    r"(?:_?(?:hash|digest))?\b"
)
_PGCRYPTO_CALL: Final = re.compile(r'(?i)\b(?:crypt|hmac|(?:pgp_(?:sym|pub)_)?(?:en|de)crypt(?:_bytea|_iv)?)"?\s*\(')
_ARRAY_ELEMENT: Final = re.compile(r'"(?:[^"\\]|\\.)*+"|[^,{}"]+')
REDACTION_NOTE: Final = "Values that may be a password, a token or a key were replaced with numbers from 0."


def is_secret(column: str) -> bool:
    return bool(_SECRET_NAME.search(column))


def make_dummy_literal(value: str, number: int = 0) -> str:
    """Return a literal with `number` in the format of `value`: text, uuid, JSON, or an array of the same length."""

    def pad(text: str) -> str:
        return str(number).zfill(32 if len(text) >= 32 else 1)

    if re.match(r'\{\s*"[^"]*"\s*:', value):
        return "'{}'"
    if value.startswith("{"):
        return "'{" + ",".join(map(pad, _ARRAY_ELEMENT.findall(value))) + "}'"
    return f"'{pad(value)}'"


def redact_secrets(counted: CountedStatement, catalogue: ServerCatalogue | None) -> CountedStatement:
    """Return the statement with its secrets replaced, or the same object if it has none. Raises UnusableStatement."""
    if _PGCRYPTO_CALL.search(counted.shape):
        raise UnusableStatement("it passes a password or a key to pgcrypto")
    calls = [counted.first, *counted.samples]
    texts = {at for at in range(len(counted.first)) if any("'" in call[at] for call in calls)}
    if not texts:
        return counted
    numbered = [f"${at + 1}" if at in texts else "1" for at in range(len(counted.first))]
    tree = sql_analysis.parse_sql(
        fill_placeholders(sql_analysis.rewrite_typed_literals(counted.shape, texts), numbered)
    )
    if not tree:
        if _SECRET_NAME.search(counted.shape):
            raise UnusableStatement("it may hold a password, and labkit cannot parse it")
        return counted
    uses = sql_analysis.ColumnResolver(catalogue).parameter_uses(tree)
    secret = {number for number, use in uses.items() if use.column and is_secret(use.column.name)}
    parameters = tree.find_all(exp.Parameter) if _SECRET_NAME.search(counted.shape) else ()
    secret |= {
        int(parameter.name)
        for parameter in parameters
        if parameter.name.isdecimal() and _touches_secret_column(parameter)
    }
    if not secret:
        return counted
    # Distinct values stay distinct, because their column may be unique.
    numbers: dict[int, dict[str, int]] = {n: {} for n in secret}

    def redact(n: int, constant: str) -> str:
        if n not in secret or "'" not in constant:
            return constant
        return make_dummy_literal(constant.partition("'")[2][:-1], numbers[n].setdefault(constant, len(numbers[n])))

    first, *samples = (tuple(redact(n, constant) for n, constant in enumerate(call, 1)) for call in calls)
    return dataclasses.replace(counted, first=first, samples=samples)


def _touches_secret_column(node: exp.Expr) -> bool:
    """Return whether `node` is compared with or stored in a secret column, even as part of an expression."""
    insert = node.find_ancestor(exp.Insert)
    listed = insert.this.expressions if insert and isinstance(insert.this, exp.Schema | exp.Tuple) else []
    while parent := node.parent:
        if isinstance(parent, exp.Predicate | exp.Kwarg):
            return any(is_secret(name.name) for name in parent.find_all(exp.Identifier, exp.Var) if _is_column(name))
        if listed and isinstance(parent, exp.Tuple | exp.Select | exp.Unnest) and node.arg_key == "expressions":
            return any(is_secret(name.name) for name in listed[node.index :][:1])
        node = parent
    return False


def _is_column(name: exp.Expr) -> bool:
    """Return whether an identifier names a column, unlike the table name in `token.id`."""
    return name.arg_key == "this" and isinstance(name.parent, exp.Column | exp.Kwarg)
