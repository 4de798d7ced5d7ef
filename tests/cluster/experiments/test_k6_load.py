"""k6 as the load generator on a real service: its summary becomes a block, and it exits with labkit."""

import threading
from collections.abc import Iterator
from concurrent.futures import BrokenExecutor
from dataclasses import replace
from pathlib import Path

import psutil
import pytest
from fixtures.loads import DATA, a_spec
from fixtures.optional_programs import needs
from fixtures.process_state import is_gone

from labkit._internal.progress import Progress
from labkit.analysis import frames
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, LoadError
from labkit.experiments.service import k6
from labkit.loadgen.generator.arrivals import ClosedLoop, OpenLoop
from labkit.loadgen.generator.block_runner import BlockRunner, ScheduledBlock
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.generator.targets import Target
from labkit.loadgen.routing import ServiceEndpoint
from labkit.loadgen.service import RunningService
from labkit.loadgen.workloads.get_user import GetUserWorkload
from labkit.loadgen.workloads.search_users import SearchUsersWorkload
from labkit.results.schema import BlockSchedulePosition
from labkit.results.store import RunStore

pytestmark = [pytest.mark.before_release, needs("k6")]


@pytest.fixture(scope="module")
def generators() -> Iterator[GeneratorPool]:
    with k6.create_generator_pool() as started:
        yield started


def test_load_measured_by_k6_appears_in_the_standard_result_tables(
    service: RunningService, generators: GeneratorPool, tmp_path: Path
) -> None:
    run = RunStore(tmp_path).create("read-scaling", {})
    through = ServiceEndpoint(service.url, 10, behind=("pg2", "pg3"))
    with Progress("measuring", 2, "s") as bar:
        blocks = BlockRunner(run, generators, bar, warmup_s=0.3, timeout_s=5.0, seed=1, live=None)
        for load in (GetUserWorkload(DATA), SearchUsersWorkload(DATA, hit_ratio=0.5)):
            block = blocks.run_block(
                ScheduledBlock(
                    BlockSchedulePosition(workload=load.name, arm="k6", round=0), load, through, ClosedLoop(10), 0.7
                )
            )
            assert block.sqlstates == {}
            assert block.generator_cpu_percent > 0
    run.set_status("complete")
    for row in frames.headline(run).itertuples():
        assert (row.measured_s, row.errors) == (pytest.approx(0.7), 0)
        assert row.requests_per_s > 0
        assert 0 < row.p50_ms < row.p99_ms <= row.max_ms
    assert (frames.littles_law(run)["in_flight"] > 0).tolist() == [True, True]


@pytest.fixture
def spec(tmp_path: Path) -> LoadSpec:
    """A load that runs until it is stopped, against an address where nothing listens."""
    nowhere = Target("service", "http://127.0.0.1:9", 2)
    return a_spec(GetUserWorkload(DATA), [nowhere], ClosedLoop(2, think_s=0.1), tmp_path, duration_s=60)


def test_open_loop_load_and_missing_k6_are_rejected(spec: LoadSpec, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(BadInput, match="fixed number"):
        k6.run_load(replace(spec, arrivals=OpenLoop(10)))
    monkeypatch.setenv("PATH", "")
    with pytest.raises(LoadError, match="no k6"):
        k6.run_load(spec)


def test_k6_counts_failed_requests_and_stops_on_the_stop_file(spec: LoadSpec, tmp_path: Path, monkeypatch) -> None:
    stop = tmp_path / "stop"
    drive = k6._monitor_k6

    def once_it_has_begun(test, *more):
        test.wait(lambda: test.began_ns > 0, 60, "begin")
        threading.Timer(1.5, stop.touch).start()
        return drive(test, *more)

    monkeypatch.setattr(k6, "_monitor_k6", once_it_has_begun)
    result = k6.run_load(replace(spec, stop_file=stop))
    assert result.interrupted
    assert result.reported is not None
    assert result.reported.errors == result.measured > 0
    (problem,) = result.problems.values()
    assert "connection refused" in problem


def test_k6_exits_with_its_parent_process(spec: LoadSpec, generators: GeneratorPool) -> None:
    load, (driver,) = generators.submit_job(k6.run_load, spec), generators.pids
    wait_until(lambda: bool(psutil.Process(driver).children()), 20, "k6 to start")
    (test,) = psutil.Process(driver).children()
    generators.kill()
    with pytest.raises(BrokenExecutor):
        load.result(20)
    wait_until(lambda: is_gone(test), 20, "k6 to end")
