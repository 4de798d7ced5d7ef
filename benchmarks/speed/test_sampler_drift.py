"""The sampler keeps to its schedule in real time."""

import time

from unit.metrics.test_sampler import Probe, sampling, values, wait_until

from labkit.results.store import RunStore


def test_samples_are_taken_at_multiples_of_the_interval(tmp_path):
    """The probe takes 15 ms, so a sampler that slept for the interval after each tick would drift."""
    run = RunStore(tmp_path).create("sampling", {})
    with sampling(run, Probe(lambda: time.sleep(0.015) or 1.0)) as made:
        wait_until(lambda: made.ticks >= 20)
    times_s = values(run).t_ns.to_numpy() / 1e9
    offsets = (times_s[:-1] - times_s[0]) / 0.05  # the last sample is taken on exit, off the schedule
    assert len(times_s) >= 20
    assert max((abs((offsets - each + 0.5) % 1 - 0.5) < 0.1).mean() for each in offsets) > 0.5
