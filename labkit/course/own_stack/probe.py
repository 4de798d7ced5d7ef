"""Measures a backend's throughput with a short closed loop, which is not stored as a run."""

from __future__ import annotations

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor

from labkit.errors import LabkitError
from labkit.kit.http_api import ApiRequest


def measure_throughput(request: ApiRequest, users: int, duration_s: float) -> float:
    """Return the responses per second of a closed loop, whatever their status. A user stops if it gets none."""
    start = time.monotonic()

    def count_responses(_user: int) -> int:
        responses = 0
        with contextlib.suppress(LabkitError):
            while not responses or time.monotonic() < start + duration_s:
                request.send()
                responses += 1
        return responses

    with ThreadPoolExecutor(users) as pool:
        return sum(pool.map(count_responses, range(users))) / (time.monotonic() - start)
