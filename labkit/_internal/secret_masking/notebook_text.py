"""Finds the secrets in a notebook's text, whose language is unknown, and skips its measurements.

A secret is marked by one of:

- a label, such as `password = `: `labels` finds it, and `labelled_values` judges what follows;
- a syntax that one pattern describes: `rules.NOTEBOOK_RULES`;
- a Python structure with several values: `STRUCTURES` below;
- a table's column or row: `table_layouts` splits the text, and `table_cells` judges the cells.
"""

import re
from collections.abc import Callable, Iterator
from typing import NamedTuple

from labkit._internal.secret_masking.labelled_values import find_labelled_secrets
from labkit._internal.secret_masking.matching import Rule, Secret
from labkit._internal.secret_masking.parameters import find_secret_parameters
from labkit._internal.secret_masking.rules import NOTEBOOK_RULES
from labkit._internal.secret_masking.table_cells import find_secrets_in_tables
from labkit._internal.secret_masking.values import PLACEHOLDER, is_secret_value
from labkit._internal.secret_masking.vocabulary import NOTEBOOK_WORD, is_secret_name, is_unambiguous_name

_TUPLE_ASSIGNMENT = re.compile(r"(?m)^[ \t(]*+(?P<names>(?:[\w.]++, *)+[\w.]++)\)? *= *\(?(?P<items>.+)")  # a, b = …
_TUPLE_ITEM = re.compile(
    r"""(?P<quote>["'])(?P<string>(?:\\.|(?!(?P=quote)).)*)(?P=quote)?"""
    r"|(?:\([^()]*\)|[^,\s)])+"  # a number, a variable or a call
)
# "password": ["a", "b"], or "password": {0: "a", 1: "b"}
_COLUMN = re.compile(rf"""(?i)(?P<name>{NOTEBOOK_WORD})["']: ?(?:\[(?=\s*["'])|\{{(?=\d))(?P<items>[^\]}}]*)""")
_COLUMN_ITEM = re.compile(r"""(?P<quote>["'])(?P<string>[^"']*)(?P=quote)(?P<key_colon>:?)""")


class Structure(NamedTuple):
    """A syntax that a function must read. A test checks that the example's parts between « and » are masked."""

    name: str
    example: str
    find_secrets: Callable[[str], Iterator[Secret]]


def find_secrets(text: str, *, is_python: bool = False) -> Iterator[Secret]:
    """Find the secrets in `text`, which may overlap. With `is_python`, an unquoted word is a variable."""
    yield from find_labelled_secrets(text, is_python)
    for rule in NOTEBOOK_RULES:
        yield from _find_by_rule(rule, text)
    for structure in STRUCTURES:
        yield from structure.find_secrets(text)
    if not is_python:
        yield from find_secrets_in_tables(text)


def _find_by_rule(rule: Rule, text: str) -> Iterator[Secret]:
    """Find a rule's secrets and their parts. Skip a placeholder, such as `$PASSWORD`."""
    for match in rule.regex.finditer(text):
        if not PLACEHOLDER.fullmatch(match["secret"]):
            yield Secret(*match.span("secret"), rule.reported_as)
        if rule.parts:
            for part in re.compile(rule.parts).finditer(text, *match.span("secret")):
                yield Secret(*part.span(), rule.reported_as)


def _find_in_tuple_assignments(text: str) -> Iterator[Secret]:
    """Pair the names of each tuple assignment with its items, and find the strings and integers of secret names."""
    for assignment in _TUPLE_ASSIGNMENT.finditer(text):
        names = assignment["names"].replace(",", " ").split()
        items = _TUPLE_ITEM.finditer(text, *assignment.span("items"))
        for name, item in zip(names, items, strict=False):
            if not is_secret_name(name):
                continue
            if item["string"]:
                yield Secret(*item.span("string"), name)
            elif item[0].isdigit() and is_secret_value(name, item[0]):
                yield Secret(*item.span(), name)


def _find_in_column_dicts(text: str) -> Iterator[Secret]:
    """Find the strings of a secret column in a dict such as `DataFrame()` takes and `to_dict()` returns."""
    for column in _COLUMN.finditer(text):
        if not is_unambiguous_name(column["name"]):
            continue
        for item in _COLUMN_ITEM.finditer(text, *column.span("items")):
            if not item["key_colon"] and is_secret_value(column["name"], item["string"]):
                yield Secret(*item.span("string"), column["name"])


STRUCTURES = (
    Structure("tuple assignment", 'user, password = "ann", "«hunter2»"', _find_in_tuple_assignments),
    Structure("dict of columns", 'DataFrame({"password": ["«hunter2»", "«hunter3»"]})', _find_in_column_dicts),
    Structure("secret parameter", 'login_json = {"user": "{new.email}", "pin": "«hunter2»"}', find_secret_parameters),
)
