"""`make bench`: labkit's load generator beside pgbench, asyncpg, psycopg's pool and Locust.

In every round all contenders run in turn on one server, with the same query and the same number of connections; each
in a process of its own. Prints a table of medians and ranges; writes JSON and a figure.
"""

from __future__ import annotations

import json
import re
import tempfile
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

import click
import psycopg

from benchmarks import rounds
from benchmarks.contenders import WARMUP_S, Job
from benchmarks.rounds import Found, Panel, Round, shown
from labkit import paths
from labkit.lab import dataset, providers
from labkit.lab.cluster.cluster import Cluster
from labkit.lab.providers.provisioning import ClusterSpec
from labkit.lab.workloads.get_user import GetUserByNumber

LABELS = {
    "labkit": "labkit",
    "pgbench": "pgbench -M prepared -j 1",
    "asyncpg_pool": "asyncpg pool, uvloop",
    "psycopg_pool": "psycopg AsyncConnectionPool, uvloop",
    "locust_users": "Locust, psycopg users",
}


_PG = {"host": "PGHOST", "port": "PGPORT", "user": "PGUSER", "password": "PGPASSWORD", "dbname": "PGDATABASE"}
"""Keyword of a connection string -> the environment variable that libpq takes it from."""


def pgbench(job: Job, cluster: Cluster) -> Found:
    """pgbench on the same statement; its users are its connections."""
    with tempfile.TemporaryDirectory() as folder:
        script = Path(folder) / "get-user.sql"
        script.write_text(
            f"\\set number random(0, {job.rows - 1})\n{job.statement.replace('$1', ':number')};\n", encoding="utf-8"
        )
        known = psycopg.conninfo.conninfo_to_dict(job.conninfo)
        words = [Path(cluster.binaries) / "pgbench", "-n", "-M", "prepared", "-j", 1, "-c", job.connections]
        words += ["-T", round(job.seconds + WARMUP_S), "-f", script]
        # Every user can read a command line.
        server = {variable: str(known[name]) for name, variable in _PG.items() if name in known}
        said, cpu_s = rounds.program(words, server)
    rate = re.search(r"tps = ([\d.]+)", said)
    count = re.search(r"number of transactions actually processed: (\d+)", said)
    if not rate or not count:
        raise click.ClickException(f"pgbench failed: {said}")
    requests = int(count.group(1))
    return {"requests": requests, "seconds": requests / float(rate.group(1)), "cpu_s": cpu_s}


def contender(name: str, job: Job, cluster: Cluster) -> Found:
    if name == "pgbench":
        return pgbench(job, cluster)
    return rounds.in_a_process("benchmarks.contenders", name, asdict(job), job.seconds)


def table(measured: Sequence[Round]) -> str:
    """Throughput and CPU of every contender, and how many times its throughput labkit's is."""
    rate, cost = (rounds.figures(measured, of) for of in (rounds.per_second, rounds.cpu_us))
    ratio = rounds.labkit_is_times(measured, rounds.per_second)
    lines = ["| client | requests/s | client CPU per request | labkit's throughput is |", "|---|---:|---:|---:|"]
    lines += [
        f"| {LABELS[name]} | {shown(rate[name])} | {shown(cost[name], 1, ' µs')} | {shown(ratio[name], 2, ' ×')} |"
        for name in rate
    ]
    return "\n".join(lines)


@click.command()
@click.option("--rounds", "count", default=5, show_default=True)
@click.option("--seconds", default=5.0, show_default=True, help="measured seconds of each contender in each round")
@click.option("--users", default=1000, show_default=True, help="virtual users of all but pgbench")
@click.option("--connections", default=32, show_default=True)
@click.option("--rows", default=1_000_000, show_default=True, help="users in the table")
@click.option("--only", multiple=True, type=click.Choice(list(LABELS)), help="labkit and these (default: all)")
@click.option("--out", type=click.Path(path_type=Path), help="folder for bench.json and bench.svg")
def main(count: int, seconds: float, users: int, connections: int, rows: int, only: tuple[str, ...], out: Path) -> None:
    """Benchmark the load generators against one embedded server."""
    if psycopg.pq.__impl__ == "python":
        raise click.ClickException("this would measure psycopg's pure Python pq; install psycopg[binary]")
    names = ["labkit", *(name for name in LABELS if name != "labkit" and (not only or name in only))]
    out = out or paths.data() / "bench"
    out.mkdir(parents=True, exist_ok=True)
    provider = providers.provider("embedded")
    cluster = provider.up(ClusterSpec(name="bench", replicas=0))
    try:
        spec = dataset.DatasetSpec(rows)
        dataset.seed(cluster, spec)
        statement = GetUserByNumber(spec).statement
        job = Job(cluster.primary().conninfo("app"), statement, rows, spec.seed, users, connections, seconds)
        measured = rounds.interleaved(names, count, lambda name: contender(name, job, cluster))
    finally:
        provider.down("bench")
    facts = rounds.facts() | {"postgresql": cluster.version, "users": users, "connections": connections}
    content = {"facts": facts, "rows": rows, "seconds": seconds, "rounds": measured}
    (out / "bench.json").write_text(json.dumps(content, indent=1), encoding="utf-8")
    panels = [
        Panel("requests/s (more is better)", rounds.figures(measured, rounds.per_second)),
        Panel("client CPU, µs/request (less is better)", rounds.figures(measured, rounds.cpu_us)),
    ]
    rounds.bars(panels, LABELS, out / "bench.svg")
    print(f"{count} rounds of {seconds:g} s, {connections} connections, {users} users, {rows:,} rows; median (range)\n")
    print(table(measured))
    print(f"\n{out / 'bench.json'}\n{out / 'bench.svg'}")


if __name__ == "__main__":
    main()
