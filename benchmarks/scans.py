"""Measure how much longer each scan type takes on a replica, and why: `python -m benchmarks.scans`.

For each PostgreSQL version, a primary and a replica alternately count the same rows. Every execution is checked for its
plan, its row count and the cache that its pages came from. The rounds are saved to data/evidence/scans.csv, which
`benchmarks.scan_tables` formats. It needs Linux, and takes less than a minute per version.
"""

import contextlib
import os
import subprocess
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from unittest import mock

import click
import pandas as pd

import labkit
from benchmarks import scan_tables
from benchmarks.evidence import DEBIAN_15
from benchmarks.scan_tables import (
    COLD,
    FRESH,
    FROZEN,
    MANY_COMMITS,
    NARROW_ROWS_PER_PAGE,
    NOT_FROZEN,
    SCANS,
    SEQUENTIAL,
    UNMARKED,
    WARM,
)
from labkit._internal import paths
from labkit.clusters.node import Node
from labkit.clusters.sql import Connection
from labkit.clusters.system import binaries, procfs

PAGES = 1328
"""The size of every table, in pages. That is 300,000 of the narrowest rows."""
_SETTINGS = {
    "shared_buffers": "32MB",  # room for one table and its index, and quick to fill with something else
    "fsync": "off",
    "autovacuum": "off",
    "hot_standby_feedback": "off",  # it would keep VACUUM from marking new pages all-visible
    "max_parallel_workers_per_gather": "0",
    "jit": "off",
    "bgwriter_lru_maxpages": "0",  # writing a page would allow the replica to set hint bits
}
_FILLER_PAGES = 4500
_PADDING_BY_ROWS_PER_PAGE = {NARROW_ROWS_PER_PAGE: 0, 61: 92, 8: 940}
"""The characters of padding that give each number of rows per page."""
_PLANNER_SETTINGS = dict(zip(SCANS, ("seqscan", "bitmapscan", "indexscan", "indexonlyscan"), strict=True))
_COUNT_BUFFERED_PAGES_SQL = """
SELECT count(*) FROM pg_buffercache
WHERE relforknumber = 0 AND relfilenode = ANY(ARRAY(SELECT pg_relation_filenode(unnest(%s::text[])::regclass)))"""
_CREATE_TIMED_FUNCTION_SQL = """
CREATE FUNCTION timed(query text, OUT plan json, OUT took_ms float8, OUT disk_bytes int8) LANGUAGE plpgsql AS $$
DECLARE
    waited_ns int8;
    began timestamptz;
BEGIN
    disk_bytes := substring(pg_read_file('/proc/self/io') FROM 'read_bytes: ([0-9]+)');
    began := clock_timestamp();
    waited_ns := split_part(pg_read_file('/proc/self/schedstat'), ' ', 2);
    EXECUTE 'EXPLAIN (ANALYZE, BUFFERS, TIMING OFF, FORMAT JSON) ' || query INTO plan;
    waited_ns := split_part(pg_read_file('/proc/self/schedstat'), ' ', 2)::int8 - waited_ns;
    took_ms := 1000 * extract(epoch FROM clock_timestamp() - began) - waited_ns / 1e6;
    disk_bytes := substring(pg_read_file('/proc/self/io') FROM 'read_bytes: ([0-9]+)')::int8 - disk_bytes;
END $$"""
"""Creates `timed()`, which times a query and subtracts the time that the backend waited for a CPU."""
_IO_WORKERS_SINCE = 18
_MAX_PASSES = 20
_WARM_EXECUTIONS = 3
_MAX_WARM_READS = 4
"""The catalogue and visibility map pages that a warm scan may still read from outside shared_buffers."""


@dataclass(frozen=True)
class ScannedTable:
    rows_per_page: int
    pages: str  # their state after VACUUM, such as FROZEN

    @property
    def name(self) -> str:
        return f"{self.pages.replace(' ', '_')}_{self.rows_per_page}"

    @property
    def scans(self) -> Sequence[str]:
        return SCANS if self.pages in (FROZEN, FRESH) and self.rows_per_page == NARROW_ROWS_PER_PAGE else [SEQUENTIAL]


TABLES = (
    *(ScannedTable(rows, FROZEN) for rows in _PADDING_BY_ROWS_PER_PAGE),
    ScannedTable(NARROW_ROWS_PER_PAGE, NOT_FROZEN),
    ScannedTable(NARROW_ROWS_PER_PAGE, MANY_COMMITS),
    ScannedTable(NARROW_ROWS_PER_PAGE, UNMARKED),
)


@dataclass(frozen=True)
class ScanRounds:
    """One row of the CSV file. `primary_ms` and `other_ms` list each round's time, separated by spaces."""

    version: str
    other: str  # the second server's role: replica or promoted
    cache: str
    scan: str
    rows_per_page: int
    pages: str
    primary_ms: str
    other_ms: str


def _require(condition: object, message: str) -> None:
    if not condition:
        raise click.ClickException(message)


def _create_table(connection: Connection, table: ScannedTable) -> None:
    name, padding = table.name, _PADDING_BY_ROWS_PER_PAGE[table.rows_per_page]
    rows = "SELECT i AS id, i % 10 AS g" + (f", repeat('x', {padding}) AS pad" if padding else "")
    series = f"generate_series(1, {PAGES * table.rows_per_page})"
    # Fill the table with INSERT: in newer versions, a bulk load leaves empty pages at the end.
    connection.execute(f"CREATE TABLE {name} AS {rows} FROM {series} i WITH NO DATA".encode())
    connection.execute("SET synchronous_commit = off")
    if table.pages == MANY_COMMITS:
        loop = f"FOR i IN 1..{PAGES * table.rows_per_page} LOOP INSERT INTO {name} {rows}; COMMIT; END LOOP"
        connection.execute(f"DO $$ BEGIN {loop}; END $$".encode())
    else:
        connection.execute(f"INSERT INTO {name} {rows} FROM {series} i".encode())
    connection.execute("RESET synchronous_commit")  # the next commit flushes the WAL, so VACUUM can mark pages
    connection.execute(f"CREATE INDEX {name}_g ON {name} (g)".encode())
    vacuum = {FROZEN: "VACUUM (FREEZE, ANALYZE)", UNMARKED: "ANALYZE"}.get(table.pages, "VACUUM (ANALYZE)")
    connection.execute(f"{vacuum} {name}".encode())


@contextlib.contextmanager
def _create_all_tables(primary: Node) -> Iterator[None]:
    with primary.session() as connection, primary.session() as snapshot_holder:
        one_row_per_page = f"SELECT repeat('x', 500) FROM generate_series(1, {_FILLER_PAGES})"
        connection.execute(f"CREATE TABLE filler WITH (fillfactor = 10) AS {one_row_per_page}".encode())
        for table in TABLES:
            if table.pages == UNMARKED:  # an older snapshot keeps its pages from becoming all-visible
                snapshot_holder.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
            _create_table(connection, table)
        connection.execute("CHECKPOINT")
        yield


class _Scanner:
    """Runs timed scans in one session. Each round uses a new session, so that no result depends on one backend."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        connection.prepare_threshold = None
        connection.execute("SELECT timed('SELECT 1')")  # compile the function before anything is timed

    def check_all_visible_pages(self, tables: Sequence[ScannedTable]) -> None:
        for table in tables:
            query = "SELECT count(*), count(*) FILTER (WHERE pd_all_visible) FROM pg_visibility(%s::regclass)"
            ((pages, marked),) = self._connection.execute(query, [table.name])
            expected = PAGES, 0 if table.pages == UNMARKED else PAGES
            _require((pages, marked) == expected, f"{table.name}: {marked} of {pages} pages are all-visible")

    def _count_buffered_pages(self, tables: Sequence[ScannedTable]) -> int:
        names = [name for table in tables for name in (table.name, f"{table.name}_g")]
        ((pages,),) = self._connection.execute(_COUNT_BUFFERED_PAGES_SQL, [names])
        return int(pages)

    def prewarm(self, table: ScannedTable) -> None:
        for _ in range(_MAX_PASSES):
            ((pages,),) = self._connection.execute(
                "SELECT pg_prewarm(%s) + pg_prewarm(%s)", [table.name, f"{table.name}_g"]
            )
            if self._count_buffered_pages([table]) == pages:
                return
        raise click.ClickException(f"{table.name} does not stay in shared_buffers")

    def evict(self, tables: Sequence[ScannedTable]) -> None:
        """Evict tables from shared_buffers by reading a filler table, which works in every PostgreSQL version."""
        for _ in range(_MAX_PASSES):
            self._connection.execute("SELECT pg_prewarm('filler')")
            if not self._count_buffered_pages(tables):
                return
        raise click.ClickException("the tables do not leave shared_buffers")

    def time_scan_ms(self, table: ScannedTable, scan: str, cache: str, tries: int = 3) -> float:
        """Time one scan. Raises ClickException if its plan, row count or cache state is not the intended one."""
        allowed = {_PLANNER_SETTINGS[scan], "indexscan"} if scan == "Index Only Scan" else {_PLANNER_SETTINGS[scan]}
        self._connection.execute(
            "; ".join(f"SET enable_{setting} = {setting in allowed}" for setting in _PLANNER_SETTINGS.values()).encode()
        )
        # With count(*), a bitmap scan of version 15 would not read all-visible pages at all.
        count_argument = "*" if scan in (SEQUENTIAL, "Index Only Scan") else "id"
        query = f"SELECT count({count_argument}) FROM {table.name} WHERE g = 3"
        self._connection.execute(f"EXPLAIN {query}".encode())  # warm the catalogue caches
        (((plan,), took_ms, from_disk),) = self._connection.execute("SELECT * FROM timed(%s)", [query])
        (node,) = plan["Plan"]["Plans"]
        case, blocks_read = f"{scan} of {table.name}, {cache}", node["Shared Read Blocks"]
        _require(node["Node Type"] == scan, f"{case}: the plan has a {node['Node Type']}")
        _require(
            abs(node["Actual Rows"] - PAGES * table.rows_per_page / 10) <= 1, f"{case}: {node['Actual Rows']} rows"
        )
        _require(not node.get("Heap Fetches") and not node.get("Lossy Heap Blocks"), f"{case}: more rows were checked")
        if cache == WARM and blocks_read > _MAX_WARM_READS and tries > 1:  # catalogue reads evicted some pages
            self.prewarm(table)
            return self.time_scan_ms(table, scan, cache, tries - 1)
        if cache == WARM:
            _require(blocks_read <= _MAX_WARM_READS, f"{case}: {blocks_read} pages were not in shared_buffers")
        else:
            _require(
                blocks_read >= (1 if scan == "Index Only Scan" else PAGES * 0.75),
                f"{case}: only {blocks_read} pages were read",
            )
        _require(from_disk <= 8192 * PAGES / 100, f"{case}: {from_disk} bytes came from a disk")
        return float(took_ms)


def _measure_round(
    servers: Sequence[_Scanner], tables: Sequence[ScannedTable], cache: str
) -> Iterator[tuple[_Scanner, ScannedTable, str, float]]:
    if cache == WARM:
        for table in tables:
            for server in servers:
                server.prewarm(table)
            for scan in table.scans:
                turns = [
                    [server.time_scan_ms(table, scan, cache) for server in servers] for _ in range(_WARM_EXECUTIONS)
                ]
                for server, took_ms in zip(servers, zip(*turns, strict=True), strict=True):
                    yield server, table, scan, min(took_ms)
        return
    for scan in SCANS:
        scanned = [table for table in tables if scan in table.scans]
        for server in servers:
            server.evict(scanned)
        for table in scanned:
            for server in servers:
                yield server, table, scan, server.time_scan_ms(table, scan, cache)


def _measure_rounds(
    version: str, nodes: Sequence[Node], tables: Sequence[ScannedTable], cache: str, rounds: int
) -> Iterator[ScanRounds]:
    other = "replica" if nodes[1].role() == "replica" else "promoted"
    times = defaultdict[tuple[ScannedTable, str], tuple[list[str], list[str]]](lambda: ([], []))
    for number in range(rounds):
        with nodes[0].session() as first, nodes[1].session() as second:
            servers = [_Scanner(first), _Scanner(second)]
            for server, table, scan, took_ms in _measure_round(servers[:: -1 if number % 2 else 1], tables, cache):
                times[table, scan][servers.index(server)].append(f"{took_ms:.3g}")
            for server in servers if number == rounds - 1 else ():
                server.check_all_visible_pages(tables)
    for (table, scan), server_times in times.items():
        yield ScanRounds(version, other, cache, scan, table.rows_per_page, table.pages, *map(" ".join, server_times))


def measure_version(folder: Path, rounds: int) -> Iterator[list[ScanRounds]]:
    """Yield the rounds of each cache state for the PostgreSQL in `folder`. Raises ClickException, LabkitError."""
    # Disable the I/O workers of PostgreSQL 18 and later: their time and bytes would not be charged to the backend.
    io_settings = (
        {"io_method": "sync"} if int(binaries.read_postgres_version(folder).split(".")[0]) >= _IO_WORKERS_SINCE else {}
    )
    with (
        mock.patch.dict(os.environ, LABKIT_PG_BIN=str(folder)),
        labkit.cluster(replicas=1, settings=_SETTINGS | io_settings) as cluster,
    ):
        primary, replica = cluster.nodes
        with primary.session() as connection:
            for extension in ("pg_prewarm", "pg_buffercache", "pg_visibility", "pageinspect"):
                connection.execute(f"CREATE EXTENSION {extension}".encode())
            connection.execute(_CREATE_TIMED_FUNCTION_SQL)
            _create_table(
                connection, fresh := ScannedTable(NARROW_ROWS_PER_PAGE, FRESH)
            )  # first, while the replica writes no page
        cluster.wait_for_catchup()
        results = list(_measure_rounds(cluster.version, cluster.nodes, [fresh], WARM, rounds))
        _require(not _count_hinted_rows(replica, fresh), "the replica has set hint bits on new rows")
        yield results
        with _create_all_tables(primary):
            cluster.wait_for_catchup()
            with replica.session() as connection:
                connection.execute("CHECKPOINT")
            yield list(_measure_rounds(cluster.version, cluster.nodes, TABLES, WARM, rounds))
            vacuumed, marked = (
                ScannedTable(NARROW_ROWS_PER_PAGE, NOT_FROZEN),
                [table for table in TABLES if table.pages != UNMARKED],
            )
            _require(
                _count_hinted_rows(replica, vacuumed) == NARROW_ROWS_PER_PAGE,
                "the replica has not set hint bits after a restartpoint",
            )
            yield list(_measure_rounds(cluster.version, cluster.nodes, marked, COLD, rounds))
            _require(not _count_hinted_rows(replica, vacuumed, fetched=True), "the replica has kept its hint bits")
            replica.promote()
            yield list(_measure_rounds(cluster.version, cluster.nodes, [vacuumed], WARM, rounds))


def _count_hinted_rows(node: Node, table: ScannedTable, *, fetched: bool = False) -> int:
    """Count the rows with the HEAP_XMIN_COMMITTED hint bit on the table's middle page.

    They are counted after a scan or, with `fetched`, after the page has been evicted and read again.
    """
    query = "SELECT count(*) FROM heap_page_items(get_raw_page(%s, %s)) WHERE t_infomask & 256 > 0"
    with node.session() as connection:
        if fetched:
            _Scanner(connection).evict([table])
        else:
            _Scanner(connection).prewarm(table)
            connection.execute(f"SELECT count(*) FROM {table.name}".encode())
        ((rows,),) = connection.execute(query, [table.name, PAGES // 2])
    return int(rows)


def _save_rounds(results: Sequence[ScanRounds], file: Path) -> None:
    """Add rounds to the CSV file, replacing earlier rounds of the same case and major version."""
    earlier = [pd.read_csv(file, dtype={"version": str})] if file.exists() else []
    all_rounds = pd.concat([*earlier, pd.DataFrame(map(asdict, results))], ignore_index=True)
    cases = all_rounds.drop(columns=["primary_ms", "other_ms"]).assign(
        version=all_rounds["version"].str.partition(".")[0]
    )
    file.parent.mkdir(parents=True, exist_ok=True)
    all_rounds[~cases.duplicated(keep="last")].sort_values("version", kind="stable").to_csv(file, index=False)


def _default_bin_folders() -> list[Path]:
    fetched = subprocess.run(
        [paths.project_folder() / ".ci" / "postgres-19"], check=True, stdout=subprocess.PIPE, text=True
    )
    return [DEBIAN_15, binaries.find_binaries().folder, Path(fetched.stdout.strip())]


@click.command()
@click.argument("folders", nargs=-1, type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--rounds", default=12, show_default=True, type=click.IntRange(3))
def main(folders: tuple[Path, ...], rounds: int) -> None:
    """Measure the PostgreSQL binaries in each of FOLDERS. The default is Debian's 15, labkit's own, and CI's 19."""
    if not procfs.has_io_counters():  # pg_stat_io cannot distinguish the disk from the page cache
        raise click.ClickException("this benchmark needs /proc/PID/io, which this kernel lacks")
    began = time.monotonic()
    for folder in folders or _default_bin_folders():
        for results in measure_version(folder.absolute(), rounds):
            _save_rounds(results, scan_tables.evidence_csv_path())
            done = f"PostgreSQL {results[0].version}, {results[0].other}, pages from {results[0].cache}"
            click.echo(f"{time.monotonic() - began:3.0f} s  {done}", err=True)
    click.echo("\n\n".join(scan_tables.format_scan_tables(scan_tables.read_cases(scan_tables.evidence_csv_path()))))


if __name__ == "__main__":
    main()
