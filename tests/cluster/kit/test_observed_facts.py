"""The facts that precede an inferred limit, on real containers and with a real shortage of local ports."""

import dataclasses
import functools
import os
import re
import subprocess
import sys
import threading
import urllib.request

import psycopg
import pytest
from bs4 import BeautifulSoup

import labkit
from labkit.analysis.frames.observed_facts import list_run_facts
from labkit.clusters.logs.node_log import read_raw_tail
from labkit.clusters.providers.docker.engine import Engine
from labkit.clusters.system.local_ports import find_free_ports
from labkit.clusters.waiting import wait_until
from labkit.kit.backend.failed_requests import find_overload
from labkit.results.schema.answer import CONTAINER_EXIT_TAG
from tests.fixtures.api_server import serve_api
from tests.fixtures.compose_stacks import AWKWARD, READY_S, running

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("observed-facts")]

# /query fails because the backend takes all of the server's connections.
BACKEND = """
import asyncio, os, asyncpg
held, requests = [], {}
async def respond(path):
    count = requests[path] = requests.get(path, 0) + 1
    if path == b"/hungry" and count == 5:
        return len(b"x" * 400_000_000)
    while path == b"/release" and held:
        await held.pop().close()
    if path == b"/crash":
        os._exit(3)
    while path == b"/query" and count > 5:
        try:
            held.append(await asyncpg.connect(host="db-master", user="postgres", password=os.environ["PASSWORD"]))
        except asyncpg.TooManyConnectionsError:
            return 500
    return 200
async def serve(reader, writer):
    while True:  # The client closes first, so its port stays in TIME_WAIT.
        path = (await reader.readuntil(b"\\r\\n\\r\\n")).split()[1]
        header = b"Connection: close\\r\\n" if path == b"/close" else b""
        writer.write(b"HTTP/1.1 %d X\\r\\n%sContent-Length: 2\\r\\n\\r\\n{}" % (await respond(path), header))
async def main():
    asyncio.get_running_loop().set_exception_handler(lambda *_: None)
    server = await asyncio.start_server(serve, "0.0.0.0", 8080)
    print("listening", flush=True)
    await server.serve_forever()
asyncio.run(main())
"""
FEW_PORTS = """
import pathlib, subprocess, sys, labkit
subprocess.run("ip link set lo up".split(), check=True)
with subprocess.Popen([sys.executable, "-c", sys.argv[1]], stdout=subprocess.PIPE) as server:
    try:
        server.stdout.readline()
        with labkit.cluster(replicas=0) as cluster:
            for name, value in {"ip_local_port_range": "40000 40099", "tcp_tw_reuse": "0"}.items():
                pathlib.Path("/proc/sys/net/ipv4", name).write_text(value)  # of this network namespace only
            request = labkit.http("http://127.0.0.1:8080").get("/close")
            print(labkit.load_test(cluster, request, vus=4, duration_s=2, warmup_s=0).path)
            try:
                labkit.load_test(cluster, request, vus=4, duration_s=1)
            except labkit.LabkitError as error:
                print(error.reason)
    finally:
        server.kill()
"""


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    def edit(services):
        server = services["db-master"]
        server["command"][-1] = server["command"][-1].replace("exec postgres", "exec postgres -c max_connections=20")
        services["backend"] = {
            "image": os.environ.get("LABKIT_PYTHON_IMAGE") or "python:3.15-slim",
            "command": ["python", "-c", BACKEND],
            "environment": {"PASSWORD": AWKWARD.password},
            "ports": [f"127.0.0.1:{find_free_ports(1, 0, ['backend'])[0]}:8080"],
            "mem_limit": "100m",
            "memswap_limit": "100m",
            "restart": "unless-stopped",
        }

    layout = dataclasses.replace(AWKWARD, replicas=(), decoys=False)
    with running(layout, tmp_path_factory.mktemp("facts"), edit=edit) as started:
        yield started


@functools.cache
def connect_to_docker():
    return Engine().client


def count_log_entries(project, service, text):
    return connect_to_docker().api.logs(project.container(service)).decode().count(text)


def count_starts(project):
    return count_log_entries(project, "backend", "listening")


def count_refusals(project):
    return count_log_entries(project, "db-master", "too many clients")


def release_connections(url):
    """Make the backend close its connections to the server. Return False if it does not respond yet."""
    try:
        with urllib.request.urlopen(f"{url}/release", timeout=READY_S):
            return True
    except OSError:
        return False


@pytest.fixture
def api(project):
    """The API of a running backend that holds no connection to the server."""
    project.compose("start", "backend")
    url = project.backend_url()
    wait_until(lambda: release_connections(url), READY_S, "the backend")
    return labkit.http(url)


def check_fact_replaces_limit(run):
    """Check that the run's only fact is shown once in each place, and return it."""
    (fact,) = list_run_facts(run)
    (limit,) = labkit.frames.saturation(run).itertuples()
    assert (limit.kind, limit.text) == ("unknown", f"{fact.phrase}.")
    notes = " ".join(labkit.tables.side_by_side(run).attrs["notes"])
    for text in (str(run), str(run.warnings), notes, str(find_overload({"before": run}).to_error()).split("vus")[0]):
        assert text.count(fact.phrase) == 1
    return fact.phrase


@pytest.mark.needs("docker")
def test_too_many_clients_is_named_with_its_count_and_max_connections(project, api):
    with labkit.background_load(labkit.compose(project.name), api.get("/query"), vus=2, think_s=0.05) as load:
        wait_until(lambda: count_refusals(project) > 20, READY_S, "refusals")
    fact = check_fact_replaces_limit(load.run)
    count = re.search(r"too many clients already” ([\d,]+) times on db-master, where max_connections is 20", fact)[1]
    logged = count_refusals(project)
    assert load.run.blocks[0].sqlstates["LK500"] <= int(count.replace(",", "")) <= logged
    assert BeautifulSoup(load.run.report().read_text(), "html.parser").get_text().count("logged the error") == 1
    (block,) = load.run.blocks
    assert (load.run.record.container_exits, block.port_errors, block.closing_responses) == ([], 0, 0)
    wait_until(lambda: all(t.name != "labkit-container-events" for t in threading.enumerate()), 30, "the watcher's end")


@pytest.mark.needs("docker")
def test_exit_for_lack_of_memory_is_named_despite_the_restart(project, api, monkeypatch):
    # A busy Docker engine reports the exit several seconds after the kill.
    monkeypatch.setattr("labkit.metrics.container_exits._MAX_OOM_DELAY_NS", READY_S * 10**9)
    starts = count_starts(project)
    with labkit.background_load(labkit.compose(project.name), api.get("/hungry"), vus=2, think_s=0.05) as load:
        wait_until(lambda: count_starts(project) > starts, READY_S, "a restart")
    assert re.search("backend ran out of memory.* restarted", check_fact_replaces_limit(load.run))


@pytest.mark.needs("docker")
def test_crash_is_named_with_its_code_and_a_kill_by_labkit_is_not(project, api):
    stack, starts = labkit.compose(project.name), count_starts(project)
    with labkit.background_load(stack, api.get("/"), vus=1, think_s=0.05) as load:
        with pytest.raises(ConnectionError):
            urllib.request.urlopen(f"{project.backend_url()}/crash", timeout=READY_S)
        wait_until(lambda: count_starts(project) > starts, READY_S, "a restart")
        stack.containers["backend"].kill()
    (fact,) = list_run_facts(load.run)
    assert "backend exited (code 3)" in fact.phrase
    assert [(each.exit_code, each.restarted) for each in load.run.record.container_exits] == [(3, True), (137, False)]


@pytest.mark.needs("docker")
@pytest.mark.usefixtures("api")
def test_errors_of_a_server_that_labkit_stops_are_no_fact(project):
    stack = labkit.compose(project.name)
    primary = stack.primary()
    with labkit.background_load(stack, "SELECT pg_sleep(0.05)", vus=2) as load:
        primary.stop()
        primary.start()
    assert "FATAL" in set(load.run.log()["level"])
    assert [each.name for each in load.run.record.container_exits] == ["db-master"]
    assert not list_run_facts(load.run)


@pytest.mark.needs("docker")
def test_exit_in_an_operation_that_then_fails_is_no_fact(project, api, monkeypatch):
    stack = labkit.compose(project.name)
    primary = stack.primary()
    stop = primary.control.stop

    def stop_and_fail(*arguments):
        stop(*arguments)
        raise KeyboardInterrupt

    monkeypatch.setattr(primary.control, "stop", stop_and_fail)
    with labkit.background_load(stack, api.get("/"), vus=1, think_s=0.05) as load:
        with pytest.raises(KeyboardInterrupt):
            primary.stop()
        project.compose("stop", "--timeout=0", "backend")
    primary.start()
    exits = [fact.phrase for fact in list_run_facts(load.run) if fact.tag == CONTAINER_EXIT_TAG]
    assert ["backend" in phrase for phrase in exits] == [True], exits


@pytest.mark.usefixtures("small_clusters")
def test_errors_of_a_health_check_and_of_disconnect_explain_no_failed_requests(make_cluster):
    cluster = make_cluster(replicas=1)
    with serve_api() as server:
        primary, (replica,) = cluster.primary(), cluster.replicas()
        replica.configure({"wal_retrieve_retry_interval": "100ms"})  # about as often as a request fails
        with labkit.background_load(cluster, labkit.http(server.url).get("/status/404"), rate=10) as load:
            replica.disconnect()
            for _ in range(3):
                with pytest.raises(psycopg.OperationalError, match="root"):
                    psycopg.connect(primary.conninfo(), user="root")
            wait_until(lambda: read_raw_tail(primary, 1000).count("does not exist") > 30, READY_S, "refusals")
    assert not load.run.passed
    assert load.run.log()["message"].str.contains("labkit_disconnected").sum() > 10
    assert not list_run_facts(load.run)


@pytest.mark.usefixtures("small_clusters")
def test_kill_hides_no_unrelated_error_of_another_node(make_cluster):
    def count_logged(text):
        return read_raw_tail(replica, 1000).count(text)

    cluster = make_cluster(replicas=1)
    (replica,) = cluster.replicas()
    replica.configure({"wal_retrieve_retry_interval": "20ms"})  # Failed reconnections outnumber the load's errors.
    query = "SELECT 1 / (count(*) + (NOT pg_is_in_recovery())::int) FROM pg_stat_wal_receiver"
    with labkit.background_load(cluster, query, on=replica, vus=1, think_s=0.2, setup="none") as load:
        cluster.primary().kill()
        wait_until(lambda: count_logged("division by zero") > 2, READY_S, "failed requests")
        wait_until(lambda: count_logged("could not connect") > 10, READY_S, "failed reconnections")
    (fact,) = list_run_facts(load.run)
    assert re.search("division by zero.* on pg2", fact.phrase)


@pytest.mark.needs("ip")
def test_exhausted_ports_are_named_during_a_load_and_before_the_next():
    command = ["unshare", "--net", sys.executable, "-c", FEW_PORTS, BACKEND]
    result = subprocess.run(command, capture_output=True, text=True, timeout=READY_S, check=False)
    assert result.returncode == 0, result.stderr
    path, refusal = result.stdout.splitlines()[-2:]
    run = labkit.open_run(path)
    assert re.search("local ports.*closes each connection", check_fact_replaces_limit(run))
    assert run.blocks[0].closing_responses == (run.table("ops")["outcome"] == "ok").sum()
    assert "local ports" in refusal
