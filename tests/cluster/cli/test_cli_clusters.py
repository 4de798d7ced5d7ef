"""`labkit up | status | down | doctor` as a user sees them: output, exit codes."""

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest
from fixtures.clusters import data_in, from_scratch
from fixtures.command_line import invoke, shell

from labkit.clusters.providers.embedded.provider import EmbeddedProvider


def invoke_json(*words: str) -> Any:
    done = invoke(*words, "--json")
    assert done.exit_code == 0, done.stderr
    return json.loads(done.stdout)


def test_up_status_and_down_report_each_stage_of_the_cluster_lifecycle(provider: EmbeddedProvider) -> None:
    begun = shell("up", "--name", "own", "--replicas", "1", "--set", "work_mem=3MB", "--json")
    assert begun.returncode == 0, begun.stderr
    made = json.loads(begun.stdout)[0]
    assert [(node["name"], node["role"], node["replication"]) for node in made["nodes"]] == [
        ("pg1", "primary", None),
        ("pg2", "replica", "streaming"),
    ]
    shown = invoke("status", "--name", "own")
    assert shown.exit_code == 0
    for node in made["nodes"]:  # the servers outlive the process that started them
        for word in (node["name"], node["role"], str(node["port"]), str(node["pid"]), node["data_directory"]):
            assert word in shown.stdout

    found = provider.find("own")
    assert found is not None
    found.node("pg2").control.stop("immediate")
    nodes = invoke_json("status", "--name", "own")[0]["nodes"]
    assert [(node["running"], node["replication"]) for node in nodes] == [(True, None), (False, "disconnected")]

    assert invoke_json("down", "--name", "own") == [{"name": "own", "state": "stopped"}]
    stopped = invoke_json("status", "--name", "own")[0]
    assert [node["running"] for node in stopped["nodes"]] == [False, False]
    assert [node["role"] for node in stopped["nodes"]] == [None, None]
    assert "labkit up --name own" in stopped["problem"]

    assert invoke_json("down", "--name", "own", "--purge") == [{"name": "own", "state": "removed"}]
    assert invoke_json("down", "--name", "own") == [{"name": "own", "state": "absent"}]
    assert "own" not in provider.list_cluster_names()


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("up", "--name", "a/b", "--replicas", "50"), "2 problems"),
        (("up", "--set", "work_mem"), "name=value"),
        (("up", "--replicas", "many"), "Invalid value for '--replicas'"),
        (("status", "--name", "absent"), "no cluster 'absent'"),
        (("down", "--name", "x", "--all"), "not both"),
        (("fly",), "No such command 'fly'"),
    ],
)
@pytest.mark.usefixtures("lab_data")
def test_bad_usage_prints_an_error_and_exits_with_code_2(words: tuple[str, ...], message: str) -> None:
    done = invoke(*words)
    assert done.exit_code == 2
    assert message in done.stderr
    assert done.stdout == ""


@pytest.mark.usefixtures("lab_data")
def test_missing_binaries_are_listed_with_exit_code_2(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LABKIT_PG_BIN", str(tmp_path))
    with from_scratch():
        done = invoke("up", "--name", "own")
    assert done.exit_code == 2
    assert "postgres, initdb, pg_basebackup" in done.stderr
    doctor = invoke("doctor", "--json")
    assert doctor.exit_code == 2
    binaries = next(check for check in json.loads(doctor.stdout) if check["name"] == "binaries")
    assert binaries["status"] == "fail"
    assert "LABKIT_PG_BIN" in binaries["remedy"] + binaries["found"]


@pytest.mark.usefixtures("lab_data")
def test_doctor_checks_every_prerequisite() -> None:
    checks = {check["name"]: check for check in invoke_json("doctor")}
    assert set(checks) >= {
        "python",
        "packages",
        "psycopg",
        "jupyter kernel",
        "binaries",
        "account",
        "ports",
        "disk",
        "memory",
        "open files",
        "cores",
    }
    assert "PostgreSQL" in checks["binaries"]["found"]
    shown = invoke("doctor")
    assert shown.exit_code == 0
    assert all(check["found"] in shown.stdout for name, check in checks.items() if name in ("python", "binaries"))


def test_unusable_data_folder_exits_with_code_2_and_names_labkit_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "file").touch()
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path / "file"))
    done = invoke("up")
    assert done.exit_code == 2
    assert "Not a directory" in done.stderr
    assert "LABKIT_DATA" in done.stderr


def test_up_on_a_small_disk_reports_needed_and_free_space(lab_data: Path) -> None:
    small = lab_data / "small"
    small.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8m", "none", small], check=False).returncode:
        pytest.skip("mounting a small file system needs root")
    try:
        with data_in(small), from_scratch():
            done = invoke("up")
        left = [path.name for path in (small / "clusters").iterdir()]
    finally:
        subprocess.run(["umount", small], check=True)
    assert done.exit_code == 2
    assert all(part in done.stderr for part in ("600 MB needed", "8 MB free", str(small))), done.stderr
    assert left == [".lab.lock"]
