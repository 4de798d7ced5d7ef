"""Which SQL is refused because it is meant for a later call. test_sql_like_psql.py follows the advice on a server."""

import pytest

from labkit.clusters.queries.query_text import split_statements
from labkit.clusters.queries.session_statements import find_need_for_session

KEEP = "CREATE TEMP TABLE kept AS SELECT DISTINCT * FROM people"


def find_need(text):
    return find_need_for_session(text, split_statements(text))


@pytest.mark.parametrize(
    "text",
    [
        f"{KEEP}; DELETE FROM people WHERE id > 1; SELECT count(*) FROM kept",
        f"{KEEP}; ANALYZE kept; DELETE FROM kept WHERE id = 1; TRUNCATE TABLE ONLY people",
        f"{KEEP}; DROP TABLE IF EXISTS people; CREATE TABLE people (LIKE kept)",
        f"{KEEP}; DROP TABLE people; CREATE TABLE people AS TABLE kept WITH NO DATA",
        f"{KEEP}; DROP SCHEMA public CASCADE",
        f"{KEEP}; MERGE INTO people USING pets ON true WHEN MATCHED THEN DELETE",
        f"{KEEP}; TRUNCATE people; INSERT INTO log VALUES ('from kept')",
        f"{KEEP}; TRUNCATE people; INSERT INTO people SELECT * FROM public.kept",
        f"{KEEP}; TRUNCATE people; CREATE VIEW people_view AS TABLE kept",
        f"{KEEP}; CREATE TEMP TABLE copied AS TABLE kept; TRUNCATE people; DROP TABLE copied",
        f"{KEEP}; TRUNCATE people; COMMIT; BEGIN; INSERT INTO people TABLE kept; ROLLBACK",
        f"BEGIN; {KEEP}; TRUNCATE people; COMMIT AND CHAIN; ROLLBACK",
        f"DO $$ BEGIN {KEEP}; TRUNCATE people; END $$",
        f"CREATE PROCEDURE fill() AS $$ INSERT INTO people TABLE pets $$; {KEEP}; TRUNCATE people; CALL fill()",
        "CREATE TEMP TABLE old AS TABLE people; DROP TABLE people; ALTER TABLE old RENAME TO kept",
        "WITH ids AS (SELECT 'a') SELECT * INTO LOCAL TEMPORARY TABLE kept FROM people; TRUNCATE people",
        "SELECT * INTO pg_temp.kept FROM people; TRUNCATE people",
        "CREATE TABLE pg_temp.kept AS TABLE kept; TRUNCATE public.kept",
        'CREATE TEMP TABLE Kept (LIKE people); INSERT INTO "kept" TABLE people; TRUNCATE people',
        "CREATE TEMP TABLE kept (id int); COPY kept (id) FROM '/ids.csv'; TRUNCATE people",
        "CREATE TEMP TABLE kept (); WITH old AS (DELETE FROM people RETURNING *) INSERT INTO kept TABLE old",
        "CREATE TEMP TABLE kept AS WITH old AS (DELETE FROM people RETURNING *) TABLE old",
    ],
)
def test_deletion_beside_an_unsaved_temporary_table_is_refused(text):
    assert "temporary table" in find_need(text).reason
    assert "kept," in find_need(text).reason


@pytest.mark.parametrize(
    "text",
    [
        f"{KEEP}; TRUNCATE people; INSERT INTO people SELECT * FROM pg_temp.kept",
        f"{KEEP}; DROP TABLE people; CREATE TABLE people AS TABLE kept",
        f"{KEEP}; DROP TABLE people; SELECT * INTO people FROM kept",
        f"{KEEP}; DELETE FROM people WHERE id NOT IN (SELECT id FROM kept)",
        f"{KEEP}; DELETE FROM pets; UPDATE people AS p SET name = k.name FROM pets, kept k",
        f"{KEEP}; MERGE INTO people USING kept ON true WHEN NOT MATCHED BY SOURCE THEN DELETE",
        f"{KEEP}; COPY kept TO '/kept.csv'; TRUNCATE people",
        f"{KEEP}; CREATE TEMP TABLE clean AS TABLE kept; TRUNCATE people; INSERT INTO people TABLE clean",
        f"{KEEP}; CREATE TEMP VIEW clean AS TABLE kept; TRUNCATE people; INSERT INTO people TABLE clean",
        f"{KEEP}; TRUNCATE people; DO $$ BEGIN FOR r IN TABLE kept LOOP PERFORM save(r); END LOOP; END $$",
        f"{KEEP}; TRUNCATE people; DO $$ DECLARE n int; ids int[] := array(TABLE kept); BEGIN CALL fill(ids); END $$",
        f"{KEEP}; TRUNCATE people; INSERT INTO people SELECT * FROM (kept CROSS JOIN pets)",
        f"CREATE PROCEDURE fill() AS $$ INSERT INTO people TABLE kept $$; {KEEP}; TRUNCATE people; CALL fill()",
        f"{KEEP}; TRUNCATE people; DROP TABLE kept",
        f"{KEEP}; TRUNCATE people; DISCARD TEMP",
        f"{KEEP}; DELETE FROM kept WHERE id = 1; TABLE kept",
        f"{KEEP}; GRANT TRUNCATE ON people TO app; EXPLAIN DELETE FROM people; SELECT 'x delete from people '",
        f"DROP TABLE IF EXISTS kept; {KEEP}; TABLE kept",
        f"BEGIN; {KEEP}; DELETE FROM people; TABLE kept EXCEPT TABLE people; ROLLBACK",
        "CREATE TEMP TABLE people AS TABLE people; DROP TABLE public.people; CREATE TABLE people AS TABLE people",
        "CREATE TEMP TABLE kept ON COMMIT DROP AS TABLE people; TRUNCATE people",
        "CREATE TEMP TABLE kept (id int GENERATED ALWAYS AS IDENTITY); TRUNCATE people",
        "SELECT * INTO temp FROM people; INSERT INTO temp TABLE pets; TRUNCATE people",
        "SHOW work_mem",
        "SET jit = off; SELECT count(*) FROM people; SHOW jit",
        "SET jit = off; SELECT count(*) FROM people; SET jit = on; SHOW jit",
        "SET app.tenant = 7; SELECT current_setting('app.tenant'), name FROM people",
        "ROLLBACK PREPARED 'transfer'",
        "--\n-- PostgreSQL database dump\n--\nDROP TABLE IF EXISTS temperatures; SET row_security = off;",
    ],
)
def test_sql_that_is_complete_in_one_call_is_accepted(text):
    assert find_need(text) is None


@pytest.mark.parametrize(
    ("text", "setting"),
    [
        ("SET work_mem = '7MB'", "work_mem"),
        ("SET jit = off; SHOW jit; SET jit = on; SHOW ALL", "jit"),
        ("ANALYZE; SET jit TO off; SELECT current_setting('jit')::bool AS jit, current_setting('port')", "jit"),
        ("SELECT set_config('work_mem', '7MB', false); SHOW work_mem", "work_mem"),
        ("SET TIME ZONE 'UTC'; SHOW timezone", "timezone"),
        ("SET auto_explain.log_analyze = on", "auto_explain.log_analyze"),
        ("SET ROLE app; SHOW role", None),
        ("SET SESSION AUTHORIZATION app", None),
        ("SET TRANSACTION READ ONLY", None),
    ],
)
def test_unused_set_is_refused_and_names_configure_for_a_setting_of_the_server(text, setting):
    calls = [remedy.arguments["words"].split("`")[1] for remedy in find_need(text).remedies]
    assert calls == ([f"node.configure({{{setting!r}: …}})"] if setting else [])


def test_lone_rollback_says_that_earlier_calls_are_committed():
    assert "earlier calls are committed" in find_need("ROLLBACK;").reason
