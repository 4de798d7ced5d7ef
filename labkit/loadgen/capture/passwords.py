"""Passwords, tokens and keys stay out of the scripts. They are recognized only by the name of a column or function."""

from __future__ import annotations

import dataclasses
import re
from typing import Final

from sqlglot import exp

from labkit.loadgen.capture import columns
from labkit.loadgen.capture.server import Catalogue
from labkit.loadgen.capture.shapes import CountedStatement, Unusable, filled

_SECRET: Final = re.compile(
    r"(?i)(?:pass(?:word|wd|phrase)|(?<![a-z])(?:pass|pwd?)|secret|token|(?:api|secret|private|session)_?key)"
    r"(?:_?(?:hash|digest))?\b"
)
_TAKES_A_KEY: Final = re.compile(r'(?i)\b(?:crypt|hmac|(?:pgp_(?:sym|pub)_)?(?:en|de)crypt(?:_bytea|_iv)?)"?\s*\(')
_ELEMENT: Final = re.compile(r'"(?:[^"\\]|\\.)*+"|[^,{}"]+')
ZEROS: Final = "Numbers from 0 stand for what may be a password, a token or a key."


def is_secret(column: str) -> bool:
    return bool(_SECRET.search(column))


def zeros(value: str, number: int = 0) -> str:
    """A constant that fits where that value did: a text, a uuid, JSON, or an array of the same length."""

    def one(text: str) -> str:
        return str(number).zfill(32 if len(text) >= 32 else 1)

    if re.match(r'\{\s*"[^"]*"\s*:', value):
        return "'{}'"
    if value.startswith("{"):
        return "'{" + ",".join(map(one, _ELEMENT.findall(value))) + "}'"
    return f"'{one(value)}'"


def without(counted: CountedStatement, catalogue: Catalogue | None) -> CountedStatement:
    """The same object if no logged value is a secret. Raises Unusable."""
    if _TAKES_A_KEY.search(counted.shape):
        raise Unusable("it hands a password or a key to pgcrypto")
    calls = [counted.first, *counted.samples]
    texts = {at for at in range(len(counted.first)) if any("'" in each[at] for each in calls)}
    if not texts:
        return counted
    numbered = [f"${at + 1}" if at in texts else "1" for at in range(len(counted.first))]
    tree = columns.parsed(filled(columns.with_casts(counted.shape, texts), numbered))
    if not tree:
        if _SECRET.search(counted.shape):
            raise Unusable("it may hold a password, and labkit cannot parse it")
        return counted
    uses = columns.ColumnFinder(catalogue).uses(tree)
    secret = {number for number, use in uses.items() if use.column and is_secret(use.column.name)}
    parameters = tree.find_all(exp.Parameter) if _SECRET.search(counted.shape) else ()
    secret |= {int(each.name) for each in parameters if each.name.isdecimal() and _is_beside(each)}
    if not secret:
        return counted
    # Different values stay different, as their column may be unique.
    numbers: dict[int, dict[str, int]] = {n: {} for n in secret}

    def hidden(n: int, one: str) -> str:
        if n not in secret or "'" not in one:
            return one
        return zeros(one.partition("'")[2][:-1], numbers[n].setdefault(one, len(numbers[n])))

    first, *samples = (tuple(hidden(n, one) for n, one in enumerate(each, 1)) for each in calls)
    return dataclasses.replace(counted, first=first, samples=samples)


def _is_beside(node: exp.Expr) -> bool:
    """Whether it is compared with such a column or goes into it, also within an expression."""
    insert = node.find_ancestor(exp.Insert)
    listed = insert.this.expressions if insert and isinstance(insert.this, exp.Schema | exp.Tuple) else []
    while parent := node.parent:
        if isinstance(parent, exp.Predicate | exp.Kwarg):
            return any(is_secret(each.name) for each in parent.find_all(exp.Identifier, exp.Var) if _is_column(each))
        if listed and isinstance(parent, exp.Tuple | exp.Select | exp.Unnest) and node.arg_key == "expressions":
            return any(is_secret(each.name) for each in listed[node.index :][:1])
        node = parent
    return False


def _is_column(name: exp.Expr) -> bool:
    """Not the table in `token.id`."""
    return name.arg_key == "this" and isinstance(name.parent, exp.Column | exp.Kwarg)
