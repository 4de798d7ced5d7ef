"""`labkit.compose` and `labkit.http` in a container, which sees neither the project's folder nor published ports."""

import os
import subprocess
import urllib.request
from pathlib import Path

import pytest
from fixtures.compose_stacks import UNPUBLISHED, running
from fixtures.optional_programs import needs

from labkit.clusters.system import local_ports

pytestmark = [
    pytest.mark.before_release,
    needs("docker"),
    pytest.mark.long,
    pytest.mark.timeout(900),
    pytest.mark.xdist_group("lab-container"),
]

BACKEND = """
import http.server, time
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(self):
        time.sleep(0.1)
        self.send_response(200)
        self.send_header("Content-Length", str(len(self.headers["Host"])))
        self.end_headers()
        self.wfile.write(self.headers["Host"].encode())
http.server.ThreadingHTTPServer(("", 8000), Handler).serve_forever()
"""
SECOND_KERNEL = """
import sys
from labkit.clusters.providers.docker import engine, own_container
own_container.join_network(own_container.find_network_container(engine.Engine()), sys.argv[1])
print(flush=True)
sys.stdin.read()
"""
PROGRAM = """
import os, socket, subprocess, sys
import docker, labkit
from labkit.clusters.system.containerization import read_default_gateway
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput

client, name, port = docker.from_env(), os.environ["PROJECT"], os.environ["PORT"]
network, gateway = f"{name}_default", read_default_gateway()

def read_networks(container):
    return client.api.inspect_container(container)["NetworkSettings"]["Networks"]

def start_backend():
    return client.containers.run(
        os.environ["IMAGE"], ["python", "-c", os.environ["BACKEND"]], name=f"{name}-api", detach=True,
        network=network, ports={8000: ("127.0.0.1", port)})

def try_to_send():
    try:
        return request.send()
    except BadInput:
        return None

backend = start_backend()
stack = labkit.compose(os.environ["FOLDER"])
assert stack.name == name and stack.check().empty
assert read_default_gateway() == gateway
request = labkit.http(f"http://localhost:{port}").get("/load")
assert wait_until(try_to_send, 120, "the backend", interval_s=0.5).text == f"localhost:{port}"

# The new backend takes the address of the killed primary, so both move.
stack.synchronous("ANY", 1, deadline_s=120)
old, address = stack.primary(), stack.primary().host
with labkit.background_load(stack, request, vus=2) as load:
    old.kill()
    backend.remove(force=True)
    backend = start_backend()
    assert read_networks(backend.id)[network]["IPAddress"] == address
    wait_until(lambda: b"GET /load" in backend.logs(), 120, "the load to follow the backend", interval_s=0.5)
assert load.run.record.outside_backend.name == backend.name
assert stack.failover() is not old
assert stack.undo_failover(discard_writes=True) is old and old.host != address
assert len(old.sql("TABLE pg_stat_replication")) == 2

command = [sys.executable, "-c", os.environ["SECOND_KERNEL"], network]
with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as kernel:
    assert kernel.stdout.readline()
    stack.close()
    assert network in read_networks(socket.gethostname())
assert network not in read_networks(socket.gethostname())
assert request.send().ok
stack.close()
assert network not in read_networks(socket.gethostname())
assert stack.primary() is old
"""


def test_failover_and_load_follow_moved_containers_and_release_the_network(lab_container, tmp_path: Path) -> None:
    with running(UNPUBLISHED, tmp_path) as project:
        (port,) = local_ports.find_free_ports(1, 0, ["backend"])
        try:
            output = lab_container.python(
                PROGRAM,
                PROJECT=project.name,
                FOLDER=str(tmp_path),
                PORT=str(port),
                IMAGE=os.environ.get("LABKIT_PYTHON_IMAGE") or "python:3.15-slim",
                BACKEND=BACKEND,
                SECOND_KERNEL=SECOND_KERNEL,
            )
        finally:
            subprocess.run(["docker", "rm", "--force", f"{project.name}-api"], capture_output=True, check=False)
    assert f"docker network disconnect {project.name}_default" in output
    assert output.count(f"container {project.name}-api") == 1
    assert not subprocess.check_output(["docker", "network", "ls", "-q", f"--filter=name=^{project.name}_default$"])
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{lab_container.port}/api", timeout=60) as response:
        assert response.status == 200
