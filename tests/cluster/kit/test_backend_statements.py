"""A backend's statements are read from the log, or else from pg_stat_activity, and explained with their values."""

import contextlib
import re
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from fixtures.command_line import HANG_DEADLINE_S
from fixtures.imitated_apis import serve
from fixtures.search_backend import SEARCH, TABLE, TOKEN, run_backend, search_prefix

import labkit
from labkit.clusters.waiting import wait_until
from labkit.kit.backend import sessions, statement_logging

pytestmark = pytest.mark.xdist_group("backend_statements")

NAME = "backend-statements"
AUTO_CONF = "SELECT name, setting FROM pg_file_settings WHERE sourcefile LIKE '%auto.conf' ORDER BY 1"


@pytest.fixture(scope="module")
def servers(lab_data):
    del lab_data
    cluster = labkit.up(NAME, replicas=1)
    try:
        cluster.primary().sql(f"{TABLE}; CREATE INDEX people_names ON app.people (last_name text_pattern_ops)")
        cluster.wait_for_catchup()
        yield cluster
    finally:
        labkit.down(NAME, purge=True)


@contextlib.contextmanager
def configured(node, **settings):
    node.configure(settings)
    try:
        yield
    finally:
        node.configure(dict.fromkeys(settings))


def read_settings(cluster):
    return [node.sql(AUTO_CONF).to_numpy().tolist() for node in cluster.nodes]


def observe(cluster, backend):
    return backend.observe_statement(cluster, backend.search)


@pytest.mark.parametrize("prepare_threshold", [None, 0])
def test_every_statement_of_a_search_on_a_replica_is_explained_with_its_values(servers, prepare_threshold):
    sent = []

    def search(connection, first, last):
        sent[:] = [first, last]
        connection.execute("SELECT 'people'")
        connection.execute(f"{SEARCH}last_name = %s", [TOKEN])
        connection.execute("SELECT count(*)\nFROM people WHERE last_name LIKE %s", [f"%{last}%"])
        both = "last_name LIKE %s AND first_name LIKE concat(%t::text, '%%') AND (%s::int IS NULL) LIMIT %s"
        connection.execute(SEARCH + both, [f"{last}%", first, None, 37])
        for number in range(3):
            connection.execute(f"BEGIN; {SEARCH}id = {number}; COMMIT", prepare=False)

    with run_backend(servers, search, servers.replicas()[0], prepare_threshold=prepare_threshold) as (_, backend):
        statement = observe(servers, backend)
        plan = backend.explain(servers, statement)
    first, last = sent[0].replace("'", "''"), sent[1]
    assert len(last) == 3
    token, count, rows, by_id = plan.split("\n\n")
    assert len(statement.split(";\n")) == 4
    assert token.startswith("-- $1 = '***'")
    assert TOKEN not in statement + plan
    assert count.startswith(f"-- $1 = '%{last}%'\n")
    assert "Index Cond" not in count
    assert rows.startswith(f"-- $1 = '{last}%', $2 = '{first}', $3 = NULL, $4 = '37'\n")
    assert "people_names" in rows
    assert "(id = 0)" in by_id


def test_write_during_a_search_is_explained_without_running(servers):
    def search(connection, first, last):
        connection.execute("UPDATE people SET id = id WHERE id = %s", [1])
        search_prefix(connection, first, last)

    with run_backend(servers, search) as (_, backend):
        write, read = backend.explain(servers, observe(servers, backend)).split("\n\n")
        assert "Update on people" in write
        assert "actual" in read
        with pytest.raises(labkit.BadInput, match="read-only"):
            backend.explain(servers, "DELETE FROM people")


def test_given_values_get_inferred_types_and_unknown_ones_are_refused(servers):
    with run_backend(servers, search_prefix) as (_, backend):
        statement = SEARCH + "id = $1 AND last_name LIKE concat($2, '%') AND ($3 IS NULL OR first_name = $3) LIMIT $4"
        user = backend.users.iloc[0]
        plan = backend.explain(servers, statement, ["{id}", "{last}", None, 50])
        assert plan.startswith(f"-- $1 = '{user['id']}', $2 = '{user['last']}', $3 = NULL, $4 = 50\n")
        assert re.search(r"Limit \(actual rows=1\b", plan)
        assert backend.explain(servers, observe(servers, backend), ["ab%"]).startswith("-- $1 = 'ab%'")
        for values in (None, ["a"], "abcd"):
            with pytest.raises(labkit.BadInput, match="plan_values"):
                backend.explain(servers, statement, values)
        with pytest.raises(labkit.BadInput, match=r"(?s)\{frist\}.*\{lsat\}"):
            backend.explain(servers, statement, ["{frist}", "{lsat}", "{1}", 1])


def test_logging_lasts_for_one_search_without_the_login_and_keeps_the_owners_setting(servers):
    primary, logged = servers.primary(), []

    def search(connection, first, last):
        logged.append(connection.execute("SHOW log_statement").fetchone()[0])
        search_prefix(connection, first, last)

    with configured(primary, log_statement="ddl"), run_backend(servers, search) as (_, backend):
        before = read_settings(servers)
        observe(servers, backend)
        assert read_settings(servers) == before
    assert logged.count("all") == 1


def test_logging_is_restored_after_a_failed_search(servers):
    def search(connection, first, last):
        if connection.execute("SHOW log_statement").fetchone() == ("all",):
            raise psycopg.OperationalError
        search_prefix(connection, first, last)

    before = read_settings(servers)
    with run_backend(servers, search) as (_, backend), pytest.raises(labkit.BadInput, match="500"):
        observe(servers, backend)
    assert read_settings(servers) == before


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_logging_is_restored_after_a_signal(servers, number):
    program = f"""
import sys, labkit
from labkit.kit.backend.statement_logging import read_logged_calls
read_logged_calls(labkit.up({NAME!r}), labkit.http(sys.argv[1]).get("/search"))"""
    before, during = read_settings(servers), []

    def respond(*_):
        during.extend(read_settings(servers))
        job.send_signal(number)
        job.wait(HANG_DEADLINE_S)
        return 200, []

    with serve(respond) as url, subprocess.Popen([sys.executable, "-c", program, url]) as job:
        assert job.wait(HANG_DEADLINE_S) == -number
    assert [["log_statement", "all"] in settings for settings in during] == [True, True]
    if number == signal.SIGKILL:
        assert read_settings(servers) != before
        statement_logging.restore_statement_logging(servers)
    assert read_settings(servers) == before


def test_without_a_readable_log_the_busiest_statement_is_observed_and_needs_values(servers, capsys):
    def search(connection, _first, last):
        connection.execute("SELECT pg_sleep(0.05)")
        connection.execute("SELECT pg_sleep(0.005) FROM people LIMIT 1")
        connection.execute(
            f"SELECT pg_sleep(0.03) FROM people WHERE id <> {time.time_ns()} AND %s <> '' LIMIT 1", [last]
        )

    (replica,) = servers.replicas()
    with configured(replica, log_min_messages="panic"), run_backend(servers, search, replica) as (_, backend):
        statement = observe(servers, backend)
        assert "id <> " in statement
        assert "log_min_messages" in capsys.readouterr().out
        with pytest.raises(labkit.BadInput, match="plan_values"):
            backend.explain(servers, statement)
        assert "Limit" in backend.explain(servers, statement, ["{last}"])


def test_values_that_the_log_may_have_shortened_are_not_used(servers):
    with configured(servers.primary(), log_parameter_max_length=2), run_backend(servers, search_prefix) as (_, backend):
        statement = observe(servers, backend)
        with pytest.raises(labkit.BadInput, match="plan_values"):
            backend.explain(servers, statement)


@pytest.mark.parametrize(
    ("sent", "problem"),
    [("SELECT 1", "no statement"), (f"SELECT pg_sleep(0.05) FROM people LIMIT 1 -- {'x' * 1024}", "track_activity_q")],
)
def test_missing_or_truncated_statement_is_refused(servers, sent, problem):
    with (
        configured(servers.primary(), log_min_messages="panic"),
        run_backend(servers, lambda connection, *_: connection.execute(sent)) as (_, backend),
        pytest.raises(labkit.BadInput, match=problem),
    ):
        observe(servers, backend)


def test_wait_lasts_until_a_replica_is_idle(servers):
    (replica,) = servers.replicas()
    sleeping = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
    with ThreadPoolExecutor(1) as executor:
        busy = executor.submit(replica.sql, "SELECT pg_sleep(3)")
        wait_until(lambda: len(replica.sql(sleeping)), 30, "the statement")
        with pytest.raises(labkit.WaitTimeout, match="idle"):
            sessions.wait_for_idle_nodes(servers, 0)
        sessions.wait_for_idle_nodes(servers, 60)
        assert busy.done()


def test_wait_lasts_while_the_backend_has_every_connection():
    with labkit.cluster(replicas=0, settings={"max_connections": 8}) as full, contextlib.ExitStack() as connections:
        with pytest.raises(labkit.ClusterError, match="too many clients"):  # noqa: PT012
            for _ in range(9):
                connections.enter_context(full.nodes[0].connect())
        with pytest.raises(labkit.WaitTimeout, match="idle"):
            sessions.wait_for_idle_nodes(full, 0)
        connections.close()
        sessions.wait_for_idle_nodes(full, 60)


def test_only_the_backends_sessions_are_ended(servers):
    primary, clients = servers.primary(), "SELECT application_name FROM pg_stat_activity"
    tools = ("psql", "pgAdmin 4 - DB:app", "Patroni heartbeat")
    with contextlib.ExitStack() as stack:
        names = ("app", "app", "idle", *tools)
        used, _, _, *polling = [stack.enter_context(primary.connect(application_name=name)) for name in names]

        def respond(*_):
            with contextlib.suppress(psycopg.OperationalError):
                for connection in (*polling, used):
                    connection.execute("SELECT 1")
            return 200, []

        with serve(respond) as url:
            assert sessions.end_pooled_sessions(servers, labkit.http(url).get("/search")) == 2
        assert set(names) - set(primary.sql(clients)["application_name"]) == {"app"}


def test_backend_that_cannot_reconnect_is_told_that_its_sessions_were_ended(servers, monkeypatch):
    monkeypatch.setattr("labkit.kit.backend.waiting.wait_for_backend.__defaults__", (1.0,))
    with run_backend(servers, search_prefix, reconnects=False) as (_, backend):
        with pytest.raises(labkit.BadInput, match="labkit ended 1 idle session") as error:
            backend.reset_connections(servers)
        assert "search_path" not in str(error.value)


def test_plan_is_refused_while_a_replica_lacks_the_index(servers):
    primary, (replica,) = servers.primary(), servers.replicas()
    with run_backend(servers, search_prefix) as (_, backend):
        replica.sql("SELECT pg_wal_replay_pause()")
        try:
            state = "SELECT pg_get_wal_replay_pause_state()"
            wait_until(lambda: replica.sql(state).iloc[0, 0] == "paused", 30, "a pause")
            primary.sql("CREATE INDEX ON app.people (first_name, id)")
            with pytest.raises(labkit.ClusterError, match="indexes"):
                backend.explain(servers, "SELECT 1")
        finally:
            replica.sql("SELECT pg_wal_replay_resume()")
        servers.wait_for_catchup()
        assert "Result" in backend.explain(servers, "SELECT 1")
