"""The class setup of docs/teaching.md: resource limits are honoured, and work is graded and collected safely."""

import json
import os
import re
import shutil
import subprocess

import psutil
import pytest
from fixtures.command_line import LABKIT, invoke

from labkit._internal import paths
from labkit.cli import exercises
from labkit.clusters.system import private_folders, resource_limits
from labkit.results.store import open_run

SUDO = """#!/bin/sh
student=$2
shift 2
exec setpriv --reuid "$student" --regid "$(id -g "$student")" --clear-groups "$@"
"""


@pytest.mark.parametrize(
    ("member_of", "files"),
    [
        ("0::/class/ann", {"class/cpu.max": "150000 100000", "class/ann/cpu.max": "max 100000",
                           "class/memory.max": "2147483648", "class/ann/memory.max": "1073741824",
                           "class/pids.max": "100", "class/ann/pids.max": "max"}),
        ("3:pids:/ann\n2:memory:/ann\n1:cpu,cpuacct:/ann",
         {"cpu,cpuacct/ann/cpu.cfs_quota_us": "150000", "cpu,cpuacct/ann/cpu.cfs_period_us": "100000",
          "cpu,cpuacct/cpu.cfs_quota_us": "-1", "cpu,cpuacct/cpu.cfs_period_us": "100000",
          "memory/ann/memory.limit_in_bytes": "1073741824", "pids/ann/pids.max": "100"}),
    ],
    ids=["cgroup v2", "cgroup v1"],
)  # fmt: skip
def test_run_that_exceeds_cgroup_limits_is_refused(member_of, files, tmp_path, monkeypatch):
    for name, text in (files | {"member_of": member_of}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    monkeypatch.setattr(resource_limits, "CGROUP_ROOT", tmp_path)
    monkeypatch.setattr(resource_limits, "PROC_SELF_CGROUP", tmp_path / "member_of")
    monkeypatch.setattr(psutil, "cpu_count", lambda: 8)
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path / "data"))
    assert resource_limits.read_current_limits() == resource_limits.ResourceLimits(
        cores=1.5, memory_bytes=2**30, tasks=100
    )

    done = invoke("run", "read-scaling", "-p", "processes=32", "-p", "connections=64")
    assert done.exit_code == 2
    assert all(limit in done.output for limit in ("1.5 cores", "1,024 MiB", "limit is 100"))
    assert not list((tmp_path / "data").rglob("run.json"))


def test_run_that_exceeds_jupyterhub_limits_is_refused(tmp_path, monkeypatch):
    for name, value in {"CPU_LIMIT": 0.5, "MEM_LIMIT": 2**30, "LABKIT_DATA": tmp_path}.items():
        monkeypatch.setenv(name, str(value))
    asked = ("-p", "vus=100000", "-p", "processes=256", "-p", "connections=256", "-p", "arms=primary-only")
    done = invoke("run", "read-scaling", *asked)
    assert done.exit_code == 2
    assert "0.5 cores" in done.stderr
    assert "1,024 MiB" in done.stderr


def test_run_under_a_cpu_quota_carries_a_warning(tmp_path):
    run = open_run(shutil.copytree(max((paths.sample_runs_folder() / "failover").iterdir()), tmp_path / "run"))
    run.update(host=run.record.host.with_changes(cores_given=0.5))
    assert any("0.5 of 2 cores" in doubt.phrase for doubt in open_run(run.path).answer.doubts)


def test_student_cannot_submit_the_runs_of_another_os_user_through_a_symlink(student, neighbour, tmp_path):
    for user in (student, neighbour):
        user.run("mkdir", "-pm", "700", user.data)
    neighbour.run("sh", "-c", "mkdir labkit/runs && cd labkit/runs && echo solved > run.json && truncate -s 1T huge")
    student.run("sh", "-c", 'rm -rf labkit/runs && ln -s "$0/runs" labkit/runs', neighbour.data)

    page = (paths.docs_folder() / "teaching.md").read_text(encoding="utf-8")
    loop = re.search(r"^for student.*\n.*install -d.* class.*\n(.*\n)*?done\n", page, re.M)[0]
    loop = loop.replace("ann bob cem", f"{student.name} {neighbour.name}").replace("/home/", "$HOMES/")
    (tmp_path / "sudo").write_text(SUDO)
    (tmp_path / "sudo").chmod(0o755)
    homes = neighbour.home / "homes"
    homes.mkdir()
    for user in (student, neighbour):
        (homes / user.name).symlink_to(user.home)
    environment = os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}", "HOMES": str(homes)}
    subprocess.run(["bash", "-c", loop], cwd=tmp_path, env=environment, check=False, timeout=30)

    collected = [path.relative_to(tmp_path / "class").parts for path in tmp_path.glob("class/*/run.json")]
    assert collected == [(neighbour.name, "run.json")]
    copied = [tmp_path / "class", *tmp_path.glob("class/**/*")]
    assert {path.stat().st_uid for path in copied} == {os.geteuid()}
    assert copied[0].stat().st_mode & 0o777 == 0o700
    assert sum(path.stat().st_blocks for path in copied) < 1000


@pytest.mark.before_release
def test_grading_works_from_a_directory_that_the_student_cannot_read(student, tmp_path):
    data = student.home / "graded"
    shutil.copytree(paths.sample_runs_folder() / "failover", data / "runs" / "failover")
    tmp_path.chmod(0o700)
    options = student.options(LABKIT_DATA=str(data)) | {"cwd": tmp_path}
    command = [LABKIT, "check", "predict-the-outage", "--again", "--json"]
    done = subprocess.run(command, capture_output=True, timeout=120, check=False, **options)
    assert json.loads(done.stdout)["solved"] is False, done.stderr


def test_grading_prints_json_even_if_the_answers_file_is_corrupt(tmp_path, monkeypatch):
    def again(exercise="find-the-queue"):
        done = invoke("check", exercise, "--again", "--json")
        return done.exit_code, json.loads(done.stdout)["solved"]

    monkeypatch.setenv("LABKIT_DATA", str(tmp_path))
    (file := tmp_path / "checks.jsonl").write_bytes(b'[]\n\xff\n{"exercise": "find-the-queue"}\n{"exercise": "find-the')
    assert again() == again("no-such-exercise") == (2, None)
    answer = ("check", "find-the-queue", "1000", "--run", "latest")
    assert invoke(*answer).exit_code == 1
    assert again() == (1, False)
    file.unlink()
    os.mkfifo(file)
    assert again() == (2, None)
    assert "regular file" in invoke(*answer).stderr
    monkeypatch.setattr(exercises, "_load_last_submission", lambda *_: 1 / 0)
    assert again() == (2, None)


def test_create_private_folder_keeps_the_permissions_of_a_symlinked_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path / "data"))
    for name in ("data", "shared"):
        (tmp_path / name).mkdir()
    (tmp_path / "shared").chmod(0o2775)
    paths.runs_folder().symlink_to(tmp_path / "shared")
    private_folders.create_private_folder(paths.runs_folder())
    assert (tmp_path / "shared").stat().st_mode & 0o7777 == 0o2775
