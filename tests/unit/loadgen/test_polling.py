"""An exact wait lasts until its deadline. benchmarks/speed measures how late it wakes."""

import os
import time

import pytest

from labkit.loadgen.generator.socket_polling import PollPoller, create_poller


@pytest.mark.parametrize("make", [create_poller, PollPoller])
@pytest.mark.parametrize("wait_s", [0.0003, 0.0042, 0.0101])
def test_poll_with_an_exact_timeout_reaches_its_deadline_without_busy_waiting(make, wait_s: float) -> None:
    waits, (reader, writer) = make(), os.pipe()
    waits.register(reader, 1)
    calls = []
    for _ in range(10):
        due, count = time.monotonic() + wait_s, 0
        while (left := due - time.monotonic()) > 0:
            assert not waits.wait(left, exact=True)
            count += 1
        calls.append(count)
    waits.close()
    os.close(reader)
    os.close(writer)
    assert max(calls) <= 2
