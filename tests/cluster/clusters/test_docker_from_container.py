"""The provider `docker` and the example stack, used from the container `lab`, whose paths the engine cannot see."""

import subprocess

import pytest
from fixtures.lab_container import LabContainer
from fixtures.optional_programs import needs

from labkit.clusters.system import local_ports
from labkit.labs.own_stack.example_stack import compose_example

pytestmark = [
    pytest.mark.before_release,
    needs("docker"),
    pytest.mark.long,
    pytest.mark.xdist_group("lab-container"),
    pytest.mark.timeout(900),
]

CLUSTER_SCENARIO = """
import os, pathlib, subprocess
import labkit, psycopg
from labkit.clusters.waiting import wait_until
from labkit.failover.liveness import is_responding

name = os.environ["NAME"]
cluster = labkit.up(name=name, provider="docker", replicas=1)
pg1, pg2 = cluster.nodes
urls = {node.name: node.url for node in cluster.nodes}

def show(url, setting, **options):
    with psycopg.connect(url, **options) as connection:
        return connection.execute(f"SHOW {setting}").fetchone()[0]

def run(command):
    return subprocess.check_output(command.split(), text=True)

with labkit.record(cluster) as recording:
    pass
assert set(recording.run.table("samples").query("metric == 'load_seconds_total'")["node"]) == {"pg1", "pg2"}

cluster.partition("pg1")
pg2.kill()
assert not is_responding(pg1) and not is_responding(pg2)

# A start applies edited and deleted files. pg2 returns first, and so takes the IP address of pg1.
pathlib.Path("configs/postgresql/obsolete.conf").unlink()
with open("configs/postgresql/replica/postgresql.conf", "a") as file:
    file.write("work_mem = 7MB")
pg2.start()
cluster.heal()
assert [show(url, "cluster_name") for url in urls.values()] == ["pg1", "pg2"]
assert show(pg2.url, "work_mem") == "7MB"
assert "obsolete.conf" not in run(f"docker exec {name}-pg2 ls /etc/labkit")

run(f"docker compose -f data/docker/{name}/compose.json up -d haproxy")
assert run(f"docker exec {name}-haproxy ls /run/secrets").split() == ["service_password"]

def reaches_replica():
    try:
        return show(pg1.conninfo("app"), "cluster_name", host=f"{name}-haproxy.", port=5001) == "pg2"
    except psycopg.OperationalError:
        return False

wait_until(reaches_replica, 120, "a read through HAProxy", interval_s=0.5)
labkit.down(name=name, provider="docker", purge=True)
"""

EXAMPLE_SCENARIO = """
import os
import labkit

cluster_name, url = os.environ["NAME"], os.environ["URL"]
mode, move_reads, move_reads_back, repeats = "keep", "", "", 1
job = labkit.start_lab(4, revision=3)
stack = labkit.compose(job.start_example())
assert [node.sql("SELECT count(*) AS n FROM users").n[0] for node in stack.nodes] == [50, 50, 50]
job.move_reads(stack, "after", pair=2)
job.finish()
"""


def list_leftovers(name: str) -> str:
    commands = (["ps", "--all"], ["volume", "ls"], ["network", "ls"])
    options = ["--quiet", f"--filter=name={name}"]
    return "".join(subprocess.check_output(["docker", *command, *options], text=True) for command in commands)


@pytest.mark.usefixtures("lab_data", "debian_image")
def test_a_cluster_keeps_its_urls_through_faults_and_leaves_nothing_behind(lab_container: LabContainer) -> None:
    name, configs = f"{lab_container.name}-nodes", lab_container.folder / "configs/postgresql"
    original = (configs / "replica/postgresql.conf").read_bytes()
    (configs / "obsolete.conf").touch()
    ports = {"LABKIT_HAPROXY_READ_PORT": "0", "LABKIT_HAPROXY_WRITE_PORT": "0"}
    try:
        lab_container.python(CLUSTER_SCENARIO, NAME=name, LABKIT_PORTS=find_two_free_ports(), **ports)
        assert not list_leftovers(name)
    finally:
        (configs / "replica/postgresql.conf").write_bytes(original)
        lab_container.execute("labkit", "down", "--provider=docker", f"--name={name}", "--purge")


def find_two_free_ports() -> str:
    """Return a range of ports that are free on the host, which the container cannot check."""
    free = local_ports.find_free_ports(len(local_ports.read_port_range()) // 2 + 2, 0, [])
    return next(f"{port}-{port + 1}" for port in free if port + 1 in free)


def test_the_example_stack_starts_and_leaves_nothing_behind(lab_container: LabContainer) -> None:
    name = f"{lab_container.name}-example"
    (port,) = local_ports.find_free_ports(1, 0, ["backend"])
    try:
        lab_container.python(EXAMPLE_SCENARIO, NAME=name, URL=f"http://127.0.0.1:{port}", USERS="50")
        assert not list_leftovers(name)
    finally:
        compose_example(name, "down --volumes")
