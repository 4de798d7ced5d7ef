"""`labkit capture` on an attached server recovers the known statement mix of a sample shop."""

import csv
import itertools
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest
from click.testing import CliRunner, Result

from benchmarks.evidence import DEBIAN_15
from benchmarks.shop_application import MIX, Shop, open_shop, replay_with_pgbench
from labkit.cli import main

RESET = "SELECT pg_stat_statements_reset()"


@pytest.fixture(scope="module")
def opened() -> Iterator[Shop]:
    with open_shop() as made:
        yield made


@pytest.fixture
def shop(opened: Shop) -> Shop:
    opened.sql(RESET)
    return opened


def labkit(server: str, *words: object) -> Result:
    return CliRunner().invoke(main, [*map(str, words)], env={"LABKIT_ATTACH": server}, catch_exceptions=False)


def capture(server: str, folder: Path, *words: object) -> dict[str, Any]:
    done = labkit(server, "capture", "-o", folder, "--json", *words)
    assert done.exit_code == 0, done.output
    return json.loads(done.stdout)  # type: ignore[no-any-return]


def matches_mix(found: dict[str, Any]) -> bool:
    kept = [
        (each.mark, s["calls"], bool(s["writes"]))
        for each in MIX
        for s in found["scripts"]
        if each.mark in s["statement"]
    ]
    assert kept == [(each.mark, each.weight, each.writes) for each in MIX]
    assert found["calls"] == 100 + sum(each["calls"] for each in found["left_out"])
    return len(found["scripts"]) == len(MIX)


def check_capture_and_replay(shop: Shop, folder: Path) -> None:
    with shop.capture_logs(folder) as logs:
        shop.send_mix(1)
    sources = {"counted": (shop.uri("watcher"), [])} | {log.suffix: (shop.uri("watcher"), [log]) for log in logs}
    sources["without a server"] = "", [logs[-1]]
    for name, (server, log) in sources.items():
        assert matches_mix(capture(server, folder / name, *log))
    seeds = itertools.count(1)  # a repeated seed would insert the same keys
    for name in ("counted", ".csv", "without a server"):
        shop.sql(RESET)
        for mode in ("simple", "prepared"):
            replay_with_pgbench(folder / name, shop.uri("app"), 400, "-M", mode, f"--random-seed={next(seeds)}")
        found_nothing = [mark for mark, (calls, rows) in shop.read_statement_stats().items() if not 0 < calls <= rows]
        assert found_nothing == (["INTO visits"] if name == "without a server" else [])  # its keys are taken


def test_capture_from_each_source_finds_the_query_mix_and_writes_scripts_that_return_rows(
    shop: Shop, tmp_path: Path
) -> None:
    check_capture_and_replay(shop, tmp_path)
    assert {file.stat().st_mode & 0o077 for file in [tmp_path / "counted", *(tmp_path / "counted").iterdir()]} == {0}


@pytest.mark.before_release
@pytest.mark.long
@pytest.mark.parametrize("programs", [DEBIAN_15, Path("/opt/labkit-postgres-19.0/bin")], ids=["15", "19"])
def test_capture_works_on_postgresql_15_and_19(programs: Path, tmp_path: Path) -> None:
    if not programs.exists():
        pytest.skip(f"there is no {programs}")
    with open_shop(programs) as other:
        other.sql(RESET)
        check_capture_and_replay(other, tmp_path)


@pytest.mark.before_release
@pytest.mark.needs("pgbouncer")
def test_capture_works_through_pgbouncer(shop: Shop, tmp_path: Path) -> None:
    with shop.run_pgbouncer() as port:
        shop.send_mix(1, port)
        assert matches_mix(capture(shop.uri("watcher", port=port), tmp_path / "w"))


def test_captured_workload_that_writes_needs_an_explicit_setup(shop: Shop, tmp_path: Path) -> None:
    shop.send_mix(1)
    capture(shop.uri("watcher"), tmp_path / "w")
    words = "run", "read-scaling", "--dry-run", "-p", "provider=attach", "-p", "arms=primary-only"
    words += "-p", f"workload={tmp_path / 'w'}"
    refused = labkit(shop.uri("app"), *words)
    assert refused.exit_code == 2
    assert "09_select_customers.sql: a comment marks the script as writing" in refused.output
    allowed = labkit(shop.uri("app"), *words, "-p", "setup=none")
    assert allowed.exit_code == 0, allowed.output
    weights = tmp_path / "w" / "weights.txt"
    weights.write_text("".join(weights.read_text().splitlines(keepends=True)[:4]))
    assert labkit(shop.uri("app"), *words).exit_code == 0


def test_capture_sends_only_the_catalog_queries_that_dry_run_lists(shop: Shop, tmp_path: Path) -> None:
    shop.send_mix(1)

    def sent(*words: str) -> tuple[dict[str, Any], list[list[str]]]:
        with shop.capture_logs(tmp_path) as logs:
            said = capture(shop.uri("watcher"), tmp_path / "w", *words)
        with logs[0].open(encoding="utf-8", newline="") as file:
            return said, [row for row in csv.reader(file) if row[1] == "watcher"]

    shown, rows = sent("--dry-run")
    assert rows == []
    assert not (tmp_path / "w").exists()
    _, rows = sent()
    asked = {re.sub(r"^duration: \S+ ms  (parse|bind|execute) <unnamed>: ", "", row[13]) for row in rows}
    assert asked == {sql.replace("{schema}", "public") for sql in shown["statements"]}
    assert all(re.match(r"SELECT|WITH RECURSIVE", sql) for sql in asked)
    read = {name for sql in asked for name in re.findall(r"(?:FROM|JOIN) ([\w.]+)", sql)}
    assert all(re.fullmatch(r"pg_catalog\.\w+|public\.pg_stat_statements\w*|family", name) for name in read)


@pytest.mark.before_release
def test_capture_advises_grants_for_hidden_statements_and_tables(shop: Shop, tmp_path: Path) -> None:
    shop.sql("CREATE ROLE clerk LOGIN; GRANT SELECT ON customers TO clerk")
    shop.send_mix(1)
    nothing = labkit(shop.uri("clerk"), "capture", "-o", tmp_path / "w")
    assert nothing.exit_code == 2
    assert "GRANT pg_read_all_stats" in nothing.output
    with psycopg.connect(shop.uri("clerk"), autocommit=True) as connection:
        connection.execute("SELECT town FROM customers WHERE id = 7")
    found = capture(shop.uri("clerk"), tmp_path / "w")
    assert [script["calls"] for script in found["scripts"]] == [1]
    assert found["left_out"][0]["calls"] >= 100
    assert "hidden" in found["left_out"][0]["why"]
    shop.sql("GRANT pg_read_all_stats TO clerk")
    capture(shop.uri("clerk"), tmp_path / "more")
    assert "GRANT SELECT on the table" in (tmp_path / "more" / "left_out.txt").read_text()


ODD_TABLES = """
CREATE VIEW numbered AS SELECT id, ticket(id) FROM customers;
CREATE VIEW over_numbered AS SELECT * FROM numbered;
CREATE TABLE "Odd:one" ("The:key" uuid PRIMARY KEY, tags text[], scale smallint, c char(3), j jsonb, at timestamptz);
INSERT INTO "Odd:one" SELECT gen_random_uuid(), ARRAY[n::text], n, 'abc', '{"a":true}', now()
  FROM generate_series(1, 9) n;
CREATE UNLOGGED TABLE IF NOT EXISTS logins AS SELECT 'hunter' || n AS token FROM generate_series(1, 9) n;
ANALYZE "Odd:one", logins;
GRANT ALL ON logins, numbered, over_numbered, "Odd:one" TO app;
"""
READS = [
    'SELECT 1 AS "a" FROM "customers" WHERE "customers"."id" = {n} LIMIT 1',
    "SELECT c.id FROM public.customers c WHERE EXISTS (SELECT 1 FROM orders o WHERE customer = c.id AND o.id = {n})",
    "WITH mine AS (SELECT * FROM orders WHERE state = 'paid') SELECT count(1) FROM mine WHERE customer = {n}",
    "SELECT id FROM orders WHERE day >= date '2024-12-0{n}' AND day < date '2024-12-20' OFFSET {n}",
    "SELECT id FROM customers WHERE id = ANY ('{{{n},5}}') AND lower(email::text) <> lower('C{n}')",
    "SELECT email FROM customers WHERE id = ANY (ARRAY[{n}, 5, 6]) AND (credit, town) > (-{n}, 'FOR UPDATE')",
    "SELECT tags[scale:scale], \"The:key\" FROM \"Odd:one\" WHERE scale = {n} AND tags <> '{{{n}}}' AND c = 'abc'",
    "SELECT x.town FROM (SELECT town, id AS i FROM customers) x WHERE x.i = {n} /* trace:{n} */",
    "SELECT id FROM customers WHERE upper(email::text) LIKE upper('c%') OR town ILIKE '%' || '{n}' || '%' ESCAPE '/'",
    "SELECT id FROM orders WHERE day > current_date - {n} AND day < now() + interval '{n} h'",
    "SELECT date_trunc('month', day), count(*) FROM orders WHERE id > {n} GROUP BY date_trunc('month', day)",
]
WRITES = [
    "SELECT count(*) FROM logins WHERE token = 'hunter{n}'",
    "SELECT txid_current() + id FROM customers WHERE id = {n}",
    "SELECT * FROM over_numbered WHERE id = {n}",
    "SELECT id FROM customers c WHERE id = {n} FOR KEY SHARE OF c",
    "WITH gone AS (DELETE FROM visits WHERE id = {n} RETURNING id) SELECT count(*) FROM gone",
    "INSERT INTO \"Odd:one\" VALUES ('{n:032}', '{{}}', {n}, 'x{n}', '{{\"b\":null}}', now())",
    "INSERT INTO customers AS c (id, credit) VALUES ({n}, {n}) ON CONFLICT (id) DO UPDATE SET credit = c.credit + {n}",
    "UPDATE customers SET email = 'new{n}', town = NULL WHERE id = {n} RETURNING id",
]
ONLY_IN_LOGS = [
    "SELECT coalesce(town, 'x'), count(*) FROM customers WHERE id > {n} GROUP BY coalesce(town, 'x')",
    "DELETE FROM orders WHERE day < now() - interval '{n}00 years'",
    "DELETE FROM orders WHERE day < '190{n}-01-01'",
]
NEVER = [
    "SELECT pg_terminate_backend(0) WHERE {n} < 0",
    "SELECT count(*) FROM pg_class WHERE relpages > {n}",
    "ALTER ROLE app PASSWORD 'hunter{n}'",
    "CREATE TEMP TABLE t{n} (a int); SELECT a FROM t{n}",
]


@pytest.mark.before_release
@pytest.mark.parametrize("from_log", [False, True], ids=["pg_stat_statements", "log"])
def test_captured_statements_of_many_kinds_are_runnable_or_listed_as_skipped(
    shop: Shop, tmp_path: Path, from_log: bool
) -> None:
    shop.sql(f'DROP VIEW IF EXISTS numbered CASCADE; DROP TABLE IF EXISTS "Odd:one"; {ODD_TABLES}; {RESET}')
    with shop.capture_logs(tmp_path) as logs, psycopg.connect(shop.uri("app")) as connection:
        for sql in READS + WRITES + ONLY_IN_LOGS + NEVER:
            for n in (1, 2, 3):
                connection.execute(sql.format(n=n).encode())
        connection.rollback()
    found = capture(shop.uri("watcher"), tmp_path / "w", *logs[-1:] * from_log)
    left_out = (tmp_path / "w" / "left_out.txt").read_text()
    kinds = sorted(bool(script["writes"]) for script in found["scripts"])
    assert kinds == [False] * (len(READS) + from_log) + [True] * (len(WRITES) + 2 * from_log), left_out
    assert all(word in left_out for word in ["pg_terminate_backend", "pg_class", "ALTER ROLE", "temporary"])
    assert [word in left_out for word in ["coalesce", "DELETE"]] == [not from_log] * 2
    assert not any("hunter" in file.read_text(encoding="utf-8") for file in (tmp_path / "w").iterdir())
    shop.sql("CREATE DATABASE copied TEMPLATE postgres", "template1")
    try:
        for mode in ("simple", "prepared"):
            replay_with_pgbench(tmp_path / "w", shop.uri("app", "copied"), 150, "-M", mode, "--random-seed=1")
        given = "provider=attach", "arms=primary-only", "setup=none", f"workload={tmp_path / 'w'}"
        tried = labkit(shop.uri("app", "copied"), "run", "read-scaling", "--dry-run", *(f"-p{each}" for each in given))
        assert tried.exit_code == 0, tried.output
    finally:
        shop.sql("DROP DATABASE copied WITH (FORCE)")


@pytest.mark.before_release
def test_values_from_a_win1251_database_are_preserved(shop: Shop, tmp_path: Path) -> None:
    shop.sql("CREATE DATABASE old ENCODING 'WIN1251' TEMPLATE template0")
    shop.sql("CREATE TABLE towns AS SELECT 'Київ' AS name FROM generate_series(1, 2); ANALYZE towns", "old")
    server = shop.uri(database="old")
    assert "CREATE EXTENSION" in labkit(server, "capture", "-o", tmp_path / "w").output
    shop.sql("CREATE EXTENSION pg_stat_statements", "old")
    with shop.capture_logs(tmp_path) as logs:
        shop.sql("SELECT * FROM towns WHERE name = 'Київ'", "old")
        shop.send_mix(1)
    for number, log in enumerate([[], *([each] for each in logs)]):
        capture(server, tmp_path / str(number), *log)
        assert "Київ" in (tmp_path / str(number) / "01_select_towns.sql").read_text(encoding="utf-8")
    alone = "capture", logs[0], "--database", "old", "-o", tmp_path / "w"
    assert "--encoding" in labkit("", *alone, "--dry-run").output
    assert "from the database postgres" in labkit("", *alone, "--encoding", "WIN1251").output


@pytest.mark.before_release
def test_captured_bind_parameters_stay_correlated_and_are_sampled_once_per_scan(shop: Shop, tmp_path: Path) -> None:
    sql = "SELECT id FROM customers WHERE email = %s AND id = %s AND town = %s"
    with shop.capture_logs(tmp_path) as logs, psycopg.connect(shop.uri("app"), autocommit=True) as connection:
        for row in shop.sql("SELECT email, id, town FROM customers LIMIT 60"):
            connection.execute(sql, row)
    capture(shop.uri("watcher"), tmp_path / "w", logs[0], "--most", 1)
    shop.sql(RESET)
    replay_with_pgbench(tmp_path / "w", shop.uri("app"), 100, "-M", "prepared")
    assert shop.sql("SELECT sum(calls), sum(rows) FROM pg_stat_statements WHERE query ~ 'town ='") == [(100, 100)]
    statements = re.findall("(?m)^SELECT.*", (tmp_path / "w" / "01_select_customers.sql").read_text(encoding="utf-8"))
    assert len(statements) == 4  # the planner sees each town
    plan = shop.sql(f"EXPLAIN (GENERIC_PLAN) {statements[0].replace(':call', '$1')}")
    assert not any("example.org" in str(line) for line in plan)


@pytest.mark.before_release
def test_capture_with_the_seconds_option_counts_only_the_calls_within_that_window(
    shop: Shop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop.send_mix(2)
    monkeypatch.setattr("labkit.importers.capture.workload_builder.sleep", lambda _: shop.send_mix(1))
    assert matches_mix(capture(shop.uri("watcher"), tmp_path / "w", "--seconds", 60))
