"""The sequences of serial and identity columns, which COPY does not advance if it is given the columns' values."""

from psycopg import errors, sql

from labkit._internal.remedies import make_text_remedy
from labkit.clusters.sql import Connection, fetch_row
from labkit.errors import ClusterError

# A column uses the sequence that it owns, or the one in its default, as a partition does.
_SEQUENCES = """
SELECT attname::text, seqrelid::regclass::text, seqincrement, seqmin, seqmax
FROM pg_attribute
JOIN pg_class ON pg_class.oid = attrelid AND relkind IN ('r', 'p')
LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
JOIN pg_sequence ON seqrelid = pg_get_serial_sequence(attrelid::regclass::text, attname)::regclass
    OR pg_get_expr(adbin, adrelid) = format('nextval(%%L::regclass)', seqrelid::regclass)
WHERE attrelid = %s::regclass AND attname = ANY(%s::text[])"""
_FURTHEST_INSERTED = sql.SQL("""SELECT {aggregate}({column})::bigint FROM {table}
WHERE xmin = pg_current_xact_id()::xid AND {column} BETWEEN SYMMETRIC {first} AND {last}""")
# The condition keeps the sequence from going back if another session has advanced it meanwhile.
_ADVANCE = sql.SQL("SELECT setval({name}, {value}) FROM {sequence} WHERE sign({value} - last_value) <> -sign({step})")


def advance_sequences(connection: Connection, quoted_table: str, columns: list[str]) -> None:
    """Call setval so that the sequences of `columns` generate none of the values that this transaction has inserted.

    Raises ClusterError if the role lacks a privilege.
    """
    for column, sequence, step, lowest, highest in connection.execute(_SEQUENCES, [quoted_table, columns]).fetchall():
        try:
            state = sql.SQL("SELECT last_value, is_called FROM {}").format(sql.SQL(sequence))
            last, is_called = fetch_row(connection, state)
            # Leave out the sequence's final value: advancing to it would exhaust the sequence.
            upcoming = range(last + step if is_called else last, highest if step > 0 else lowest, step)
            if (value := _find_last_used_value(connection, quoted_table, column, upcoming)) is not None:
                connection.execute(_ADVANCE.format(name=sequence, sequence=sql.SQL(sequence), value=value, step=step))
        except errors.InsufficientPrivilege as error:
            role = sql.Identifier(connection.info.user).as_string(connection)
            grants = f"GRANT SELECT, UPDATE ON {sequence} TO {role}; GRANT SELECT ON {quoted_table} TO {role}"
            remedies = [make_text_remedy(f"leave out the column {column}"), make_text_remedy(f"run `{grants}`")]
            reason = f"the sequence of column {column} cannot be advanced: {error.diag.message_primary}"
            raise ClusterError(reason, remedy=remedies) from error


def _find_last_used_value(connection: Connection, quoted_table: str, column: str, upcoming: range) -> int | None:
    """Return the last of the `upcoming` values that the inserted rows have reached, or None if they reached none."""
    if not upcoming:
        return None
    query = _FURTHEST_INSERTED.format(
        aggregate=sql.SQL("max" if upcoming.step > 0 else "min"),
        column=sql.Identifier(column),
        table=sql.SQL(quoted_table),
        first=upcoming[0],
        last=upcoming[-1],
    )
    furthest: int | None = fetch_row(connection, query)[0]
    return None if furthest is None else upcoming[(furthest - upcoming.start) // upcoming.step]
