"""Routes to the replicas on real servers and balancers: normal rounds, every failure once, and the answer."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from fixtures.loads import SteadyGenerator
from fixtures.optional_programs import needs

from labkit._internal import paths
from labkit.analysis.frames.routing_trials import tabulate_routing_trials
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded.cluster_template import ClusterTemplate
from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput
from labkit.experiments.routing import failure_trials as failures
from labkit.experiments.routing import (
    figures,
    findings,
    replica_conditions,
    replica_watcher,
    route_setup,
    runner,
    steady_state,
)
from labkit.experiments.routing.failure_stats import summarize_failure_trials
from labkit.experiments.routing.parameters import Routing
from labkit.experiments.routing.route_costs import cost_per_route
from labkit.experiments.routing.runner import routing

pytestmark = pytest.mark.before_release

SMALL = {"cluster": "routing", "users": 2000, "workloads": "get-user", "vus": 20, "connections": 8, "pool": 4}
SHORT = {"block_s": 0.3, "warmup_s": 0.1, "rounds": 1, "repeat_disturbed": 0, "sample_interval_s": 1}
QUICK = {"trials": 1, "rate": 20, "before_s": 0.5, "trouble_s": 2, "behind_s": 0.5, "after_s": 1, "timeout_s": 10}


@pytest.fixture
def wait_for_watcher(monkeypatch: pytest.MonkeyPatch) -> None:
    """Start a round only after the watcher has noticed the lagging replica, and keep stalls from changing routes."""
    watching = mock.Mock(side_effect=replica_watcher.watch_replicas)

    @contextlib.contextmanager
    def condition(name: Any, cluster: Cluster, node: Node, max_lag_bytes: int) -> Iterator[None]:
        _, _, route, _ = watching.call_args.args
        with (
            mock.patch.object(replica_watcher, "_UNRESPONSIVE_S", 60),
            replica_conditions.apply_replica_condition(name, cluster, node, max_lag_bytes),
        ):
            if name == "behind":
                wait_until(lambda: node.name not in route.read_text(encoding="utf-8"), 60, "the watch to notice")
            yield

    monkeypatch.setattr(route_setup, "watch_replicas", watching)
    monkeypatch.setattr(steady_state, "apply_replica_condition", condition)


@pytest.fixture
def loads_outlast_failures(steady: SteadyGenerator, monkeypatch: pytest.MonkeyPatch) -> None:
    """Extend a trial's loads until the failure is over and every route serves again."""

    def trial(*arguments: Any) -> None:
        steady.hold_blocks.touch()
        failures.run_trial(*arguments)

    inject_failure = failures._inject_failure

    @contextlib.contextmanager
    def inject_and_end_hold(*arguments: Any) -> Iterator[failures.InjectedFault]:
        with inject_failure(*arguments) as fault:
            steady.hold_blocks.unlink()
            yield fault

    monkeypatch.setattr(runner, "run_trial", trial)
    monkeypatch.setattr(failures, "_inject_failure", inject_and_end_hold)


@needs("patroni", "haproxy")
@pytest.mark.usefixtures("lab_data", "wait_for_watcher", "loads_outlast_failures")
def test_every_routing_method_is_measured_in_steady_state_and_under_each_failure(steady: SteadyGenerator) -> None:
    """The routes are not ranked by cost or errors here: on a busy machine the ranking is noise."""
    steady.set_terms(saturated_responses=200)
    routes = ["round-robin", "least-in-flight-watched", "libpq", "haproxy-leastconn"]
    run = routing(Routing.build(SMALL | SHORT | QUICK | {"routes": ",".join(routes), "conditions": "alike,behind"}))
    assert run.status == "complete"
    normal = cost_per_route(run).set_index(["condition", "route"])
    assert len(normal) == 2 * len(routes)
    assert (normal["requests_per_s"] > 0).all()
    assert normal["unfit"]["behind", "round-robin"] == pytest.approx(0.5, abs=0.1)
    assert normal["unfit"]["behind", "least-in-flight-watched"] < 0.1
    every, trouble = tabulate_routing_trials(run), summarize_failure_trials(run).set_index(["trouble", "route"])
    failovers = {"failover", "patroni-failover"}
    assert set(trouble.index.get_level_values("trouble")) == {
        *("killed", "paused", "behind", *failovers),
        *(f"{failover}-writes" for failover in failovers),
    }
    for failover in failovers:
        writes = every[every["trouble"] == f"{failover}-writes"]
        assert list(writes["route"]) == routes[2:], "only these routes reach the primary"
        stopped_s = writes[["bad_s", "longest_s"]].max(axis="columns")
        assert (stopped_s > 0.09).all(), "until a replica is promoted there is no primary: writes fail, or wait"
        assert (writes["misled"] == 0).all(), "a server that was killed takes no write for a replica"
    assert trouble["errors"]["killed", "round-robin"] > 10  # round-robin keeps trying the dead replica
    assert trouble["errors"]["killed", "least-in-flight-watched"] < trouble["errors"]["killed", "round-robin"]
    assert trouble["misled"]["behind", "round-robin"] > 0.3
    builtin_failover = every[every["trouble"] == "failover-writes"]
    assert (builtin_failover["errors"] < builtin_failover["requests"]).all(), "there is a primary again"
    for draw in (
        figures.plot_cpu_against_disruption,
        figures.plot_steady_state_throughput,
        figures.plot_failure_timeline,
    ):
        assert draw(run).svg().startswith("<?xml")
    assert "failed or hung" in run.answer.adds
    assert "failover by Patroni, writes" in findings.tabulate_failure_trials(run).index
    assert len(findings.tabulate_recommended_routes(run)) >= 3
    assert findings.find_validity_problems(run) == []


@needs("patroni")
def test_patroni_trials_are_skipped_if_their_cluster_name_is_taken(lab_data: Path, prepared: ClusterTemplate) -> None:
    assert paths.clusters_folder().is_relative_to(lab_data)
    assert runner.check_patroni_requirements(Routing.build({"cluster": "mine"})) == []
    prepared.create_clone(paths.clusters_folder(), "mine-patroni")
    (left_out,) = runner.check_patroni_requirements(Routing.build({"cluster": "mine"}))
    assert "mine-patroni" in left_out.reason
    EmbeddedProvider().down("mine-patroni", purge=True)


def test_routing_experiment_rejects_the_docker_provider_and_a_single_routing_method() -> None:
    with pytest.raises(BadInput) as refused:
        Routing.build({"routes": "libpq", "provider": "docker"})
    assert [problem.split(":")[0] for problem in refused.value.problems] == ["provider", "routes"]
