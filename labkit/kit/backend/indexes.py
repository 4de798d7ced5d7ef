"""The indexes of a database, and their scans on all nodes, from pg_stat_user_indexes."""

from collections.abc import Collection
from typing import NamedTuple

from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.waiting import becomes_true_within
from labkit.kit.backend import sessions
from labkit.kit.backend.table_scans import IDLE_REPORT_S

# A partition's index is listed under the index of the partitioned table.
_INDEXES = """
SELECT indexrelid, relname::text, pg_get_indexdef(indexrelid),
    coalesce((SELECT sum(pg_relation_size(relid)) FROM pg_partition_tree(indexrelid)), pg_relation_size(indexrelid)),
    reltuples
FROM pg_index JOIN pg_class c ON c.oid = indexrelid JOIN pg_namespace n ON n.oid = relnamespace
WHERE nspname !~ '^(pg_|information_schema)' AND NOT relispartition ORDER BY indexrelid"""
_STATISTICS = "pg_stat_user_indexes WHERE coalesce(pg_partition_root(indexrelid), indexrelid)::oid = ANY(%s::oid[])"
_COUNTERS = f"SELECT coalesce(sum(idx_scan), 0)::bigint, coalesce(sum(idx_tup_read), 0)::bigint FROM {_STATISTICS}"
_OPEN_TRANSACTIONS = f"""
SELECT count(DISTINCT pid) FROM pg_stat_activity JOIN pg_locks USING (pid)
WHERE state = '{sessions.IDLE_IN_TRANSACTION}' AND datname = current_database() AND {sessions.IS_NO_TOOL}
    AND relation IN (SELECT relid FROM {_STATISTICS})"""
# A database with ICU or the built-in provider has its locale in daticulocale (PostgreSQL 15 and 16) or datlocale.
_COLLATION = """
SELECT coalesce(to_jsonb(d) ->> 'datlocale', to_jsonb(d) ->> 'daticulocale', datcollate::text)
FROM pg_database d WHERE datname = current_database()"""


class Index(NamedTuple):
    """An index, with the statement that creates it."""

    oid: int
    name: str
    definition: str
    size_bytes: int
    entries: float


class IndexCounters(NamedTuple):
    """idx_scan and idx_tup_read, summed over some indexes and all running nodes."""

    scans: int = 0
    entries_read: int = 0


def list_indexes(connection: sql.Connection) -> list[Index]:
    """List the indexes on the user's tables."""
    return [
        Index(oid, name, definition.replace(" ON ONLY ", " ON ", 1), int(size), entries)
        for oid, name, definition, size, entries in connection.execute(_INDEXES)
    ]


def exclude_indexes(indexes: Collection[Index], others: Collection[Index]) -> list[Index]:
    """Return those `indexes` that are not among `others`. An index that was dropped and created again is a new one."""
    excluded = {index.oid for index in others}
    return [index for index in indexes if index.oid not in excluded]


def read_collation(connection: sql.Connection) -> str:
    """Return the database's default collation."""
    return str(sql.fetch_row(connection, _COLLATION)[0])


def read_counters(stack: Cluster, indexes: Collection[Index], expected_scans: float = 0) -> IndexCounters:
    """Read the counters of `indexes` from pg_stat_user_indexes.

    An idle session reports its last scans up to 10 s late. Wait for these while there are fewer than `expected_scans`.
    """
    oids = [index.oid for index in indexes]
    with sessions.open_sessions(stack) as connections:

        def read() -> IndexCounters:
            scans, entries = zip(
                *(sql.fetch_row(each, _COUNTERS, [oids]) for each in connections.values()), strict=True
            )
            return IndexCounters(sum(scans), sum(entries))

        becomes_true_within(lambda: read().scans >= expected_scans, IDLE_REPORT_S, 0.25)
        return read()


def count_open_transactions(stack: Cluster, indexes: Collection[Index]) -> int:
    """Count the idle transactions that have read the table of one of `indexes`, on all running nodes."""
    oids = [index.oid for index in indexes]
    with sessions.open_sessions(stack) as connections:
        return sum(sql.fetch_row(each, _OPEN_TRANSACTIONS, [oids])[0] for each in connections.values())
