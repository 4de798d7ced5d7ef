"""`labkit.find_backend` finds a backend outside the project from its connections to the primary."""

import contextlib
import dataclasses
import os
import subprocess
import sys
from types import SimpleNamespace

import pandas as pd
import psutil
import pytest
from fixtures.compose_stacks import AWKWARD, READY_S, running
from fixtures.imitated_apis import serve
from fixtures.optional_programs import needs

import labkit
from labkit.clusters.waiting import wait_until
from labkit.kit.backend.discovery import backend_location, backend_ports

pytestmark = [pytest.mark.before_release, pytest.mark.usefixtures("lab_data")]
USERS = pd.DataFrame({"id": [1], "first": "An", "last": "Or"})
PROCESS = """
import http.server, os, sys, threading, psycopg
kind = sys.argv[1]
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        print(self.command, flush=True)
        self.send_error(401 if kind == "hidden" or self.path.startswith("/user/") else 404)
    do_POST = do_GET
server = http.server.HTTPServer(("127.0.0.1", 0), Handler)
if kind == "worker" and os.fork():
    threading.Thread(target=server.serve_forever, daemon=True).start()
    os.wait()
    sys.exit()
if kind == "worker":
    server.server_close()
else:
    threading.Thread(target=server.serve_forever, daemon=True).start()
connection = kind == "empty-pool" or psycopg.connect(os.environ["DSN"], application_name="app")
print(f"http://127.0.0.1:{server.server_port}", flush=True)
sys.stdin.read()
"""
CONTAINER = """
import asyncio, asyncpg, sys
async def main():
    connection = await asyncpg.connect(sys.argv[1])
    print("connected", flush=True)
    await asyncio.sleep(600)
asyncio.run(main())
"""


@pytest.fixture(scope="module")
def stack():
    with labkit.cluster(replicas=0) as cluster:
        yield SimpleNamespace(primary=cluster.primary, containers={})


@pytest.fixture
def start(tmp_path, monkeypatch):
    with contextlib.ExitStack() as cleanup:
        monkeypatch.setattr(backend_location, "DEFAULT_URL", cleanup.enter_context(serve(lambda *_: (404, ""))))
        monkeypatch.setattr(backend_location, "_STARTUP_S", 0)

        def start_process(stack, kind="plain", name="app.py"):
            (script := tmp_path / name).write_text(PROCESS)
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
            variables = os.environ | {"DSN": stack.primary().conninfo()}
            process = subprocess.Popen([sys.executable, script, kind], env=variables, text=True, **pipes)
            url = cleanup.enter_context(process).stdout.readline().strip()
            assert url
            return SimpleNamespace(url=url, stop=lambda: set(process.communicate(timeout=READY_S)[0].split()))

        yield start_process


def locate(stack):
    return backend_location.locate_backend(stack, {}, USERS)[0]["url"]


def test_only_clients_get_requests_and_two_backends_are_ambiguous(stack, start):
    tool, idle, hidden = start(stack, name="pgAdmin4.py"), start(stack, "empty-pool"), start(stack, "hidden")
    with pytest.raises(labkit.BadInput, match="set url"):
        locate(stack)
    first = start(stack)
    assert locate(stack) == first.url
    second = start(stack)
    with pytest.raises(labkit.BadInput, match="set url") as raised:
        locate(stack)
    assert all(each.url in str(raised.value) for each in (first, second))
    assert tool.stop() == idle.stop() == set()
    assert hidden.stop() == first.stop() == second.stop() == {"GET"}


def test_workers_parent_is_found_without_the_right_to_list_all_sockets(stack, start, monkeypatch):
    def refuse(_kind):
        raise psutil.AccessDenied

    monkeypatch.setattr(psutil, "net_connections", refuse)  # as on macOS
    assert start(stack, "worker").url == locate(stack)


def docker(*words):
    return subprocess.run(["docker", *words], check=True, capture_output=True, text=True).stdout.strip()


@needs("docker")
@pytest.mark.slow
@pytest.mark.usefixtures("docker_engine")
def test_clients_are_found_in_the_network_and_behind_dockers_proxy(tmp_path, start):
    layout = dataclasses.replace(AWKWARD, replicas=("replica",), decoys=False)
    image = os.environ.get("LABKIT_PYTHON_IMAGE") or pytest.skip("needs an image with asyncpg")
    gateway = docker("network", "inspect", "bridge", "--format={{(index .IPAM.Config 0).Gateway}}")

    def publish_to_containers(services):
        services[layout.primary]["ports"] = [f"{gateway}::5432"]

    with running(layout, tmp_path, edit=publish_to_containers) as project, contextlib.ExitStack() as cleanup:
        stack = labkit.compose(project.name)

        def start_container(network, host):
            dsn = f"postgresql://postgres:{layout.password}@{host}/{layout.database}"
            name = docker("run", "-d", "--network", network, "-p127.0.0.1::80", image, "python", "-c", CONTAINER, dsn)
            cleanup.callback(docker, "rm", "-f", name)
            wait_until(lambda: docker("logs", name), READY_S, "the container's connection")
            return f"http://{docker('port', name, '80')}"

        assert backend_ports.list_client_urls(stack) == []
        urls = [
            start(stack).url,
            start_container(f"{project.name}_default", layout.primary),
            start_container("bridge", f"{gateway}:{stack.primary().port}"),
        ]
        assert backend_ports.list_client_urls(stack) == sorted(urls)


def test_unidentified_server_gets_no_login(stack, monkeypatch):
    seen = set()
    with serve(lambda method, *_: seen.add(method) or (401, "")) as url:
        monkeypatch.setattr(backend_location, "DEFAULT_URL", url)
        monkeypatch.setattr(backend_location, "_STARTUP_S", 0)
        with pytest.raises(labkit.BadInput, match="set url"):
            backend_location.locate_backend(stack, {}, USERS)
        assert backend_location.locate_backend(stack, {"url": url}, USERS)[0]["url"] == url
    assert seen == {"GET"}


@pytest.mark.parametrize("status", [200, 401, 403, 404, 500])
def test_the_status_of_every_probe_is_named(stack, monkeypatch, status):
    with serve(lambda *_: (status, "")) as url:
        monkeypatch.setattr(backend_location, "DEFAULT_URL", url)
        monkeypatch.setattr(backend_location, "_STARTUP_S", 0)
        with pytest.raises(labkit.BadInput, match=f"{url} .* status {status}") as raised:
            backend_location.locate_backend(stack, {}, USERS)
    assert ("start it" in str(raised.value)) == (status in (200, 404))


def test_a_backend_is_found_although_a_restart_has_emptied_its_pool(stack, start):
    restarted = start(stack, "empty-pool")
    with pytest.raises(labkit.BadInput, match="connected to the primary"):
        locate(stack)
    assert backend_location.locate_backend(stack, {}, USERS, earlier_urls=[restarted.url])[0]["url"] == restarted.url
