"""Values that users take from DataFrames, and SQL that they take from pg_dump."""

import re

import numpy as np
import pandas as pd
import pytest

import labkit
from labkit.errors import ClusterError

pytestmark = pytest.mark.xdist_group("user_inputs")

SCHEMA = r"""
CREATE SCHEMA shop;
CREATE TYPE shop.state AS ENUM ('new', 'paid');
CREATE TABLE shop.orders (id serial PRIMARY KEY, state shop.state DEFAULT 'new', note text CHECK (note LIKE '%s'));
CREATE FUNCTION shop.sign(n int) RETURNS int BEGIN ATOMIC SELECT 1; SELECT CASE WHEN n > 0 THEN 1 ELSE 0 END; END;
CREATE PROCEDURE shop.pay() LANGUAGE plpgsql AS $$ BEGIN UPDATE shop.orders SET state = 'paid'; COMMIT; END $$;
CREATE MATERIALIZED VIEW shop.totals AS SELECT count(*) FROM shop.orders;
COMMENT ON TABLE shop.orders IS 'Заказы
\restrict kept
';
"""


@pytest.fixture(scope="module")
def own(lab_data):
    assert lab_data.is_dir()
    with labkit.cluster(np.int8(1), settings={"wal_level": "logical", "max_connections": np.int64(50)}) as cluster:
        yield cluster


@pytest.mark.parametrize("kind", [np.int8, np.int64, np.uint32, np.uint64])
def test_numpy_integers_are_sql_parameters(own, kind):
    two = kind(2)
    cases = [
        ("SELECT repeat('a', %s)", [two], "aa"),
        ("SELECT repeat('a', %(n)s)", {"n": two}, "aa"),
        ("SELECT repeat('a', %s)", np.array([two]), "aa"),
        ("SELECT repeat('a', unnest(%s))", [[two, 3]], "aa"),
        ("SELECT %s", [[2**40, None, two]], [2**40, None, 2]),
        ("SELECT %s", [np.array([[two], [two]])], [[2], [2]]),
        ("SELECT %s", [pd.Series([2, None], dtype="Int64")], [2, None]),
        ("SELECT %s * %s", [np.int64(1000)] * 2, 1_000_000),
    ]
    with (node := own.primary()).connect() as connection:
        for query, params, expected in cases:
            assert node.sql(query, params).iloc[0, 0] == expected
            assert connection.execute(query, params).fetchone() == (expected,)


def test_pid_from_a_frame_terminates_its_backend(own):
    with (node := own.primary()).connect(application_name="victim") as victim:
        pid = node.sql("SELECT pid FROM pg_stat_activity WHERE application_name = 'victim'").pid[0]
        assert pid == victim.info.backend_pid
        assert node.sql("SELECT pg_terminate_backend(%s)", [pid]).iloc[0, 0]


def test_int64_keeps_bigint_arithmetic_and_a_failed_statement_runs_once(own):
    node = own.primary()
    assert node.sql("SELECT %s * 1000000", [np.int64(5000)]).iloc[0, 0] == 5 * 10**9
    with node.connect() as connection, connection.transaction():
        assert connection.execute("SELECT %s * 1000000", [np.int64(5000)]).fetchone() == (5 * 10**9,)
    node.sql("CREATE SEQUENCE calls")
    with pytest.raises(ClusterError):
        node.sql("SELECT nextval('calls') / %s", [np.int64(0)])
    assert node.sql("SELECT last_value FROM calls").iloc[0, 0] == 1


def test_numpy_integers_in_inserted_json_and_arrays(own):
    (node := own.primary()).sql("CREATE TABLE nested (doc jsonb, ids int[])")
    node.insert("nested", pd.DataFrame({"doc": [{"n": np.int64(1)}], "ids": [[np.int64(1), 2]]}))
    assert node.sql("TABLE nested").iloc[0].tolist() == [{"n": 1}, [1, 2]]


def test_numpy_integer_is_a_quorum(own):
    own.synchronous("ANY", np.int64(1), deadline_s=np.int64(60))
    assert own.primary().sql("SHOW synchronous_standby_names").iloc[0, 0].startswith("ANY 1")
    own.synchronous("off")


def test_seed_works_under_a_publication_of_all_tables(own):
    own.primary().sql("CREATE PUBLICATION everything FOR ALL TABLES")
    for users in np.array([100, 200]):
        labkit.seed(own, labkit.DatasetSpec(users, seed=np.int64(7)))
        assert own.primary().sql("SELECT count(*) FROM users").iloc[0, 0] == users
    own.primary().sql("DROP PUBLICATION everything")


@pytest.mark.parametrize("suffix", ["", "VACUUM shop.orders"], ids=["one transaction", "one by one"])
def test_schema_dump_is_restored(own, suffix):
    (node := own.primary()).sql(f"DROP SCHEMA IF EXISTS shop CASCADE; {SCHEMA}")
    dump = node.run("pg_dump", "-s", "-n", "shop")
    node.sql("DROP SCHEMA shop CASCADE")
    node.sql(dump + suffix)
    key = re.compile(r"restrict \w{20,}")
    assert key.sub("", node.run("pg_dump", "-s", "-n", "shop")) == key.sub("", dump)
    assert "\\restrict kept" in dump
    assert node.sql("SELECT current_schema").iloc[0, 0] == "public"


def test_dump_without_objects_is_restored(own):
    dump = own.primary().run("pg_dump", "-s", "-d", own.primary().conninfo(dbname="template1"))
    assert "CREATE" not in dump
    assert own.primary().sql(dump).columns.tolist() == ["set_config"]


def test_lsns_accumulate(own):
    lsns = own.primary().sql("SELECT unnest('{0/F,NULL,0/10,0/2}'::pg_lsn[]) AS lsn").lsn
    assert lsns.cummax().tolist() == ["0/F", None, "0/10", "0/10"]
    assert lsns.cummin().tolist() == ["0/F", None, "0/F", "0/2"]
    assert lsns.cummax(skipna=False).tolist() == ["0/F", None, None, None]


def test_changelog_line_restores_float_columns(own):
    frame = own.primary().sql("SELECT unnest('{1,2,NULL}'::int[]) AS n, 7 AS id")
    frame = frame.astype({name: float for name, dtype in frame.dtypes.items() if dtype == "Int64"})
    pd.testing.assert_frame_equal(frame, pd.DataFrame([(1, 7), (2, 7), (None, 7)], columns=["n", "id"]))
    assert len(frame[frame.n != 1]) == 2
    assert [row.n > 0 for row in frame.itertuples()] == [True, True, False]


def test_database_with_another_ctype_needs_template0(own):
    with pytest.raises(ClusterError, match="template0"):
        own.primary().sql("CREATE DATABASE plain LC_CTYPE 'C'")
    own.primary().sql("CREATE DATABASE plain LC_CTYPE 'C' TEMPLATE template0")
