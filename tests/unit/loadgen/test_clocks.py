"""Clock offsets of remote workers: the true offset is within the error bound for any network delay."""

import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from labkit.errors import LoadError
from labkit.loadgen.generator import clock_offsets, generator_pool
from labkit.loadgen.generator.clock_offsets import ClockOffset, measure_clock_offsets, read_clock, read_host_id

HOUR_NS = 3_600_000_000_000


def test_remote_clock_offset_is_within_the_error_bound() -> None:
    def read(_: int) -> tuple[str, int]:
        # Delays on the way there and back differ, as on a network.
        time.sleep(0.02 + random.uniform(0, 0.01))
        reading = time.monotonic_ns() + HOUR_NS
        time.sleep(random.uniform(0, 0.01))
        return "elsewhere", reading

    with ThreadPoolExecutor(2) as executor:
        clock = measure_clock_offsets(executor, 2, read)["elsewhere"]
    assert abs(clock.offset_ns - HOUR_NS) <= clock.bound_ns < 1_000_000_000


def test_local_workers_have_zero_clock_offset() -> None:
    with ThreadPoolExecutor(2) as executor:
        assert measure_clock_offsets(executor, 2, read_clock) == {read_host_id(): ClockOffset(0, 0)}


def test_unresponsive_workers_fail_the_clock_measurement(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clock_offsets, "_TIMEOUT_S", 0.05)

    released = threading.Event()

    def read(_: int) -> tuple[str, int]:
        released.wait(30)
        return "slow", 0

    with ThreadPoolExecutor(1) as executor:
        with pytest.raises(LoadError, match="workers responded within"):
            measure_clock_offsets(executor, 2, read)
        released.set()


def test_worker_without_a_measured_clock_offset_refuses_to_run() -> None:
    with pytest.raises(LoadError, match="clock"):
        generator_pool.run_remote_shard(None, {"another host": ClockOffset(0, 0)})  # type: ignore[arg-type]
