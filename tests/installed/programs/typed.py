"""Input for the type checkers only. Both of them report an unnecessary `ignore`."""

from typing import assert_type

import numpy as np
import pandas as pd
from matplotlib.figure import Figure

import labkit

assert_type(labkit.ReadScaling(vus=50, arms="primary-only,replicas").vus, int)
assert_type(labkit.Failover(mode="ANY 1").writers, int)
assert_type(labkit.__version__, str)
labkit.Failover(mod="ANY 1")  # type: ignore[call-arg]


def kill(node: labkit.Node) -> None:
    node.control.kill()


def audited(run: labkit.Run) -> None:
    assert run.trials[0].verdict
    assert_type(labkit.open_run(run).trials[0].rto_ms, float | None)


def load(cluster: labkit.Cluster) -> None:
    run = labkit.load_test(cluster, "get-user", warmup_s=1, policy="random", label=None)
    labkit.background_load(cluster, "insert", duration_s=5, seed=run.parameters["seed"])
    labkit.load_test(cluster, "get-user", vus=np.int64(3), rounds=np.int32(3))
    labkit.up(settings={"max_connections": 50, "fsync": False, "work_mem": "8MB"}).node("pg3").repoint("pg2")
    labkit.load_test(cluster, "get-user", warm_up=1)  # type: ignore[call-arg]
    labkit.load_test(cluster, "get-user", arrival="poison")  # type: ignore[arg-type]
    labkit.background_load(cluster, "insert", rows_per_txn=1)  # type: ignore[call-arg]


def analyse(run: labkit.Run) -> None:
    assert_type(run.plot("cpu", arm="replicas"), Figure)
    run.plot("cpu", arms="replicas")  # type: ignore[call-arg]
    assert_type(labkit.compare.arms(run, ["p99_ms"]), pd.DataFrame)
    assert_type(labkit.compare.runs(*labkit.compare.sides("previous", "latest")), pd.DataFrame)
    labkit.compare(run)  # type: ignore[call-arg]


def use_own_stack(project: str, url: str) -> None:
    stack = assert_type(labkit.compose(project), labkit.ComposeCluster)
    assert_type(stack.containers["backend"], labkit.ServiceContainer)
    api = assert_type(labkit.http(url), labkit.HttpApi)
    request = assert_type(api.get("/"), labkit.ApiRequest)
    assert_type(request.send(), labkit.ApiResponse)
