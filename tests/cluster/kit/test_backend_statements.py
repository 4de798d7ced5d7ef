"""A backend's statement is observed in pg_stat_activity, and explained with values like those that it binds."""

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from fixtures.imitated_apis import Backend, serve

import labkit
from labkit.clusters.waiting import wait_until
from labkit.kit.backend import statements
from labkit.kit.backend.discovery.api_discovery import find_api

USER = {"id": 1, "first": "O'", "last": "77"}
SEARCH = "SELECT first_name, last_name FROM people WHERE "


@pytest.fixture(scope="module")
def servers():
    with labkit.cluster(replicas=1) as cluster:
        cluster.primary().sql(
            "CREATE TABLE people AS SELECT n::text AS first_name, n::text AS last_name FROM generate_series(1, 9999) n;"
            "CREATE INDEX people_names ON people (last_name text_pattern_ops); ANALYZE people;"
            "GRANT ALL ON people TO PUBLIC"
        )
        cluster.wait_for_catchup()
        yield cluster


@pytest.mark.parametrize(
    ("condition", "values", "first_line"),
    [
        ("last_name LIKE $1 AND first_name LIKE $2", None, "-- $1 = '77%', $2 = 'O''%'"),
        ("first_name LIKE $2 || '%' AND last_name LIKE $1 || '%'", None, "-- $1 = '77', $2 = 'O'''"),
        ("last_name LIKE $1 LIMIT $2", ["{last}7%", 50], "-- $1 = '777%', $2 = 50"),
        ("last_name LIKE '77%' AND first_name <> '$1'", None, ""),
    ],
)
def test_plan_uses_the_index_and_shows_its_values(servers, condition, values, first_line):
    plan = statements.explain_statement(servers.primary(), SEARCH + condition, values, USER)
    assert "people_names" in plan
    assert [line for line in plan.splitlines() if line.startswith("--")] == ([first_line] if first_line else [])


@pytest.mark.parametrize("values", [None, ["a"], "ab"])
def test_unknown_value_is_not_guessed(servers, values):
    with pytest.raises(labkit.BadInput, match="plan_values"):
        statements.explain_statement(servers.primary(), SEARCH + "last_name = $1 LIMIT $2", values, USER)


def test_statement_that_writes_is_refused(servers):
    with pytest.raises(labkit.BadInput, match="read-only"):
        statements.explain_statement(servers.primary(), "DELETE FROM people", None, USER)


def observe(node, cluster, list_statements):
    with node.connect() as connection:

        def respond(*_):
            for statement in list_statements():
                connection.execute(statement)
            return 200, []

        with serve(respond) as url:
            return statements.observe_statement(cluster, labkit.http(url).get("/search"), "public.people")


def test_slowest_statement_is_observed_on_a_replica_although_its_values_vary(servers):
    def list_statements():
        search = f"SELECT pg_sleep(0.03) FROM people WHERE first_name <> '{time.monotonic_ns()}' LIMIT 1"
        return ["SELECT pg_sleep(0.05)", "SELECT pg_sleep(0.005) FROM people LIMIT 1", search]

    assert "first_name <> '" in observe(servers.replicas()[0], servers, list_statements)


@pytest.mark.parametrize(
    ("sent", "problem"),
    [([], "no statement"), ([f"SELECT pg_sleep(0.05) FROM people LIMIT 1 -- {'x' * 1024}"], "track_activity_query")],
)
def test_missing_or_truncated_statement_is_refused(servers, sent, problem):
    with pytest.raises(labkit.BadInput, match=problem):
        observe(servers.primary(), servers, lambda: sent)


def test_wait_lasts_until_a_replica_is_idle(servers):
    (replica,) = servers.replicas()
    sleeping = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
    with ThreadPoolExecutor(1) as executor:
        busy = executor.submit(replica.sql, "SELECT pg_sleep(3)")
        wait_until(lambda: len(replica.sql(sleeping)), 30, "the statement")
        with pytest.raises(labkit.WaitTimeout, match="idle"):
            statements.wait_for_idle_nodes(servers, 0)
        statements.wait_for_idle_nodes(servers, 60)
        assert busy.done()


def test_only_the_backends_sessions_are_ended(servers):
    primary, clients = servers.primary(), "SELECT application_name FROM pg_stat_activity"
    tools = ("psql", "pgAdmin 4 - DB:app", "Patroni heartbeat")
    with contextlib.ExitStack() as sessions:
        names = ("app", "app", "idle", *tools)
        used, _, _, *polling = [sessions.enter_context(primary.connect(application_name=name)) for name in names]

        def respond(*_):
            with contextlib.suppress(psycopg.OperationalError):
                for connection in (*polling, used):
                    connection.execute("SELECT 1")
            return 200, []

        with serve(respond) as url:
            statements.end_pooled_sessions(servers, labkit.http(url).get("/search"))
        assert set(names) - set(primary.sql(clients)["application_name"]) == {"app"}


def test_plan_is_refused_while_a_replica_lacks_the_index(servers):
    primary, (replica,), imitation = servers.primary(), servers.replicas(), Backend()
    with primary.connect() as connection, serve(imitation.respond) as url:
        imitation.create_table(connection)
        given = {"url": url, "table": "Users"}
        backend = labkit.Backend(servers, find_api(servers, given, may_register=False))
    servers.wait_for_catchup()
    replica.sql("SELECT pg_wal_replay_pause()")
    try:
        wait_until(lambda: replica.sql("SELECT pg_get_wal_replay_pause_state()").iloc[0, 0] == "paused", 30, "a pause")
        primary.sql('CREATE INDEX ON "App"."Users" (first_name)')
        with pytest.raises(labkit.ClusterError, match="indexes"):
            backend.explain(servers, "SELECT 1")
    finally:
        replica.sql("SELECT pg_wal_replay_resume()")
    servers.wait_for_catchup()
    assert "Result" in backend.explain(servers, "SELECT 1")
