"""Tables that labkit made carry a comment that says so: no other is ever dropped."""

from __future__ import annotations

from psycopg.sql import SQL, Composable, Identifier, Literal

from labkit._internal.remedies import advice
from labkit.clusters.sql import Connection
from labkit.errors import Declined

_MARK = "made by labkit"
_UNMARKED = {
    "users": (
        "id uuid, first_name text, second_name text, birthdate date, biography text, city text, password_hash text"
    ),
    "labkit_dataset": "spec text, seeded_at timestamp with time zone",
    "appended": "key bigint, payload text",
    "replication_lesson": "id bigint, filling text",
}
"""The columns of what labkit made without a comment. Such a `users` is labkit's only next to a `labkit_dataset`."""
_MADE = SQL("""(
SELECT starts_with(coalesce(obj_description(found, 'pg_class'), ''), {mark})
       OR ({table} <> 'users' OR to_regclass('labkit_dataset') IS NOT NULL) AND coalesce({unmarked} = (
           SELECT string_agg(concat(attname, ' ', format_type(atttypid, atttypmod)), ', ' ORDER BY attnum)
           FROM pg_attribute WHERE attrelid = found AND attnum > 0 AND NOT attisdropped), false)
FROM to_regclass({table}) AS found WHERE found IS NOT NULL)""")


def mark(connection: Connection, table: str, words: str) -> None:
    """Say in a table's comment that labkit made it, and of what."""
    comment = Literal(f"{_MARK}: {words}")
    connection.execute(SQL("COMMENT ON TABLE {} IS {}").format(Identifier(table), comment))


def made(table: str) -> Composable:
    """Whether labkit made a table, as a value in SQL; NULL if there is no such table."""
    return _MADE.format(mark=_MARK, unmarked=_UNMARKED.get(table), table=table)


def is_marked(connection: Connection, table: str) -> bool | None:
    """Whether labkit made a table; None if there is no such table."""
    row = connection.execute(SQL("SELECT {}").format(made(table))).fetchone()
    assert row is not None
    found: bool | None = row[0]
    return found


def check_replaceable(connection: Connection, table: str) -> None:
    """Raises Declined if there is such a table, and neither labkit nor a `setup` on labkit's servers made it."""
    if is_marked(connection, table) is False and not _made_by_setup(connection, table):
        helps = [advice("rename it"), advice("use another cluster, or a database for labkit alone")]
        raise Declined(f"the table `{table}` was not made by labkit, and is not replaced", remedy=helps)


def _made_by_setup(connection: Connection, table: str) -> bool:
    if connection.execute("SELECT to_regclass('labkit_setup.made')").fetchone() == (None,):
        return False
    listed = "SELECT FROM labkit_setup.made WHERE classid = 'pg_class'::regclass AND objid = to_regclass(%s)"
    return connection.execute(listed, [table]).rowcount > 0
