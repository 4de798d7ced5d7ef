"""`make bench`: labkit's load generator beside pgbench, asyncpg, psycopg's pool and Locust.

All contenders use one server, the same query and the same number of connections; each has a process of its own. Their
absolute figures come from rounds of continuous load. Their ratios come from short interleaved turns, or from the rounds
if `--rounds` is given. Prints a table; writes JSON and a figure.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import math
import re
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, replace
from pathlib import Path

import click
import psycopg

from benchmarks import rounds, turns
from benchmarks.contenders import WARMUP_S, Job
from benchmarks.rounds import Found, Panel, Round, shown
from labkit._internal import paths
from labkit.analysis.statistics import intervals
from labkit.clusters import providers
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.interface import ClusterSpec
from labkit.loadgen import dataset
from labkit.loadgen.workloads.get_user import GetUserByNumber

LABELS = {
    "labkit": "labkit",
    "before": "labkit before",
    "pgbench": "pgbench -M prepared -j 1",
    "asyncpg_pool": "asyncpg pool, uvloop",
    "psycopg_pool": "psycopg AsyncConnectionPool, uvloop",
    "locust_users": "Locust, psycopg users",
}
_OTHERS = list(LABELS)[2:]
_ROUNDS, _BATCHES = 3, 10
_BATCH_S = 1.5  # of each contender
_STARTUP_S = 1.5  # for each contender: imports and logins

BEFORE = click.option(
    "--before",
    type=click.Path(exists=True, file_okay=False, resolve_path=True),
    callback=lambda _context, _option, folder: _checkout(folder),
    help="a checkout of another version of labkit, which takes turns too",
)
_PG = {"dbname": "PGDATABASE"} | {
    keyword: f"PG{keyword.upper()}" for keyword in ("host", "port", "user", "password", "sslmode")
}
"""Keyword of a connection string -> the environment variable that libpq takes it from."""


def _checkout(folder: str | None) -> str:
    if folder and not (Path(folder) / "labkit" / "__init__.py").exists():  # this version would be measured twice
        raise click.BadParameter(f"{folder} has no package labkit")
    return folder or ""


def run_pgbench(
    job: Job, binaries: str, script: str, *options: object, on_start: Callable[[int], None] = lambda _: None
) -> tuple[str, float]:
    """What pgbench says of a script, and its CPU without that of starting and logging in, as for the others."""
    known = psycopg.conninfo.conninfo_to_dict(job.conninfo)
    # Every user can read a command line.
    server = {variable: str(known[name]) for name, variable in _PG.items() if name in known}
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "script.sql"
        file.write_text(script, encoding="utf-8")
        words = [Path(binaries) / "pgbench", "-n", "-M", "prepared", "-j", 1, "-c", job.connections, "-f", file]
        words += ["-D", f"scale={job.rows}"]
        _, starting_s = rounds.program([*words, "-t", 1], server)
        said, cpu_s = rounds.program([*words, *options], server, on_start, stderr=subprocess.STDOUT)
    return said, cpu_s - starting_s


def _script(job: Job) -> str:
    return f"\\set number random(0, {job.rows - 1})\n{job.statement.replace('$1', ':number')};\n"


def pgbench(job: Job, cluster: Cluster) -> Found:
    """pgbench on the same statement; its users are its connections."""
    said, cpu_s = run_pgbench(job, cluster.binaries, _script(job), "-T", round(job.seconds + WARMUP_S))
    rate = re.search(r"tps = ([\d.]+)", said)
    count = re.search(r"number of transactions actually processed: (\d+)", said)
    if not rate or not count:
        raise click.ClickException(f"pgbench failed: {said}")
    requests = int(count.group(1))
    return {"requests": requests, "seconds": requests / float(rate.group(1)), "cpu_s": cpu_s}


def pgbench_after_warmup(job: Job, cluster: Cluster, on_start: Callable[[int], None]) -> Found:
    """Count pgbench's requests from `job.start_s` on, by its progress lines. It has no warm-up of its own."""
    options = "-T", math.ceil(job.start_s + job.seconds - time.monotonic()), "-P", 1, "--progress-timestamp"
    output, _ = run_pgbench(job, cluster.binaries, _script(job), *options, on_start=on_start)
    offset_s = time.time() - time.monotonic()
    lines = [(float(at) - offset_s, float(tps)) for at, tps in re.findall(r"progress: (\S+) s, (\S+) tps", output)]
    lines = [(at, tps) for at, tps in lines if at >= job.start_s]
    if len(lines) < 2:
        raise click.ClickException(f"pgbench failed: {output}")
    requests = sum((at - before) * tps for (before, _), (at, tps) in itertools.pairwise(lines))
    return {"requests": requests, "from_s": lines[0][0], "to_s": lines[-1][0]}


@contextlib.contextmanager
def versions(contender: str, before: str) -> Iterator[dict[str, Callable[[Job], Found]]]:
    """What runs a job with this labkit, and with the one `before` if there is one."""
    with contextlib.ExitStack() as processes:

        def started(checkout: str) -> Callable[[Job], Found]:
            run = processes.enter_context(rounds.kept_process("benchmarks.contenders", contender))
            return lambda job: run(asdict(replace(job, checkout=checkout)))

        yield {"labkit": started("")} | ({"before": started(before)} if before else {})


def contender(name: str, job: Job, cluster: Cluster) -> Found:
    if name == "pgbench":
        return pgbench(job, cluster)
    return rounds.in_a_process("benchmarks.contenders", name, asdict(job), job.seconds)


def batch_of_turns(names: Sequence[str], job: Job, cluster: Cluster, before: str) -> Round:
    """Let all contenders take short turns, for `_BATCH_S` each."""
    job = replace(job, seconds=_BATCH_S * len(names), start_s=time.monotonic() + _STARTUP_S * len(names))

    def run(name: str, on_start: Callable[[int], None]) -> Found:
        if name == "pgbench":
            return pgbench_after_warmup(job, cluster, on_start)
        program, checkout = ("labkit", before) if name == "before" else (name, "")
        with rounds.kept_process("benchmarks.contenders", program, on_start) as client:
            return client(asdict(replace(job, checkout=checkout)))

    return turns.measure({name: functools.partial(run, name) for name in names}, job.start_s)


def _ratio(batches: Sequence[Round], name: str, of: Callable[[Found], float]) -> str:
    """Return labkit's figure as a multiple of a contender's, with its 95 % confidence interval."""
    middle, low, high = intervals.paired_ratio(*([of(batch[side]) for batch in batches] for side in (name, "labkit")))
    return "" if name == "labkit" else f"{middle:.2f} × (CI {low:.2f} – {high:.2f})"


def table(measured: Sequence[Round], batches: Sequence[Round] = ()) -> str:
    """Throughput and CPU of every contender, and how many times its throughput labkit's is."""
    rate, cost = (rounds.figures(measured, of) for of in (rounds.per_second, rounds.cpu_us))
    faster, dearer = (rounds.labkit_is_times(measured, of) for of in (rounds.per_second, rounds.cpu_us))
    lines = ["| client | requests/s | client CPU per request | labkit's throughput is | labkit's CPU is |"]
    lines += ["|---|---:|---:|---:|---:|"]
    for name in rate:
        ratios = [shown(each[name], 2, " ×") for each in (faster, dearer)]
        if batches:
            ratios = [_ratio(batches, name, of) for of in (rounds.per_second, rounds.cpu_us)]
        cells = shown(rate[name]), shown(cost[name], 1, " µs"), *ratios
        lines.append(f"| {LABELS[name]} | {' | '.join(cells)} |")
    return "\n".join(lines)


@click.command()
@click.option(
    "--rounds", "count", type=click.IntRange(1), help="take the ratios from this many rounds, not from short turns"
)
@click.option("--seconds", default=5.0, show_default=True, help="measured seconds of each contender in each round")
@click.option("--users", default=1000, show_default=True, help="virtual users of all but pgbench")
@click.option("--connections", default=32, show_default=True)
@click.option("--rows", default=1_000_000, show_default=True, help="users in the table")
@click.option("--only", multiple=True, type=click.Choice(["labkit", *_OTHERS]), help="labkit and these (default: all)")
@click.option("--out", type=click.Path(path_type=Path), help="folder for bench.json and bench.svg")
@BEFORE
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
    names = ["labkit", *(["before"] if before else []), *(name for name in _OTHERS if not only or name in only)]
    out = out or paths.data_folder() / "bench"
    out.mkdir(parents=True, exist_ok=True)
    provider = providers.get_provider("embedded")
    cluster = provider.up(ClusterSpec(name="bench", replicas=0))
    try:
        spec = dataset.DatasetSpec(rows)
        dataset.seed(cluster, spec)
        statement = GetUserByNumber(spec).statement
        job = Job(cluster.primary().conninfo("app"), statement, rows, spec.seed, users, connections, seconds)
        with versions("labkit", before) as own:
            measured = rounds.interleaved(
                names, count or _ROUNDS, lambda name: own[name](job) if name in own else contender(name, job, cluster)
            )
        batches = [batch_of_turns(names, job, cluster, before) for _ in range(0 if count else _BATCHES)]
    finally:
        provider.down("bench")
    facts = rounds.facts() | {"postgresql": cluster.version, "users": users, "connections": connections}
    content = {"facts": facts, "rows": rows, "seconds": seconds, "rounds": measured, "turns": batches}
    (out / "bench.json").write_text(json.dumps(content, indent=1), encoding="utf-8")
    panels = [
        Panel("requests/s (more is better)", rounds.figures(measured, rounds.per_second)),
        Panel("client CPU, µs/request (less is better)", rounds.figures(measured, rounds.cpu_us)),
    ]
    rounds.bars(panels, LABELS, out / "bench.svg")
    print(f"{len(measured)} rounds of {seconds:g} s, {connections} connections, {users} users, {rows:,} rows")
    print(f"median (range){f'; ratios from {len(batches)} batches of short turns' * bool(batches)}\n")
    print(table(measured, batches))
    print(f"\n{out / 'bench.json'}\n{out / 'bench.svg'}")


if __name__ == "__main__":
    main()
