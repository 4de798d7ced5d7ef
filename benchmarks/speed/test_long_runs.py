"""Memory and CPU time for runs of millions of requests. Memory must not grow with the number of requests."""

import json
import subprocess
import sys
import tracemalloc
from pathlib import Path

import pytest
from fixtures.machine_speed import slowness
from unit.analysis.test_chunked_frames import FRAMES, write_run

from labkit._internal import paths
from labkit.analysis.frames import measured_blocks
from labkit.results.store import read_run

REQUESTS = 4_000_000  # ten million take 30 MB more


def test_four_million_requests_are_recorded_and_rendered_within_memory_and_cpu_limits() -> None:
    words = [sys.executable, "-m", "benchmarks.memory", "--requests", str(REQUESTS)]
    before = slowness()
    done = subprocess.run(words, cwd=paths.project_folder(), stdout=subprocess.PIPE, check=True, timeout=600)
    found = json.loads(done.stdout)
    assert found["record"]["requests"] == pytest.approx(REQUESTS, rel=1e-3)
    assert found["record"]["peak_rss_mb"] <= 200
    assert found["record"]["bytes_per_request"] <= 12
    assert found["read"]["peak_rss_mb"] <= 350
    assert any("labkit.over_time(run)" in cell for cell in found["read"]["cells"])
    # Matplotlib takes half of this, whatever the number of requests. Other programs that fill the CPU caches slow
    # rendering more than they slow the probe.
    assert sum(found["read"]["cells"].values()) <= 20 * max(before, slowness())


def test_memory_does_not_grow_with_the_length_of_a_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(measured_blocks, "MAX_CACHED_ROWS", 0)
    monkeypatch.setattr(measured_blocks, "ROWS_PER_PASS", 8_000)

    def peak_bytes(path: Path) -> int:
        run = read_run(path)
        tracemalloc.start()
        for name in ("headline", "rounds", "per_second", "ecdf", "utilisation"):
            FRAMES[name](run)
        _, most = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        return most

    short, long = (write_run(tmp_path, total, together=10_000) for total in (80_000, 400_000))
    assert peak_bytes(long) < peak_bytes(short) + 2_000_000  # 13 bytes of each request would be 4 MB more
