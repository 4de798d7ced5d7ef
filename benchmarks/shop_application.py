"""A sample shop application with a known statement mix, for testing `labkit capture`.

Its server is started with initdb and pg_ctl, independently of labkit.
"""

import contextlib
import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import date, timedelta
from pathlib import Path
from random import Random

import psycopg

from labkit.clusters.system import binaries, local_ports, server_account
from labkit.clusters.waiting import wait_until

SCHEMA_SQL = """
CREATE EXTENSION pg_stat_statements;
CREATE TYPE state AS ENUM ('open', 'paid', 'sent');
CREATE TABLE customers (id int PRIMARY KEY, email varchar(40) UNIQUE, town text, credit int);
INSERT INTO customers SELECT n, 'c' || n || '@example.org',
  (ARRAY['Zürich', 'L''Aquila', 'a:call "b" \\ {c}', 'NULL'])[1 + n % 4], 0 FROM generate_series(1, 1000) n;
CREATE TABLE orders (id bigint, customer int REFERENCES customers, day date, state state) PARTITION BY RANGE (day);
CREATE TABLE early PARTITION OF orders FOR VALUES FROM ('2024-01-01') TO ('2024-07-01');
CREATE TABLE late PARTITION OF orders FOR VALUES FROM ('2024-07-01') TO ('2025-01-01');
INSERT INTO orders SELECT n, 1 + n % 1000, date '2024-01-01' + n % 360, (enum_range(NULL::state))[1 + n % 3]
  FROM generate_series(1, 5000) n;
CREATE INDEX ON orders (customer);
CREATE INDEX ON orders (day);
CREATE VIEW bought AS SELECT c.id AS buyer, o.day, o.state FROM customers c JOIN orders o ON o.customer = c.id;
CREATE TABLE visits (id bigint PRIMARY KEY, customer int REFERENCES customers, page text);
INSERT INTO visits SELECT n, n, '/' || n % 7 FROM generate_series(1, 200) n;
CREATE SEQUENCE tickets;
CREATE FUNCTION ticket(int) RETURNS bigint VOLATILE LANGUAGE sql AS $$SELECT nextval('tickets')$$;
ANALYZE customers, early, late, visits;
CREATE ROLE app LOGIN IN ROLE pg_monitor;
GRANT ALL ON ALL TABLES IN SCHEMA public TO app;
GRANT ALL ON tickets TO app;
CREATE ROLE watcher LOGIN IN ROLE pg_read_all_stats, pg_read_all_data;
"""
_SETTINGS = """
listen_addresses = '127.0.0.1'
unix_socket_directories = ''
fsync = off
shared_buffers = 16MB
autovacuum = off
shared_preload_libraries = 'pg_stat_statements'
logging_collector = on
log_filename = 'server.log'
log_rotation_size = 0
log_rotation_age = 0
log_line_prefix = '%m [%p] %q%u@%d '
log_min_duration_statement = 0
"""
_TOWNS = ["Zürich", "L'Aquila", 'a:call "b" \\ {c}', "NULL"]


@dataclass(frozen=True)
class ShopStatement:
    """One statement of the mix. `mark` is a substring that occurs in no other statement.

    If `binds` is true, its values are sent as bind parameters. Otherwise they are literals in the SQL text.
    """

    mark: str
    weight: int
    writes: bool
    sql: str
    values: Callable[[Random], tuple[object, ...]]
    binds: bool = True


def _random_customer(rng: Random) -> tuple[int]:
    return (rng.randint(1, 1000),)


def _random_date_range(rng: Random) -> tuple[date, date]:
    first = date(2024, 1, 1) + timedelta(rng.randrange(350))
    return first, first + timedelta(3)


def _random_email(rng: Random) -> tuple[str]:
    return (f"c{rng.randint(1, 1000)}@example.org",)


MIX = (
    ShopStatement("by_id", 35, False, "SELECT email AS by_id FROM customers WHERE id = %s", _random_customer),
    ShopStatement("by_email", 20, False, "SELECT id AS by_email FROM customers WHERE email = %s", _random_email, False),
    ShopStatement(
        "of_view",
        12,
        False,
        "SELECT day AS of_view -- the newest; it's enough\n\tFROM bought\nWHERE buyer = %s\nORDER BY 1 DESC LIMIT 3",
        _random_customer,
    ),
    ShopStatement(
        "of_days", 8, False, "SELECT id AS of_days FROM orders WHERE day BETWEEN %s AND %s", _random_date_range
    ),
    ShopStatement(
        "in_town",
        6,
        False,
        "SELECT id AS in_town FROM customers WHERE town = %s LIMIT 5",
        lambda rng: (rng.choice(_TOWNS),),
    ),
    ShopStatement(
        "of_list",
        5,
        False,
        "SELECT town AS of_list FROM customers WHERE id IN (%s, %s, %s)",
        lambda rng: tuple(rng.sample(range(1, 1001), 3)),
        False,
    ),
    ShopStatement(
        "credit +",
        6,
        True,
        "UPDATE customers SET credit = credit + %s WHERE id = %s",
        lambda rng: (rng.randint(-9, 9), *_random_customer(rng)),
        False,
    ),
    ShopStatement(
        "INTO visits",
        4,
        True,
        "INSERT INTO visits (id, customer, page) VALUES (%s, %s, %s)",
        lambda rng: (rng.getrandbits(50), *_random_customer(rng), f"/{rng.randrange(7)}"),
    ),
    ShopStatement(
        "locked", 3, True, "SELECT credit AS locked FROM customers WHERE id = %s FOR UPDATE", _random_customer
    ),
    ShopStatement("ticket(", 1, True, "SELECT ticket(id) FROM customers WHERE id = %s", _random_customer),
)
"""The weights add up to 100."""


@dataclass(frozen=True)
class Shop:
    folder: Path
    port: int
    version: str

    def uri(self, user: str = "postgres", database: str = "postgres", port: int = 0) -> str:
        return f"postgresql://{user}@127.0.0.1:{port or self.port}/{database}"

    def sql(self, text: str, database: str = "postgres") -> list[tuple[object, ...]]:
        with psycopg.connect(self.uri(database=database), autocommit=True, client_encoding="UTF8") as connection:
            cursor = connection.execute(text.encode())
            return cursor.fetchall() if cursor.description else []

    def send_mix(self, hundreds: int, port: int = 0) -> None:
        """Send `hundreds` × 100 statements in random order, each exactly in proportion to its weight."""
        rng = Random()
        calls = [statement for statement in MIX for _ in range(statement.weight * hundreds)]
        rng.shuffle(calls)
        with psycopg.connect(self.uri("app", port=port), autocommit=True, prepare_threshold=None) as connection:
            for statement in calls:
                cursor = connection.cursor() if statement.binds else psycopg.ClientCursor(connection)
                cursor.execute(statement.sql.encode(), statement.values(rng))

    def read_statement_stats(self) -> dict[str, tuple[int, int]]:
        """Return the calls and rows of each statement in the mix, from pg_stat_statements."""
        rows = self.sql("SELECT query, calls, rows FROM pg_stat_statements WHERE query !~* '^EXPLAIN'")
        rows_by_mark = {statement.mark: [row for row in rows if statement.mark in str(row[0])] for statement in MIX}
        return {
            mark: (sum(int(str(r[1])) for r in matches), sum(int(str(r[2])) for r in matches))
            for mark, matches in rows_by_mark.items()
        }

    @contextlib.contextmanager
    def capture_logs(self, into: Path) -> Iterator[list[Path]]:
        """Copy what the server logs during the `with` block to `into`, one file per log format. Yields the paths."""
        logs = sorted((self.folder / "data" / "log").iterdir())
        self._wait_for_log_flush(logs)
        sizes = [log.stat().st_size for log in logs]
        yield [into / log.name for log in logs]
        self._wait_for_log_flush(logs)
        for log, size in zip(logs, sizes, strict=True):
            (into / log.name).write_bytes(log.read_bytes()[size:])

    def _wait_for_log_flush(self, logs: list[Path]) -> None:
        """Wait until the logging collector, a separate process, has written all earlier messages."""
        mark = os.urandom(8).hex()
        self.sql(f"SET application_name = '{mark}'")

        def has_mark(log: Path) -> bool:
            with log.open("rb") as file:
                file.seek(max(0, log.stat().st_size - 20_000))
                return mark.encode() in file.read()

        wait_until(lambda: all(map(has_mark, logs)), 30, "the log")

    @contextlib.contextmanager
    def run_pgbouncer(self) -> Iterator[int]:
        """Start PgBouncer in transaction pooling mode, and yield its port."""
        (port,) = local_ports.find_free_ports(1, 0, ["pgbouncer"])
        (self.folder / "users").write_text('"app" ""\n"watcher" ""\n', encoding="utf-8")
        (self.folder / "pgbouncer.ini").write_text(
            f"[databases]\n* = host=127.0.0.1 port={self.port}\n[pgbouncer]\nlisten_addr = 127.0.0.1\n"
            f"listen_port = {port}\nunix_socket_dir =\nauth_type = trust\nauth_file = users\npool_mode = transaction\n",
            encoding="utf-8",
        )
        arguments = [shutil.which("pgbouncer") or "/usr/sbin/pgbouncer", "-q", "pgbouncer.ini"]
        options = server_account.choose_server_account().subprocess_user_options
        with subprocess.Popen(arguments, cwd=self.folder, stdin=subprocess.DEVNULL, **options) as pooler:
            try:
                ping = self.uri("app", port=port).encode()
                wait_until(lambda: psycopg.pq.PGconn.ping(ping) == psycopg.pq.Ping.OK, 30, "PgBouncer")
                yield port
            finally:
                pooler.kill()


@contextlib.contextmanager
def open_shop(programs: Path | None = None) -> Iterator[Shop]:
    """Start a server with the shop's tables, from the binaries in `programs` or else from labkit's own."""
    owner = server_account.choose_server_account()
    programs = programs or server_account.ensure_accessible_binaries(binaries.find_binaries(), owner).folder
    version = binaries.read_postgres_version(programs)
    formats = "stderr,csvlog" + ",jsonlog" * (int(version.split(".")[0]) >= 15)
    with tempfile.TemporaryDirectory(dir="/var/tmp") as temporary, owner.nss_wrapper_environment() as variables:
        folder, (port,) = Path(temporary), local_ports.find_free_ports(1, 0, ["shop"])
        owner.chown(folder)

        def run(program: str, *arguments: str) -> None:
            command = [str(programs / program), "-D", "data", *arguments]
            options = {"cwd": folder, "env": os.environ | variables, **owner.subprocess_user_options}
            subprocess.run(command, check=True, timeout=120, stdout=subprocess.DEVNULL, **options)

        run("initdb", "-U", "postgres", "-A", "trust", "-E", "UTF8", "--locale=C", "--no-sync")
        with (folder / "data" / "postgresql.conf").open("a", encoding="utf-8") as file:
            file.write(f"{_SETTINGS}port = {port}\nlog_destination = '{formats}'\n")
        run("pg_ctl", "-l", "started.log", "start")
        try:
            shop = Shop(folder, port, version)
            shop.sql(SCHEMA_SQL)
            yield shop
        finally:
            run("pg_ctl", "-m", "immediate", "stop")


def replay_with_pgbench(workload: Path, uri: str, transactions: int, *options: str) -> None:
    """Run a captured workload with pgbench, as its summary suggests. Raises RuntimeError if pgbench fails."""
    program = binaries.find_binaries().folder / "pgbench"
    scripts = (workload / "weights.txt").read_text(encoding="utf-8").split()
    arguments = [str(program), "-n", "-t", str(transactions), *options, *scripts, uri]
    environment = os.environ | {"PGCLIENTENCODING": "UTF8"}
    done = subprocess.run(
        arguments, cwd=workload, env=environment, capture_output=True, text=True, timeout=300, check=False
    )
    if done.returncode:
        raise RuntimeError(done.stderr)
