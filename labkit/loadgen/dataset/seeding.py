"""Loads the users table into a cluster: COPY, indexes, VACUUM ANALYZE, a checkpoint, and a wait for the replicas."""

from __future__ import annotations

import contextlib
import os
import re
import threading
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable
from uuid import UUID

import psycopg
from psycopg.sql import SQL, Identifier

from labkit._internal.number_formatting import GIB, format_gib, format_quantity
from labkit._internal.progress import Progress
from labkit._internal.remedies import make_env_variable_remedy, make_text_remedy
from labkit.clusters import sql
from labkit.clusters.providers.provider_metadata import COMPOSE, PROVIDER_DECLARATIONS
from labkit.clusters.queries import table_ownership
from labkit.clusters.queries.table_ownership import check_replaceable, is_created_by_labkit, mark_as_created_by_labkit
from labkit.clusters.replication import replica_lag, stall_diagnosis
from labkit.clusters.system import machine
from labkit.errors import ClusterError, Declined
from labkit.loadgen.dataset import users_table
from labkit.loadgen.dataset.rows import BLOCK_ROWS, DatasetSpec, format_fingerprint_prefix
from labkit.loadgen.workloads.append_rows import InsertWorkload
from labkit.results.schema import RecordedDataset, SeedingStats

if TYPE_CHECKING:
    from labkit.clusters.cluster import Cluster
    from labkit.clusters.node import Node

_ProgressFactory = Callable[[str, float, str], Progress]

CATCHUP_DEADLINE_S = 600.0
_LOCK_TIMEOUT = "30s"
_CANCEL_TIMEOUT_S = 5.0
# The bytes of table and indexes per user, rounded up from the locale with the longest rows (ru_RU: 430). Seeding
# temporarily needs the same amount again for WAL.
_BYTES_PER_USER = 450
_RETAINED_WAL_BYTES = 4 * GIB
_MIN_MATCHING_SHARE = 0.9  # The owner of a seeded table may have renamed or deleted some users.
# The errors for a column that the user has dropped, renamed, added or narrowed, and for their constraints and triggers.
_ALTERED_TABLE_ERRORS = (
    psycopg.errors.UndefinedColumn,
    psycopg.errors.StringDataRightTruncation,
    psycopg.errors.InvalidTextRepresentation,
    psycopg.errors.RaiseException,
    psycopg.IntegrityError,
)

_CREATE_SPEC_TABLE = "CREATE TABLE IF NOT EXISTS labkit_dataset (spec text NOT NULL, seeded_at timestamptz NOT NULL)"
_TABLES = ("users", "labkit_dataset")
_FINGERPRINT = re.compile(r"users (\d+), locale (\w+), seed (\d+),.*")
_COUNT_MATCHING_USERS = """
SELECT count(*) FROM unnest(%s::uuid[], %s::text[], %s::text[]) AS expected (id, first_name, second_name)
JOIN users USING (id, first_name, second_name)"""


@runtime_checkable
class _HasLocalDataDirectory(Protocol):
    data_directory: Path


def seed(
    cluster: Cluster, spec: DatasetSpec, progress: _ProgressFactory = Progress, required: Collection[str] = ()
) -> SeedingStats:
    """Load the rows of `spec` into the users table, and wait until every node is ready to be measured.

    A replica whose replay is paused or delayed is not waited for, unless `required` names it.

    Missing rows are added, and the generated rows of another spec are removed, in one transaction. What the user has
    added stays. The spec is written to the table labkit_dataset last, so if seeding is interrupted, the next call
    completes it. Raises ClusterError if the disk is too small, the user's objects depend on rows that would be removed,
    or a server reports an error.
    """
    primary = cluster.primary()
    with primary.connect() as connection:
        try:
            return _seed_primary(cluster, connection, spec, progress, required)
        except psycopg.errors.LockNotAvailable as error:
            raise ClusterError(
                f"the users table is in use, so it could not be seeded within {_LOCK_TIMEOUT}",
                node=primary.name,
                remedy=make_text_remedy("stop the load or the other seeding, then seed again"),
            ) from error
        except _ALTERED_TABLE_ERRORS as error:
            seeded = find_seeded_users(primary)
            previous = DatasetSpec(seeded.spec.users, seeded.spec.locale, seeded.spec.seed) if seeded else spec
            reason = "seeding changed nothing, because the generated rows do not fit your changes to the table `users`"
            raise _refuse_seeding(f"{reason}: {error.diag.message_primary}", previous, spec) from error
        except psycopg.Error as error:
            raise ClusterError(
                f"seeding {format_quantity(spec.users, 'user')} was interrupted: "
                f"{' '.join(str(error).split()).rstrip('.')}",
                node=primary.name,
                remedy=make_text_remedy("remove the cause and seed again, which starts from the beginning"),
            ) from error


def find_seeded_users(node: Node) -> SeedingStats | None:
    """Return the size and spec of the users table on `node`.

    Return None if the table was not fully seeded with the rows that the installed labkit, Faker and numpy generate, or
    has lost more than about a tenth of them.
    """
    with node.session() as connection:
        fingerprint = _read_recorded_fingerprint(connection)
        spec = _parse_fingerprint(fingerprint)
        if not spec or not _matches_fingerprint(connection, spec, fingerprint):
            return None
        if users_table.estimate_present_share(connection, spec) < _MIN_MATCHING_SHARE:
            return None
        recorded_spec = RecordedDataset(**asdict(spec))
        return SeedingStats(spec=recorded_spec, already_there=True, **_read_relation_sizes(connection))


def _seed_primary(
    cluster: Cluster,
    connection: psycopg.Connection[Any],
    spec: DatasetSpec,
    progress: _ProgressFactory,
    required: Collection[str],
) -> SeedingStats:
    recorded_spec = RecordedDataset(**asdict(spec))
    # There is no need to wait for synchronous standbys: seeding waits for all replicas at the end.
    connection.execute("SET synchronous_commit = local")
    connection.execute(SQL("SET lock_timeout = {}").format(_LOCK_TIMEOUT))
    connection.execute("SELECT pg_advisory_lock(hashtext('labkit_dataset'))")
    is_seeded = _matches_fingerprint(connection, spec, _read_recorded_fingerprint(connection))
    if cluster.provider == COMPOSE.name and not is_seeded:
        _check_users_table_is_absent(connection)
    check_replaceable(connection, "users")
    if is_seeded and users_table.has_all_rows(connection, spec):
        if not _have_replicas_caught_up(cluster, connection):
            cluster._wait_for_undelayed_replicas(CATCHUP_DEADLINE_S, required)
        return SeedingStats(spec=recorded_spec, already_there=True, **_read_relation_sizes(connection))
    check_disk_space(cluster, spec)
    stopwatch = _Stopwatch()
    table_ownership.check_not_reserved(connection, "users", spec.fingerprint)
    if not PROVIDER_DECLARATIONS[cluster.provider].owns_servers:
        stall_diagnosis.check_enough_sync_replicas(cluster.primary())
    with connection.transaction():
        index_statements, can_freeze = _prepare_users_table(connection, spec)
        _record_seeding_start(connection, spec)
        _copy_missing_rows(connection, spec, progress, can_freeze=can_freeze)
        copy_s = stopwatch.lap()
        _build_indexes(connection, index_statements, progress)
    index_s = stopwatch.lap()
    with progress("settling the dataset", 3, "steps") as bar:
        # Vacuum now, so that autovacuum does not start during a measurement. First flush this session's statistics:
        # inserts that are reported after the VACUUM would count as not yet vacuumed, and trigger autovacuum.
        if connection.info.server_version >= 150000:
            connection.execute("SELECT pg_stat_force_next_flush()")
        connection.execute("VACUUM (ANALYZE) users")
        analyze_s = stopwatch.lap()
        connection.execute(
            "INSERT INTO labkit_dataset (spec, seeded_at) VALUES (%s, clock_timestamp())", [spec.fingerprint]
        )
        bar.update(1)
        connection.execute("CHECKPOINT")
        checkpoint_s = stopwatch.lap()
        bar.update(2)
        cluster._wait_for_undelayed_replicas(CATCHUP_DEADLINE_S, required)
        bar.update(3)
    return SeedingStats(
        spec=recorded_spec,
        already_there=False,
        **_read_relation_sizes(connection),
        copy_s=copy_s,
        index_s=index_s,
        analyze_s=analyze_s,
        checkpoint_s=checkpoint_s,
        catchup_s=stopwatch.lap(),
    )


def _prepare_users_table(connection: psycopg.Connection[Any], spec: DatasetSpec) -> tuple[Sequence[str], bool]:
    """Create the table, or remove the generated rows that `spec` does not include. Raises Declined.

    Return the statements that build the missing indexes, and whether the table's file is new, as COPY FREEZE requires.
    """
    if not is_created_by_labkit(connection, "users"):
        connection.execute("DROP TABLE IF EXISTS users")  # `check_replaceable` has allowed that of a setup script.
        connection.execute(users_table.CREATE_TABLE)
        return users_table.CREATE_INDEXES, True
    connection.execute("LOCK TABLE users")
    fingerprint = _read_recorded_fingerprint(connection) or _read_commented_fingerprint(connection)
    previous = _parse_fingerprint(fingerprint) or spec
    has_same_rows = _matches_fingerprint(connection, replace(spec, users=previous.users), fingerprint)
    kept_users = min(previous.users, spec.users) if has_same_rows else 0
    if dependents := users_table.list_row_dependents(connection):
        if surplus := users_table.count_generated_rows(connection, previous, kept_users):
            removal = f"seeding would remove {format_quantity(surplus, 'row')} from the table `users`"
            raise _refuse_seeding(f"{removal}, to which you have added {', '.join(dependents)}", previous, spec)
        return (), False
    if previous == spec and has_same_rows and not users_table.is_empty(connection):
        return (), False
    return users_table.rewrite_without_old_rows(connection, previous, kept_users), True


def _refuse_seeding(reason: str, previous: DatasetSpec, spec: DatasetSpec) -> Declined:
    """Return the error for a table that cannot go from `previous` to `spec`, because the user has altered it."""
    changed = [f"{name}={value!r}" for name, value in asdict(previous).items() if value != getattr(spec, name)]
    remedies = [f"keep the table's rows with `{', '.join(changed)}`"] if changed else []
    remedies += ["use another cluster", "copy what you need, run `DROP TABLE users CASCADE`, and seed again"]
    return Declined(reason, remedy=[make_text_remedy(remedy) for remedy in remedies])


def _record_seeding_start(connection: psycopg.Connection[Any], spec: DatasetSpec) -> None:
    """Empty labkit_dataset, and put the fingerprint into the tables' comments, except for a comment of the user."""
    connection.execute(_CREATE_SPEC_TABLE)
    # DELETE would need a replica identity under a publication FOR ALL TABLES.
    connection.execute("TRUNCATE labkit_dataset")
    mark_as_created_by_labkit(connection, "labkit_dataset", spec.fingerprint)
    comment = _read_comment(connection, "users")
    if not comment or _FINGERPRINT.search(comment):
        mark_as_created_by_labkit(connection, "users", spec.fingerprint)


def _build_indexes(connection: psycopg.Connection[Any], statements: Sequence[str], progress: _ProgressFactory) -> None:
    """Build the indexes after COPY: one sort is far cheaper than a million B-tree insertions."""
    if not statements:
        return
    with progress("indexing the users", len(statements), "indexes") as bar:
        connection.execute("SET LOCAL maintenance_work_mem = '256MB'")
        connection.execute(f"SET LOCAL max_parallel_maintenance_workers = {min(4, os.cpu_count() or 1)}")
        for number, statement in enumerate(statements, start=1):
            connection.execute(statement)
            bar.update(number)


def _check_users_table_is_absent(connection: psycopg.Connection[Any]) -> None:
    """Raise Declined if the table `users` exists, whoever created it."""
    if is_created_by_labkit(connection, "users") is not None:
        remedies = [
            make_text_remedy("load your own rows through `labkit.http` or an SQL script"),
            make_text_remedy("pass another `database` to `labkit.compose`"),
            make_text_remedy("run `DROP TABLE users` yourself, if you no longer need its rows"),
        ]
        raise Declined("seeding would replace the table `users` of your Compose project", remedy=remedies)


def warm_caches(nodes: Iterable[Node], *, is_own: bool = False) -> None:
    """Scan the users table and its indexes on each node, so that no load has to fetch them from storage first.

    Otherwise the first arm would be measured with cold caches, and later arms with warm ones.

    `is_own` is true for servers that labkit created. On those, also fill shared_buffers and run CHECKPOINT, so that a
    replica performs any pending restartpoint now and not during the load. Raises ClusterError.
    """
    connections: list[psycopg.Connection[Any]] = []
    is_cancelled = threading.Event()

    def warm_node(node: Node) -> None:
        with node.session() as connection:
            connections.append(connection)
            if not is_cancelled.is_set():
                connection.execute("; ".join(_list_warming_statements(is_own=is_own)))

    with ThreadPoolExecutor() as threads:
        try:
            list(threads.map(warm_node, nodes))
        except BaseException:  # psycopg cancels a statement on Ctrl-C only in the main thread
            is_cancelled.set()
            for connection in connections:
                with contextlib.suppress(psycopg.Error):
                    connection.cancel_safe(timeout=_CANCEL_TIMEOUT_S)
            raise


def _list_warming_statements(*, is_own: bool) -> list[str]:
    table_scan = ["SELECT count(*) FROM users"]
    if is_own:
        # Use a TID range scan to fill shared_buffers: a sequential scan of a large table only recycles a small ring of
        # buffers.
        table_scan = [
            "CHECKPOINT",
            "SET enable_seqscan = off",
            "SELECT count(*) FROM users WHERE ctid >= '(0,0)'",
        ]
    return [
        "SET enable_indexscan = off; SET enable_indexonlyscan = off; SET enable_bitmapscan = off",
        *table_scan,
        "RESET enable_indexscan; RESET enable_indexonlyscan; SET enable_seqscan = off",
        "SELECT count(id) FROM users",
        "SELECT count(first_name) FROM users",
    ]


def drop_seeded_tables(cluster: Cluster) -> dict[str, bool]:
    """Drop the tables that `seed` and the workload `insert` created, and no others.

    Return, for each of these tables that exists, whether it was dropped: False means that labkit did not create it.
    Raises ClusterError if a table is in use or a server reports an error.
    """
    primary = cluster.primary()
    dropped: dict[str, bool] = {}
    with primary.connect() as connection:
        try:
            # Do not wait for synchronous standbys: one that is down would block the commit.
            connection.execute("SET synchronous_commit = local")
            connection.execute(SQL("SET lock_timeout = {}").format(_LOCK_TIMEOUT))
            connection.execute("SELECT pg_advisory_lock(hashtext('labkit_dataset'))")
            table_ownership.check_not_reserved(connection, "users")
            with connection.transaction():
                for table in (*_TABLES, InsertWorkload.table):
                    is_droppable = is_created_by_labkit(connection, table)
                    if is_droppable is not None:
                        dropped[table] = is_droppable
                    if is_droppable:
                        connection.execute(SQL("DROP TABLE {}").format(Identifier(table)))
        except psycopg.Error as error:
            reason = f"the dataset could not be removed: {' '.join(str(error).split()).rstrip('.')}"
            raise ClusterError(
                reason, node=primary.name, remedy=make_text_remedy("stop the sessions that use it, then try again")
            ) from error
    return dropped


def _copy_missing_rows(
    connection: psycopg.Connection[Any], spec: DatasetSpec, progress: _ProgressFactory, *, can_freeze: bool
) -> None:
    # FREEZE (allowed in the transaction that created or truncated the table) makes the rows all-visible as they are
    # written. The first reads and VACUUM then need not write and WAL-log hint bits or the visibility map.
    statement = f"COPY users ({users_table.COLUMNS}) FROM STDIN (FORMAT text, FREEZE {can_freeze})"
    blocks = users_table.generate_missing_rows(connection, spec)
    with progress("seeding users", spec.users, "users") as bar, connection.cursor().copy(statement) as copy:
        for number, block in enumerate(blocks, start=1):
            copy.write(block)
            bar.update(min(number * BLOCK_ROWS, spec.users))


def _matches_fingerprint(connection: psycopg.Connection[Any], spec: DatasetSpec, recorded: str) -> bool:
    """Return whether a users table with the fingerprint `recorded` was seeded with the rows of `spec`.

    Other versions of Faker and numpy usually generate the same rows. Their table counts if nearly all of its first
    users have the names that the search workload expects.
    """
    if recorded == spec.fingerprint:
        return True
    if not recorded.startswith(f"{format_fingerprint_prefix(spec)},"):
        return False
    numbers = range(min(spec.users, BLOCK_ROWS))
    ids = [UUID(bytes=user_id) for user_id in spec.ids_of(numbers)]
    first_names, second_names = zip(*map(spec.names.get_full_name, numbers), strict=True)
    try:
        with connection.transaction():
            expected = [ids, list(first_names), list(second_names)]
            matches: int = sql.fetch_row(connection, _COUNT_MATCHING_USERS, expected)[0]
    except psycopg.errors.UndefinedColumn:  # the user has altered the table
        return False
    return matches >= _MIN_MATCHING_SHARE * len(numbers)


def _read_recorded_fingerprint(connection: psycopg.Connection[Any]) -> str:
    """Return the fingerprint of the fully seeded dataset, or an empty string if there is none."""
    if not all(is_created_by_labkit(connection, table) for table in _TABLES):
        return ""
    row = connection.execute("SELECT spec FROM labkit_dataset").fetchone()
    return row[0] if row else ""


def _read_commented_fingerprint(connection: psycopg.Connection[Any]) -> str:
    """Return the fingerprint in the tables' comments, which an interrupted seeding has too, or an empty string."""
    match = _FINGERPRINT.search("\n".join(_read_comment(connection, table) for table in _TABLES))
    return match[0] if match else ""


def _read_comment(connection: psycopg.Connection[Any], table: str) -> str:
    return sql.fetch_row(connection, "SELECT obj_description(to_regclass(%s), 'pg_class')", [table])[0] or ""


def _parse_fingerprint(fingerprint: str) -> DatasetSpec | None:
    match = _FINGERPRINT.match(fingerprint)
    return DatasetSpec(int(match[1]), match[2], int(match[3])) if match else None


def _have_replicas_caught_up(cluster: Cluster, connection: psycopg.Connection[Any]) -> bool:
    """Return whether the primary reports zero replay lag for all replicas. This is cheaper than polling each node."""
    rows = replica_lag.match_replication_rows(cluster._member_nodes, sql.read_pg_stat_replication(connection))
    lags = [row["replay_lag_bytes"] for row in rows.values() if replica_lag.is_following(row)]
    return lags == [0] * (len(cluster._member_nodes) - 1)


def _read_relation_sizes(connection: psycopg.Connection[Any]) -> dict[str, int]:
    row = sql.fetch_row(connection, "SELECT pg_table_size('users'), pg_indexes_size('users')")
    return {"table_bytes": row[0], "index_bytes": row[1]}


def check_disk_space(cluster: Cluster, spec: DatasetSpec) -> None:
    """Raise ClusterError if the file systems of the nodes' data directories have too little free space for the rows.

    Nodes whose data directory is not on this machine are not checked; the server reports a full disk itself.
    """
    wal_bytes = min(spec.users * _BYTES_PER_USER, _RETAINED_WAL_BYTES)
    nodes_by_device: dict[int, list[tuple[str, Path]]] = {}
    for node in cluster._member_nodes:
        if isinstance(node.control, _HasLocalDataDirectory):
            directory = node.control.data_directory
            nodes_by_device.setdefault(directory.stat().st_dev, []).append((node.name, directory))
    for nodes in nodes_by_device.values():
        needed_bytes = len(nodes) * (spec.users * _BYTES_PER_USER + wal_bytes)
        free_bytes = machine.read_free_disk_bytes(nodes[0][1])
        if free_bytes is not None and needed_bytes > free_bytes:
            raise Declined(
                f"{format_quantity(spec.users, 'user')} on {', '.join(name for name, _ in nodes)} need about "
                f"{format_gib(needed_bytes)}, and the file system of {nodes[0][1]} has "
                f"{format_gib(free_bytes)} free",
                remedy=[
                    make_text_remedy("free some space"),
                    make_text_remedy("seed fewer users"),
                    make_env_variable_remedy("LABKIT_DATA", "a larger disk"),
                ],
            )


class _Stopwatch:
    def __init__(self) -> None:
        self._last = time.monotonic()

    def lap(self) -> float:
        """Return the seconds since the previous lap."""
        last, self._last = self._last, time.monotonic()
        return self._last - last
