"""Measure how throughput scales with load generator processes: `python -m benchmarks.generator_scaling`.

The statement is trivial, so that the generator is the bottleneck rather than the server. When both share the same
cores, the host's CPU soon becomes the limit, so its usage is printed too.
"""

import os
import statistics
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import click
import numpy as np
import psutil
from psycopg import pq

from labkit.clusters import providers
from labkit.clusters.providers.interface import ClusterSpec
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.generator.spec import LoadSpec, Target, merge_shard_results

INT4_OID = 23


@dataclass(frozen=True)
class EchoWorkload:
    """A workload with the cheapest possible request: the server returns its parameter."""

    statement: ClassVar[str] = "SELECT $1::int4"
    name: ClassVar[str] = "echo"
    writes: ClassVar[bool] = False
    types: ClassVar[tuple[int, ...]] = (INT4_OID,)

    def generate_requests(self, rng: np.random.Generator) -> Iterator[list[bytes]]:
        while True:
            for number in rng.integers(0, 2**31, 1024).tolist():
                yield [number.to_bytes(4, "big")]

    def make_result_checker(self) -> Callable[[pq.abc.PGresult, list[bytes]], bool]:
        return lambda result, parameters: result.get_value(0, 0) == parameters[0]


@click.command()
@click.option("--rounds", default=5, show_default=True)
@click.option("--seconds", default=3.0, show_default=True)
@click.option("--most", default=2, show_default=True, help="largest number of processes")
@click.option("--connections", default=16, show_default=True)
def main(rounds: int, seconds: float, most: int, connections: int) -> None:
    """Measure 1 to MOST generator processes against one embedded server, in interleaved rounds."""
    provider = providers.get_provider("embedded")
    cluster = provider.up(ClusterSpec(name="bench", replicas=0))
    counts = list(range(1, most + 1))
    rates: dict[int, list[float]] = {n: [] for n in counts}
    generator_cpu: dict[int, list[float]] = {n: [] for n in counts}
    host_cpu: dict[int, list[float]] = {n: [] for n in counts}
    generators = {n: GeneratorPool(n) for n in counts}
    try:
        for r in range(rounds):
            for n in counts if r % 2 == 0 else counts[::-1]:
                with tempfile.TemporaryDirectory() as folder:
                    spec = LoadSpec(
                        workload=EchoWorkload(),
                        targets=(Target("pg1", cluster.primary().conninfo("app"), connections),),
                        arrivals=ClosedLoop(connections),
                        duration_s=seconds,
                        warmup_s=0.5,
                        timeout_s=30,
                        seed=r,
                        part=Path(folder) / "ops.parquet",
                    )
                    psutil.cpu_percent(percpu=True)  # macOS may repeat an earlier total
                    result = merge_shard_results(generators[n].run_sharded_load(spec))
                    host_cpu[n].append(statistics.fmean(psutil.cpu_percent(percpu=True)))
                rates[n].append(result.measured / ((result.to_ns - result.warm_until_ns) / 1e9))
                generator_cpu[n].append(result.generator_cpu_percent)
    finally:
        for pool in generators.values():
            pool.close()
        provider.down("bench")
    machine = f"{os.cpu_count()} cores, load average {os.getloadavg()[0]:.1f}"
    print(f"{rounds} rounds of {seconds:g} s, {connections} connections, {machine}\n")
    print("| processes | requests/s | speedup | busiest generator | host |\n|---:|---:|---:|---:|---:|")
    for n in counts:
        ratio = statistics.median(a / b for a, b in zip(rates[n], rates[1], strict=True))
        rate, generator, host = (statistics.median(values[n]) for values in (rates, generator_cpu, host_cpu))
        print(f"| {n} | {rate:,.0f} | {ratio:.2f} | {generator:.0f} % of a core | {host:.0f} % of all cores |")


if __name__ == "__main__":
    main()
