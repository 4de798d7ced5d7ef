"""The size of lab 1's load with a CPU quota.

A slow query cannot be measured in turns, so it gets rounds, and each round ends only when every queued user has been
served. With a thousand users on four throttled connections, that takes far longer than the round.
"""

from typing import Any

from labkit.analysis.frames import compared_loads
from labkit.analysis.statistics.intervals import MIN_ROUNDS
from labkit.kit.load_options import LoadTestOptions
from labkit.kit.parameters.paired_rounds import MIN_ROUND_S
from labkit.loadgen.generator.interleaving import MAX_SERVICE_TIME_S
from labkit.results.store import Run

_MAX_LATENCY_S = 2.0  # The warm-up of turns serves every user twice.
_USERS_PER_CONNECTION = 2  # With only one, round-robin would often leave a replica's connections idle.


def fit_options(run: Run, quota_cpus: float, vus: int, connections: int, duration_s: float) -> dict[str, Any]:
    """Return the options that repeat `run` with a quota: those given, or for a slow query few users and few rounds."""
    options = {"vus": vus, "connections": connections, "duration_s": duration_s}
    given = LoadTestOptions.build(options)  # None selects a default
    rate = _estimate_requests_per_s(run, quota_cpus, connections)
    allows_turns = connections <= rate * MAX_SERVICE_TIME_S
    if allows_turns and given.vus <= rate * _MAX_LATENCY_S:
        return options
    return options | {
        "vus": min(given.vus, _USERS_PER_CONNECTION * connections),
        "comparison": "turns",  # if possible, and otherwise these rounds, which share `duration_s`
        "rounds": min(MIN_ROUNDS, int(given.duration_s / MIN_ROUND_S)),
    }


def _estimate_requests_per_s(run: Run, quota_cpus: float, connections: int) -> float:
    """Scale the throughput of the run's first target down to the quota or to the connections, whichever allows less."""
    load = compared_loads.list_loads(run)[0]
    block = load.list_blocks()[0]
    share = min(1.0, connections / sum(block.connections.values()))
    used_cpus = load.read_figure(block.nodes[0], "cpu_percent") / 100
    if used_cpus > quota_cpus:  # NaN if it was not measured
        share = min(share, quota_cpus / used_cpus)
    return share * load.request_figures["requests_per_s"]
