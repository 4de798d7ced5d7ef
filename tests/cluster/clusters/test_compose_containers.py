"""A project with low limits on open files, the container of a failed hook, and an image that a rebuild drops."""

import dataclasses
import json
import os
import re
import shutil
import subprocess

import pytest
import yaml
from fixtures.compose_stacks import READY_S, UNPUBLISHED, running
from fixtures.optional_programs import needs

import labkit
from labkit.clusters.providers.compose import checks
from labkit.clusters.providers.compose.base_backup import BaseBackup
from labkit.clusters.waiting import wait_until
from labkit.errors import Declined
from labkit.failover import log_completeness

pytestmark = [pytest.mark.before_release, needs("docker"), needs("busybox"), pytest.mark.long, pytest.mark.timeout(600)]

TAG = f"labkit-test-rebuilt-{os.getpid()}"


def docker(*words, **options):
    return subprocess.check_output(["docker", *words], text=True, timeout=READY_S, **options).strip()


@pytest.fixture
def build(docker_engine):
    """Yield a function that moves TAG to a new image with a further instruction."""
    images = []

    def build_image(instruction=""):
        dockerfile = f"FROM {docker_engine}\nLABEL {TAG}={len(images)}\n{instruction}"
        images.append(docker("build", "--network=none", "-q", "-t", TAG, "-", input=dockerfile))

    yield build_image
    subprocess.run(["docker", "rmi", "--force", *images], capture_output=True, timeout=READY_S, check=False)


@pytest.fixture
def project(build, docker_engine, tmp_path):
    def edit(services):
        busybox, listen = shutil.which("busybox"), "exec /busybox httpd -f -p 8080 -h /mnt"
        common = {"ulimits": {"nofile": {"soft": 1024, "hard": 4096}}, "stop_grace_period": "0s"}
        common["volumes"] = [f"{busybox}:/busybox:ro", f"{busybox}:/usr/local/bin/stat:ro"]
        services["pgmaster"] |= common | {"image": TAG}
        for name, script in {"low": listen, "raised": f"ulimit -n 4096; {listen}", "idle": "sleep 600"}.items():
            services[name] = common | {"image": docker_engine, "init": True, "command": ["sh", "-c", script]}

    build()
    with running(dataclasses.replace(UNPUBLISHED, replicas=()), tmp_path, edit=edit) as started:
        # The labels that Compose gives the container of a `pre_start` hook. Older versions have no such hooks.
        labels = (f"project={started.name}", "service=pgmaster", "hook=pre_start")
        hook = docker("create", *(f"--label=com.docker.compose.{label}" for label in labels), docker_engine)
        yield started
        docker("rm", "--volumes", hook)


@pytest.mark.usefixtures("lab_data")
def test_advice_on_open_files_and_on_a_rebuilt_image_works(project, build):
    def select_rows(text, **options):
        return [row for row in stack.check(**options).itertuples() if text in row.problem]

    def wait_for_listener(service):
        command = ["exec", project.container(service), "/busybox", "netstat", "-ltn"]
        wait_until(lambda: ":8080 " in docker(*command), READY_S, f"{service} to listen", interval_s=0.2)

    stack = labkit.compose(project.name)
    node = stack.primary()
    assert node.control.container().name == project.container("pgmaster")
    node.control.run_program("touch", "-d", "@2100000000.25", "postgresql.conf")
    assert log_completeness._read_logging_configuration(node)[1] == 2100000000.25  # with BusyBox's stat

    wait_for_listener("low")
    wait_for_listener("raised")
    (row,) = select_rows("open files")
    assert row.node == "low"
    after_runc_race = f"ulimit -Sn 4096; {checks._READ_LIMITS_AND_SOCKETS}"
    assert not re.search("open files +4096", docker("exec", project.container("low"), "sh", "-c", after_runc_race))
    assert not select_rows("open files", blocking_only=True)
    addition, command = re.findall("`(.*?)`", row.remedy)
    content = json.loads((project.folder / "compose.yaml").read_text())
    content["services"]["low"] |= yaml.safe_load(addition)
    (project.folder / "compose.yaml").write_text(json.dumps(content))
    project.compose(*command.split()[2:])
    wait_for_listener("low")
    assert not select_rows("open files")

    node.kill()  # The classic image store keeps the image of a running container.
    docker("rmi", "--force", node.control.container().attrs["Image"])
    assert select_rows("dropped its image")
    build("""RUN echo 'echo "postgres (PostgreSQL) 99.1"' >"$(command -v postgres)" """)
    backup = BaseBackup(node.control)
    for call in (lambda: node.control.read_setting("port"), lambda: backup.check_is_possible([])):
        with pytest.raises(Declined, match=f"{TAG} no longer has PostgreSQL"):
            call()
    build()
    assert not select_rows("dropped its image")
    assert node.control.read_setting("port") == "5432"
