"""The programs of docs/own_stack.md, on a Compose project like those of students.

Only names, sizes and durations are replaced. tests/notebooks/test_labs.py runs lab 4 on the example stack, and
tests/cluster/failover/test_compose_undo.py tests the undo of a failover.
"""

import dataclasses
import json
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import matplotlib.pyplot as plt
import pytest
from fixtures import manual_pages
from fixtures.compose_stacks import AWKWARD, Project, running
from fixtures.optional_programs import needs

from labkit.clusters.waiting import wait_until

pytestmark = [needs("docker"), pytest.mark.usefixtures("lab_data"), pytest.mark.timeout(600)]

_BLOCKS = manual_pages.read_code_blocks(manual_pages.ROOT / "docs" / "own_stack.md")
READS, TURNS, CHECKS, WRITES, OWN_TOOL = (code for language, code in _BLOCKS if language == "python")
SETUP = READS.partition("before = ")[0]
MOVE_READS = "# Now switch your backend to the replicas, and restart it."
K6_SCRIPT = """
import http from 'k6/http';
import { sleep } from 'k6';
export const options = { vus: 2, iterations: 60 };
export default function () {
  http.post(%s, %s, { tags: { name: 'login' } });
  sleep(0.15);
}
"""


def run_program(program: str, variables: dict[str, Any], replacements: dict[str, str]) -> None:
    for old, new in replacements.items():
        assert old in program
        program = program.replace(old, new)
    exec(program, variables)
    plt.close("all")


def name_project(project: Project) -> dict[str, str]:
    """Return the replacements that point program 1 at a project."""
    return {"social-network": project.name, "http://127.0.0.1:8080": project.backend_url()}


def read_keys(project: Project, service: str) -> set[str]:
    return set(project.psql(service, f'SELECT id FROM "{project.layout.table}"').split())


def move_reads(project: Project) -> None:
    """Restart the backend on the same port, with its reads on the replicas."""
    file = project.folder / "compose.yaml"
    content = json.loads(file.read_text())
    backend = content["services"]["backend"]
    backend["ports"] = [f"{project.backend_url().removeprefix('http://')}:8080"]
    backend["environment"]["READ_FROM"] = "replicas"
    file.write_text(json.dumps(content))
    project.compose("up", "--detach", "--no-deps", "backend")
    wait_until(lambda: "Uvicorn running" in project.compose("logs", "backend"), 180, "the backend", interval_s=0.3)


@pytest.fixture(scope="module")
def awkward(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Project]:
    """Yield one project for all programs. The test that kills its primary comes last."""
    with running(
        dataclasses.replace(AWKWARD, decoys=False), tmp_path_factory.mktemp("awkward"), backend=True
    ) as project:
        yield project


@pytest.mark.before_release
def test_reads_run_before_and_after_a_restart_of_the_backend(awkward: Project) -> None:
    variables: dict[str, Any] = {"move_reads": lambda: move_reads(awkward)}
    smaller = {"vus=1000, duration_s=60": "vus=20, duration_s=5", MOVE_READS: "move_reads()"}
    run_program(READS, variables, name_project(awkward) | smaller)
    before, after = variables["before"], variables["after"]
    for run, query in zip([*before, *after], ["GET /user/get/{id}", "GET /user/search"] * 2, strict=True):
        table = run.table()
        assert run.passed, run.problem
        assert list(table["workload"]) == [query]
        assert (table["requests"] > 0).all()
        assert (table["errors"] == 0).all()


@pytest.mark.before_release
def test_two_backends_take_turns(awkward: Project) -> None:
    variables: dict[str, Any] = {}
    run_program(SETUP, variables, name_project(awkward))
    name = f"{awkward.name}-second"
    awkward.compose("run", "-d", "--no-deps", f"--name={name}", "-p", "127.0.0.1::8080", "backend")
    try:
        logs = ["docker", "logs", name]
        wait_until(lambda: b"running" in subprocess.run(logs, capture_output=True).stderr, 180, "the second backend")
        address = subprocess.check_output(["docker", "port", name, "8080"], text=True).strip()
        run_program(TURNS, variables, {"127.0.0.1:8081": address, "vus=100": "vus=10, duration_s=3"})
    finally:
        subprocess.run(["docker", "rm", "--force", name], capture_output=True, check=True)
    table = variables["run"].table()
    assert table[["arm", "errors"]].to_numpy().tolist() == [["primary only", 0], ["replicas", 0]]
    assert (table["requests"] > 0).all()


def test_backend_is_checked_and_loaded_with_a_quota(awkward: Project, capsys: pytest.CaptureFixture[str]) -> None:
    variables: dict[str, Any] = {}
    run_program(SETUP, variables, name_project(awkward))
    smaller = {
        "fit_users(stack, reads)": "fit_users(stack, reads, 4, duration_s=1)",
        "vus=vus": "vus=vus, duration_s=1",
    }
    keys = ",".join(read_keys(awkward, AWKWARD.primary))
    try:
        run_program(CHECKS, variables, smaller)
    finally:  # Other tests count the rows.
        awkward.psql(AWKWARD.primary, f"DELETE FROM users WHERE id <> ALL ('{{{keys}}}')")
    assert re.search(r"(?s)served_by.*get-user .* (primary|replicas) ", capsys.readouterr().out)
    run, nodes = variables["run"], variables["stack"].nodes
    assert run.table()[["workload", "errors"]].to_numpy().tolist() == [["search-users", 0]]
    assert [node.control.cpu_limit() for node in nodes] == [None] * 3


@pytest.mark.before_release
@needs("k6")
def test_requests_of_k6_are_recorded_with_the_samples(
    awkward: Project, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    variables: dict[str, Any] = {}
    run_program(SETUP, variables, name_project(awkward))
    login = json.dumps({"id": str(variables["users"].id[0]), "password": "secret"})
    (tmp_path / "reads.js").write_text(K6_SCRIPT % (json.dumps(f"{awkward.backend_url()}/login"), json.dumps(login)))
    monkeypatch.chdir(tmp_path)
    k6 = "k6 run --quiet --no-usage-report --address= reads.js --out json="
    run_program(OWN_TOOL, variables, {"jmeter -n -t reads.jmx -l ": k6, "before.jtl": "before.json"})
    run = variables["recording"].run
    assert run.table()[["workload", "requests", "errors"]].to_numpy().tolist() == [["login", 60, 0]]
    assert {"backend", AWKWARD.primary} <= set(run.resources().dropna(subset="memory_bytes")["node"])


def test_index_homework_inserts_the_people_of_a_csv_file(
    awkward: Project, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    blocks = manual_pages.read_code_blocks(manual_pages.ROOT / "docs" / "homework.md")
    (program,) = (code for _, code in blocks if "people.csv" in code)
    (tmp_path / "people.csv").write_text("first_name,second_name,city\n" + "Лев,Орлов,Omsk\n" * 50, encoding="utf-8")
    monkeypatch.chdir(tmp_path)
    try:
        run_program(program, {}, {"social-network": awkward.name})
        assert len(read_keys(awkward, AWKWARD.primary)) == AWKWARD.rows + 50
    finally:
        awkward.psql(AWKWARD.primary, "DELETE FROM users WHERE city = 'Omsk'")


def test_quorum_commit_loses_no_acknowledged_row(awkward: Project) -> None:
    variables: dict[str, Any] = {}
    run_program(SETUP, variables, name_project(awkward))
    run_program(WRITES, variables, {})
    audit, new = variables["audit"], variables["new"]
    assert audit.passed, audit
    assert audit.lost == 0 < audit.acknowledged
    present = read_keys(awkward, new.name)
    assert set(audit.acknowledged_keys) <= present
    assert len(present) - AWKWARD.rows <= audit.acknowledged + audit.unknown
    awkward.wait_for_replicas(new.name, 1)
    wait_until(lambda: variables["register"].send().ok, 60, "the backend to write to the new primary")
