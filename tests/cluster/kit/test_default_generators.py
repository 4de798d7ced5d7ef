"""How many load generators a load test gets by default on a large machine, and which of them it keeps."""

import os
import signal
import socket

import psutil
import pytest

import labkit
from labkit.clusters.system import resource_limits
from labkit.clusters.waiting import wait_until
from labkit.kit.arguments import validate_load_test
from labkit.loadgen.generator import generator_pool

BRIEF = {"duration_s": 0.5, "warmup_s": 0.1, "live": False}


@pytest.fixture(autouse=True)
def imitate_cores(monkeypatch):
    def imitate(cores):
        monkeypatch.setattr("labkit.clusters.system.machine.count_usable_cores", lambda: cores)

    monkeypatch.setattr(
        resource_limits, "read_current_limits", lambda: resource_limits.ResourceLimits(None, None, None)
    )
    imitate(16)
    return imitate


@pytest.fixture
def spares(monkeypatch):
    """Begin without idle generators, and close those that the test leaves."""
    monkeypatch.setattr(generator_pool, "_spares", idle := [])
    yield idle
    for generators, _ in idle:
        generators.close()


def count_generators(cluster, workload="SELECT 1", on="primary", in_background=False, **options):
    return validate_load_test(cluster, workload, on, options, in_background=in_background).options.processes


def borrow_pids(processes):
    with generator_pool.borrow_generators(processes, None) as generators:
        generators.wait_ready()
        return generators.pids


@pytest.mark.parametrize(("cores", "expected"), [(2, 1), (8, 2), (12, 3), (16, 4), (64, 4)])
def test_reads_get_a_generator_for_every_four_cores(cluster, imitate_cores, cores, expected):
    imitate_cores(cores)
    assert count_generators(cluster, vus=1000) == expected


@pytest.mark.parametrize("on", ["primary", "replicas", "all"])
def test_each_generator_needs_8_users_and_8_connections_on_any_target(cluster, on):
    assert [count_generators(cluster, on=on, vus=vus) for vus in (1, 10, 16, 31, 32)] == [1, 1, 2, 3, 4]
    assert [count_generators(cluster, on=on, vus=100, connections=count) for count in (4, 15, 16)] == [1, 1, 2]


@pytest.mark.parametrize(
    "load",
    [
        {"rate": 1000},
        {"vus": 100, "think_s": 0.1},
        {"vus": 100, "workload": "\\set pause random(1, 5)\n\\sleep :pause ms\nSELECT 1"},
        {"vus": 100, "in_background": True},
    ],
    ids=["rate", "think time", "sleep", "background"],
)
def test_other_loads_get_one_generator_unless_auto_is_given(cluster, load):
    assert [count_generators(cluster, **load, processes=given) for given in (None, "auto", 3)] == [1, 4, 3]


def test_insert_and_http_get_one_generator(cluster):
    assert count_generators(cluster, "insert", vus=100) == 1
    with socket.create_server(("127.0.0.1", 0)) as backend:
        api = labkit.http(f"http://127.0.0.1:{backend.getsockname()[1]}")
        assert count_generators(cluster, api.get("/"), vus=100) == 1


def test_script_that_writes_gets_and_records_one_generator(cluster, spares):
    run = labkit.load_test(cluster, "-- writes\nSELECT pg_sleep(0.01)", vus=16, **BRIEF)
    assert labkit.open_run(run.path).parameters["processes"] == 1
    assert [generators.shards for generators, _ in spares] == [1]
    with pytest.raises(labkit.RunError, match="cannot be changed"):
        run._record_generator_count(2)


def test_generators_are_kept_between_loads_and_after_a_refused_script(cluster, spares, monkeypatch):
    monkeypatch.setattr("labkit.kit.measuring.interleaved_time_slices.MAX_TURNS", 3)
    monkeypatch.setattr("labkit.kit.measuring.interleaved_time_slices._FALLBACK_ROUNDS", 2)

    def run_reads_and_list_pids(on):
        run = labkit.load_test(cluster, "SELECT pg_sleep(0.01)", on, vus=16, **BRIEF)
        assert {len(block.shards) for block in run.blocks} == {run.parameters["processes"]} == {2}
        ((generators, _),) = spares
        return generators.pids

    pids = run_reads_and_list_pids({"before": "primary", "after": "replicas"})
    with pytest.raises(labkit.BadInput):
        labkit.load_test(cluster, "SELECT no_such_column", vus=16, **BRIEF)
    assert run_reads_and_list_pids("primary") == pids


@pytest.mark.usefixtures("spares")
def test_oldest_idle_generators_exit_beyond_the_limit(monkeypatch):
    monkeypatch.setattr(generator_pool, "_MAX_SPARE_PROCESSES", 3)
    one, two = borrow_pids(1), borrow_pids(2)
    assert (borrow_pids(1), borrow_pids(2)) == (one, two)
    monkeypatch.setattr(generator_pool, "_MAX_SPARE_PROCESSES", 1)
    assert borrow_pids(2) == two
    assert [psutil.pid_exists(pid) for pid in (*one, *two)] == [False, True, True]


def test_idle_pool_with_a_dead_generator_is_replaced(spares):
    pids = borrow_pids(2)
    os.kill(pids[0], signal.SIGKILL)
    wait_until(lambda: not spares[0][0].are_workers_alive(), 30, "the pool to notice the death")
    assert set(borrow_pids(2)).isdisjoint(pids)
    assert not any(map(psutil.pid_exists, pids))
