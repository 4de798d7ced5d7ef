"""The host's CPU use on macOS, which repeats its totals if they are read often."""

import asyncio
from types import SimpleNamespace

import psutil

from labkit.metrics import host_probes


def test_cpu_percent_on_macos_follows_the_cores_while_the_totals_are_stale(monkeypatch):
    probe, stale = host_probes.HostProbe(), psutil.cpu_times()
    cores = [SimpleNamespace(user=5.0, nice=0.0, system=2.0, idle=9.0) for _ in range(8)]
    monkeypatch.setattr(host_probes, "sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setattr(psutil, "cpu_times", lambda percpu=False: cores if percpu else stale)
    asyncio.run(probe.read())
    cores[0].user += 1
    cores[1].system += 1
    for core in cores[2:]:
        core.idle += 1
    assert ("host", "cpu_percent", 25.0) in asyncio.run(probe.read())
