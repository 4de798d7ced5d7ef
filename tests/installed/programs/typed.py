"""Input for the type checkers only. Both of them report an unnecessary `ignore`."""

from typing import assert_type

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
