"""On a quiet machine `make report` loads its servers and misses few samples."""

import pytest
from cluster.experiments import test_make_report as report

import labkit
from labkit._internal.names import PRIMARY_ONLY, REPLICAS

made = report.made
pytestmark = pytest.mark.usefixtures("lab_data")


def test_every_metric_has_eight_points_per_node_and_arm(made):
    assert report.fewest_points(made[0]) >= 8


def test_the_servers_of_each_arm_are_busy(made):
    usage = labkit.frames.resources(made[0]).query("metric == 'cpu_percent'")
    cpu = usage.groupby(["arm", "node", "workload"])["value"].median()
    assert cpu[PRIMARY_ONLY, "pg1"].min() > 10
    assert min(cpu[REPLICAS, replica].min() for replica in ("pg2", "pg3")) > 5
