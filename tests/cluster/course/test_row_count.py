"""Lab 4's count of scanned rows: it gives no figure beside other scans, and does not delay a refusal."""

import threading
import types
from concurrent.futures import ThreadPoolExecutor

import pytest

import labkit
from labkit.course.labs.own_stack import read_check
from labkit.errors import Declined

pytestmark = pytest.mark.usefixtures("lab_data")
ROWS = 30_000


@pytest.fixture(scope="module")
def servers():
    with labkit.cluster(replicas=0) as cluster:
        cluster.primary().sql(f"CREATE TABLE users AS SELECT generate_series(1, {ROWS}) AS id")
        yield cluster


@pytest.fixture
def search(servers, monkeypatch):
    """Return a request that scans the table. Its session ends, and so reports the scan at once."""
    for name, seconds in {"_WINDOW_S": 0.3, "_COUNT_S": 0.3, "_IDLE_REPORT_S": 1.5}.items():
        monkeypatch.setattr(read_check, name, seconds)
    primary = servers.primary()

    def scan():
        with primary.connect() as connection:
            connection.execute("SELECT count(*) FROM users")

    return types.SimpleNamespace(name="search-users", send=scan)


@pytest.fixture
def lab(request):
    return labkit.StackLab(request.node.name, "", "both", allow_undo=False, example="")


def test_periodic_scan_of_another_client_leaves_no_figure(lab, servers, search):
    done = threading.Event()

    def scan_periodically():
        with servers.primary().session() as connection:
            while not done.wait(0.5):
                connection.execute("SELECT pg_stat_force_next_flush(), count(*) FROM users")

    with ThreadPoolExecutor(1) as pool:
        scanning = pool.submit(scan_periodically)
        try:
            lab.check_reads(servers, [search], "before", stop=False)
        finally:
            done.set()
        scanning.result()
    assert lab._load_facts["counted_rows"] == {"search-users": 0}


def test_rows_of_a_walk_along_the_primary_key_are_counted(lab, servers, search):
    primary, query = servers.primary(), "SELECT id FROM people WHERE name = 'nobody' ORDER BY id LIMIT 5"
    primary.sql("CREATE TABLE people (id int PRIMARY KEY, name text)")
    primary.sql("INSERT INTO people SELECT id, 'Ann' FROM users")

    def execute(statement):
        with primary.connect() as connection:
            connection.execute("SET enable_sort = off")  # On a large table, the planner chooses the walk by itself.
            return connection.execute(statement).fetchall()

    (scan,) = execute(f"EXPLAIN (ANALYZE, FORMAT JSON) {query}")[0][0][0]["Plan"]["Plans"]
    assert (scan["Node Type"], scan["Rows Removed by Filter"]) == ("Index Scan", ROWS)
    search.send = lambda: execute(query)
    lab.check_reads(servers, [search], "before", stop=True)
    assert lab._load_facts["counted_rows"] == {"search-users": pytest.approx(ROWS, rel=0.01)}


def test_reads_on_the_wrong_nodes_are_refused_before_the_count(lab, servers, search, monkeypatch):
    monkeypatch.setattr(read_check, "_count_scanned_rows", lambda *_: pytest.fail("the rows were counted"))
    with pytest.raises(Declined, match="wrong nodes"):
        lab.check_reads(servers, [search], "after", stop=True)
