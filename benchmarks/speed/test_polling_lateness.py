"""How late an exact wait wakes. Latency counts from the deadline, so lateness inflates it."""

import os
import statistics
import time

import pytest

from labkit.loadgen.generator.socket_polling import PollPoller, create_poller


@pytest.mark.parametrize("make", [create_poller, PollPoller])
@pytest.mark.parametrize("wait_s", [0.0003, 0.0042, 0.0101])
def test_an_exact_wait_wakes_within_a_fraction_of_a_millisecond(make, wait_s: float) -> None:
    waits, (reader, writer) = make(), os.pipe()
    waits.register(reader, 1)
    late_s = []
    for _ in range(30):
        due = time.monotonic() + wait_s
        while (left := due - time.monotonic()) > 0:
            waits.wait(left, exact=True)
        late_s.append(time.monotonic() - due)
    waits.close()
    os.close(reader)
    os.close(writer)
    assert statistics.median(late_s) < 0.0004
