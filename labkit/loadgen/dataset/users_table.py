"""Inspects and changes the rows of the users table, and keeps what the user has added to it.

A *generated* row is one whose id belongs to the recorded spec, even if the user has updated it. All other rows are the
user's. The table is never dropped, so its indexes, constraints, views and privileges stay.
"""

import contextlib
import itertools
from collections.abc import Iterator

import numpy as np
import psycopg

from labkit.clusters.sql import Connection, fetch_row
from labkit.loadgen.dataset.rows import BLOCK_ROWS, DatasetSpec, generate_copy_text

COLUMNS = "id, first_name, second_name, birthdate, biography, city, password_hash"
CREATE_TABLE = """
CREATE TABLE users (
    id uuid NOT NULL, first_name text NOT NULL, second_name text NOT NULL, birthdate date NOT NULL,
    biography text NOT NULL, city text NOT NULL, password_hash text NOT NULL
)"""
_PRIMARY_KEY = "ALTER TABLE users ADD PRIMARY KEY (id)"
# text_pattern_ops serves LIKE 'prefix%' whatever the database's collation is.
_NAMES_INDEX = (
    "CREATE INDEX users_names ON users USING btree (second_name text_pattern_ops, first_name text_pattern_ops)"
)
CREATE_INDEXES = (_PRIMARY_KEY, _NAMES_INDEX)
_INDEX_REBUILDS = {
    "CREATE UNIQUE INDEX users_pkey ON users USING btree (id)": (
        "ALTER TABLE users DROP CONSTRAINT users_pkey",
        _PRIMARY_KEY,
    ),
    _NAMES_INDEX: ("DROP INDEX users_names", _NAMES_INDEX),
}
"""The statements that drop and create each of labkit's indexes, by the output of pg_get_indexdef."""
_UNCUSTOMIZED_INDEXES = """
SELECT pg_get_indexdef(indexrelid, 0, true) FROM pg_index JOIN pg_class ON oid = indexrelid
WHERE indrelid = 'users'::regclass AND indisprimary = indisunique AND indimmediate AND reltablespace = 0
  AND NOT indisclustered AND NOT indisreplident AND obj_description(oid, 'pg_class') IS NULL
ORDER BY oid"""
_GENERATED = """(
SELECT number, md5(%(seed)s::text || ':' || number)::uuid AS id FROM generate_series(0, %(users)s::bigint - 1) AS number
) AS generated"""
_PRESENT = f"FROM {_GENERATED} WHERE id IN (SELECT id FROM users)"
_COUNT_LOADED_WITH_FIRST_USER = """
SELECT count(*) FROM users WHERE xmin = (SELECT xmin FROM users WHERE id = md5(%(seed)s::text || ':0')::uuid LIMIT 1)"""
_SAMPLE_ROWS = 500
_PRESENT_SHARE_OF_SAMPLE = """
SELECT avg((users.id IS NOT NULL)::int)::float FROM generate_series(0, %(users)s::bigint - 1, %(step)s) AS number
LEFT JOIN users ON users.id = md5(%(seed)s::text || ':' || number)::uuid"""
_SAVE_KEPT_ROWS = f"""
CREATE UNLOGGED TABLE labkit_kept_users AS SELECT {COLUMNS}, number FROM users LEFT JOIN {_GENERATED} USING (id)
WHERE number IS NULL OR number < %(kept)s"""
_RESTORE_KEPT_ROWS = f"INSERT INTO users ({COLUMNS}) SELECT {COLUMNS} FROM labkit_kept_users"
_ROW_DEPENDENTS = """
SELECT 'the column ' || attname FROM pg_attribute
WHERE attrelid = 'users'::regclass AND attnum > 0 AND NOT attisdropped AND attname <> ALL(%s::text[])
UNION ALL SELECT 'a foreign key of ' || conrelid::regclass FROM pg_constraint WHERE confrelid = 'users'::regclass
UNION ALL SELECT 'the trigger ' || tgname FROM pg_trigger WHERE tgrelid = 'users'::regclass AND NOT tgisinternal
UNION ALL SELECT 'the rule ' || rulename FROM pg_rewrite WHERE ev_class = 'users'::regclass
UNION ALL SELECT 'the child table ' || inhrelid::regclass FROM pg_inherits WHERE inhparent = 'users'::regclass
UNION ALL SELECT 'row-level security' WHERE row_security_active('users')"""


def is_empty(connection: Connection) -> bool:
    """Return whether the table has no rows."""
    return connection.execute("SELECT FROM users LIMIT 1").rowcount == 0


def has_all_rows(connection: Connection, spec: DatasetSpec) -> bool:
    """Return whether the table has a row for each id of `spec`."""
    # Computing the ids takes seconds per million. An unchanged table needs only a count: its generated rows are exactly
    # those of one transaction.
    counts = (_COUNT_LOADED_WITH_FIRST_USER, f"SELECT count(*) {_PRESENT}")
    return any(fetch_row(connection, count, _build_parameters(spec))[0] == spec.users for count in counts)


def estimate_present_share(connection: Connection, spec: DatasetSpec) -> float:
    """Return the share of the ids of `spec` that the table has, from an evenly spaced sample."""
    parameters = _build_parameters(spec) | {"step": max(1, spec.users // _SAMPLE_ROWS)}
    try:
        share: float = fetch_row(connection, _PRESENT_SHARE_OF_SAMPLE, parameters)[0]
    except psycopg.errors.UndefinedColumn:  # The user has renamed or dropped `id`.
        return 0.0
    return share


def count_generated_rows(connection: Connection, spec: DatasetSpec, first_number: int) -> int:
    """Count the rows of `spec` that the table has, from user number `first_number` on."""
    query = f"SELECT count(*) {_PRESENT} AND number >= %(first)s"
    count: int = fetch_row(connection, query, _build_parameters(spec) | {"first": first_number})[0]
    return count


def list_row_dependents(connection: Connection) -> list[str]:
    """Name the user's objects that would lose data, or act on it, if rows were removed and inserted again."""
    return [name for (name,) in connection.execute(_ROW_DEPENDENTS, [COLUMNS.split(", ")])]


def rewrite_without_old_rows(connection: Connection, previous: DatasetSpec, kept_users: int) -> list[str]:
    """Remove the rows of `previous` but for its first `kept_users`, and return the statements that rebuild the indexes.

    TRUNCATE leaves no dead rows, and allows COPY FREEZE. Call this in a transaction that has locked the table.
    """
    connection.execute(_SAVE_KEPT_ROWS, _build_parameters(previous) | {"kept": kept_users})
    connection.execute("TRUNCATE users")
    index_statements = _drop_labkit_indexes(connection)
    connection.execute(f"{_RESTORE_KEPT_ROWS} WHERE number IS NOT NULL ORDER BY number")
    with connection.transaction():  # A savepoint gives the user's rows another xmin, for `has_all_rows`.
        connection.execute(f"{_RESTORE_KEPT_ROWS} WHERE number IS NULL")
    connection.execute("DROP TABLE labkit_kept_users")
    return index_statements


def _drop_labkit_indexes(connection: Connection) -> list[str]:
    """Drop labkit's indexes unless the user has changed them, and return the statements that create them again."""
    statements = []
    for (definition,) in connection.execute(_UNCUSTOMIZED_INDEXES).fetchall():
        if definition in _INDEX_REBUILDS:
            drop, create = _INDEX_REBUILDS[definition]
            # A view with GROUP BY id depends on the primary key, which then stays.
            with contextlib.suppress(psycopg.errors.DependentObjectsStillExist), connection.transaction():
                connection.execute(drop)
                statements.append(create)
    return statements


def generate_missing_rows(connection: Connection, spec: DatasetSpec) -> Iterator[bytes]:
    """Return the blocks of `generate_copy_text`, without the rows that the table has now."""
    is_missing = np.ones(spec.users, bool)
    if not is_empty(connection):
        query = f"SELECT coalesce(array_agg(number), '{{}}') {_PRESENT}"
        is_missing[fetch_row(connection, query, _build_parameters(spec))[0]] = False
    masks = np.split(is_missing, range(BLOCK_ROWS, spec.users, BLOCK_ROWS))
    return (
        block if mask.all() else b"".join(itertools.compress(block.splitlines(keepends=True), mask))
        for block, mask in zip(generate_copy_text(spec), masks, strict=True)
    )


def _build_parameters(spec: DatasetSpec) -> dict[str, int]:
    return {"seed": spec.seed, "users": spec.users}
