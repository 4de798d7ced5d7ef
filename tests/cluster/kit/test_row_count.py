"""What `labkit.check_reads` reports about a request's cost: its scanned rows, and the connections that it opens."""

import contextlib
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor

import pandas as pd
import psycopg
import pytest
from fixtures.route_backend import serve_routes

import labkit
from labkit.errors import Declined
from labkit.kit.backend import request_costs, table_scans

pytestmark = pytest.mark.usefixtures("lab_data")
ROWS = 30_000
LOOK_UP, SCAN = "SELECT name FROM users WHERE id = 7", "SELECT id FROM users WHERE name = 'nobody'"


@pytest.fixture(scope="module")
def servers():
    with labkit.cluster(replicas=0) as cluster:
        cluster.primary().sql("CREATE TABLE users (id int PRIMARY KEY, name text)")
        cluster.primary().sql(f"INSERT INTO users SELECT i, 'Ann' FROM generate_series(1, {ROWS}) i")
        cluster.primary().sql("ANALYZE users")
        yield cluster


@pytest.fixture
def backend():
    with serve_routes() as running:
        yield running


@pytest.fixture
def short_windows(monkeypatch):
    """Shorten the waits, which suffices for a session that ends, and so reports its scans at once."""
    for name, seconds in {"_WINDOW_S": 0.3, "_COUNT_S": 0.3, "IDLE_REPORT_S": 1.5}.items():
        monkeypatch.setattr(table_scans, name, seconds)


def execute_in_new_session(servers, statement):
    with servers.primary().connect() as connection:
        connection.execute("SET enable_sort = off")  # On a large table, the planner walks an index by itself.
        return connection.execute(statement).fetchall()


@pytest.fixture
def search(servers, backend):
    return backend.define_read("search-users", lambda: execute_in_new_session(servers, SCAN))


@pytest.mark.usefixtures("short_windows")
def test_periodic_scan_of_another_client_leaves_no_figure(servers, search):
    done = threading.Event()

    def scan_periodically():
        with servers.primary().session() as connection:
            while not done.wait(0.5):
                connection.execute("SELECT pg_stat_force_next_flush(), count(name) FROM users")

    with ThreadPoolExecutor(1) as pool:
        scanning = pool.submit(scan_periodically)
        try:
            table = labkit.check_reads(servers, [search])
        finally:
            done.set()
        scanning.result()
    assert table.counted_rows.to_dict() == {"search-users": 0}


@pytest.mark.usefixtures("short_windows")
def test_rows_of_a_walk_along_the_primary_key_are_counted(servers, backend):
    query = f"{SCAN} ORDER BY id LIMIT 5"
    (scan,) = execute_in_new_session(servers, f"EXPLAIN (ANALYZE, FORMAT JSON) {query}")[0][0][0]["Plan"]["Plans"]
    assert (scan["Node Type"], scan["Rows Removed by Filter"]) == ("Index Scan", ROWS)
    search = backend.define_read("search-users", lambda: execute_in_new_session(servers, query))
    table = labkit.check_reads(servers, search, on="primary")
    assert table.counted_rows.to_dict() == {"search-users": pytest.approx(ROWS, rel=0.01)}


@pytest.mark.usefixtures("short_windows")
def test_reads_on_the_wrong_nodes_are_refused_before_the_count(servers, search, monkeypatch):
    monkeypatch.setattr(table_scans, "_count_scanned_rows", lambda *_: pytest.fail("the rows were counted"))
    with pytest.raises(Declined, match="wrong nodes"):
        labkit.check_reads(servers, [search], on="replicas")


def test_a_table_scan_and_a_connection_for_each_request_are_blamed_on_the_right_query(servers, backend, capsys):
    with contextlib.ExitStack() as sessions:  # Each session reports its scans late, as behind Pgpool-II.
        url = servers.primary().url
        pool = itertools.cycle([sessions.enter_context(psycopg.connect(url, autocommit=True)) for _ in range(12)])
        get_user = backend.define_read("get-user", lambda: execute_in_new_session(servers, LOOK_UP))
        search = backend.define_read("search-users", lambda: next(pool).execute(SCAN))
        table = labkit.check_reads(servers, [get_user, search], on="primary")
    assert table.request.to_dict() == {"get-user": "GET /get-user", "search-users": "GET /search-users"}
    assert table.scanned_rows["get-user"] < 10
    assert table.scanned_rows["search-users"] == pytest.approx(ROWS, rel=0.01)
    printed = capsys.readouterr().out
    assert "search-users scans a large table: about 30,000 rows " in printed
    assert "get-user scans" not in printed
    assert "for each request of get-user (" in printed


@pytest.mark.quick
def test_scanned_rows_are_stated_only_if_counted_and_are_not_averaged():
    (estimated,) = request_costs.describe_costs({"before": {"scanned_rows": {"search-users": 40_000.0}}})
    assert "40,000" not in estimated
    rows = {"before the move": 150_000.0, "after the move": 20_000.0}
    facts = {step: {key: {"search-users": rows[step]} for key in ("scanned_rows", "counted_rows")} for step in rows}
    assert "20,000 to 150,000 rows" in next(request_costs.describe_costs(facts))
    assert "large table before the move" in next(request_costs.describe_costs(facts | {"after the move": {}}))


@pytest.mark.quick
def test_late_reports_of_a_search_are_not_blamed_on_the_next_request():
    windows = [pd.Series({"scanned_rows": rows}) for rows in (90_000.0, 40_000.0, 0.0)]
    assert table_scans._combine_windows(windows)["scanned_rows"] == 0
