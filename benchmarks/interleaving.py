"""`python -m benchmarks.interleaving`: validate interleaved turns and the CPU quota of embedded servers.

control   A/A test of the primary: how many confidence intervals contain zero
known     a known difference, 32 against 128 connections, measured in short turns and in long rounds
quota     the throughput gain from two replicas with a CPU quota per node, on embedded servers and in Docker
"""

from __future__ import annotations

import contextlib
import itertools
import statistics
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import click

import labkit
from labkit.analysis.statistics import intervals
from labkit.clusters.capabilities import SupportsUsageMetrics
from labkit.clusters.providers.provider_metadata import ProviderName
from labkit.experiments.paired_rounds import reverse_in_odd_rounds
from labkit.loadgen import dataset
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.engine import run_load
from labkit.loadgen.generator.interleaving import InterleavedSpec, run_interleaved_loads
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.routing import ServingNodes
from labkit.loadgen.workloads import create_workload

DATASET = dataset.DatasetSpec(100_000)
_CLUSTER = "bench-interleaving"
Rates = Sequence[Sequence[float]]
"""Requests per second of the baseline and of the candidate, in pairs."""


@contextlib.contextmanager
def seeded_cluster(provider: ProviderName) -> Iterator[labkit.Cluster]:
    cluster = labkit.up(_CLUSTER, replicas=2, provider=provider)
    try:
        dataset.seed(cluster, DATASET)
        dataset.warm_caches(cluster.nodes, is_own=True)
        yield cluster
    finally:
        labkit.down(_CLUSTER, provider=provider, purge=True)


def _build_load_spec(serving: ServingNodes) -> LoadSpec:
    return LoadSpec(
        create_workload("get-user", DATASET), serving.targets, ClosedLoop(1000), 1.5, 0.5, 30, 1, Path("unused")
    )


def measure_in_turns(arms: Mapping[str, ServingNodes], seconds: float, cpus: float | None = None) -> Rates:
    loads = {name: _build_load_spec(serving) for name, serving in arms.items()}
    result = run_interleaved_loads(InterleavedSpec("get-user", loads, seconds, time.monotonic_ns(), None, cpus))
    if result.skipped or any(arm.errors for arm in result.arms.values()):
        raise click.ClickException(result.skipped or "requests failed")
    return [result.arms[name].rates for name in arms]


def measure_in_rounds(arms: Mapping[str, ServingNodes], rounds: int) -> Rates:
    rates: dict[str, list[float]] = {name: [] for name in arms}
    for name in itertools.chain.from_iterable(reverse_in_odd_rounds(number, arms) for number in range(rounds)):
        with tempfile.TemporaryDirectory() as folder:
            stats = run_load(replace(_build_load_spec(arms[name]), part=Path(folder) / "ops.parquet"))
        rates[name].append(stats.measured / stats.measured_s)
    return list(rates.values())


def _measure_server_cpu_us(node: labkit.Node) -> float:
    assert isinstance(node.control, SupportsUsageMetrics)
    before = node.control.read_resource_usage().cpu_s or 0.0
    with tempfile.TemporaryDirectory() as folder:
        stats = run_load(
            replace(_build_load_spec(ServingNodes([node], 4)), duration_s=10, part=Path(folder) / "ops.parquet")
        )
    time.sleep(1.5)  # until docker stats has a newer reading
    return 1e6 * ((node.control.read_resource_usage().cpu_s or 0.0) - before) / stats.requests


def _format_ratio(rates: Rates) -> str:
    middle, low, high = intervals.paired_ratio(*rates)
    baseline, candidate = map(statistics.fmean, rates)
    return f"{middle:.3f} (95 % CI {low:.3f} … {high:.3f}); {baseline:,.0f} and {candidate:,.0f} requests/s"


@click.group(help=__doc__)
def main() -> None:
    pass


@main.command("control")
@click.option("--times", default=20, show_default=True)
@click.option("--seconds", default=7.0, show_default=True, help="measured seconds per arm")
def run_aa_test(times: int, seconds: float) -> None:
    """Compare the primary with itself."""
    with seeded_cluster("embedded") as cluster:
        primary, ratios = ServingNodes([cluster.primary()], 32), []
        for _ in range(times):
            rates = measure_in_turns({"A": primary, "A again": primary}, seconds)
            ratios.append(intervals.paired_ratio(*rates))
            print(_format_ratio(rates), flush=True)
    covered = sum(bool(low <= 1 <= high) for _, low, high in ratios)
    half_width = statistics.median(50 * float(high - low) for _, low, high in ratios)
    print(f"{covered} of {times} intervals contain zero change; median half-width {half_width:.1f} %")


@main.command("known")
@click.option("--rounds", default=24, show_default=True, help="number of 1.5 s rounds")
def measure_known_difference(rounds: int) -> None:
    """Measure one difference by both methods. Half of the rounds come before the turns, and half after them."""
    with seeded_cluster("embedded") as cluster:
        arms = {str(connections): ServingNodes([cluster.primary()], connections) for connections in (32, 128)}
        first, turns, last = (
            measure_in_rounds(arms, rounds // 2),
            measure_in_turns(arms, 14),
            measure_in_rounds(arms, rounds // 2),
        )
    print("short turns:", _format_ratio(turns))
    print("long rounds:", _format_ratio([[*before, *after] for before, after in zip(first, last, strict=True)]))


@main.command("quota")
@click.option("--cpus", default=0.25, show_default=True)
@click.option("--seconds", default=20.0, show_default=True, help="measured seconds per arm")
def compare_cpu_quotas(cpus: float, seconds: float) -> None:
    """Compare the primary and the replicas of an embedded and a Docker cluster, all in one set of interleaved turns."""
    with seeded_cluster("embedded") as embedded, seeded_cluster("docker") as docker:
        arms = {}
        for cluster in (embedded, docker):
            cpu_us = _measure_server_cpu_us(cluster.primary())
            print(f"server CPU per request without a quota, {cluster.provider}: {cpu_us:.0f} µs")
            for node in cluster.nodes:
                node.limit_cpu(cpus)
            arms[f"{cluster.provider} primary"] = ServingNodes([cluster.primary()], 4)
            arms[f"{cluster.provider} replicas"] = ServingNodes(cluster.replicas(), 8)
        embedded_primary, embedded_replicas, docker_primary, docker_replicas = measure_in_turns(arms, seconds, cpus)
    print("replicas ÷ primary, embedded:", _format_ratio([embedded_primary, embedded_replicas]))
    print("replicas ÷ primary, Docker:  ", _format_ratio([docker_primary, docker_replicas]))
    print("embedded ÷ Docker, primary:  ", _format_ratio([docker_primary, embedded_primary]))
    print("embedded ÷ Docker, replicas: ", _format_ratio([docker_replicas, embedded_replicas]))


if __name__ == "__main__":
    main()
