"""Finds the cells of a table that the name of their column or row marks as secret."""

import re
from collections.abc import Iterator

from labkit._internal.secret_masking.matching import Secret
from labkit._internal.secret_masking.table_layouts import LAYOUTS
from labkit._internal.secret_masking.values import NUMBER, is_secret_value, looks_random
from labkit._internal.secret_masking.vocabulary import NOTEBOOK_WORD, is_secret_name, is_unambiguous_name

_COUNT_OR_VERDICT = re.compile(r"(?i)\d{,4}|pass|fail|yes|no")


def find_secrets_in_tables(text: str) -> Iterator[Secret]:
    """Find the secret cells of the tables that are printed in a text."""
    if not re.search(NOTEBOOK_WORD, text, re.IGNORECASE):
        return
    for layout in LAYOUTS:
        for header_spans, *body_spans in layout.find_tables(text):
            header = [text[start:end] for start, end in header_spans]
            body = [[text[start:end] for start, end in row] for row in body_spans]
            for name, row_index, column_index in find_secret_cells(header, body):
                yield Secret(*body_spans[row_index][column_index], name)


def find_secret_cells(header: list[str], body: list[list[str]]) -> Iterator[tuple[str, int, int]]:
    """Yield the name, row and column of each secret that a table's column or row labels."""
    lists_users = bool({"user", "username", "email"} & set(header)) and "fail" not in header
    for column_index, column_name in enumerate(header):
        rows = {row_index: row for row_index, row in enumerate(body) if column_index < len(row)}
        holds_settings = _holds_settings(column_name, column_index, list(rows.values()))
        for row_index, row in rows.items():
            value = row[column_index]
            if _is_secret_in_column(column_name, value, lists_users):
                yield column_name, row_index, column_index
            # A row's name is in its first cell, or directly left of the value.
            row_names = (row[0], row[column_index - 1]) if column_index > 0 else ()
            for row_name in row_names:
                if _is_secret_in_row(row_name, value, holds_settings):
                    yield row_name, row_index, column_index


def _holds_settings(column_name: str, column_index: int, rows: list[list[str]]) -> bool:
    """Return whether a column holds the values of settings or of one record, as opposed to measurements."""
    is_series = column_name in ("", "0")
    if not is_series:
        return column_name.lower() in ("value", "setting", "значение")
    if len(rows) <= 1:
        return True
    # A Series of numbers holds counts, unless it is a record with an id.
    holds_counts = all(NUMBER.fullmatch(row[column_index]) and row[0] != "id" for row in rows)
    is_constant = len({row[column_index] for row in rows}) == 1
    return not (holds_counts or is_constant)


def _is_secret_in_column(column_name: str, value: str, lists_users: bool) -> bool:
    """Judge a value by its column's name. In a table of users, "pass" is short for "password"."""
    if column_name == "pass" and lists_users and not _COUNT_OR_VERDICT.fullmatch(value):
        return is_secret_value("password", value)
    return is_secret_name(column_name) and is_secret_value(column_name, value)


def _is_secret_in_row(row_name: str, value: str, holds_settings: bool) -> bool:
    """Judge a value by its row's name. This needs more evidence, because a row "token" may be a workload's results."""
    if not (is_secret_name(row_name) and is_secret_value(row_name, value)):
        return False
    is_password = is_unambiguous_name(row_name) and not NUMBER.fullmatch(value)
    return holds_settings or is_password or looks_random(value)
