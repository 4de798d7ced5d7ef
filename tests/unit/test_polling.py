"""Waiting for a moment: latencies count from it, so what is woken late is slower than it was."""

from __future__ import annotations

import os
import time

import pytest

from labkit.lab.load.polling import Poll, poller


@pytest.mark.alone
@pytest.mark.parametrize("make", [poller, Poll])
@pytest.mark.parametrize("wait_s", [0.0003, 0.0042, 0.0101])
def test_a_moment_is_met_within_a_fraction_of_a_millisecond_and_without_spinning(make, wait_s: float) -> None:
    waits, (reader, writer) = make(), os.pipe()
    waits.register(reader, 1)
    late_s, turns = [], []
    for _ in range(30):
        due, turn = time.monotonic() + wait_s, 0
        while (left := due - time.monotonic()) > 0:
            assert not waits.wait(left, exact=True)
            turn += 1
        late_s.append(time.monotonic() - due)
        turns.append(turn)
    waits.close()
    os.close(reader)
    os.close(writer)
    assert min(late_s) < 0.0004  # other programs make some of them later
    assert max(turns) <= 2
