"""CPU use by other programs: every experiment records it and warns about it next to the answer."""

import re
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from fixtures.run_records import a_host_cpu

import labkit
from labkit._internal import paths
from labkit.analysis import frames
from labkit.kit.measuring import metrics_sampling
from labkit.metrics import Sampler
from labkit.results.schema import BLOCK_CLASSES, Block, HostCpu
from labkit.results.schema.answer import Answer
from labkit.results.store import Run, RunStore, read_run

pytestmark = pytest.mark.slow

SECOND = 1_000_000_000
QUIET, BUSY = a_host_cpu(), a_host_cpu(others=0.9, idle=0.0)
TIMED = ("quorum-commit", "streaming-replication", "failover", "durability-matrix")


def sample(experiment: str, account: Callable[[Block], HostCpu | None]) -> Run:
    """Load a sample run and replace the host CPU usage of its blocks in memory."""
    path = sorted((paths.sample_runs_folder() / experiment).iterdir())[-1]
    run = read_run(path)
    run.record.blocks = [_with_host_cpu(block, account(block)) for block in run.blocks]
    return run


def _with_host_cpu(block: Block, account: HostCpu | None) -> Block:
    return block.with_changes(host_cpu=account, disturbed=account and account.has_interference)


def warnings_of(run: Run) -> str:
    return "\n".join(doubt.phrase for doubt in run.answer.doubts)


def counted(answer: Answer) -> list[tuple[str, int]]:
    return [(row.label, row.value) for row in answer.rows if isinstance(row.value, int)]


def test_trials_with_cpu_interference_still_count_towards_durability_matrix_losses() -> None:
    quiet = sample("durability-matrix", lambda _: QUIET).answer
    run = sample("durability-matrix", lambda block: BUSY if block.block % 2 else QUIET)
    assert f"in {len(run.blocks) // 2} of {len(run.blocks)} measurements" in run.answer.doubts[0].phrase
    assert (run.answer.says, counted(run.answer)) == (quiet.says, counted(quiet))


@pytest.mark.parametrize("experiment", TIMED)
def test_run_without_host_cpu_data_warns_once(experiment: str) -> None:
    text = warnings_of(sample(experiment, lambda _: None))
    assert text.count("not record whether") == 1
    assert "Other programs used" not in text


def test_killed_run_warns_about_missing_host_cpu_data(make_run: Callable[..., Run]) -> None:
    run = make_run(status="started", host_cpu=None, rounds=1)
    (run.path / "samples" / "sampler.parquet").unlink()
    assert run.record.digests is not None
    run.record.digests = {part: digest for part, digest in run.record.digests.items() if "sampler" not in part}
    run.update(blocks=run.blocks)
    assert run.state == "cut off"
    assert "not record whether" in warnings_of(read_run(run.path))
    run.update(blocks=[block.with_changes(host_cpu=QUIET) for block in run.blocks[:3]] + list(run.blocks[3:]))
    assert re.search("1 of 4.*killed", frames.unaccounted(read_run(run.path))[0])


def test_cpu_interference_is_unknown_when_local_server_cpu_cannot_be_measured(make_run: Callable[..., Run]) -> None:
    run = make_run(host_cpu=a_host_cpu(servers=None, others=None))
    assert frames.disturbances(run) == []
    assert len(frames.unaccounted(run)) == 1


def test_uneven_machine_speed_is_reported_only_on_request(make_run: Callable[..., Run]) -> None:
    """Noisy neighbours on the same physical cores appear in no CPU counter."""
    run = make_run(host_cpu=a_host_cpu(speed=10_000.0))
    assert frames.uneven_speed(run) == []
    steady_warnings = warnings_of(run)
    first, *others = run.blocks
    run.update(blocks=[first.with_changes(host_cpu=a_host_cpu(speed=5_200.0)), *others])
    (warning,) = frames.uneven_speed(run)
    assert "1.92 times" in warning
    assert warnings_of(run) == steady_warnings


def _sampler(used: Callable[[int, int], HostCpu]) -> Any:
    return SimpleNamespace(sample_now=lambda: None, cpu_counters=lambda: SimpleNamespace(usage_between=used))


RECORDED = {path.name for path in paths.sample_runs_folder().iterdir()}


@pytest.mark.parametrize("experiment", sorted((BLOCK_CLASSES.keys() & RECORDED) - {"promotion-crash"}))
def test_host_cpu_is_recorded_once_for_the_blocks_of_every_timed_experiment(experiment: str, tmp_path: Path) -> None:
    asked = []

    def used(from_ns: int, to_ns: int) -> HostCpu:
        asked.append((from_ns, to_ns))
        return BUSY

    run = RunStore(tmp_path).create(experiment, {})
    run.update(blocks=sample(experiment, lambda _: None).blocks[:4])
    metrics_sampling.record_host_cpu(run, _sampler(used))
    assert asked == [block.measured_span_ns for block in run.blocks]
    assert all(to_ns > from_ns for from_ns, to_ns in asked)
    noted = read_run(run.path).blocks
    assert all((block.host_cpu, block.disturbed) == (BUSY, True) for block in noted)
    asked.clear()
    metrics_sampling.record_host_cpu(run, _sampler(used))
    assert asked == [], "recorded usage is not measured again"


def test_single_subsecond_block_is_not_flagged_for_cpu_interference(tmp_path: Path) -> None:
    """A few ticks more or less make one of them look disturbed."""
    run = RunStore(tmp_path).create("quorum-commit", {})
    run.update(blocks=sample("quorum-commit", lambda _: None).blocks)
    first = run.blocks[0]
    assert first.measured_s < 1
    assert first.measured_span_ns is not None
    begun_ns = first.measured_span_ns[0]
    metrics_sampling.record_host_cpu(
        run, _sampler(lambda from_ns, _: a_host_cpu(others=0.3) if from_ns == begun_ns else QUIET)
    )
    assert run.blocks[0].host_cpu is not None
    assert run.blocks[0].host_cpu.has_interference
    assert not any(block.disturbed for block in run.blocks)
    assert frames.disturbances(run) == []


@pytest.mark.parametrize(("usual_cores", "is_disturbed"), [(0.1, False), (0.3, True)])
def test_turns_in_docker_are_judged_by_their_average(usual_cores: float, is_disturbed: bool) -> None:
    run = labkit.open_run("c3a299")
    run.record.blocks = [
        turn.with_changes(
            to_ns=turn.warm_until_ns + 10**9, host_cpu=a_host_cpu(others=usual_cores if turn.block % 5 else 0.25)
        )
        for turn in run.blocks
    ]
    assert bool(frames.disturbances(run)) == is_disturbed


def test_cpu_only_sampler_measures_cpu_without_writing_samples(tmp_path: Path) -> None:
    run = RunStore(tmp_path).create("sampling", {})
    with Sampler([], run, 0.1, cpu_only=True) as sampler:
        began, until = run.now_ns(), time.process_time() + 0.3
        while time.process_time() < until:
            pass
        sampler.sample_now()
        ended = run.now_ns()
        used = sampler.cpu_counters().usage_between(began, ended)
    assert (sampler.rows, run.has_table("samples")) == (0, False)
    assert used is not None
    assert used.lab is not None
    assert used.lab * (ended - began) / 1e9 > 0.15, "CPU seconds, of the 0.3 that the loop used"
