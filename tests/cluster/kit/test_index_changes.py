"""An index is dropped and created without harm to the backend, and its scans show whether the search uses it."""

import time

import pytest
from fixtures.search_backend import SEARCH, TABLE, SearchBackend, run_backend, search_prefix

import labkit
from labkit.clusters.waiting import becomes_true_within, wait_until
from labkit.kit.backend import index_changes, index_use, indexes, sessions
from labkit.kit.backend.lock_watch import LockWatch

pytestmark = pytest.mark.xdist_group("index_changes")

DROP = "DROP INDEX IF EXISTS app.names"
CREATE = "CREATE INDEX names ON app.people (last_name text_pattern_ops)"


@pytest.fixture(scope="module")
def cluster(lab_data):
    del lab_data
    with labkit.cluster(replicas=1) as cluster:
        cluster.primary().sql(TABLE)
        yield cluster


@pytest.fixture
def servers(cluster):
    cluster.primary().sql(f"{DROP}; {CREATE}")
    cluster.wait_for_catchup()
    return cluster


@pytest.fixture(autouse=True)
def slow_backend_and_fast_polls(monkeypatch):
    """Keep the probes' closed loops from taking all the CPU, and notice a blocker sooner."""
    respond = SearchBackend.respond
    monkeypatch.setattr(SearchBackend, "respond", lambda *arguments: time.sleep(0.03) or respond(*arguments))
    monkeypatch.setattr("labkit.kit.backend.lock_watch._POLL_INTERVAL_S", 0.2)


def list_indexes(servers):
    with servers.primary().connect() as connection:
        return [index for index in indexes.list_indexes(connection) if index.name == "names"]


def watch_locks(servers, backend):
    return LockWatch(servers, sessions.find_backend_clients(servers, backend.search.send))


@pytest.mark.parametrize(
    ("drop", "create", "problem"),
    [
        (DROP, CREATE, ""),
        (f"BEGIN; {DROP}; COMMIT", f"{CREATE}; VACUUM ANALYZE app.people", ""),
        (DROP.replace("INDEX", "INDEX CONCURRENTLY"), CREATE.replace("INDEX", "index\nconcurrently"), ""),
        (DROP, f"ALTER SYSTEM SET work_mem = '5MB'; {CREATE}", ""),
        (DROP, CREATE.replace("INDEX", "INDEX CONCURRENTLY").replace("last_name", "surname"), "create_index.*surname"),
        ("DROP INDEX nmaes", CREATE, "drop_index.*nmaes"),
        ("DROP INDEX IF EXISTS nmaes", CREATE.replace("INDEX", "INDEX IF NOT EXISTS"), "no index"),
        (DROP, f"BEGIN; {CREATE}", "create_index.*COMMIT"),
    ],
)
def test_trial_finds_a_mistake_and_changes_nothing(servers, drop, create, problem):
    before, locks = list_indexes(servers), LockWatch(servers, {})
    if problem:
        with pytest.raises(labkit.BadInput, match=problem):
            index_changes.try_index_change(servers, locks, drop, create)
    else:
        index_changes.try_index_change(servers, locks, drop, create)
    assert list_indexes(servers) == before != []


@pytest.mark.parametrize("node", ["pg1", "pg2"])
def test_idle_transaction_of_the_backend_is_ended_if_it_has_only_read(servers, node, capsys):
    with run_backend(servers, search_prefix, servers.node(node), autocommit=False) as (imitation, backend):
        locks, pid = watch_locks(servers, backend), imitation.connection.info.backend_pid
        index_changes.execute(servers, locks, "drop_index", DROP)
    assert locks.ended_sessions == 1
    assert f"session {pid} on {node} (idle in transaction" in capsys.readouterr().out
    assert not list_indexes(servers)


@pytest.mark.parametrize("blocker", ["the backend's write", "another client's read"])
def test_other_blocker_is_named_and_left_alone(servers, blocker, monkeypatch, capsys):
    monkeypatch.setattr(index_changes, "LOCK_TIMEOUT_S", 2)
    with (
        run_backend(servers, search_prefix) as (imitation, backend),
        servers.primary().connect(application_name="report") as other,
    ):
        locks = watch_locks(servers, backend)
        if blocker == "the backend's write":
            (holder := imitation.connection).execute("BEGIN; DELETE FROM people WHERE id = 1")
        else:
            (holder := other).execute("BEGIN; TABLE app.people LIMIT 1")
        named = f"session {holder.info.backend_pid} on pg1 .idle in transaction"
        with pytest.raises(labkit.ClusterError, match=named):
            index_changes.try_index_change(servers, locks, DROP, CREATE)
        assert capsys.readouterr().out.count(f"waits for session {holder.info.backend_pid}") == 1
        holder.execute("ROLLBACK")
    assert list_indexes(servers)


def probe(servers, backend):
    plan = backend.explain(servers, backend.observe_statement(servers, backend.search))
    return index_use.probe_index_use(servers, backend, list_indexes(servers), plan, users=2)


def test_scans_on_a_replica_equal_the_searches(servers):
    (replica,) = servers.replicas()
    with run_backend(servers, search_prefix, replica) as (imitation, backend):
        assert not probe(servers, backend).is_ignored
        assert not imitation.connection.closed
        imitation.connection.execute("SELECT pg_stat_force_next_flush()")
        imitation.connection.execute("SELECT 1")
        before = indexes.read_counters(servers, list_indexes(servers))
        imitation.search = lambda connection, *_: connection.execute(SEARCH + "last_name = 'ab'")
        for _ in range(7):
            backend.search.send()
    use = index_use.measure_index_use(servers, list_indexes(servers), "", before, searches=7)
    assert use.scans == 7
    assert use.indexes[0].size_bytes == replica.sql("SELECT pg_relation_size('app.names')").iloc[0, 0]


@pytest.mark.parametrize(
    ("pattern", "prepare_threshold", "is_ended"),
    [("{}%", 0, True), ("{}%", None, False), ("%{}%", 0, False)],
    ids=["generic plan", "unnamed statement", "index does not fit"],
)
def test_sessions_are_ended_only_if_a_prepared_statement_ignores_a_usable_index(
    servers, monkeypatch, pattern, prepare_threshold, is_ended
):
    def refuse_to_wait_in_vain(condition, *arguments):
        assert becomes_true_within(condition, *arguments), "the probe waited for scans that never came"

    monkeypatch.setattr(indexes, "becomes_true_within", refuse_to_wait_in_vain)

    def search(connection, _first, last):
        connection.execute(SEARCH + "last_name LIKE %s", [pattern.format(last)])

    with run_backend(servers, search, prepare_threshold=prepare_threshold) as (imitation, backend):
        (session := imitation.connection).execute("SET plan_cache_mode = force_generic_plan")
        use = probe(servers, backend)
        assert (session.closed, use.is_ignored) == (is_ended, not is_ended)


def test_generic_plan_that_scans_the_index_without_a_condition_is_reset(servers):
    def search(connection, _first, last):
        connection.execute(SEARCH + "last_name LIKE %s ORDER BY last_name USING ~<~ LIMIT 1", [f"{last}%"])

    with run_backend(servers, search, prepare_threshold=0) as (imitation, backend):
        (session := imitation.connection).execute("SET plan_cache_mode = force_generic_plan")
        assert not probe(servers, backend).is_ignored
        assert session.closed


def test_scans_of_a_transaction_that_stays_open_are_counted_once_it_is_ended(servers, monkeypatch):
    monkeypatch.setattr(indexes, "IDLE_REPORT_S", 0)
    with run_backend(servers, search_prefix, autocommit=False) as (_, backend):
        use = probe(servers, backend)
        assert use.is_undecided
        assert not use.is_ignored
        before = indexes.read_counters(servers, use.indexes)
        assert index_use.end_transactions_that_hide_scans(servers, backend) == 1
        wait_until(
            lambda: indexes.read_counters(servers, use.indexes).scans >= before.scans + use.searches, 30, "scans"
        )
