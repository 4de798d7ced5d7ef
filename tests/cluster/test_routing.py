"""Routes to the replicas on real servers and balancers: normal rounds, every failure once, and the answer."""

from __future__ import annotations

from pathlib import Path

import pytest
from fix_programs import needs

from labkit import paths
from labkit.analysis.frames.routing import trials
from labkit.errors import BadInput
from labkit.experiments.routing import figures, findings, patroni
from labkit.experiments.routing.costs import costs
from labkit.experiments.routing.drive import routing
from labkit.experiments.routing.parameters import Routing
from labkit.experiments.routing.troubles import troubles
from labkit.lab.providers.embedded.prepared import Prepared
from labkit.lab.providers.embedded.provider import EmbeddedProvider

SMALL = {"cluster": "routing", "users": 2000, "workloads": "get-user", "vus": 20, "connections": 8, "pool": 4}
SHORT = {"block_s": 0.3, "warmup_s": 0.1, "rounds": 1, "repeat_disturbed": 0, "sample_interval_s": 0.2}
QUICK = {"trials": 1, "rate": 50, "before_s": 0.5, "trouble_s": 1.0, "behind_s": 1.5, "after_s": 1.5}


@needs("patroni", "haproxy")
def test_every_route_in_normal_operation_and_through_each_failure(lab_data: Path) -> None:
    """Within two minutes. What costs least, or fails least, is not judged here: a busy machine decides that."""
    assert lab_data
    routes = ["round-robin", "least-in-flight-watched", "libpq", "haproxy-leastconn"]
    run = routing(Routing.build(SMALL | SHORT | QUICK | {"routes": ",".join(routes), "conditions": "alike,behind"}))
    assert run.status == "complete"
    normal = costs(run).set_index(["condition", "route"])
    assert len(normal) == 2 * len(routes)
    assert (normal["requests_per_s"] > 0).all()
    assert normal["unfit"]["behind", "round-robin"] == pytest.approx(0.5, abs=0.1)
    assert normal["unfit"]["behind", "least-in-flight-watched"] < 0.1
    every, trouble = trials(run), troubles(run).set_index(["trouble", "route"])
    failovers = {"failover", "patroni-failover"}
    assert set(trouble.index.get_level_values("trouble")) == {
        *("killed", "paused", "behind", *failovers),
        *(f"{failover}-writes" for failover in failovers),
    }
    for failover in failovers:
        writes = every[every["trouble"] == f"{failover}-writes"]
        assert list(writes["route"]) == routes[2:], "those that lead to the primary"
        stopped_s = writes[["bad_s", "longest_s"]].max(axis="columns")
        assert (stopped_s > 0.09).all(), "until a replica is promoted there is no primary: writes fail, or wait"
        assert (writes["misled"] == 0).all(), "a server that was killed takes no write for a replica"
    assert trouble["errors"]["killed", "round-robin"] > 10  # it goes on asking the dead one in its turn
    killed = next(block for block in run.blocks if (block.trouble, block.arm) == ("killed", "round-robin"))
    refused = run.table("ops").query(f"block == {killed.block} and sqlstate == '08001'")
    assert (refused["start_ns"] + refused["latency_ns"]).nunique() > len(refused) / 2, "not at reconnect attempts"
    assert trouble["errors"]["killed", "least-in-flight-watched"] < trouble["errors"]["killed", "round-robin"]
    assert trouble["misled"]["behind", "round-robin"] > 0.3
    by_own_steps = every[every["trouble"] == "failover-writes"]
    assert (by_own_steps["errors"] < by_own_steps["requests"]).all(), "there is a primary again"
    for draw in (figures.price, figures.peace, figures.through):
        assert draw(run).svg().startswith("<?xml")
    assert "failed or hung" in run.answer.adds
    assert "failover by Patroni, writes" in findings.trouble(run).index
    assert len(findings.decision(run)) >= 3
    assert findings.validity(run) == []


@needs("patroni")
def test_the_cluster_for_patroni_takes_the_place_of_none_of_yours(lab_data: Path, prepared: Prepared) -> None:
    assert paths.clusters().is_relative_to(lab_data)
    assert patroni.missing(Routing.build({"cluster": "mine"})) == []
    prepared.copy(paths.clusters(), "mine-patroni")
    (left_out,) = patroni.missing(Routing.build({"cluster": "mine"}))
    assert "mine-patroni" in left_out.reason
    EmbeddedProvider().down("mine-patroni", purge=True)


def test_what_cannot_be_compared_is_refused_at_once() -> None:
    with pytest.raises(BadInput) as refused:
        Routing.build({"routes": "libpq", "provider": "docker"})
    assert [problem.split(":")[0] for problem in refused.value.problems] == ["provider", "routes"]
