"""The sequence of a serial or identity column, which does not advance when `Node.insert` supplies the values."""

from __future__ import annotations

from typing import Any

import pandas as pd
import psycopg
from psycopg import sql

from labkit.clusters.sql import Connection, fetch_row

_SEQUENCE = """SELECT seqrelid::regclass::text, seqincrement, seqmin, seqmax FROM pg_sequence
WHERE seqrelid = pg_get_serial_sequence(%s, %s)::regclass"""


def describe_lagging_sequence(connection: Connection, quoted_table: str, column: pd.Series[Any]) -> str | None:
    """Return a warning if the sequence of an integer column will generate one of the values in `column`.

    Return None if the sequence cannot be read. The table itself is not read.
    """
    try:
        row = connection.execute(_SEQUENCE, [quoted_table, column.name]).fetchone()
        if row is None:
            return None
        sequence, step, lowest, highest = row
        last, is_called = fetch_row(
            connection, sql.SQL("SELECT last_value, is_called FROM {}").format(sql.SQL(sequence))
        )
        upcoming = range(last + step if is_called else last, highest + 1 if step > 0 else lowest - 1, step)
        if not any(int(value) in upcoming for value in column.dropna().tolist()):
            return None
    except (psycopg.Error, TypeError, ValueError):  # The server accepts values that `int` does not, such as "0x1F".
        return None
    statement = sql.SQL("SELECT setval({}, {}({})) FROM {}").format(
        sequence, sql.SQL("max" if step > 0 else "min"), sql.Identifier(str(column.name)), sql.SQL(quoted_table)
    )
    return (
        f"its sequence is at {upcoming.start}, and will generate values that were just inserted; "
        f"to advance the sequence, run: {statement.as_string(connection)}"
    )
