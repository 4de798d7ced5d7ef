"""CPU accounting on real servers: disturbance by another program, and intervention rounds after a run."""

import contextlib
import math
import os
import subprocess
import sys
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest
from fixtures.loads import SteadyGenerator

import labkit
from labkit.analysis import frames
from labkit.analysis.statistics.bottleneck import BOTTLENECK_DESCRIPTIONS
from labkit.clusters.cluster import Cluster
from labkit.clusters.system import procfs
from labkit.experiments.shared import bottleneck_interventions
from labkit.experiments.shared.bottleneck_interventions import MIN_ROUNDS, ROUNDS
from labkit.results.checkers.host_cpu import compute_average_usage
from labkit.results.schema import LoadBlock
from labkit.results.schema import blocks as schema
from labkit.results.store import Run

pytestmark = [
    pytest.mark.before_release,
    pytest.mark.skipif(not procfs.HAS_PROCFS, reason="per-process CPU accounting needs /proc"),
]
BUSY_FOR_S = 90
SHORT: dict[str, Any] = {"cluster": "shared", "keep_cluster": True, "users": 2000, "vus": 16, "connections": 4}
SHORT |= {"workloads": "get-user", "arms": "primary-only,replicas-round-robin", "rounds": 2, "duration_s": 1.2}
SHORT |= {"warmup_s": 0.2, "sample_interval_s": 0.2}


@pytest.fixture(autouse=True)
def measurable_load(steady: SteadyGenerator) -> None:
    """Enough requests in every block for the kernel to count their CPU time."""
    steady.set_terms(saturated_responses=100, pause_s=0.002)


@contextlib.contextmanager
def another_program() -> Iterator[None]:
    """Keep a quarter of the cores, at least one, busy with processes that are not children of this one."""
    # The parent exits at once, so the busy process counts as another program. It is killed by pid, or times out.
    burn = "import os, sys, time\nif os.fork(): os._exit(0)\nos.setsid()\nos.sched_setaffinity(0, {int(sys.argv[1])})\n"
    burn += (
        "print(os.getpid(), flush=True)\nend = time.monotonic() + int(sys.argv[2])\nwhile time.monotonic() < end: pass"
    )
    cores = sorted(os.sched_getaffinity(0))
    pids = []
    try:
        for core in cores[: math.ceil(len(cores) / 4)]:
            argv = [sys.executable, "-c", burn, str(core), str(BUSY_FOR_S)]
            with subprocess.Popen(argv, stdout=subprocess.PIPE) as parent:
                assert parent.stdout is not None
                pids.append(int(parent.stdout.readline()))
        yield
    finally:
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, 9)


def check_cpu_adds_up(run: Run) -> None:
    """Check that each block's CPU use sums to all cores. Short blocks are pooled, as the kernel counts in ticks."""
    blocks = run._blocks_of(LoadBlock)
    accounts = [(block.host_cpu, block.measured_s) for block in blocks if block.host_cpu is not None]
    assert len(accounts) == len(blocks)
    short = [each for each, block in zip(accounts, blocks, strict=True) if block.intervention]
    measured = [each for each, block in zip(accounts, blocks, strict=True) if not block.intervention]
    for used in [*(account for account, _ in measured), *([compute_average_usage(short)] if short else [])]:
        assert used.servers is not None
        assert used.servers.keys() == {"pg1", "pg2", "pg3"}
        parts = [*used.servers.values(), used.generator, used.lab, used.kernel, used.others, used.idle, used.stolen]
        assert sum(part or 0.0 for part in parts) == pytest.approx(used.cores, rel=0.1)
    assert (frames.utilisation(run)["generator_cores"] > 0).all()


def test_cpu_use_by_another_program_is_reported_and_leaves_the_bottleneck_unknown(cluster: Cluster) -> None:
    assert cluster.nodes
    with another_program():
        run = labkit.read_scaling(labkit.ReadScaling.build(SHORT | {"repeat_disturbed": 1, "interventions_s": 10}))
    blocks = run._blocks_of(LoadBlock)
    check_cpu_adds_up(run)
    assert any(block.disturbed for block in blocks)
    assert len(blocks) == 4 + 2, "one round was repeated on both arms, and no intervention ran"
    (named,) = frames.disturbances(run)
    assert named.startswith("Disturbed: in ")
    assert "shared CPU" in [doubt.tag for doubt in run.answer.doubts]
    assert {(row.limit, row.reason.split(" used ")[0]) for row in labkit.bottleneck(run).itertuples()} == {
        ("unknown", "other programs")
    }


def test_bottleneck_probing_rounds_are_recorded_but_excluded_from_the_results(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert cluster.nodes
    monkeypatch.setattr(schema, "SIGNIFICANT_CPU_SHARE", 10.0)  # ignore other programs on the test machine
    monkeypatch.setattr(
        bottleneck_interventions, "run_block", drive := mock.Mock(side_effect=bottleneck_interventions.run_block)
    )
    run = labkit.read_scaling(labkit.ReadScaling.build(SHORT | {"interventions_s": 6}))
    blocks = run._blocks_of(LoadBlock)
    short = [block for block in blocks if block.intervention]
    check_cpu_adds_up(run)
    assert len(blocks) - len(short) == 4
    assert {block.arm for block in short} == {"primary-only"}
    assert {block.intervention for block in short} == {
        *("nothing", "connections doubled", "users halved", "one load generator more"),
    }
    by_change = {block.intervention: block for block in short}
    assert by_change["connections doubled"].connections == {"pg1": 8}
    assert by_change["users halved"].vus == 8
    assert len(by_change["one load generator more"].shards) == 2
    assert sum(call.args[1].duration_s for call in drive.call_args_list) < 6, (
        "their planned lengths fit into interventions_s"
    )
    assert set(frames.rounds(run)["block"]) == set(range(4))
    for row in frames.headline(run).itertuples():
        measured_s = sum(block.measured_s for block in blocks[:4] if block.arm == row.arm)
        assert row.measured_s == pytest.approx(measured_s)
        assert measured_s >= 1.19
    changes = labkit.interventions(run).set_index("intervention")
    assert set(changes.loc[["connections doubled", "users halved"], "n"]) <= {MIN_ROUNDS, ROUNDS}
    assert changes.loc[["connections doubled", "users halved"], "low"].notna().all()
    assert set(labkit.bottleneck(run)["limit"]) <= BOTTLENECK_DESCRIPTIONS.keys()
    assert frames.littles_law(run)["vus"].tolist() == [16, 16]
