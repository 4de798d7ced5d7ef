"""PostgreSQL servers of a Compose project that are not in its cluster: a replica that ran initdb, and a shard."""

import contextlib
import dataclasses
import itertools

import psycopg
import pytest
from fixtures.compose_stacks import AWKWARD, READY_S, running
from fixtures.route_backend import serve_routes

import labkit
from labkit.clusters.waiting import wait_until

pytestmark = [
    pytest.mark.before_release,
    pytest.mark.needs("docker"),
    pytest.mark.slow,
    pytest.mark.usefixtures("docker_engine", "lab_data"),
    pytest.mark.xdist_group("separate-servers"),
]


@pytest.fixture(scope="module")
def project(docker_engine, tmp_path_factory):
    def add_servers(services):
        services["db-slave2"], services["shard"] = dict(services["db-master"]), dict(services["db-master"])
        services["exporter"] = {"image": docker_engine, "command": ["sleep", "infinity"], "init": True}

    layout = dataclasses.replace(AWKWARD, replicas=("db-slave1",), decoys=False)
    with running(layout, tmp_path_factory.mktemp("separate"), edit=add_servers) as started:
        for service in ("db-slave2", "shard"):
            wait_until(
                lambda service=service: started.compose("logs", service).count("ready to accept connections") > 1,
                READY_S,
                f"{service} to start after its initialization",
                interval_s=0.3,
            )
        started.psql("shard", "ALTER TABLE users RENAME TO users_102008")
        yield started


def test_separate_servers_are_named_and_are_no_problem(project, capsys):
    stack = labkit.compose(project.name)
    printed = capsys.readouterr().out
    assert "db-slave2 and shard are separate" in printed
    assert "exporter" not in printed
    assert set(stack.check()["node"]).isdisjoint({"db-slave2", "shard"})


def test_listed_separate_server_is_refused_unless_service_chooses_the_cluster(project):
    names = [project.container(service) for service in ("db-master", "db-slave1", "db-slave2", "exporter")]
    with pytest.raises(labkit.BadInput, match=f"{names[2]} is a separate"):
        labkit.compose(names)
    assert [node.name for node in labkit.compose(names, service=names[0]).nodes] == names[:2]


def test_check_of_the_reads_stops_only_for_a_separate_server_with_the_same_table(project):
    with contextlib.ExitStack() as sessions, serve_routes() as backend:

        def connect(service):
            address = project.compose("port", service, "5432")
            url = f"postgresql://postgres:{AWKWARD.password}@{address}/social"
            return sessions.enter_context(psycopg.connect(url, autocommit=True))

        replica, separate, shard = map(connect, ("db-slave1", "db-slave2", "shard"))
        round_robin = itertools.cycle([replica, separate])

        def read_profile():
            next(round_robin).execute("SELECT id FROM users LIMIT 1")

        def read_dialog():
            replica.execute("SELECT id FROM users LIMIT 1")
            shard.execute("SELECT id FROM users_102008 LIMIT 1")

        requests = [backend.define_read(route.__name__, route) for route in (read_dialog, read_profile)]
        with pytest.raises(labkit.ClusterError, match="read_profile: separate server db-slave2") as raised:
            labkit.check_reads(labkit.compose(project.name), requests, on="replicas")
    assert "read_dialog" not in str(raised.value)
