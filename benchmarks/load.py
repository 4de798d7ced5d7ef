"""The SQL part of `make bench`: compare labkit's load generator with pgbench, asyncpg, psycopg's pool and Locust.

All clients use one server, the same query and the same number of connections, each in its own process. Absolute figures
come from rounds of continuous load. Ratios come from short interleaved turns, or from the rounds if `--rounds` is
given. Prints a table, and writes JSON and a chart.
"""

import contextlib
import functools
import itertools
import json
import math
import re
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path

import click
import psycopg

from benchmarks import harness, time_slicing
from benchmarks.harness import ChartPanel, Measurement, Round, format_spread
from benchmarks.sql_clients import WARMUP_S, Job
from labkit._internal import paths
from labkit.analysis.statistics import intervals
from labkit.clusters import providers
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.interface import ClusterSpec
from labkit.loadgen import dataset
from labkit.loadgen.workloads.get_user import GetUserByNumberWorkload

LABELS = {
    "labkit": "labkit",
    "before": "labkit before",
    "pgbench": "pgbench -M prepared -j 1",
    "asyncpg_pool": "asyncpg pool, uvloop",
    "psycopg_pool": "psycopg AsyncConnectionPool, uvloop",
    "locust_users": "Locust, psycopg users",
}
_OTHER_CLIENTS = list(LABELS)[2:]
_ROUNDS, _BATCHES = 3, 10
_BATCH_S = 1.5  # per client
_STARTUP_S = 1.5  # per client, for imports and connection setup

BEFORE_OPTION = click.option(
    "--before",
    type=click.Path(exists=True, file_okay=False, resolve_path=True),
    callback=lambda _context, _option, folder: _validate_checkout(folder),
    help="a checkout of another labkit version to measure too",
)
_LIBPQ_VARIABLES = {"dbname": "PGDATABASE"} | {
    keyword: f"PG{keyword.upper()}" for keyword in ("host", "port", "user", "password", "sslmode")
}
"""libpq's environment variable for each connection string keyword."""


def _validate_checkout(folder: str | None) -> str:
    if (
        folder and not (Path(folder) / "labkit" / "__init__.py").exists()
    ):  # else the current version would be measured twice
        raise click.BadParameter(f"{folder} has no package labkit")
    return folder or ""


def run_pgbench(
    job: Job, binaries: str, script: str, *options: object, on_start: Callable[[int], None] = lambda _: None
) -> tuple[str, float]:
    """Run pgbench on a script. Return its output and its CPU seconds, excluding startup and connection setup."""
    parameters = psycopg.conninfo.conninfo_to_dict(job.conninfo)
    # Pass the credentials in the environment, because every user can read a command line.
    environment = {variable: str(parameters[name]) for name, variable in _LIBPQ_VARIABLES.items() if name in parameters}
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "script.sql"
        file.write_text(script, encoding="utf-8")
        command = [Path(binaries) / "pgbench", "-n", "-M", "prepared", "-j", 1, "-c", job.connections, "-f", file]
        command += ["-D", f"scale={job.rows}"]
        _, starting_s = harness.run_program([*command, "-t", 1], environment)
        output, cpu_s = harness.run_program([*command, *options], environment, on_start, stderr=subprocess.STDOUT)
    return output, cpu_s - starting_s


def _build_pgbench_script(job: Job) -> str:
    return f"\\set number random(0, {job.rows - 1})\n{job.statement.replace('$1', ':number')};\n"


def measure_pgbench(job: Job, cluster: Cluster) -> Measurement:
    """Measure pgbench on the job's statement. pgbench has one user per connection."""
    output, cpu_s = run_pgbench(job, cluster.binaries, _build_pgbench_script(job), "-T", round(job.seconds + WARMUP_S))
    rate = re.search(r"tps = ([\d.]+)", output)
    count = re.search(r"number of transactions actually processed: (\d+)", output)
    if not rate or not count:
        raise click.ClickException(f"pgbench failed: {output}")
    requests = int(count.group(1))
    return {"requests": requests, "seconds": requests / float(rate.group(1)), "cpu_s": cpu_s}


def measure_pgbench_after_warmup(job: Job, binaries: str, script: str, on_start: Callable[[int], None]) -> Measurement:
    """Count pgbench's requests from `job.start_s` on, by its progress lines. It has no warm-up of its own."""
    options = "-T", math.ceil(job.start_s + job.seconds - time.monotonic()), "-P", 1, "--progress-timestamp"
    output, _ = run_pgbench(job, binaries, script, *options, on_start=on_start)
    offset_s = time.time() - time.monotonic()
    lines = [(float(at) - offset_s, float(tps)) for at, tps in re.findall(r"progress: (\S+) s, (\S+) tps", output)]
    lines = [(at, tps) for at, tps in lines if at >= job.start_s]
    if len(lines) < 2:
        raise click.ClickException(f"pgbench failed: {output}")
    requests = sum((at - before) * tps for (before, _), (at, tps) in itertools.pairwise(lines))
    return {"requests": requests, "from_s": lines[0][0], "to_s": lines[-1][0]}


@contextlib.contextmanager
def start_labkit_versions(measure_client: str, before: str) -> Iterator[dict[str, Callable[[Job], Measurement]]]:
    """Yield a job runner for this labkit and, if `before` names a checkout, one for that version."""
    with contextlib.ExitStack() as processes:

        def start_runner(checkout: str) -> Callable[[Job], Measurement]:
            run = processes.enter_context(harness.start_python_client("benchmarks.sql_clients", measure_client))
            return lambda job: run(asdict(replace(job, checkout=checkout)))

        yield {"labkit": start_runner("")} | ({"before": start_runner(before)} if before else {})


def measure_client(name: str, job: Job, cluster: Cluster) -> Measurement:
    if name == "pgbench":
        return measure_pgbench(job, cluster)
    return harness.run_python_client("benchmarks.sql_clients", name, asdict(job), job.seconds)


def measure_in_turns(jobs: Mapping[str, Job], binaries: str, before: str, *, are_scripts: bool = False) -> Round:
    """Measure each client on its job, in short interleaved turns, for a total of `_BATCH_S` each."""
    start_s = time.monotonic() + _STARTUP_S * len(jobs)

    def run(name: str, on_start: Callable[[int], None]) -> Measurement:
        job = replace(jobs[name], seconds=_BATCH_S * len(jobs), start_s=start_s)
        if name == "pgbench":
            script = job.statement if are_scripts else _build_pgbench_script(job)
            return measure_pgbench_after_warmup(job, binaries, script, on_start)
        program = "labkit_script" if are_scripts else "labkit" if name == "before" else name
        with harness.start_python_client("benchmarks.sql_clients", program, on_start) as client:
            return client(asdict(replace(job, checkout=before if name == "before" else "")))

    return time_slicing.measure_in_time_slices({name: functools.partial(run, name) for name in jobs}, start_s)


def format_ratio(
    batches: Sequence[Round], name: str, metric: Callable[[Measurement], float], labkit: str = "labkit"
) -> str:
    """Format the ratio of labkit's metric to that of the client `name`, with its 95 % confidence interval."""
    middle, low, high = intervals.paired_ratio(
        *([metric(batch[client]) for batch in batches] for client in (name, labkit))
    )
    return "" if name == labkit else f"{middle:.2f} × (CI {low:.2f} – {high:.2f})"


def format_table(measured: Sequence[Round], batches: Sequence[Round] = ()) -> str:
    """Format each client's throughput and CPU cost, and labkit's ratios to them, as a Markdown table."""
    rate, cost = (
        harness.summarize_by_client(measured, metric) for metric in (harness.requests_per_s, harness.cpu_us_per_request)
    )
    rate_ratios, cpu_ratios = (
        harness.summarize_labkit_ratios(measured, metric)
        for metric in (harness.requests_per_s, harness.cpu_us_per_request)
    )
    lines = ["| client | requests/s | client CPU per request | labkit's throughput is | labkit's CPU is |"]
    lines += ["|---|---:|---:|---:|---:|"]
    for name in rate:
        ratios = [format_spread(by_client[name], 2, " ×") for by_client in (rate_ratios, cpu_ratios)]
        if batches:
            ratios = [
                format_ratio(batches, name, metric) for metric in (harness.requests_per_s, harness.cpu_us_per_request)
            ]
        cells = format_spread(rate[name]), format_spread(cost[name], 1, " µs"), *ratios
        lines.append(f"| {LABELS[name]} | {' | '.join(cells)} |")
    return "\n".join(lines)


@click.command()
@click.option(
    "--rounds", "count", type=click.IntRange(1), help="take the ratios from this many rounds, not from short turns"
)
@click.option("--seconds", default=5.0, show_default=True, help="measured seconds per client and round")
@click.option("--users", default=1000, show_default=True, help="virtual users (pgbench has one per connection)")
@click.option("--connections", default=32, show_default=True)
@click.option("--rows", default=1_000_000, show_default=True, help="users in the table")
@click.option(
    "--only",
    multiple=True,
    type=click.Choice(["labkit", *_OTHER_CLIENTS]),
    help="compare labkit with these clients only",
)
@click.option("--out", type=click.Path(path_type=Path), help="folder for bench.json and bench.svg")
@BEFORE_OPTION
def main(
    count: int | None,
    seconds: float,
    users: int,
    connections: int,
    rows: int,
    only: tuple[str, ...],
    out: Path,
    before: str,
) -> None:
    """Benchmark the load generators against one embedded server."""
    if psycopg.pq.__impl__ == "python":
        raise click.ClickException("this would measure psycopg's pure Python pq; install psycopg[binary]")
    names = ["labkit", *(["before"] if before else []), *(name for name in _OTHER_CLIENTS if not only or name in only)]
    out = out or paths.data_folder() / "bench"
    out.mkdir(parents=True, exist_ok=True)
    provider = providers.get_provider("embedded")
    cluster = provider.up(ClusterSpec(name="bench", replicas=0))
    try:
        spec = dataset.DatasetSpec(rows)
        dataset.seed(cluster, spec)
        statement = GetUserByNumberWorkload(spec).statement
        job = Job(cluster.primary().conninfo("app"), statement, rows, spec.seed, users, connections, seconds)
        with start_labkit_versions("labkit", before) as labkit_runners:
            measured = harness.run_interleaved_rounds(
                names,
                count or _ROUNDS,
                lambda name: (
                    labkit_runners[name](job) if name in labkit_runners else measure_client(name, job, cluster)
                ),
            )
        batches = [
            measure_in_turns(dict.fromkeys(names, job), cluster.binaries, before)
            for _ in range(0 if count else _BATCHES)
        ]
    finally:
        provider.down("bench")
    facts = harness.describe_environment() | {"postgresql": cluster.version, "users": users, "connections": connections}
    content = {"facts": facts, "rows": rows, "seconds": seconds, "rounds": measured, "turns": batches}
    (out / "bench.json").write_text(json.dumps(content, indent=1), encoding="utf-8")
    panels = [
        ChartPanel("requests/s (more is better)", harness.summarize_by_client(measured, harness.requests_per_s)),
        ChartPanel(
            "client CPU, µs/request (less is better)", harness.summarize_by_client(measured, harness.cpu_us_per_request)
        ),
    ]
    harness.save_bar_chart(panels, LABELS, out / "bench.svg")
    print(f"{len(measured)} rounds of {seconds:g} s, {connections} connections, {users} users, {rows:,} rows")
    print(f"median (range){f'; ratios from {len(batches)} batches of short turns' * bool(batches)}\n")
    print(format_table(measured, batches))
    print(f"\n{out / 'bench.json'}\n{out / 'bench.svg'}")


if __name__ == "__main__":
    main()
