"""Execution of a user's SQL, with the result as a DataFrame."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from decimal import Decimal
from typing import Any

import pandas as pd

from labkit.clusters.sql import Connection


def query_to_frame(
    connection: Connection, query: str, params: Sequence[Any] | Mapping[str, Any] | None
) -> pd.DataFrame | None:
    """Execute `query`, and return its last result set; None if no statement produces one."""
    cursor, frame = connection.execute(query, params), None
    while True:
        if cursor.description is not None:
            rows = [[_convert_numeric(value) for value in row] for row in cursor]
            frame = pd.DataFrame(rows, columns=[column.name for column in cursor.description])
        if not cursor.nextset():
            return frame


def _convert_numeric(value: object) -> object:
    """Convert a `numeric` to an int or a float: pandas can neither plot nor average Decimals."""
    if not isinstance(value, Decimal):
        return value
    return int(value) if value.as_tuple().exponent == 0 else float(value)
