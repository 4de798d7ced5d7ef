"""The guards and conclusions of lab 4, without Docker. tests/notebooks/test_labs.py runs the lab itself."""

import contextlib
import types

import nbformat
import psycopg
import pytest
from fixtures.api_server import serve_api

import labkit
from labkit.clusters.system import containerization
from labkit.clusters.waiting import wait_until
from labkit.course import outline
from labkit.kit.backend.discovery.user_table import find_user_table

pytestmark = pytest.mark.usefixtures("lab_data")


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
def api():
    with serve_api() as server:
        yield labkit.http(server.url)


@pytest.fixture
def lab(request):
    return labkit.StackLab(request.node.name, "", "both", allow_undo=False, example="")


def read_variable(name):
    """Return the value that a line of the lab assigns."""
    cells, variables = nbformat.read(outline.list_lab_notebooks()[3], as_version=4).cells, {}
    exec(next(line for cell in cells for line in cell.source.splitlines() if line.startswith(f"{name} = ")), variables)
    return variables[name]


def load_before(lab, servers, workload, **options):
    sample = {f"scans on {node.name}": (node, read_variable("SCANS")) for node in servers.nodes}
    return labkit.load_test(servers, workload, rate=100, sample=sample, label=lab.label("before"), **options)


def test_users_are_sampled_from_the_whole_table(servers):
    with servers.primary().session() as connection:
        users = servers.primary().sql(find_user_table(connection, None).write_sample_query())
    assert (len(users), users["last"].nunique(), users.id[0]) == (10_000, 100, 0)


@pytest.fixture
def define_reads(servers):
    """Return a function that imitates a backend with a pool: a request scans the table on each of the given nodes."""
    with contextlib.ExitStack() as sessions:
        nodes = {"primary": servers.primary(), "replica": servers.replicas()[0]}
        pool = {role: sessions.enter_context(psycopg.connect(n.url, autocommit=True)) for role, n in nodes.items()}

        def define(name, roles):
            def send():
                for role in roles.split():
                    pool[role].execute("SELECT id FROM users LIMIT 1")

            return types.SimpleNamespace(name=name, send=send)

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
def test_each_query_is_checked_alone(lab, servers, define_reads, capsys, get, search, served_by):
    assert lab.check_reads(servers, define_reads(get, search), "after", stop=False).served_by.tolist() == served_by
    warning = capsys.readouterr().out
    assert "search-users" in warning
    assert "get-user" not in warning


@pytest.mark.before_release
def test_background_scans_on_a_replica_are_not_taken_for_reads(lab, servers, define_reads):
    def count_scans():
        return servers.replicas()[0].sql(read_variable("SCANS")).scans[0]

    first = count_scans()
    with labkit.background_load(servers, "SELECT id FROM users LIMIT 1", on="replicas", rate=30, setup="none"):
        wait_until(lambda: count_scans() > first + 100, 60, "steady background scans", interval_s=0.5)
        found = lab.check_reads(servers, define_reads("replica", "primary"), "after", stop=False)
    assert found.served_by.tolist() == ["replicas", "primary"]


def test_no_kill_follows_a_failed_read_check(lab, servers, define_reads, tmp_path):
    with (
        pytest.raises(labkit.ClusterError, match=r"(?s)get-user.*move_reads_back.*check_reads"),
        lab.read_step("before", "false", f"touch {tmp_path}/back"),
    ):
        lab.check_reads(servers, define_reads("replica", "")[:1], "before", stop=True)
    assert (tmp_path / "back").exists()
    with pytest.raises(labkit.ClusterError, match="before the kill"), lab.loss_experiment(servers, "async"):
        pass


def test_the_command_that_moves_the_reads_is_masked(lab, capsys):
    lab.direct_reads("replicas", "echo DB_PASSWORD=hunter2")
    assert capsys.readouterr().out.startswith("DB_PASSWORD=***")
    shown = lab.describe_move("DB_PASSWORD=hunter2 READ_URL=postgres://app:hunter2@replica/db ./restart")
    assert "hunter2" not in shown
    assert "@replica/db ./restart" in shown


def test_a_wrong_mode_and_text_in_place_of_consent_are_refused():
    with pytest.raises(labkit.BadInput, match=r"(?s)mode.*allow_undo"):
        labkit.StackLab("mine", "", "sync", allow_undo="false", example="")


@pytest.mark.parametrize("container_id", [None, "c0ffee"])
def test_a_failed_move_reads_says_if_it_ran_in_a_container(lab, monkeypatch, container_id):
    monkeypatch.setattr(containerization, "read_container_id", lambda: container_id)
    with pytest.raises(labkit.BadInput, match="status 3") as raised:
        lab.direct_reads("replicas", "exit 3")
    assert ("on the host" in str(raised.value)) == bool(container_id)


def test_a_baseline_that_the_replicas_served_gets_a_warning(lab, servers):
    load_before(lab, servers, "SELECT id FROM users LIMIT 1", on="replicas", duration_s=3, setup="none")
    assert "from the replicas" in lab.describe_reads("before")
    assert "Warning" in lab.describe_reads("before")


def test_wrong_requests_stop_the_lab(lab, servers, api):
    requests = [api.get("/ok"), api.get("/status/404")]
    with pytest.raises(labkit.BadInput, match="status 404"):
        lab.wait_for_backend(lambda: requests, deadline_s=0)
    with pytest.raises(labkit.BadInput, match="404"):
        lab.check_requests(load_before(lab, servers, requests, duration_s=1))
    with pytest.raises(labkit.BadInput, match="none of the keys"):
        lab.check_writes(servers, api.post("/register", json={}, key="id"), "users", "first_name")


def test_errors_from_overload_are_stated_as_a_result(lab, servers, api):
    run = load_before(lab, servers, [api.get(f"/status/{status}") for status in (200, 429, 503)], duration_s=1)
    lab.check_requests(run)
    assert f"{run.table().errors.sum()} of {run.requests().in_table.sum()} requests" in lab.describe_reads("before")
    assert "status 503" in lab.describe_reads("before")


def test_a_repeated_experiment_does_not_inherit_the_earlier_audit(lab, servers):
    def write():
        return labkit.load_test(servers, "insert", rate=50, duration_s=0.5, label=lab.label("async"))

    assert lab.describe_loss("async").startswith("No result")
    audit = labkit.audit(write(), on=servers)
    assert lab.describe_loss("async").startswith(f"0 of {audit.acknowledged} ")
    assert "Warning" in lab.describe_result("async")
    assert "Warning" in lab.describe_audit("async")
    assert lab.tabulate_losses().lost.dropna().to_dict() == {"async": 0}
    write()
    assert lab.tabulate_losses().lost.isna().all()
    assert lab.describe_loss("async").startswith("No result")
