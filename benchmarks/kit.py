"""Measure the overhead of `labkit.load_test`: `python -m benchmarks.kit`."""

import statistics
import tempfile
import time
from pathlib import Path

import click

import labkit
from labkit.analysis.statistics import intervals
from labkit.kit.parameters.paired_rounds import reverse_in_odd_rounds
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.routing import ServingNodes
from labkit.loadgen.workloads import create_workload
from labkit.results.schema import LoadBlock

_CLUSTER = "bench-kit"
VUS, CONNECTIONS = 100, 32


def time_load_test(cluster: labkit.Cluster, name: str, seconds: float) -> tuple[float, float, float]:
    """Run one load test. Return its startup seconds, its shutdown seconds and its requests per second."""
    load_test, called_ns = labkit.load_test, time.monotonic_ns()
    run = load_test(cluster, name, vus=VUS, connections=CONNECTIONS, duration_s=seconds, processes=1)
    returned_ns = time.monotonic_ns()
    (block,) = run._blocks_of(LoadBlock)
    start_s, end_s = (run.epoch_ns + block.from_ns - called_ns) / 1e9, (returned_ns - run.epoch_ns - block.to_ns) / 1e9
    return start_s, end_s, block.measured / block.measured_s


def measure_generator_alone(cluster: labkit.Cluster, users: int, seconds: float) -> float:
    """Return the requests per second of get-user from the generator alone, without a run or a sampler."""
    load, targets = (
        create_workload("get-user", labkit.DatasetSpec(users)),
        ServingNodes([cluster.primary()], CONNECTIONS).targets,
    )
    with tempfile.TemporaryDirectory() as folder, GeneratorPool() as generators:
        spec = LoadSpec(load, targets, ClosedLoop(VUS), seconds, 0.5, 30, 1, Path(folder) / "ops" / "part.parquet")
        (stats,) = generators.run_sharded_load(spec)
    return stats.measured / stats.measured_s


@click.command()
@click.option("--provider", type=click.Choice(["embedded", "docker"]), default="embedded", show_default=True)
@click.option("--users", default=1_000_000, show_default=True)
@click.option("--repeats", default=5, show_default=True, help="Timed load tests per workload.")
@click.option("--pairs", default=20, show_default=True, help="Pairs of loads whose throughput is compared.")
def main(provider: str, users: int, repeats: int, pairs: int) -> None:
    cluster = labkit.up(_CLUSTER, provider=provider)
    try:
        labkit.seed(cluster, users=users)
        for name in ("get-user", "search-users", "insert", "SELECT 1"):
            starts, ends, _ = zip(*(time_load_test(cluster, name, 1) for _ in range(repeats)), strict=True)
            spans = [
                f"{statistics.median(durations):.2f} s (at most {max(durations):.2f})" for durations in (starts, ends)
            ]
            click.echo(f"{name}: starts after {spans[0]}, returns after {spans[1]}")
        rates: dict[str, list[float]] = {"bare": [], "kit": []}
        for variant in (variant for pair in range(pairs) for variant in reverse_in_odd_rounds(pair, rates)):
            rates[variant].append(
                time_load_test(cluster, "get-user", 1)[2]
                if variant == "kit"
                else measure_generator_alone(cluster, users, 1)
            )
        if pairs:
            ratio, low, high = map(float, intervals.paired_ratio(rates["bare"], rates["kit"]))
            click.echo(f"throughput: {ratio:.2f} times the bare generator's (95 % CI {low:.2f} to {high:.2f})")
    finally:
        labkit.down(_CLUSTER, provider=provider, purge=True)


if __name__ == "__main__":
    main()
