"""`labkit.check_reads` names the nodes that serve each read, and wrong requests or arguments are refused."""

import contextlib
import types

import psycopg
import pytest
from fixtures.api_server import serve_api
from fixtures.route_backend import serve_routes

import labkit
from labkit.clusters.waiting import wait_until
from labkit.kit.backend import failed_requests, waiting
from labkit.kit.backend.backend import Backend
from labkit.kit.backend.discovery.user_table import find_user_table

pytestmark = pytest.mark.usefixtures("lab_data")
BRIEF = {"rate": 100, "duration_s": 0.5, "warmup_s": 0}


@pytest.fixture(scope="module")
def servers():
    with labkit.cluster(replicas=1) as cluster:
        cluster.primary().sql(
            "CREATE TABLE users AS SELECT i AS id, 'Ann' AS first_name, to_char(i / 500, 'FM00') AS second_name"
            " FROM generate_series(0, 49999) i"
        )
        cluster.wait_for_catchup()
        yield cluster


@pytest.fixture
def server():
    with serve_api() as running:
        yield running


@pytest.fixture
def api(server):
    return labkit.http(server.url)


def test_users_are_sampled_from_the_whole_table(servers):
    with servers.primary().session() as connection:
        users = servers.primary().sql(find_user_table(connection, None).write_sample_query())
    assert (len(users), users["last"].nunique(), users.id[0]) == (10_000, 100, 0)


@pytest.fixture
def define_reads(servers):
    """Return a function that imitates a backend with a pool: a request scans the table on each of the given nodes."""
    with contextlib.ExitStack() as sessions, serve_routes() as backend:
        nodes = {"primary": servers.primary(), "replica": servers.replicas()[0]}
        pool = {role: sessions.enter_context(psycopg.connect(n.url, autocommit=True)) for role, n in nodes.items()}

        def define(name, roles):
            def scan():
                for role in roles.split():
                    pool[role].execute("SELECT id FROM users LIMIT 1")

            return backend.define_read(name, scan)

        yield lambda get, search: [define("get-user", get), define("search-users", search)]


@pytest.mark.parametrize(
    ("get", "search", "served_by"),
    [
        pytest.param("primary replica", "primary primary", ["replicas", "primary"], id="tokens on the primary"),
        pytest.param(
            *("replica replica", "replica primary", ["replicas", "primary"]),
            id="tokens on a replica",
            marks=pytest.mark.before_release,
        ),
        pytest.param("replica", "", ["replicas", "no node"], id="cache", marks=pytest.mark.before_release),
    ],
)
def test_each_query_is_checked_alone(servers, define_reads, capsys, get, search, served_by):
    table = labkit.check_reads(servers, define_reads(get, search), on="replicas", stop=False)
    assert table.served_by.tolist() == served_by
    warning = capsys.readouterr().out
    assert "search-users" in warning
    assert "get-user" not in warning


@pytest.mark.before_release
def test_background_scans_on_a_replica_are_not_taken_for_reads(servers, define_reads):
    def count_scans():
        return servers.replicas()[0].sql("SELECT sum(seq_scan) AS scans FROM pg_stat_user_tables").scans[0]

    first = count_scans()
    with labkit.background_load(servers, "SELECT id FROM users LIMIT 1", on="replicas", rate=30, setup="none"):
        wait_until(lambda: count_scans() > first + 100, 60, "steady background scans", interval_s=0.5)
        table = labkit.check_reads(servers, define_reads("replica", "primary"))
    assert table.served_by.tolist() == ["replicas", "primary"]


def test_a_read_on_the_wrong_nodes_is_refused_with_both_remedies(servers, define_reads):
    with pytest.raises(labkit.ClusterError, match=r"(?s)get-user: replicas.*read from the primary.*stop=False"):
        labkit.check_reads(servers, define_reads("replica", "")[:1], on="primary")


def test_wrong_requests_are_refused(servers, api):
    requests = [api.get("/ok"), api.get("/status/404")]
    with pytest.raises(labkit.BadInput, match="status 404"):
        waiting.wait_for_backend(requests, deadline_s=0)
    with pytest.raises(labkit.BadInput, match="404"):
        failed_requests.check_requests(labkit.load_test(servers, requests, **BRIEF))
    register = api.post("/register", json={}, key="id")
    with pytest.raises(labkit.BadInput, match="none of the keys"):
        Backend.check_writes(types.SimpleNamespace(register=register, table="users", key_column="first_name"), servers)


def test_errors_from_overload_are_no_wrong_requests(servers, api):
    run = labkit.load_test(servers, [api.get(f"/status/{status}") for status in (200, 429, 503)], **BRIEF)
    assert run.table().errors.sum()
    failed_requests.check_requests(run)


@pytest.mark.parametrize("function", [labkit.check_reads, labkit.fit_users])
def test_bad_stack_or_requests_get_one_problem_and_nothing_is_sent(servers, server, api, function):
    read = api.get("/ok")
    cases = [
        (None, [read], "stack: expected a cluster"),
        (servers.primary(), read, "stack: expected a cluster"),
        *((servers, requests, "requests: expected a list") for requests in ([], "get-user", api, [read, None])),
        (servers, [read, read], "several are named 'GET /ok'"),
        (servers, api.post("/register", json={}), "POST /register may write"),
    ]
    for stack, requests, problem in cases:
        with pytest.raises(labkit.BadInput, match=problem) as raised:
            function(stack, requests)
        assert len(raised.value.problems) == 1
    assert not server.received


@pytest.mark.parametrize(
    ("function", "arguments"),
    [
        (labkit.check_reads, {"on": "replica"}),
        (labkit.check_reads, {"on": "all", "stop": "no"}),
        *((labkit.fit_users, {"vus": vus}) for vus in (0, 2.5, "many", True)),
        (labkit.fit_users, {"vus": -1, "duration_s": 0, "allow_overload": "false"}),
    ],
)
def test_all_bad_options_are_listed_in_one_error(servers, server, api, function, arguments):
    with pytest.raises(labkit.BadInput) as raised:
        function(servers, api.get("/ok"), **arguments)
    assert sorted(problem.partition(":")[0] for problem in raised.value.problems) == sorted(arguments)
    assert not server.received


def test_each_backend_needs_a_check_of_its_own(servers, api):
    with serve_api() as second, pytest.raises(labkit.BadInput, match="several backends"):
        labkit.check_reads(servers, [api.get("/ok"), labkit.http(second.url).get("/ok")])
