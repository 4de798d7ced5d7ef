"""Compare the templated requests of `labkit.http` with labkit's built-in HTTP workload, on a stub server.

Prints the rate and the load generator's CPU per request in alternating rounds, then its memory during a long load.
The goal is at least 0.9 times the rate of the built-in workload, and flat memory.
"""

import dataclasses
import tempfile
import time
import uuid
from pathlib import Path

import click
import pandas as pd
import psutil

import labkit
from benchmarks import harness, stub_http_server
from benchmarks.harness import Measurement, compute_spread, format_spread
from benchmarks.http_clients import HttpJob, summarize_load_stats
from labkit._internal.number_formatting import MIB
from labkit.kit.http_arguments import build_api_workload
from labkit.loadgen import dataset
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.workloads.base import Workload

BUILT_IN, READS, WRITES = "built-in get-user", "two templated GETs", "templated POST with {n}"
_ROWS = 10_000
_MEMORY_READINGS = 10


def build_workloads(url: str) -> dict[str, Workload]:
    """Return the templated workloads: the homework's reads and its write, with a bearer token and Cyrillic values."""
    users = pd.DataFrame({"id": [uuid.uuid4() for _ in range(_ROWS)], "first": "Ив", "last": "Пе"})
    api = labkit.http(url, headers={"Authorization": f"Bearer {'t' * 160}"})
    reads = [api.get("/user/get/{id}", users), api.get("/user/search?first_name={first}&last_name={last}", users)]
    write = api.post("/user/register", users, json={"first_name": "{first}", "second_name": "{last}{n}"})
    return {READS: build_api_workload(reads), WRITES: build_api_workload(write)}


def _build_spec(job: HttpJob, name: str, folder: Path) -> LoadSpec:
    """Return a load that writes the same tables as in a run, except for the built-in workload's `timings`."""
    spec = job.load_spec(folder)
    if name == BUILT_IN:
        return spec
    names_file = folder / "scripts" / "load.parquet" if name == READS else None
    return dataclasses.replace(spec, workload=build_workloads(job.url)[name], extra_table_file=names_file)


def _measure_rate(generators: GeneratorPool, job: HttpJob, name: str) -> Measurement:
    with tempfile.TemporaryDirectory() as folder:
        return summarize_load_stats(*generators.run_sharded_load(_build_spec(job, name, Path(folder))))


def _measure_memory(generators: GeneratorPool, job: HttpJob, name: str) -> str:
    """Run one load, and describe the generator's resident memory at even intervals."""
    process, readings, started = psutil.Process(generators.pids[0]), list[float](), time.monotonic()

    def read_memory_if_due() -> None:
        if time.monotonic() - started >= (len(readings) + 1) * job.seconds / _MEMORY_READINGS:
            readings.append(process.memory_info().rss / MIB)

    with tempfile.TemporaryDirectory() as folder:
        (result,) = generators.run_sharded_load(_build_spec(job, name, Path(folder)), read_memory_if_due)
    return f"{name}, {result.requests:,} requests: {', '.join(f'{mib:.0f}' for mib in readings)} MiB"


@click.command()
@click.option("--rounds", default=8, show_default=True)
@click.option("--seconds", default=3.0, show_default=True, help="measured seconds per workload and round")
@click.option("--users", default=1000, show_default=True, help="virtual users, each with a connection")
@click.option("--memory-seconds", default=60.0, show_default=True, help="the length of each load that measures memory")
def main(rounds: int, seconds: float, users: int, memory_seconds: float) -> None:
    """Benchmark templated HTTP requests."""
    seed, names = dataset.DatasetSpec(1).seed, [BUILT_IN, READS, WRITES]
    with stub_http_server.run_server(seed) as url, GeneratorPool() as generators:
        job = HttpJob(url, seed, users, seconds)
        measured = harness.run_interleaved_rounds(names, rounds, lambda name: _measure_rate(generators, job, name))
        print(f"{rounds} rounds of {seconds:g} s, {users:,} users; median (range)\n")
        print("| workload | requests/s | times built-in | CPU per request, µs | times built-in |")
        print("|---|---:|---:|---:|---:|")
        for name in names:
            cells = [name]
            for metric, digits in ((harness.requests_per_s, 0), (harness.cpu_us_per_request, 1)):
                values = [metric(round_[name]) for round_ in measured]
                ratios = [metric(round_[name]) / metric(round_[BUILT_IN]) for round_ in measured]
                cells += [format_spread(compute_spread(values), digits), format_spread(compute_spread(ratios), 2)]
            print(f"| {' | '.join(cells)} |")
        print(f"\nResident memory of the load generator during {memory_seconds:g} s:")
        for name in (READS, WRITES):
            print(_measure_memory(generators, dataclasses.replace(job, seconds=memory_seconds), name))


if __name__ == "__main__":
    main()
