"""`docker compose up lab`, and commands in its image."""

import json
import os
import subprocess
import uuid

import httpx
import nbformat
import pytest
import websocket
import yaml
from fixtures.lab_container import start_lab_container
from fixtures.optional_programs import needs

from labkit._internal import paths
from labkit.clusters.providers.docker import compose_cli
from labkit.clusters.system import local_ports
from labkit.labs import lab_notebooks
from labkit.results.run_selection import open_run

pytestmark = [
    pytest.mark.before_release,
    needs("docker"),
    pytest.mark.xdist_group("lab-container"),
    pytest.mark.timeout(900),
]

START_LOAD = """
import labkit
cluster = labkit.up("kept", replicas=0)
cluster.primary().sql("CREATE TABLE notes AS SELECT 4711 AS n")
load = labkit.background_load(cluster, "insert", rate=20, connections=1, live=False).start()
print(load.run.path.relative_to("/lab"))
"""
READ_NOTES = """
import labkit
print(labkit.up("kept", replicas=0).primary().sql("TABLE notes").n[0])
"""


def run_cell(lab, code):
    """Run code in a new kernel of JupyterLab, which stays alive. Return the last line that the code prints."""
    query = lab.address.partition("?")[2]
    kernel = httpx.post(f"http://127.0.0.1:{lab.port}/api/kernels?{query}", timeout=180).json()["id"]
    channel = websocket.create_connection(f"ws://127.0.0.1:{lab.port}/api/kernels/{kernel}/channels?{query}", 240)
    header = {"msg_id": uuid.uuid4().hex, "msg_type": "execute_request", "version": "5.3"}
    request = {"header": header, "parent_header": {}, "metadata": {}, "content": {"code": code, "silent": False}}
    channel.send(json.dumps(request | {"channel": "shell"}))
    printed = ""
    for message in map(json.loads, channel):
        content = message["content"]
        assert message["msg_type"] != "error", content
        if content.get("name") == "stdout":
            printed += content["text"]
        if content.get("execution_state") == "idle" and message["parent_header"].get("msg_id") == header["msg_id"]:
            break
    channel.close()
    return printed.splitlines()[-1]


def test_the_printed_address_opens_lab_1_on_loopback_and_needs_its_token(lab_container):
    lab = lab_container
    assert lab.compose("port", "lab", "61888").split() == [f"127.0.0.1:{lab.port}"]
    with httpx.Client(base_url=f"http://127.0.0.1:{lab.port}", timeout=120, follow_redirects=True) as browser:
        assert browser.get("/api/contents").status_code == 403
        page = browser.get(lab.address)
        assert (page.status_code, page.url.path) == (200, f"/lab/tree/my_notebooks/labs/{lab_notebooks.LABS[0]}")


def test_jupyterlab_does_not_hide_a_backend_on_port_8888(lab_container):
    lab_container.python("import socket; socket.create_server(('127.0.0.1', 8888)).close()")


def test_the_image_holds_no_file_of_the_clone_but_the_lists_of_packages(lab_container):
    find = ["docker", "run", "--rm", "--network=none", "--entrypoint=find", lab_container.image, "/lab", "/opt"]
    names = subprocess.check_output([*find, "-type", "f", "-printf", r"%f\n"], text=True).split()
    assert set(names) == {"pyproject.toml", "constraints.txt", "requirements.txt", "labkit", "papermill"}


def test_a_plain_up_leaves_out_the_lab_and_the_teardown_covers_all_other_services():
    services = yaml.safe_load((paths.project_folder() / "docker-compose.yaml").read_bytes())["services"]
    profiles = {name: set(service["profiles"]) for name, service in services.items() if "profiles" in service}
    assert services.keys() - profiles.keys() == {"pg1", "pg2", "pg3"}
    assert [name for name in profiles if profiles[name].isdisjoint(compose_cli.CLUSTER_PROFILES)] == ["lab"]


def purge_docker_cluster(lab, run_purge):
    """Give the lab's project a cluster's volume, and check that `run_purge` removes only that volume."""
    project = f"labkit-{lab.name}"
    labels = [f"com.docker.compose.project={project}", "com.docker.compose.volume=pg9", f"labkit={lab.name}"]
    subprocess.check_output(["docker", "volume", "create", *(f"--label={each}" for each in labels), f"{project}_pg9"])
    run_purge()
    volumes = subprocess.check_output(["docker", "volume", "ls", "--quiet", f"--filter=label={labels[0]}"], text=True)
    assert volumes.split() == [f"{project}_lab"]


def test_runs_and_clusters_survive_a_second_container_a_stop_a_teardown_and_a_kill(lab_container):
    lab = lab_container
    run_path = run_cell(lab, START_LOAD)

    # A second container sees the live run, but not the live server's data directory.
    check = "import labkit\nfrom labkit.kit.up_down import find_cluster\n"
    check += f"print(labkit.open_run({run_path!r}).state, find_cluster('kept'))"
    kernel = {"kernelspec": {"name": "python3", "display_name": "Python", "language": "python"}}
    notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(check)], metadata=kernel)
    nbformat.write(notebook, lab.folder / "in.ipynb")
    owner = lab.folder.stat().st_uid
    os.chown(lab.folder / "in.ipynb", owner, -1)
    lab.compose("run", "--rm", "lab", "papermill", "in.ipynb", "out.ipynb")
    outputs = nbformat.read(lab.folder / "out.ipynb", 4).cells[0].outputs
    assert "".join(output.text for output in outputs if output.name == "stdout") == "running None\n"

    purge = ["labkit", "down", "--provider=docker", f"--name={lab.name}", "--purge"]
    lab.execute("sh", "configs/postgresql/passwords.sh", f"data/docker/{lab.name}/passwords")
    purge_docker_cluster(lab, lambda: lab.compose("exec", "-T", "lab", *purge))

    lab.compose("stop", "lab")
    run = open_run(lab.folder / run_path)
    assert run.state == "complete", lab.compose("logs", "lab")
    assert set(run.requests().outcome) == {"ok"}

    lab.compose("rm", "--force", "lab")  # Docker would refuse to remove a volume that is in use
    host_compose = compose_cli.find_compose_command()
    purge_docker_cluster(lab, lambda: compose_cli.remove_cluster(host_compose, lab.environment))

    lab.start()
    find_pid_files = ["exec", "-T", "lab", "find", "/var/lib/labkit", "-path", "*/kept/*", "-name", "postmaster.pid"]
    assert not lab.compose(*find_pid_files)
    lab.compose("exec", "-T", "lab", "labkit", "up", "--name=kept", "--replicas=0")
    lab.compose("kill", "lab")
    subprocess.check_output(["docker", "wait", lab.id])
    lab.start()
    assert lab.compose(*find_pid_files)
    assert lab.python(READ_NOTES + "labkit.down('kept', purge=True)").split()[-1] == "4711"

    written = [lab.folder / "out.ipynb", *run.path.rglob("*")]
    written += [path for name in ("my_notebooks", "labkit") for path in (lab.folder / name).rglob("*")]
    assert {path.lstat().st_uid for path in written} == {owner}
    assert not (lab.folder / "data" / "clusters").exists()


@pytest.mark.parametrize(("command", "exit_code"), [(["sh", "-c", "exit 7"], 7), (["lbakit"], 2), ([], 2)])
def test_run_returns_the_exit_code_of_its_command_and_refuses_a_missing_one(lab_container, command, exit_code):
    lab_container.compose("run", "--rm", "lab", *command, exit_code=exit_code)


@pytest.fixture(scope="module")
def root_lab(python_image, tmp_path_factory):
    """Return a lab whose clone belongs to root, as it appears to in Docker Desktop."""
    assert python_image
    with start_lab_container(tmp_path_factory.mktemp("clone"), owner_id=0) as lab:
        yield lab


SMALL_LABS = {
    1: {"users": 5000, "vus": 20, "connections": 4, "duration_s": 3, "turns_s": 1},
    2: {"vus": 3, "duration_s": 1, "lag_s": 1, "control": False},
    3: {"users": 50_000, "vus": 4, "duration_s": 1},
    4: {"vus": 20, "duration_s": 7, "writers": 3, "write_s": 1},
    5: {"duration_s": 2, "orders": 7},
}


@pytest.mark.parametrize("number", SMALL_LABS)
def test_each_lab_runs_in_the_container_and_is_handed_in(root_lab, number):
    lab, notebook, parameters = root_lab, f"my_notebooks/labs/{lab_notebooks.LABS[number - 1]}", SMALL_LABS[number]
    example, file = f"{lab.name}-example", lab.folder / notebook
    if number == 4:
        file.write_bytes(file.read_bytes().replace(b"lab-4-example", example.encode()))
        parameters = parameters | {"url": f"http://127.0.0.1:{local_ports.find_free_ports(1, 0, ['backend'])[0]}"}
    papermill = ["papermill", notebook, f"lab{number}.ipynb", "--parameters_yaml", json.dumps(parameters)]
    try:
        lab.compose("run", "--rm", "--env=USERS=2000", "lab", *papermill, timeout_s=800)
    finally:
        if number == 4:
            stack = ["--project-directory=examples/own_stack", f"--project-name={example}"]
            lab.compose(*stack, "down", "--volumes", "--timeout=0")
    lab.compose("run", "--rm", "lab", "labkit", "hand-in", f"lab{number}.ipynb", "-o", f"report{number}/README.md")
    assert list((lab.folder / f"report{number}").rglob("*.png"))
    as_pdf = f"labkit hand-in lab{number}.ipynb -o x.pdf 2>&1"  # the image has no browser
    assert "-o x.html" in lab.compose("run", "--rm", "lab", "sh", "-c", as_pdf, exit_code=2)
    assert not (lab.folder / "x.pdf").exists()
