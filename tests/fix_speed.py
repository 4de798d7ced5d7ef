"""The machine's current speed, for scaling CPU limits: a shared core takes twice as long for the same work."""

from __future__ import annotations

import asyncio

from labkit.metrics.host_probes import CpuSpeedProbe

_PIECES = 100
_ALONE_S = 100e-6  # CPU time of one work unit on an idle core, measured when the limits were set


def slowness() -> float:
    """Return how many times slower the CPU is now than when the CPU limits of the tests were set; at least 1."""
    probe = CpuSpeedProbe()
    for _ in range(_PIECES):
        readings = asyncio.run(probe.read())
    return max(1.0, readings[-1][-1] / _PIECES / _ALONE_S)
