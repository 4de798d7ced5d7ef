"""What millions of requests cost: memory that does not grow with them, and seconds."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest
from fix_speed import slowness

from labkit import paths

REQUESTS = 4_000_000  # ten million take 30 MB more


@pytest.mark.long
def test_four_million_requests_are_recorded_in_little_memory_and_drawn_in_seconds() -> None:
    words = [sys.executable, "-m", "benchmarks.memory", "--requests", str(REQUESTS)]
    before = slowness()
    done = subprocess.run(words, cwd=paths.home(), stdout=subprocess.PIPE, check=True, timeout=600)
    found = json.loads(done.stdout)
    assert found["record"]["requests"] == pytest.approx(REQUESTS, rel=1e-3)
    assert found["record"]["peak_rss_mb"] <= 200
    assert found["record"]["bytes_per_request"] <= 12
    assert found["read"]["peak_rss_mb"] <= 350
    assert any("labkit.over_time(run)" in cell for cell in found["read"]["cells"])
    # Half of that is Matplotlib's, whatever the number of requests. A neighbour who fills the caches slows it down more
    # than he does the probe.
    assert sum(found["read"]["cells"].values()) <= 20 * max(before, slowness())
