"""docker stats for the containers of a Compose project that are not nodes, on a real Docker engine."""

import dataclasses
import subprocess
import time
from collections.abc import Iterator

import pytest

import labkit
from labkit.analysis.frames.saturation_rules import describe_saturated_container
from labkit.clusters.waiting import wait_until
from labkit.kit.measuring import interleaved_time_slices
from labkit.results.schema.events import ProbeFailed, ProbeRecovered
from labkit.results.store import Run
from tests.fixtures.compose_stacks import AWKWARD, READY_S, Project, running

pytestmark = [pytest.mark.needs("docker"), pytest.mark.xdist_group("container-metrics")]


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Project]:
    layout = dataclasses.replace(AWKWARD, replicas=("db-slave1",))
    with running(layout, tmp_path_factory.mktemp("containers"), backend=True) as started:
        yield started


def _run_docker(*words: str) -> str:
    return subprocess.run(["docker", *words], capture_output=True, text=True, check=True, timeout=120).stdout


def test_backend_at_its_cpu_limit_is_measured_and_named(project: Project) -> None:
    _run_docker("update", "--cpus=0.05", project.container("backend"))
    stack = labkit.compose(project.name)
    users = stack.primary().sql("SELECT id FROM users")
    api = labkit.http(project.backend_url()).login("/login", json={"id": users.id[0], "password": "secret"})
    run = labkit.load_test(stack, api.get("/user/get/{id}", users), vus=8, duration_s=6)

    rows = run.resources().groupby("node")
    assert set(rows.groups) == {"db-master", "db-slave1", "backend", "postgres-exporter", "zabbix-postgres"}
    backend = rows.get_group("backend")
    assert 0 < backend["cpu_percent"].mean() < 25  # The kernel allows 5 %; without the quota, it would take a core.
    assert (backend[["memory_bytes", "received_bytes_per_s", "sent_bytes_per_s"]].mean() > 0).all()
    assert "backend" in describe_saturated_container(run)
    assert describe_saturated_container(run) in run.answer.heading
    cpu, memory = ({line.get_label(): line.get_color() for line in ax.lines} for ax in run.plot(["cpu", "memory"]).axes)
    assert cpu == memory
    assert {"db-master", "db-slave1", "backend"} <= cpu.keys()
    assert "postgres-exporter" not in cpu
    assert len(set(cpu.values())) == len(cpu)
    assert "backend (container)" in run.report().read_text()


@pytest.mark.before_release
def test_second_container_of_the_backend_is_measured_and_named_for_its_own_arm(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = "labkit.clusters.providers.docker.stats_reader.StatsReader.read_files"
    monkeypatch.setattr(files, lambda _: None)  # as with Docker Desktop
    monkeypatch.setattr(interleaved_time_slices, "MAX_TURNS", 3)
    second = f"{project.name}-second"
    project.compose("run", "--detach", "--no-deps", f"--name={second}", "--publish=127.0.0.1::8080", "backend")
    try:
        wait_until(lambda: "running" in _read_error_log(second), READY_S, "the second backend")
        stack, names = labkit.compose(project.name), {"old": "backend", "new": second}
        assert ([node.name for node in stack.nodes], second in stack.containers) == (["db-master", "db-slave1"], False)
        assert stack.containers["backend"].container().name == project.container("backend")
        users, requests = stack.primary().sql("SELECT id FROM users"), {}
        for arm, container in {"old": project.container("backend"), "new": second}.items():
            api = labkit.http(f"http://{_run_docker('port', container, '8080').strip()}")
            api = api.login("/login", json={"id": users.id[0], "password": "secret"})
            requests[arm] = api.get("/user/get/{id}", users)
            _run_docker("update", "--cpus=0.05", container)
        run = labkit.load_test(stack, requests, vus=8, duration_s=6)
    finally:
        _run_docker("rm", "--force", second)

    cpu = run.resources().groupby(["arm", "node"])["cpu_percent"].mean()
    for arm, other in [("old", "new"), ("new", "old")]:
        assert cpu[arm, names[arm]] == pytest.approx(5, rel=0.25)
        assert cpu[other, names[arm]] < 1
        assert f"For {arm}, the limit was probably the CPU quota of {names[arm]}:" in run.answer.heading
    assert dict(labkit.frames.saturation(run)[["arm", "node"]].to_numpy()) == names
    notes = " ".join(labkit.tables.side_by_side(run).attrs["notes"])
    assert f"backend for “old” and {second} for “new”" in notes
    assert "all their connections open" not in notes


def _read_error_log(container: str) -> str:
    return subprocess.run(["docker", "logs", container], capture_output=True, text=True, check=True).stderr


def _is_measured(run: Run) -> bool:
    failures, recoveries = (
        sum(event.node == "postgres-exporter" for event in run._events_of(kind))
        for kind in (ProbeFailed, ProbeRecovered)
    )
    return failures == recoveries


@pytest.mark.before_release
def test_recreated_container_keeps_its_line(project: Project) -> None:
    stack = labkit.compose(project.name)
    with labkit.record(stack) as recording:
        project.compose("up", "--detach", "--no-deps", "--force-recreate", "--timeout=0", "postgres-exporter")
        recreated_ns = recording.run.now_ns()
        # A reading of the old container is served for up to 5 s, and Docker may be slow to measure the new one.
        time.sleep(6)
        wait_until(lambda: _is_measured(recording.run), 60, "the new container to be sampled")
    samples = recording.run.table("samples").query("node == 'postgres-exporter' and metric == 'cpu_seconds_total'")
    assert samples["t_ns"].min() < recreated_ns < samples["t_ns"].max()
    assert recording.run.record.containers.count("postgres-exporter") == 1
    assert recording.run.passed, recording.run.problem
    assert not describe_saturated_container(recording.run)
