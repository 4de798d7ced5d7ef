"""`node.sql` against psql: the same SQL gives the same values, side effects and messages."""

import csv
import datetime
import io
import json
import math
import os
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pandas as pd
import pytest
from psycopg.conninfo import conninfo_to_dict, make_conninfo

import labkit
from labkit.clusters.system import binaries
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError

pytestmark = pytest.mark.xdist_group("sql_like_psql")

NULL = "<null>"
RESET = [
    "ROLLBACK",
    "DROP SCHEMA IF EXISTS public CASCADE",
    "CREATE SCHEMA public",
    "DROP PUBLICATION IF EXISTS pets",
    "DROP ROLE IF EXISTS replicator",
    "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name LIKE 'own%'",
    "ALTER SYSTEM RESET work_mem",
    "CREATE TABLE pets (id serial PRIMARY KEY, name text, parent_id bigint)",
    "INSERT INTO pets (name, parent_id) VALUES ('Rex', NULL), ('Шарик', 1234567890123456789), (NULL, 7)",
]
SIDE_EFFECTS = """SELECT
    (SELECT array_agg(pets::text ORDER BY id) FROM pets),
    (SELECT last_value FROM pets_id_seq),
    (SELECT array_agg(relname ORDER BY relname) FROM pg_class WHERE relnamespace = 'public'::regnamespace),
    (SELECT array_agg(prosrc ORDER BY proname) FROM pg_proc WHERE pronamespace = 'public'::regnamespace),
    (SELECT array_agg(slot_name ORDER BY slot_name) FROM pg_replication_slots),
    (SELECT array_agg(pubname) FROM pg_publication),
    (SELECT array_agg(rolname ORDER BY rolname) FROM pg_roles),
    (SELECT array_agg(setting ORDER BY seqno) FROM pg_file_settings WHERE name = 'work_mem')"""

MONITORING = [
    "SELECT pg_is_in_recovery()",
    "SELECT application_name, usesysid, client_addr, client_port, backend_start, state, sync_priority, sync_state"
    " FROM pg_stat_replication",
    "SELECT slot_name, plugin, slot_type, datoid, temporary, active, active_pid, catalog_xmin"
    " FROM pg_replication_slots",
    "SELECT * FROM pg_stat_wal_receiver",
    "SELECT pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn(), pg_last_xact_replay_timestamp()",
    "SELECT pg_wal_lsn_diff('1/0', '0/FFF8000'), pg_size_pretty('1/0'::pg_lsn - '0/0'), pg_walfile_name('0/3000060')",
    "SELECT name, setting, unit, min_val, enumvals, pending_restart FROM pg_settings WHERE name LIKE '%wal%'",
    "SHOW synchronous_standby_names",
    "SELECT * FROM pg_roles ORDER BY oid",
    "SELECT datname, datconnlimit, datacl::text FROM pg_database ORDER BY 1",
    "SELECT line_number, type, database, user_name, auth_method FROM pg_hba_file_rules",
    "SELECT system_identifier FROM pg_control_system()",
    "SELECT pg_postmaster_start_time(), version(), inet_server_port()",
    "SELECT archived_count, last_archived_wal, stats_reset FROM pg_stat_archiver",
    "EXPLAIN (COSTS OFF) SELECT * FROM pets WHERE name = 'Rex'",
    "EXPLAIN (COSTS OFF, FORMAT JSON) SELECT 1",
]
TYPES = [
    "TABLE pets",
    "SELECT count(*), sum(parent_id), avg(id), max(name) FROM pets",
    "SELECT * FROM (VALUES (1::int2, 2::int4, (-2^63)::int8, 3::oid), (NULL, NULL, NULL, NULL)) t",
    "VALUES (123456789012345678901234567890), (NULL)",
    "VALUES (9007199254740993), (0.5)",
    "VALUES (18446744073709551615), (-1)",
    "VALUES (1.50), (NULL), ('NaN'), ('Infinity'), (1e-7)",
    "SELECT 0.1::float4, 1e300::float8, '-Infinity'::float8, 12.34::money",
    "VALUES (true), (false), (NULL)",
    "SELECT '', ' a '::char(5), 'a\"b,c'::varchar, E'two\\nlines', 'Ольга', 'x'::name, 'r'::\"char\"",
    "VALUES ('0/FFF8000'::pg_lsn), ('16/B374D848'), (NULL)",
    "VALUES (date '2024-02-29'), ('infinity'), ('-infinity'), ('0044-03-15 BC'), ('12000-01-01'), (NULL)",
    "VALUES (timestamp '2024-02-29 12:00:00.123456'), ('9999-12-31'), (NULL)",
    "VALUES (timestamptz '2024-02-29 12:00:00.5+03'), ('infinity'), (NULL)",
    "SET TimeZone = 'Europe/Moscow'; SELECT timestamptz '2024-02-29 12:00:00+00'",
    "VALUES (time '12:34:56.789', timetz '12:00+03'), ('24:00', NULL)",
    "VALUES (interval '1.5 ms'), ('-2 days 03:00'), (NULL)",
    "VALUES (interval '1 s'), ('300000 days')",
    "SELECT interval '3000000 years'",
    "SET DateStyle = 'SQL, DMY'; SELECT backend_start, date '2024-02-03' FROM pg_stat_replication",
    "SET DateStyle = German; SELECT date '2024-02-03', timestamp '2024-02-03 04:05', timestamptz '2024-02-03'",
    "SET DateStyle = Postgres; SELECT date '2024-02-03', timestamp '2024-02-03 04:05', timestamptz '2024-02-03'",
    "SET IntervalStyle = iso_8601; SELECT interval '1 day 2 hours'",
    "SET LOCAL IntervalStyle = sql_standard; SELECT interval '1 day 2 hours'",
    "SET LOCAL DateStyle = 'SQL, DMY'; SELECT date '2024-02-03', timestamptz '2024-02-03 04:05+00'",
    "SELECT 'a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11'::uuid, '\\xdeadbeef'::bytea, B'101', '735'::xid, '(0,1)'::tid",
    """SELECT '{"id": 1234567890123456789, "tags": [1.5, null]}'::json, '{"имя": true}'::jsonb""",
    "SELECT ARRAY[1, NULL, 3], ARRAY['a', 'b,c'], ARRAY[[1], [2]], ARRAY[1.5, 2.25], ARRAY['0/1'::pg_lsn]",
    "SELECT '192.0.2.1'::inet, '192.0.2.0/24'::cidr, '08:00:2b:01:02:03'::macaddr, point(1, 2), 'pets'::regclass",
    "SELECT int4range(1, 5), daterange('2024-01-01', '2024-02-01'), to_tsvector('simple', 'a cat')",
    "CREATE TYPE mood AS ENUM ('sad', 'glad'); SELECT 'glad'::mood, pets FROM pets",
    "SELECT 1 AS same, 'two' AS same, NULL AS same",
    "SELECT * FROM pets WHERE false",
]
CHANGES = [
    "INSERT INTO pets (name) VALUES ('Tom') RETURNING *",
    "UPDATE pets SET name = '100%' WHERE name LIKE 'R%'",
    "CREATE ROLE replicator WITH REPLICATION LOGIN VALID UNTIL 'infinity'; SELECT rolvaliduntil FROM pg_roles",
    "SELECT slot_name FROM pg_create_physical_replication_slot('own_slot')",
    "CREATE PUBLICATION pets FOR TABLE pets",
    "ALTER SYSTEM SET work_mem = '12MB'",
    "VACUUM pets; -- a comment; not a statement",
    "DROP TABLE IF EXISTS missing",
    "CREATE TABLE IF NOT EXISTS pets ()",
    "CREATE VIEW a AS TABLE pets; CREATE VIEW b AS TABLE a; CREATE VIEW c AS TABLE a; DROP VIEW a CASCADE",
    "DO $$ BEGIN RAISE NOTICE 'copied %', 12; RAISE WARNING 'skipped' USING DETAIL = 'two', HINT = 'look'; END $$",
    "DO $$ BEGIN RAISE INFO 'again'; RAISE INFO 'again'; RAISE EXCEPTION 'stop'; END $$",
    "BEGIN; DELETE FROM pets; COMMIT",
    "BEGIN; DELETE FROM pets; ROLLBACK",
    "START TRANSACTION; DELETE FROM pets WHERE id = 1; COMMIT AND CHAIN; DELETE FROM pets RETURNING id; ABORT",
    "BEGIN; DELETE FROM pets; SET LOCAL synchronous_commit = off; COMMIT WORK AND NO CHAIN",
    "SET enable_seqscan = off; DELETE FROM pets WHERE id = 1; SET enable_seqscan = on",
    "SET ROLE labkit_app; SELECT current_user; RESET ROLE",
    "CREATE TEMP TABLE gone AS SELECT 1 AS id; DELETE FROM pets USING gone WHERE pets.id = gone.id",
    "PREPARE gone AS DELETE FROM pets; EXECUTE gone",
    "BEGIN; PREPARE TRANSACTION 'disabled'",
    "BEGIN; DELETE FROM pets WHERE id = 1; SAVEPOINT s; DELETE FROM pets; ROLLBACK TO s; END",
    "DELETE FROM pets; ROLLBACK",
    "DELETE FROM pets; SELECT 1 / 0",
    "DELETE FROM pets WHERE name <> 'a; VACUUM'; /* ; VACUUM /* ; */ */ SELECT $x$; VACUUM$x$ AS \"; VACUUM\", 1 / 0",
    "DELETE FROM pets; DO $$ BEGIN RAISE NOTICE 'no commit;'; -- commit;\nEND $$; SELECT 1 / 0",
    "INSERT INTO pets VALUES (1)",
    "SELECT nmae FROM pets",
    "SELECT 'unclosed; VACUUM \\x",
    "-- only a comment",
]
SCRIPTS = [  # `psql -c` fails on these too, so they are compared with `psql -v ON_ERROR_STOP=1 -f`
    "ALTER SYSTEM SET work_mem = '12MB';\nSELECT pg_reload_conf();",
    "DELETE FROM pets WHERE id = 1;\n/* tidy */ vacuum ANALYZE pets;\nSELECT count(*) FROM pets",
    "DELETE FROM pets WHERE id = 1; VACUUM pets; SELECT 1 / 0; DELETE FROM pets",
    "CREATE INDEX CONCURRENTLY names ON pets (name); REINDEX INDEX CONCURRENTLY names; DROP INDEX CONCURRENTLY names",
    "DROP DATABASE IF EXISTS missing; DISCARD ALL; BEGIN; DELETE FROM pets; ROLLBACK",
    "CREATE FUNCTION one() RETURNS int LANGUAGE sql BEGIN ATOMIC SELECT 0; SELECT 1; END; VACUUM pets; SELECT one()",
    "CREATE TABLE t (); DO $$ BEGIN DELETE FROM pets; COMMIT; END $$",
    "CREATE TABLE t (); SELECT slot_name FROM pg_create_logical_replication_slot('own_slot', 'pgoutput')",
    "BEGIN; DELETE FROM pets; VACUUM pets; COMMIT",
]


@pytest.fixture(scope="module")
def own(lab_data):
    assert lab_data.is_dir()
    with labkit.cluster(replicas=1, settings={"wal_level": "logical"}) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def observer(own):
    with own.primary().connect() as connection:
        yield connection


def reset(observer):
    for statement in RESET:
        observer.execute(statement)


def run_psql(node, text, as_script):
    """Return the rows that psql prints, with the header first, and its messages."""
    keywords = conninfo_to_dict(node.conninfo())
    environment = os.environ | {"PGPASSWORD": keywords.pop("password"), "PGCLIENTENCODING": "UTF8"}
    command = [binaries.find_psql(), "-Xq", "--csv", f"-Pnull={NULL}", "-vON_ERROR_STOP=1", make_conninfo(**keywords)]
    command += ["-f", "-"] if as_script else ["-c", text]
    done = subprocess.run(command, input=text, env=environment, capture_output=True, encoding="utf-8", timeout=60)
    messages = re.sub(r"(?m)^psql:<stdin>:\d+: ", "", done.stderr)
    return [row or [""] for row in csv.reader(io.StringIO(done.stdout))], messages


def agrees(value, text, observer):
    if text == NULL:
        return pd.isna(value)
    if isinstance(value, str):
        return value == text
    if isinstance(value, bool):
        return text == ("t" if value else "f")
    if isinstance(value, int):
        return str(value) == text
    if isinstance(value, float):
        return math.isnan(value) if text == "NaN" else value == float(text) and not re.fullmatch(r"\d{16,}", text)
    if isinstance(value, dict) or (isinstance(value, list) and text.startswith("[")):
        return value == json.loads(text)
    if isinstance(value, list):
        return observer.execute("SELECT %s::text[] = %s::text[]", [value, text]).fetchone()[0]
    if isinstance(value, datetime.date):
        observer.execute("SET DateStyle = 'ISO, DMY'" if re.match(r"\d\d[./]", text) else "RESET DateStyle")
    if isinstance(value, pd.Timestamp | pd.Timedelta):
        value = value.to_pydatetime() if isinstance(value, pd.Timestamp) else value.to_pytimedelta()
    return observer.execute("SELECT %s = %s", [value, text]).fetchone()[0]  # the server parses psql's text


@pytest.mark.parametrize("text", MONITORING + TYPES + CHANGES + SCRIPTS, ids=lambda text: ascii(text[:60])[1:-1])
def test_sql_agrees_with_psql(own, observer, capsys, text):
    node = own.primary()
    reset(observer)
    expected_rows, expected_messages = run_psql(node, text, as_script=text in SCRIPTS)
    expected_effects = observer.execute(SIDE_EFFECTS).fetchone()
    notices, has_failed, expected_error = expected_messages.partition("ERROR:  ")
    assert not has_failed or text in CHANGES + SCRIPTS

    reset(observer)
    if has_failed:
        with pytest.raises(ClusterError) as failure:
            node.sql(text)
        assert failure.value.reason.startswith(expected_error.strip())
    elif (frame := node.sql(text)) is None:
        assert expected_rows == []
    else:
        assert [list(frame), len(frame)] == [expected_rows[0], len(expected_rows) - 1]
        for position in range(frame.shape[1]):
            for value, row in zip(frame.iloc[:, position].tolist(), expected_rows[1:], strict=True):
                assert agrees(value, row[position], observer), (value, row[position])

    assert observer.execute(SIDE_EFFECTS).fetchone() == expected_effects
    assert capsys.readouterr().err.replace("pg1: ", "") == notices


@pytest.mark.parametrize(
    "text",
    [
        "BEGIN",
        "start transaction isolation level serializable; -- COMMIT",
        "DELETE FROM pets WHERE id = 1; COMMIT; BEGIN; DELETE FROM pets",
        "BEGIN; DELETE FROM pets; COMMIT AND CHAIN",
        "BEGIN; SAVEPOINT s; DELETE FROM pets; ROLLBACK TO s",
        "DELETE FROM pets; VACUUM pets; BEGIN",
        "ROLLBACK",
        "COMMIT;",
        "SET search_path = scratch",
        "/* careful */ SET ROLE labkit_app; SET default_transaction_read_only = on;",
        "BEGIN; SET LOCAL work_mem = '8MB'; COMMIT",
        "RESET ALL",
        "SELECT pg_catalog.set_config('search_path', 'scratch', false)",
        "SELECT set_config('search_path', lower('Scratch'), false) AS path",
        "SELECT * INTO TEMP pets FROM pets",
        "SELECT pg_advisory_lock(1)",
        "CREATE TEMPORARY TABLE pets (LIKE pets)",
        "PREPARE gone AS DELETE FROM pets",
        "LISTEN news",
        "CREATE TABLE scratch (); SET search_path = scratch",
        "CREATE TEMP TABLE kept AS SELECT DISTINCT * FROM pets; TRUNCATE pets",
    ],
)
def test_sql_that_is_meant_for_a_later_call_is_refused_and_changes_nothing(own, observer, text):
    reset(observer)
    before = observer.execute(SIDE_EFFECTS).fetchone()
    with pytest.raises(BadInput, match=r"node\.connect\(\)"):
        own.primary().sql(text)
    assert observer.execute(SIDE_EFFECTS).fetchone() == before


def test_open_transaction_that_only_the_server_sees_is_rolled_back_and_refused(own, observer):
    reset(observer)
    observer.execute("ALTER ROLE labkit_admin SET standard_conforming_strings = off")
    try:
        with pytest.raises(BadInput, match="rolled back"):
            own.primary().sql(r"SELECT '\''; BEGIN; DELETE FROM pets")
    finally:
        observer.execute("ALTER ROLE labkit_admin RESET standard_conforming_strings")
    assert observer.execute("SELECT count(*) FROM pets").fetchone() == (3,)


def test_advised_session_rolls_back_a_delete(own, observer):
    reset(observer)
    with pytest.raises(BadInput) as error:
        own.primary().sql("BEGIN")
    _, open_session, execute = re.findall(r"`(.+?)`", str(error.value))
    variables = {"node": own.primary()}
    exec(open_session, variables)
    with variables["session"]:
        for statement in ("BEGIN", "DELETE FROM pets", "ROLLBACK"):
            exec(execute.replace("…", repr(statement)), variables)
    assert observer.execute("SELECT count(*) FROM pets").fetchone() == (3,)


def test_advice_on_a_temporary_table_keeps_or_drops_its_rows(own, observer):
    reset(observer)
    node, text = own.primary(), 'CREATE TEMP TABLE "Kept pets" AS TABLE pets; DELETE FROM pets'
    with pytest.raises(BadInput, match="without TEMP") as error:
        node.sql(text)
    node.sql(text.replace("TEMP ", ""))
    node.sql('INSERT INTO pets SELECT * FROM "Kept pets"; DROP TABLE "Kept pets"')
    assert observer.execute("SELECT count(*) FROM pets").fetchone() == (3,)
    node.sql(f"{text}; {re.findall(r'`(.+?)`', str(error.value))[-1]}")
    assert observer.execute("SELECT count(*) FROM pets").fetchone() == (0,)


def test_advised_configure_reaches_the_next_call(own):
    node = own.primary()
    with pytest.raises(BadInput) as error:
        node.sql("SET work_mem = '7MB'; SHOW work_mem")
    configure = re.findall(r"`(.+?)`", str(error.value))[-1]
    try:
        exec(configure.replace("…", "'7MB'"), {"node": node})
        assert node.sql("SHOW work_mem").work_mem[0] == "7MB"
    finally:
        node.configure({"work_mem": None})


def test_lsns_sort_and_subtract_as_in_postgresql(own):
    rows = "('pg2', '0/FFF8000'::pg_lsn), ('pg3', '0/10004000'), ('pg4', NULL), ('pg5', '0/9')"
    frame = own.primary().sql(f"SELECT 1 AS timeline, * FROM (VALUES {rows}) AS t(node, lsn)")
    for ordered in (frame.sort_values("lsn"), frame.sort_values(["timeline", "lsn"])):
        assert ordered.node.tolist() == ["pg5", "pg2", "pg3", "pg4"]
    assert (frame.lsn.min(), frame.lsn.max(), frame.lsn.idxmax()) == ("0/9", "0/10004000", 1)
    assert pd.concat([frame[:1], frame[1:]]).lsn.max() == frame.groupby("timeline").lsn.max()[1] == "0/10004000"
    assert (frame.lsn > "0/FFF8000").tolist() == [False, True, False, False]
    assert frame.set_index("lsn").sort_index().node.tolist() == ["pg5", "pg2", "pg3", "pg4"]
    assert max(frame.lsn[:2].to_numpy()) == max(frame[:2].to_dict("list")["lsn"]) == "0/10004000"
    assert max(frame[:2].itertuples(), key=lambda row: row.lsn).node == "pg3"
    assert max(frame.lsn.dropna()) - frame.lsn[0] == 0xC000
    assert (frame.lsn.max() - frame.lsn).tolist() == [0xC000, 0, pd.NA, 0x10004000 - 9]
    assert own.primary().sql("SELECT %s::pg_lsn - %s", [frame.lsn[1], frame.lsn[0]]).iloc[0, 0] == 0xC000


def test_lsns_still_work_as_text(own, tmp_path):
    frame = own.primary().sql("SELECT * FROM (VALUES ('16/B374D848'::pg_lsn), (NULL)) AS t(lsn)")
    assert (frame.lsn == "16/B374D848").tolist() == [True, False]
    assert frame.lsn.str.split("/")[0] == ["16", "B374D848"]
    assert json.dumps(frame.lsn.tolist()) == frame.lsn.to_json(orient="values").replace("\\", "").replace(",", ", ")
    assert frame.to_csv().splitlines() == [",lsn", "0,16/B374D848", "1,"]
    assert "<td>16/B374D848</td>" in frame.to_html()
    assert frame.fillna("none").sort_values("lsn").lsn.tolist() == ["none", "16/B374D848"]
    assert ("at " + frame.lsn + ".")[0] == "at 16/B374D848."
    frame.to_parquet(tmp_path / "lsns.parquet")
    assert pd.read_parquet(tmp_path / "lsns.parquet").lsn[0] == "16/B374D848"


def test_infinity_sorts_beside_finite_times(own):
    frame = own.primary().sql("VALUES (1, timestamptz 'infinity'), (2, '2024-01-01'), (3, '-infinity'), (4, NULL)")
    assert frame.sort_values("column2").column1.tolist() == [3, 2, 1, 4]


def test_an_integer_or_null_of_one_result_is_a_parameter_of_the_next(own):
    values = own.primary().sql("VALUES (1234567890123456789), (NULL)").column1
    assert values.dtype == "Int64"
    assert own.primary().sql("SELECT %s, %s::int IS NULL", list(values)).iloc[0].tolist() == [1234567890123456789, True]


@pytest.mark.parametrize(
    ("text", "params", "advice"),
    [
        ("DELETE FROM pets;\n\\x\nSELECT 1 \\gset", None, r"(?s)line 2: .*labkit psql pg1.*line 3: "),
        ("DELETE FROM pets; COPY pets FROM stdin;\n9\tit's\t\\N\n\\.", None, r"node\.connect\(\)[^\n]*$"),
        ("COPY (DELETE FROM pets RETURNING *) TO STDOUT", None, r"node\.connect\(\)"),
        ("postgres=# DELETE FROM pets;", None, "prompt"),
        ("DELETE\N{NO-BREAK SPACE}FROM pets", None, "no-break"),
        ("DELETE FROM pets WHERE name LIKE 'R%' AND id = %s", [1], "%%"),
        ("DELETE FROM pets WHERE name LIKE '%son' OR id = %s", [1], "%%"),
    ],
)
def test_pasted_text_that_cannot_run_changes_nothing_and_gets_advice(own, observer, text, params, advice):
    reset(observer)
    with pytest.raises(ClusterError, match=advice):
        own.primary().sql(text, params)
    assert observer.execute("SELECT count(*) FROM pets").fetchone() == (3,)


def test_a_file_saved_on_windows_runs(own):
    text = "\N{BYTE ORDER MARK}-- tidy\r\nDISCARD ALL;\r\nSELECT 1 AS one;\r\n"
    assert own.primary().sql(text).one[0] == 1


def test_a_commit_that_was_not_replicated_says_so(own, observer, capsys):
    reset(observer)
    node, cancel = own.primary(), "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
    own.synchronous("ANY", 1)
    own.node("pg2").freeze()
    with ThreadPoolExecutor() as pool:
        try:
            deletion = pool.submit(node.sql, "DELETE FROM pets")
            wait_until(lambda: observer.execute(cancel).fetchone(), 30, "the commit to wait")
        finally:
            own.node("pg2").resume()
        deletion.result(30)
    own.synchronous("off")
    assert "committed locally, but might not have been replicated" in capsys.readouterr().err
