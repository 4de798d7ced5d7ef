"""labkit down, failover, rejoin and replicas refuse a cluster that an experiment has reserved, and only that one."""

import json
import shlex
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from fixtures.command_line import invoke

import labkit
from labkit._internal import paths
from labkit.clusters.node import ROLE_NAMES
from labkit.clusters.providers.embedded import state
from labkit.clusters.providers.embedded.state import ClusterState
from labkit.clusters.reservation import cluster_locks, marker_files, teardown_guard
from labkit.clusters.reservation.cluster_locks import reserve_cluster
from labkit.errors import ClusterError
from labkit.managers import manager_record
from labkit.managers.manager_record import ManagerRecord

pytestmark = pytest.mark.slow

IN_USE = "an experiment uses cluster lab now (process "


@pytest.fixture
def clusters(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Three clusters without a server."""
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path))
    names = ["a", "lab", "z"]
    for name in names:
        servers = paths.clusters_folder() / name / "servers"
        state.write_cluster_state(paths.clusters_folder(), ClusterState(name, "ready", servers, tmp_path, "18.6"))
        state.generate_and_save_passwords(paths.clusters_folder(), name, list(ROLE_NAMES.values()))
    return names


@pytest.fixture
def in_use(clusters: list[str]) -> Iterator[None]:
    """An experiment uses the second of them."""
    with reserve_cluster("embedded", clusters[1]):
        yield


@pytest.mark.usefixtures("in_use")
@pytest.mark.parametrize(("purge", "state_of_others"), [([], "stopped"), (["--purge"], "removed")])
def test_down_all_skips_a_reserved_cluster_and_stops_the_others(purge: list[str], state_of_others: str) -> None:
    done = invoke("down", "--all", *purge)
    assert done.exit_code == 2
    assert done.stdout.splitlines() == [
        f"cluster a: {state_of_others}",
        "cluster lab: left",
        f"cluster z: {state_of_others}",
    ]
    assert f"1 cluster of 3 could not be stopped:\n  - lab: {IN_USE}" in done.stderr
    listed = invoke("down", "--all", "--json")
    assert listed.exit_code == 2
    assert {"name": "lab", "state": "left"} in json.loads(listed.stdout)


@pytest.mark.usefixtures("in_use")
@pytest.mark.parametrize(
    "words",
    [
        "down",
        "failover",
        "failover --old pg1",
        "rejoin pg1",
        "replicas stop",
        "replicas rebuild",
        "replicas rebuild pg2",
        "replicas clean --purge",
    ],
)
def test_commands_refuse_to_modify_a_reserved_cluster(words: str) -> None:
    done = invoke(*shlex.split(words))
    assert done.exit_code == 2
    assert IN_USE in done.stderr
    assert "wait until" in done.stderr


@pytest.mark.usefixtures("in_use")
@pytest.mark.parametrize(
    "drive",
    [
        lambda: labkit.read_scaling(labkit.ReadScaling()),
        lambda: labkit.durability_matrix(labkit.DurabilityMatrix(cluster="lab")),
        lambda: labkit.FailoverDrill(labkit.Failover()),
    ],
)
def test_second_experiment_on_a_cluster_is_refused_before_creating_a_run(drive: Callable[[], object]) -> None:
    with pytest.raises(ClusterError, match=r"wait.*LABKIT_WAIT_S.*`cluster`") as refused:
        drive()
    assert not refused.value.notes
    assert not paths.runs_folder().exists()


@pytest.mark.usefixtures("in_use")
def test_up_refuses_to_repair_a_reserved_managed_cluster() -> None:
    """`labkit up` would undo the experiment's faults: it resumes agents, heals links and restarts servers."""
    manager_record.write("lab", ManagerRecord("patroni", ready=True))
    done = invoke("up")
    assert done.exit_code == 2
    assert IN_USE in done.stderr


@pytest.mark.usefixtures("clusters")
def test_parallel_experiment_must_reserve_all_of_its_clusters() -> None:
    """Otherwise `labkit down --all` would stop the extra clusters, and `labkit status` would call them left over."""
    two = labkit.ManagedFailover.build({"manager": "labkit", "cluster": "beside", "at_once": 2})
    with reserve_cluster("embedded", "beside-2"), pytest.raises(ClusterError, match="uses cluster beside-2"):
        labkit.managed_failover(two)
    assert not paths.runs_folder().exists()


def test_cluster_left_by_a_killed_run_is_detected_as_abandoned(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path))
    with teardown_guard.ensure_teardown_if_killed("embedded", "run-1", "lab"):
        assert marker_files.find_killed_run_of_cluster("embedded", "lab") == "run-1", (
            "as after SIGKILL: nobody holds the cluster"
        )
        with cluster_locks.reserve_cluster("embedded", "lab"):
            assert marker_files.find_killed_run_of_cluster("embedded", "lab") == ""
        teardown_guard.cancel_teardown("embedded", "lab")
        assert marker_files.find_killed_run_of_cluster("embedded", "lab") == ""
    assert marker_files.find_killed_run_of_cluster("embedded", "lab") == ""
