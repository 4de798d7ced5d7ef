"""Script workloads on real servers: execution, result checks and error handling."""

import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pandas as pd
import pytest
from fixtures.counted_loads import drive_until
from fixtures.loads import a_spec, drive, in_background, targets

from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.attach.provider import AttachedNode
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, LoadError
from labkit.kit.measuring import user_scripts
from labkit.loadgen.generator import records
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.workloads.script import validation
from labkit.loadgen.workloads.script.parser import parse_script
from labkit.loadgen.workloads.script.script_files import parse_variable_definitions
from labkit.loadgen.workloads.script.workload import ScriptWorkload
from labkit.results.parquet import RunTables
from labkit.results.schema import LoadStats

KNOWN = {"scale": 1, "default_seed": 1, "random_seed": 1, "most": 10}


@pytest.fixture(scope="module")
def accounts(cluster: Cluster) -> Iterator[Node]:
    """The shared cluster's primary with ten accounts, and a log that scripts write."""
    node = cluster.primary()
    with node.session() as connection:
        connection.execute("CREATE TABLE account (id int PRIMARY KEY, balance int)")
        connection.execute("INSERT INTO account SELECT i, nullif(i, 10) FROM generate_series(1, 10) AS i")
        connection.execute("CREATE TABLE noted (client int, what text)")
    yield node
    with node.session() as connection:
        connection.execute("DROP TABLE account, noted")


def load(tmp_path: Path, node: Node, *texts: str, weights: tuple[int, ...] = (1,)) -> LoadSpec:
    """Build a spec in which four users run the scripts for half a second."""
    scripts = tuple(parse_script(text, f"{i}.sql", KNOWN) for i, text in enumerate(texts, 1))
    mix = ScriptWorkload("mine", scripts, weights, tuple(KNOWN.items()), script_write_flags=(True,) * len(scripts))
    return a_spec(mix, targets([node]), ClosedLoop(4, think_s=0.002), tmp_path / "run", duration_s=0.4, warmup_s=0.1)


def run(tmp_path: Path, node: Node, *texts: str, weights: tuple[int, ...] = (1,)) -> tuple[LoadStats, pd.DataFrame]:
    return drive_until(load(tmp_path, node, *texts, weights=weights), 60)


def take_noted_rows(node: Node) -> list[tuple[int, str, int]]:
    """Return the rows that scripts wrote as (client, text, count), and empty the table."""
    with node.session() as connection:
        found = connection.execute("SELECT client, what, count(*) FROM noted GROUP BY 1, 2 ORDER BY 1, 2").fetchall()
        connection.execute("TRUNCATE noted")
    return found


def test_one_script_execution_counts_as_one_request(accounts: Node, tmp_path: Path) -> None:
    text = r"""\set n random(1, :most - 1)
BEGIN;
SELECT id AS found, balance FROM account WHERE id = :n \gset
-- expect rows=1
\if :found = :n and :balance = :n
INSERT INTO noted VALUES (:client_id, 'right');
-- expect rows=1
\else
INSERT INTO noted VALUES (:client_id, 'wrong');
\endif
END;
"""
    # Without a think time, the users start together, so each takes a connection of its own.
    result, ops = drive_until(replace(load(tmp_path, accounts, text), arrivals=ClosedLoop(4)), 60)
    written = take_noted_rows(accounts)
    assert not result.problems
    assert {client for client, _, _ in written} == {0, 1, 2, 3}
    assert {what for _, what, _ in written} == {"right"}
    assert sum(count for _, _, count in written) == len(ops) == result.requests
    assert (ops["rows"] == 1).all()


@pytest.mark.parametrize(
    "one_row",
    ["SELECT 1;", "SELECT 1 + :client_id;", "SELECT 1;\nSELECT 1 WHERE false;"],
    ids=["drawn", "lookups", "scripts"],
)
def test_scripts_are_chosen_by_weight_and_recorded_per_request(accounts: Node, tmp_path: Path, one_row: str) -> None:
    """Covers each of the generator's execution paths, and failed requests too."""
    spec = load(tmp_path, accounts, one_row, "SELECT 1 UNION ALL SELECT 2;", "SELECT 1 / 0;", weights=(5, 2, 1))
    result, ops = drive_until(replace(spec, extra_table_file=tmp_path / "run" / "scripts" / "part.parquet"), 400)
    scripts = RunTables(tmp_path / "run").read_table("scripts")
    assert {*result.problems} == {"22012"}
    assert (ops["rows"] == 2).mean() == pytest.approx(1 / 4, abs=0.1)
    assert scripts["script"].tolist() == ops["rows"].map({1: "1.sql", 2: "2.sql", 0: "3.sql"}).tolist()
    same = ["block", "start_ns", "latency_ns", "outcome"]
    assert scripts[same].equals(ops[same])


AS_PGBENCH = r"""\set nine 9
\set ten 10
\set minus -3 - :client_id
\set big 4000000000 + :client_id
\set edge 2147483646 + :client_id
\set half :client_id / 2.0
\set tiny 1.5e-7
\set yes :client_id < 2
\set none null
SELECT 9::bigint AS a, 10 AS b, 2.50 AS price, '9' AS digits, :client_id / 2.0::float8 AS ratio \gset
INSERT INTO noted VALUES (-1, 'begun') RETURNING 9 AS made, 10 AS later \gset
\set next :made + 1
"""
EXPRESSIONS = r""":nine < :ten; :a < :b; :digits < :ten; :made < :later; :made < :next; :low < :ten; :nine + :nine
greatest(:nine, :ten); :ten / 4; :minus / 2; :minus % 2; abs(:minus); :minus < -:nine; 2 ^ :minus; :nine << 29
substring('abcdefghijklmno', :nine, :client_id); substring('a10' FROM :ten); left('abcdefgh', :minus)
format('user-%s', :nine); date '2026-01-01' + :ten; '["a", "b"]'::jsonb -> :client_id; to_jsonb(:nine); :nine || 'th'
:big * 2; pg_typeof(:big); :edge / 2; pg_typeof(:edge); to_hex(:minus)
(SELECT sum(i) / 2 FROM generate_series(1, :ten) i)
:half / 2; pg_typeof(:half); round(:half); :tiny * 3; :price * 3; :ratio / 4; :share / 2; :price < :ten
:yes AND true; :yes::int; to_jsonb(:yes); :none IS NULL; coalesce(:none, :nine); :nine IN (:ten, :nine)
(ARRAY[1, 2, 3])[1:cardinality(ARRAY[1, 2])]; (ARRAY[1, 2, 3])[:client_id : :nine]; ARRAY[:nine, :ten]"""


def test_variables_give_the_same_results_as_in_pgbench_simple_mode(
    accounts: Node, cluster: Cluster, tmp_path: Path
) -> None:
    """pgbench substitutes values into the SQL text. Some values have a different type for each client."""
    asked = EXPRESSIONS.replace("\n", "; ").split("; ")
    note = "INSERT INTO noted SELECT :client_id, concat({}, ' is ', {});\n"
    text = AS_PGBENCH + "".join(note.format(number, each) for number, each in enumerate(asked))
    (file := tmp_path / "1.sql").write_text(text, encoding="utf-8")
    options = ["-n", "-c4", "-t1", "-Dlow=9", "-Dshare=0.5", "-f", str(file), accounts.conninfo("app")]
    subprocess.run([Path(cluster.binaries) / "pgbench", *options], check=True, timeout=60)
    theirs = {row[:2] for row in take_noted_rows(accounts)}

    defined = parse_variable_definitions("low=9,share=0.5")
    found = validation.validate_scripts([parse_script(text, "1.sql", defined)], [accounts], defined, 5.0)
    workload = ScriptWorkload("mine", found.scripts, (1,), tuple(defined.items()), script_write_flags=(True,))
    spec = load(tmp_path, accounts, "SELECT 1")
    result, _ = drive(replace(spec, workload=workload, arrivals=ClosedLoop(4), duration_s=0.1, timeout_s=30))
    assert not result.problems
    wait_until(lambda: not count_active(accounts, "INSERT INTO noted%"), 20, "the last statements")
    assert {row[:2] for row in take_noted_rows(accounts)} == theirs
    assert len(theirs) == 4 * len(asked) + 1


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("SELECT 'Riga' AS town \\gset\nSELECT ':town';", "2:9: .* write :town instead of ':town'"),
        ("SELECT 2 AS hi \\gset\nSELECT (ARRAY[1])[1:hi];", "2:20: .* write `: :hi`"),
        ("SELECT quote_literal('Riga') AS town \\gset\nSELECT :town;", "2: pgbench reads the value of :town as SQL"),
        ("SELECT * FROM account ORDER BY :by;", "1: pgbench reads the value of :by as SQL"),
        ("SELECT * FROM account ORDER BY :n DESC;", "1: a variable alone in ORDER BY"),
        ("SELECT id / :n FROM account GROUP BY id / :n;", "1:8: .* as in GROUP BY 1"),
        ("SET work_mem = :n;", "1:16: .* write SELECT set_config"),
        ("SELECT format('%s', :by);", "1: .* parameter :by; give it a type, as in :by::text"),
    ],
)
def test_variable_use_that_would_differ_from_pgbench_is_rejected(accounts: Node, text: str, message: str) -> None:
    defined = parse_variable_definitions("by=balance,n=2")
    with pytest.raises(BadInput, match=rf"1\.sql:{message}"):
        validation.validate_scripts([parse_script(text, "1.sql", defined)], [accounts], defined, 5.0)


def test_scripts_that_need_bound_parameters_run_without_errors(accounts: Node, tmp_path: Path) -> None:
    text = r"""-- values code, part from SELECT i::text, 1.1::real FROM generate_series(1, 3) AS i
\set n 7
SELECT '7'::text AS seven, 'Riga' AS town, '007' AS bond \gset
SELECT WHERE '7'::text = :n AND :n < :n + 3 AND upper(:town) = 'RIGA' AND '7'::text = :seven AND :bond::text = '007'
AND :code > '09' AND :part = 1.1::real;
-- expect rows=1
"""
    spec, found = (
        load(tmp_path, accounts, text),
        validation.validate_scripts([parse_script(text, "1.sql")], [accounts], {}, 5.0),
    )
    result, ops = drive(replace(spec, workload=replace(spec.workload, scripts=found.scripts)))
    assert not result.problems
    assert len(ops)


def test_pipeline_counts_the_rows_of_all_its_statements(accounts: Node, tmp_path: Path) -> None:
    text = r"""\startpipeline
SELECT 1;
\set n random(1, 3)
SELECT * FROM account WHERE id <= :n;
\syncpipeline
SELECT 1;
\endpipeline
SELECT 1;
"""
    result, ops = run(tmp_path, accounts, text)
    assert not result.problems
    assert set(ops["rows"]) == {4, 5, 6}


def test_sleep_in_one_client_does_not_block_other_clients(accounts: Node, tmp_path: Path) -> None:
    text = r"""\if :client_id = 0
\sleep 200 ms
\endif
INSERT INTO noted VALUES (:client_id, 'awake');
"""
    # Users who do not think keep their connection, and so their client_id.
    _, ops = drive_until(replace(load(tmp_path, accounts, text), arrivals=ClosedLoop(4)), 200)
    written = {client: count for client, _, count in take_noted_rows(accounts)}
    assert min(written[client] for client in (1, 2, 3)) > 2 * written[0] > 0
    assert (ops["latency_ns"] > 200e6).sum() >= written[0]  # on a busy machine others take as long at times


@pytest.mark.parametrize(
    ("text", "state", "message"),
    [
        ("SELECT 1;\nSELECT 1 / (:most - 10);", "22012", "1.sql:2: division by zero"),
        (
            "SELECT balance FROM account;\n-- expect rows=1",
            records.SQLSTATE_WRONG_RESPONSE,
            "1.sql:1: expected rows = 1, but the row count is 10",
        ),
        (
            "SELECT balance FROM account;\n-- expect column balance is not null",
            records.SQLSTATE_WRONG_RESPONSE,
            "1.sql:1: column balance is null",
        ),
        (
            "SELECT 1 WHERE false \\gset",
            records.SQLSTATE_WRONG_RESPONSE,
            "1.sql:1: \\gset needs one row, but the statement returned 0",
        ),
        ("SELECT 1;\n\\set x 1 / (:client_id * 0)", records.SCRIPT_ERROR, "1.sql:2: division by zero"),
        (
            "\\if false\n\\set x 1\n\\endif\nSELECT :x::int;",
            records.SCRIPT_ERROR,
            "1.sql:4: variable :x has no value yet",
        ),
        (
            "\\startpipeline\nSELECT 1;\nSELECT 1 / 0;\nSELECT 1;\n\\endpipeline",
            "22012",
            "1.sql:3: division by zero",
        ),
        ("SELECT 1;\nBEGIN;", records.SCRIPT_ERROR, "1.sql ends within a transaction; end it with END"),
    ],
)
def test_script_error_fails_the_request_and_rolls_back_its_transaction(
    accounts: Node, tmp_path: Path, text: str, state: str, message: str
) -> None:
    begun = f"BEGIN;INSERT INTO noted VALUES (0, 'undone');{text}"
    result, ops = run(tmp_path, accounts, begun)
    assert not take_noted_rows(accounts)
    assert result.problems == {state: f"{accounts.name}: {message}"}
    assert (ops["outcome"] == "fail").all()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("\\if false\nSELECT 1;\n\\endif", {}),
        ("\\set x 1 / (:client_id * 0)\nSELECT 1;", {records.SCRIPT_ERROR: "1.sql:1: division by zero"}),
        ("\\if true\n\\set x 1 / 0\n\\endif\nSELECT 1;", {records.SCRIPT_ERROR: "1.sql:2: division by zero"}),
        ("SELECT 1 / (:client_id * 0);", {"22012": "1.sql:1: division by zero"}),
        (
            "SELECT 1;\n-- expect rows>1",
            {records.SQLSTATE_WRONG_RESPONSE: "1.sql:1: expected rows > 1, but the row count is 1"},
        ),
    ],
)
def test_scripts_with_at_most_one_statement_finish_and_report_errors(
    accounts: Node, tmp_path: Path, text: str, message: dict[str, str]
) -> None:
    """Includes single-statement scripts, which the engine executes directly."""
    result, _ = run(tmp_path, accounts, text)
    assert result.problems == {state: f"{accounts.name}: {words}" for state, words in message.items()}


def test_statement_rejected_by_the_server_fails_before_the_load_starts(accounts: Node, tmp_path: Path) -> None:
    with pytest.raises(LoadError, match="relation"):
        run(tmp_path, accounts, "SELECT * FROM nowhere;")


def count_active(node: Node, like: str) -> int:
    """Count the active backends whose query matches the LIKE pattern."""
    with node.session() as connection:
        found = connection.execute("SELECT 1 FROM pg_stat_activity WHERE state = 'active' AND query LIKE %s", [like])
        return found.rowcount


def count_sleeping(node: Node) -> int:
    return count_active(node, "SELECT pg_sleep(60)")


def test_stopping_a_load_ends_its_running_statements(accounts: Node, tmp_path: Path) -> None:
    spec = load(tmp_path, accounts, "SELECT pg_sleep(60);")
    protected = replace(
        spec.workload, session_statements=user_scripts.build_connection_setup_statements(accounts, 60.0, writes=False)
    )
    stop = tmp_path / "stop"
    ended = in_background(replace(spec, workload=protected, duration_s=60, timeout_s=60, stop_file=stop))

    wait_until(lambda: count_sleeping(accounts) == 4, 20, "four statements")
    stop.touch()
    wait_until(lambda: count_sleeping(accounts) == 0, 20, "the end of all statements")
    ended()


def test_script_validation_allows_reading_a_setting_made_by_an_earlier_statement(accounts: Node) -> None:
    """Validation tries each statement alone, so a setting such as a tenant id is not set yet."""
    tenant = "SELECT set_config('app.tenant', '7', false);\nSELECT current_setting('app.tenant')::int;"
    assert validation.validate_scripts([parse_script(tenant, "1.sql")], [accounts], {}, 5.0).script_write_flags == (
        False,
    )
    with pytest.raises(BadInput, match=r'1\.sql:1:8: invalid input syntax for type integer: ""'):
        validation.validate_scripts([parse_script("SELECT ''::int;", "1.sql")], [accounts], {}, 5.0)


def test_ctrl_c_during_validation_ends_the_running_statement(accounts: Node) -> None:
    """Validation runs each statement on a possibly shared server, so it must be cancelled or end with its client."""
    pressed = []

    def press() -> None:
        wait_until(lambda: count_sleeping(accounts) == 1, 20, "the statement")
        pressed.append(time.monotonic())
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)

    thread = threading.Thread(target=press)
    thread.start()
    with pytest.raises(KeyboardInterrupt):
        validation.validate_scripts([parse_script("SELECT pg_sleep(60);", "1.sql")], [accounts], {}, 120.0)
    wait_until(lambda: count_sleeping(accounts) == 0, 20, "its end")
    assert time.monotonic() - pressed[0] < 30  # the statement would take 60 s
    thread.join()


@pytest.mark.parametrize(("encoding", "known"), [("LATIN1", "'Z\u00fcrich'"), ("SQL_ASCII", "E'Z\\xfcrich'")])
def test_text_round_trips_in_latin1_and_sql_ascii_databases(
    accounts: Node, tmp_path: Path, encoding: str, known: str
) -> None:
    """A SQL_ASCII database may hold bytes that are not valid text in any encoding."""
    script = f"""-- values town from SELECT name FROM towns
SELECT name FROM towns WHERE name = :town \\gset
SELECT 1 FROM towns WHERE name = :name AND name = {known};
-- expect rows=1
"""
    with accounts.session() as connection:
        connection.execute(f"CREATE DATABASE other TEMPLATE template0 ENCODING '{encoding}' LOCALE 'C'")
        try:
            node = AttachedNode("pg1", accounts.conninfo(dbname="other"))
            with node.session() as there:
                there.execute("CREATE TABLE towns AS SELECT E'Z\\xfcrich' AS name")
            found = validation.validate_scripts([parse_script(script, "1.sql")], [node], {}, 5.0)
            spec = load(tmp_path, node, script)
            first = user_scripts.build_connection_setup_statements(node, 5.0, writes=False)
            result, ops = drive(
                replace(spec, workload=replace(spec.workload, scripts=found.scripts, session_statements=first))
            )
        finally:
            connection.execute("DROP DATABASE other WITH (FORCE)")
    assert not result.problems
    assert len(ops)
