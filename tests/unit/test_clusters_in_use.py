"""labkit down, failover, rejoin, replicas on a cluster that an experiment uses: only that one is left alone."""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from fix_cli import invoke

import labkit
from labkit._internal import paths
from labkit.clusters import reservation
from labkit.clusters.node import USERS
from labkit.clusters.providers.embedded import state
from labkit.clusters.providers.embedded.state import ClusterState
from labkit.clusters.reservation import reserve_cluster
from labkit.errors import ClusterError
from labkit.ha.managers import manager_record
from labkit.ha.managers.manager_record import ManagerRecord

IN_USE = "an experiment uses cluster lab now (process "


@pytest.fixture
def clusters(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Three clusters without a server."""
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path))
    names = ["a", "lab", "z"]
    for name in names:
        servers = paths.clusters() / name / "servers"
        state.write(paths.clusters(), ClusterState(name, "ready", servers, tmp_path, "18.6"))
        state.make_passwords(paths.clusters(), name, list(USERS.values()))
    return names


@pytest.fixture
def in_use(clusters: list[str]) -> Iterator[None]:
    """An experiment uses the second of them."""
    with reserve_cluster("embedded", clusters[1]):
        yield


@pytest.mark.usefixtures("in_use")
@pytest.mark.parametrize(("purge", "state_of_others"), [([], "stopped"), (["--purge"], "removed")])
def test_a_cluster_in_use_keeps_no_other_from_being_taken_down(purge: list[str], state_of_others: str) -> None:
    done = invoke("down", "--all", *purge)
    assert done.exit_code == 2
    assert done.stdout.splitlines() == [
        f"cluster a: {state_of_others}",
        "cluster lab: left",
        f"cluster z: {state_of_others}",
    ]
    assert f"1 cluster of 3 left as before:\n  - lab: {IN_USE}" in done.stderr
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
def test_what_an_experiment_uses_is_left_alone(words: str) -> None:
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
def test_a_second_experiment_on_a_cluster_is_refused_before_it_has_a_run(drive: Callable[[], object]) -> None:
    with pytest.raises(ClusterError, match=r"wait.*LABKIT_WAIT_S.*`cluster`") as refused:
        drive()
    assert not refused.value.notes
    assert not paths.runs().exists()


@pytest.mark.usefixtures("in_use")
def test_what_an_experiment_has_done_to_a_managed_cluster_lasts() -> None:
    """`labkit up` resumes agents, mends links and starts what was killed."""
    manager_record.write("lab", ManagerRecord("patroni", ready=True))
    done = invoke("up")
    assert done.exit_code == 2
    assert IN_USE in done.stderr


@pytest.mark.usefixtures("clusters")
def test_an_experiment_has_all_of_its_clusters_for_itself() -> None:
    """Those beside the first as well: `labkit down --all` would end them, `labkit status` call them left over."""
    two = labkit.ManagedFailover.build({"manager": "labkit", "cluster": "beside", "at_once": 2})
    with reserve_cluster("embedded", "beside-2"), pytest.raises(ClusterError, match="uses cluster beside-2"):
        labkit.managed_failover(two)
    assert not paths.runs().exists()


def test_a_run_that_was_killed_is_known_by_what_it_left(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LABKIT_DATA", str(tmp_path))
    with reservation.guard_teardown("embedded", "run-1", "lab"):
        assert reservation.abandoned_by("embedded", "lab") == "run-1", "as after SIGKILL: nobody holds the cluster"
        with reservation.reserve_cluster("embedded", "lab"):
            assert reservation.abandoned_by("embedded", "lab") == ""
        reservation.cancel_teardown("embedded", "lab")
        assert reservation.abandoned_by("embedded", "lab") == ""
    assert reservation.abandoned_by("embedded", "lab") == ""
