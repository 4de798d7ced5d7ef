"""CPU budgets on real containers, and what is refused before any server starts."""

import os
from pathlib import Path

import pytest
from fixtures.optional_programs import needs

from labkit.clusters.providers import get_provider
from labkit.errors import BadInput
from labkit.experiments.cpu_budget import figures, findings
from labkit.experiments.cpu_budget.parameters import CpuBudget
from labkit.experiments.cpu_budget.runner import cpu_budget


@pytest.mark.before_release
@needs("docker")
def test_cpu_limited_containers_are_measured_on_every_arm(docker_engine: str, lab_data: Path) -> None:
    assert docker_engine
    assert lab_data
    small = {
        "workload": "select-only",
        "setup": "1",
        "vus": 50,
        "connections": 6,
        "duration_s": 3,
        "rounds": 3,
        "warmup_s": 0.3,
        "node_cpus": 0.1,
        "repeat_disturbed": 0,
        "interventions_s": 3,
    }
    name = f"budget-{os.getpid()}"
    try:
        run = cpu_budget(CpuBudget.build(small | {"provider": "docker", "cluster": name, "budgets": "limited"}))
    finally:
        get_provider("docker").down(name, purge=True)
    found = findings.compute_speedups(run)
    assert set(found["workload"]) == {"select-only, 0.1 CPU each"}
    assert list(found["arm"]) == [
        "primary-only",
        "replicas-round-robin-1",
        "replicas-round-robin",
        "all-nodes-round-robin",
    ]
    assert list(found["nodes"]) == [1, 1, 2, 3]
    assert set(found["node_cpus"]) == {0.1}
    assert (found["ratio"].iloc[1:] > 0).all()
    assert run.blocks[0].connections == {"pg1": 2}
    # The counter, not its rate: an engine before Docker 25 may send no two readings within a block of one second.
    samples = run.table("samples")
    throttled = samples[(samples["metric"] == "throttled_seconds_total") & (samples["node"] == "pg1")]
    assert throttled["value"].max() > throttled["value"].min()
    assert ("3 nodes served" in run.answer.says) == (found["low"].iloc[3] > 1)
    # Interventions are skipped on a busy machine, and a failed intervention round is not recorded.
    tried = {block.intervention for block in run.blocks if block.intervention}
    assert not tried or "CPU limit doubled" in tried
    assert figures.plot_speedup_by_budget(run).svg().startswith("<?xml")


def test_cpu_budget_experiment_on_attached_servers_reports_every_invalid_parameter() -> None:
    wrong = {"provider": "attach", "replicas": 1, "arms": "primary-only,replicas-round-robin-2", "connections": 1}
    with pytest.raises(BadInput) as refused:
        CpuBudget.build(wrong)
    assert [problem.split(":")[0] for problem in refused.value.problems] == ["budgets", "arms", "connections"]
