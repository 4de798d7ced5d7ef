"""How much longer each kind of scan takes on a replica, and why: `python -m benchmarks.scans`.

For each version of PostgreSQL a primary and a replica count the same rows, in turns. Every execution is checked: its
plan, its rows, and where its pages came from. The rounds go to data/evidence/scans.csv; `benchmarks.scan_tables` prints
them. It needs Linux, and takes less than a minute a version.
"""

from __future__ import annotations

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
from benchmarks.scan_tables import COLD, FRESH, FROZEN, MANY, NARROW, NOT_FROZEN, SCANS, SEQUENTIAL, UNMARKED, WARM
from labkit._internal import paths
from labkit.clusters.node import Node
from labkit.clusters.sql import Connection
from labkit.clusters.system import binaries

PAGES = 1328
"""Of each table: 300,000 of the narrowest rows."""
_SETTINGS = {
    "shared_buffers": "32MB",  # room for one table and its index, and quick to fill with something else
    "autovacuum": "off",
    "hot_standby_feedback": "off",  # it would keep VACUUM from marking new rows
    "max_parallel_workers_per_gather": "0",
    "jit": "off",
    "bgwriter_lru_maxpages": "0",  # a page that the replica writes lets it set hint bits
}
_FILLER_PAGES = 4500
_PADDING = {NARROW: 0, 61: 92, 8: 940}
"""Rows of a page -> characters that make a row that wide."""
_ALLOWS = dict(zip(SCANS, ("seqscan", "bitmapscan", "indexscan", "indexonlyscan"), strict=True))
_IN_BUFFERS = """
SELECT count(*) FROM pg_buffercache
WHERE relforknumber = 0 AND relfilenode = ANY(ARRAY(SELECT pg_relation_filenode(unnest(%s::text[])::regclass)))"""
_TIMED = """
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
"""Without the time in which the process was ready and other programs had the cores."""
_IO_WORKERS_SINCE = 18
_MOST_PASSES = 20
_WARM_EXECUTIONS = 3
_OTHER_PAGES = 4
"""That a warm scan may fetch: of the catalogue, of the visibility map."""


@dataclass(frozen=True)
class ScannedTable:
    rows_per_page: int
    pages: str  # what VACUUM has done to them

    @property
    def name(self) -> str:
        return f"{self.pages.replace(' ', '_')}_{self.rows_per_page}"

    @property
    def scans(self) -> Sequence[str]:
        return SCANS if self.pages in (FROZEN, FRESH) and self.rows_per_page == NARROW else [SEQUENTIAL]


TABLES = (
    *(ScannedTable(rows, FROZEN) for rows in _PADDING),
    ScannedTable(NARROW, NOT_FROZEN),
    ScannedTable(NARROW, MANY),
    ScannedTable(NARROW, UNMARKED),
)


@dataclass(frozen=True)
class ScanRounds:
    """A line of the CSV file: the times are those of the rounds, with blanks between them."""

    version: str
    other: str  # what the second server was: replica or promoted
    cache: str
    scan: str
    rows_per_page: int
    pages: str
    primary_ms: str
    other_ms: str


def _check(holds: object, otherwise: str) -> None:
    if not holds:
        raise click.ClickException(otherwise)


def _make(connection: Connection, table: ScannedTable) -> None:
    name, padding = table.name, _PADDING[table.rows_per_page]
    rows = "SELECT i AS id, i % 10 AS g" + (f", repeat('x', {padding}) AS pad" if padding else "")
    series = f"generate_series(1, {PAGES * table.rows_per_page})"
    # Row by row: a bulk insert of later versions leaves empty pages at the end.
    connection.execute(f"CREATE TABLE {name} AS {rows} FROM {series} i WITH NO DATA".encode())
    connection.execute("SET synchronous_commit = off")
    if table.pages == MANY:
        each = f"FOR i IN 1..{PAGES * table.rows_per_page} LOOP INSERT INTO {name} {rows}; COMMIT; END LOOP"
        connection.execute(f"DO $$ BEGIN {each}; END $$".encode())
    else:
        connection.execute(f"INSERT INTO {name} {rows} FROM {series} i".encode())
    connection.execute("RESET synchronous_commit")  # the next commit flushes all, so that VACUUM can mark pages
    connection.execute(f"CREATE INDEX {name}_g ON {name} (g)".encode())
    vacuum = {FROZEN: "VACUUM (FREEZE, ANALYZE)", UNMARKED: "ANALYZE"}.get(table.pages, "VACUUM (ANALYZE)")
    connection.execute(f"{vacuum} {name}".encode())


@contextlib.contextmanager
def _tables(primary: Node) -> Iterator[None]:
    with primary.session() as connection, primary.session() as old:
        one_a_page = f"SELECT repeat('x', 500) FROM generate_series(1, {_FILLER_PAGES})"
        connection.execute(f"CREATE TABLE filler WITH (fillfactor = 10) AS {one_a_page}".encode())
        for table in TABLES:
            if table.pages == UNMARKED:  # while an older snapshot lives, nothing can mark its pages
                old.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
            _make(connection, table)
        connection.execute("CHECKPOINT")
        yield


class _Scanner:
    """A session of its own for each round, so that no figure is that of one process."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        connection.prepare_threshold = None
        connection.execute("SELECT timed('SELECT 1')")  # compiles it

    def check_pages(self, tables: Sequence[ScannedTable]) -> None:
        for table in tables:
            asked = "SELECT count(*), count(*) FILTER (WHERE pd_all_visible) FROM pg_visibility(%s::regclass)"
            ((pages, marked),) = self._connection.execute(asked, [table.name])
            wanted = PAGES, 0 if table.pages == UNMARKED else PAGES
            _check((pages, marked) == wanted, f"{table.name}: {marked} of {pages} pages are all-visible")

    def _buffered(self, tables: Sequence[ScannedTable]) -> int:
        names = [name for table in tables for name in (table.name, f"{table.name}_g")]
        ((pages,),) = self._connection.execute(_IN_BUFFERS, [names])
        return int(pages)

    def load(self, table: ScannedTable) -> None:
        for _ in range(_MOST_PASSES):
            ((pages,),) = self._connection.execute(
                "SELECT pg_prewarm(%s) + pg_prewarm(%s)", [table.name, f"{table.name}_g"]
            )
            if self._buffered([table]) == pages:
                return
        raise click.ClickException(f"{table.name} does not stay in shared_buffers")

    def evict(self, tables: Sequence[ScannedTable]) -> None:
        """From shared_buffers, by reading another table, which works in every version."""
        for _ in range(_MOST_PASSES):
            self._connection.execute("SELECT pg_prewarm('filler')")
            if not self._buffered(tables):
                return
        raise click.ClickException("the tables do not leave shared_buffers")

    def time_ms(self, table: ScannedTable, scan: str, cache: str, tries: int = 3) -> float:
        """Raises ClickException unless the execution was what it is called."""
        allowed = {_ALLOWS[scan], "indexscan"} if scan == "Index Only Scan" else {_ALLOWS[scan]}
        self._connection.execute(
            "; ".join(f"SET enable_{each} = {each in allowed}" for each in _ALLOWS.values()).encode()
        )
        # With count(*), a bitmap scan of version 15 would not read all-visible pages at all.
        counted = "*" if scan in (SEQUENTIAL, "Index Only Scan") else "id"
        query = f"SELECT count({counted}) FROM {table.name} WHERE g = 3"
        self._connection.execute(f"EXPLAIN {query}".encode())  # reads the catalogue
        (((found,), took_ms, from_disk),) = self._connection.execute("SELECT * FROM timed(%s)", [query])
        (node,) = found["Plan"]["Plans"]
        case, read = f"{scan} of {table.name}, {cache}", node["Shared Read Blocks"]
        _check(node["Node Type"] == scan, f"{case}: the plan has a {node['Node Type']}")
        _check(abs(node["Actual Rows"] - PAGES * table.rows_per_page / 10) <= 1, f"{case}: {node['Actual Rows']} rows")
        _check(not node.get("Heap Fetches") and not node.get("Lossy Heap Blocks"), f"{case}: more rows were checked")
        if cache == WARM and read > _OTHER_PAGES and tries > 1:  # reading the catalogue has pushed some out
            self.load(table)
            return self.time_ms(table, scan, cache, tries - 1)
        if cache == WARM:
            _check(read <= _OTHER_PAGES, f"{case}: {read} pages were not in shared_buffers")
        else:
            _check(read >= (1 if scan == "Index Only Scan" else PAGES * 0.75), f"{case}: only {read} pages were read")
        _check(from_disk <= 8192 * PAGES / 100, f"{case}: {from_disk} bytes came from a disk")
        return float(took_ms)


def _round(
    servers: Sequence[_Scanner], tables: Sequence[ScannedTable], cache: str
) -> Iterator[tuple[_Scanner, ScannedTable, str, float]]:
    if cache == WARM:
        for table in tables:
            for server in servers:
                server.load(table)
            for scan in table.scans:
                turns = [[server.time_ms(table, scan, cache) for server in servers] for _ in range(_WARM_EXECUTIONS)]
                for server, took_ms in zip(servers, zip(*turns, strict=True), strict=True):
                    yield server, table, scan, min(took_ms)
        return
    for scan in SCANS:
        scanned = [table for table in tables if scan in table.scans]
        for server in servers:
            server.evict(scanned)
        for table in scanned:
            for server in servers:
                yield server, table, scan, server.time_ms(table, scan, cache)


def _rounds(
    version: str, nodes: Sequence[Node], tables: Sequence[ScannedTable], cache: str, rounds: int
) -> Iterator[ScanRounds]:
    other = "replica" if nodes[1].role() == "replica" else "promoted"
    times = defaultdict[tuple[ScannedTable, str], tuple[list[str], list[str]]](lambda: ([], []))
    for number in range(rounds):
        with nodes[0].session() as first, nodes[1].session() as second:
            servers = [_Scanner(first), _Scanner(second)]
            for server, table, scan, took_ms in _round(servers[:: -1 if number % 2 else 1], tables, cache):
                times[table, scan][servers.index(server)].append(f"{took_ms:.3g}")
            for server in servers if number == rounds - 1 else ():
                server.check_pages(tables)
    for (table, scan), sides in times.items():
        yield ScanRounds(version, other, cache, scan, table.rows_per_page, table.pages, *map(" ".join, sides))


def measure(folder: Path, rounds: int) -> Iterator[list[ScanRounds]]:
    """With the programs of one version, one cache after the other. Raises ClickException, LabkitError."""
    # Each process reads its pages itself, as before 18: else its time and its bytes would be those of others.
    itself = (
        {"io_method": "sync"} if int(binaries.read_postgres_version(folder).split(".")[0]) >= _IO_WORKERS_SINCE else {}
    )
    with (
        mock.patch.dict(os.environ, LABKIT_PG_BIN=str(folder)),
        labkit.cluster(replicas=1, settings=_SETTINGS | itself) as made,
    ):
        primary, replica = made.nodes
        with primary.session() as connection:
            for extension in ("pg_prewarm", "pg_buffercache", "pg_visibility", "pageinspect"):
                connection.execute(f"CREATE EXTENSION {extension}".encode())
            connection.execute(_TIMED)
            _make(connection, fresh := ScannedTable(NARROW, FRESH))  # first, while the replica writes no page
        made.wait_for_catchup()
        found = list(_rounds(made.version, made.nodes, [fresh], WARM, rounds))
        _check(not _hinted(replica, fresh), "the replica has set hint bits on new rows")
        yield found
        with _tables(primary):
            made.wait_for_catchup()
            with replica.session() as connection:
                connection.execute("CHECKPOINT")
            yield list(_rounds(made.version, made.nodes, TABLES, WARM, rounds))
            vacuumed, marked = ScannedTable(NARROW, NOT_FROZEN), [each for each in TABLES if each.pages != UNMARKED]
            _check(_hinted(replica, vacuumed) == NARROW, "the replica has not set hint bits after a restartpoint")
            yield list(_rounds(made.version, made.nodes, marked, COLD, rounds))
            _check(not _hinted(replica, vacuumed, fetched=True), "the replica has kept its hint bits")
            replica.promote()
            yield list(_rounds(made.version, made.nodes, [vacuumed], WARM, rounds))


def _hinted(node: Node, table: ScannedTable, *, fetched: bool = False) -> int:
    """Rows of its middle page that are noted as committed: after a scan, or when it has just been `fetched` again."""
    asked = "SELECT count(*) FROM heap_page_items(get_raw_page(%s, %s)) WHERE t_infomask & 256 > 0"
    with node.session() as connection:
        if fetched:
            _Scanner(connection).evict([table])
        else:
            _Scanner(connection).load(table)
            connection.execute(f"SELECT count(*) FROM {table.name}".encode())
        ((rows,),) = connection.execute(asked, [table.name, PAGES // 2])
    return int(rows)


def _record(found: Sequence[ScanRounds], file: Path) -> None:
    """In the place of earlier rounds of the same cases and major version."""
    earlier = [pd.read_csv(file, dtype={"version": str})] if file.exists() else []
    every = pd.concat([*earlier, pd.DataFrame(map(asdict, found))], ignore_index=True)
    cases = every.drop(columns=["primary_ms", "other_ms"]).assign(version=every["version"].str.partition(".")[0])
    file.parent.mkdir(parents=True, exist_ok=True)
    every[~cases.duplicated(keep="last")].sort_values("version", kind="stable").to_csv(file, index=False)


def _usual_folders() -> list[Path]:
    fetched = subprocess.run(
        [paths.project_folder() / ".ci" / "postgres-19"], check=True, stdout=subprocess.PIPE, text=True
    )
    return [DEBIAN_15, binaries.find_binaries().folder, Path(fetched.stdout.strip())]


@click.command()
@click.argument("folders", nargs=-1, type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--rounds", default=12, show_default=True, type=click.IntRange(3))
def main(folders: tuple[Path, ...], rounds: int) -> None:
    """Measure with the programs in each of FOLDERS; without one: Debian's 15, labkit's own, and 19 as CI gets it."""
    began = time.monotonic()
    for folder in folders or _usual_folders():
        for found in measure(folder.absolute(), rounds):
            _record(found, scan_tables.recorded())
            done = f"PostgreSQL {found[0].version}, {found[0].other}, pages from {found[0].cache}"
            click.echo(f"{time.monotonic() - began:3.0f} s  {done}", err=True)
    click.echo("\n\n".join(scan_tables.tables(scan_tables.cases(scan_tables.recorded()))))


if __name__ == "__main__":
    main()
