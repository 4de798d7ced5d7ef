"""`python -m benchmarks.scripts`: labkit beside `pgbench -M prepared -j 1` on pgbench's built-in scripts.

Both run the same script in turn on one server, with as many users as connections, and record every request. What each
did in the measured seconds is taken from its record; pg_stat_statements says whether labkit sent as many as it
counts.
"""

from __future__ import annotations

import json
import tempfile
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import click
import numpy as np
import psycopg

from benchmarks import rounds
from benchmarks.load import _PG
from benchmarks.rounds import Found, Round, shown
from labkit import paths
from labkit.lab import providers
from labkit.lab.cluster.cluster import Cluster
from labkit.lab.dataset import pgbench as tables
from labkit.lab.load.arrivals import Closed
from labkit.lab.load.shards import Generators
from labkit.lab.load.spec import LoadSpec, Target
from labkit.lab.providers.provisioning import ClusterSpec
from labkit.lab.workloads.script import asking
from labkit.lab.workloads.script.builtins import BUILTINS
from labkit.lab.workloads.script.reading import read
from labkit.lab.workloads.script.workload import Scripted
from labkit.run.parts import Tables

WARMUP_S = 1.0
_CONNECTING_S = 1.0
PERCENTILES = (50, 95, 99)


def _found(latency_ms: np.ndarray, seconds: float, cpu_s: float) -> Found:
    if not len(latency_ms):
        raise click.ClickException("no request was answered in the measured seconds")
    percentiles = {f"p{p}_ms": float(np.percentile(latency_ms, p)) for p in PERCENTILES}
    return {"requests": len(latency_ms), "seconds": seconds, "cpu_s": cpu_s, **percentiles}


def pgbench(cluster: Cluster, script: str, connections: int, seconds: float) -> Found:
    """What pgbench logged in its last seconds; its CPU is that of the whole run, shared out."""
    known = psycopg.conninfo.conninfo_to_dict(cluster.primary().conninfo("app"))
    with tempfile.TemporaryDirectory() as folder:
        words = [Path(cluster.binaries) / "pgbench", "-n", "-M", "prepared", "-j", 1, "-c", connections, "-b", script]
        # Its time begins before its connections are open, and that takes a while on a busy machine.
        words += ["-T", round(seconds + WARMUP_S + _CONNECTING_S), "-l", f"--log-prefix={folder}/log"]
        _, cpu_s = rounds.program(
            words, {variable: str(known[name]) for name, variable in _PG.items() if name in known}
        )
        (log,) = Path(folder).iterdir()
        rows = [line.split() for line in log.read_text(encoding="ascii").splitlines()]
    ended_s = np.array([int(row[4]) + int(row[5]) / 1e6 for row in rows])
    latency_ms = np.array([int(row[2]) / 1e3 for row in rows])
    if len(rows) < 2 or np.ptp(ended_s) < seconds / 2:  # it was still connecting
        return pgbench(cluster, script, connections, seconds)
    last_s = ended_s.max()
    inside = ended_s > last_s - min(seconds, last_s - ended_s.min())
    return _found(latency_ms[inside], last_s - ended_s[inside].min(), cpu_s * inside.sum() / len(rows))


def labkit(cluster: Cluster, script: str, connections: int, seconds: float, generators: Generators) -> Found:
    primary = cluster.primary()
    variables = {"scale": tables.scale(primary), "random_seed": 1, "default_seed": 1}
    asked = asking.ask([read(BUILTINS[script], script)], [primary], variables, 30.0)
    load = Scripted(script, asked.scripts, (1,), tuple(variables.items()), writing=asked.writes)
    with tempfile.TemporaryDirectory() as folder:
        spec = LoadSpec(
            workload=load,
            targets=(Target("pg1", primary.conninfo("app"), connections),),
            arrivals=Closed(connections),
            duration_s=seconds,
            warmup_s=WARMUP_S,
            timeout_s=30,
            seed=time.time_ns() % 2**31,
            part=Path(folder) / "ops" / "part.parquet",
        )
        with primary.session() as connection:
            connection.execute("SELECT pg_stat_statements_reset()")
            (result,) = generators.load(replace(spec, epoch_ns=time.monotonic_ns()))
            counted = connection.execute(
                "SELECT calls FROM pg_stat_statements WHERE query LIKE 'SELECT abalance FROM pgbench_accounts%'"
            ).fetchone()
        ops = Tables(Path(folder)).table("ops")
    if result.sqlstates or counted != (result.requests,):
        raise click.ClickException(f"{result.requests} requests, the server counted {counted}; {result.problems}")
    done = ops["start_ns"] + ops["latency_ns"]
    inside = ops[(done >= result.warm_until_ns) & (done < result.to_ns)]
    seconds = (result.to_ns - result.warm_until_ns) / 1e9
    return _found(inside["latency_ns"].to_numpy() / 1e6, seconds, result.generator_cpu_percent / 100 * seconds)


def lines(script: str, measured: list[Round]) -> Iterator[str]:
    """Rows of the table: each figure of both, and labkit's as a multiple of pgbench's, round by round."""
    kinds = {"requests/s": (rounds.per_second, 0), "client CPU, µs": (rounds.cpu_us, 1)}
    for title, (of, decimals) in kinds.items():
        yield _line(script, title, measured, of, decimals)
    for p in PERCENTILES:
        yield _line(script, f"p{p}, ms", measured, lambda found, name=f"p{p}_ms": found[name], 2)


def _line(script: str, title: str, measured: list[Round], of: rounds.Callable[[Found], float], decimals: int) -> str:
    both, times = rounds.figures(measured, of), rounds.labkit_is_times(measured, of)["pgbench"]
    found = [shown(both["labkit"], decimals), shown(both["pgbench"], decimals), shown(times, 2)]
    return f"| {script} | {title} | {' | '.join(found)} |"


@click.command()
@click.option("--rounds", "count", default=7, show_default=True)
@click.option("--seconds", default=4.0, show_default=True, help="measured seconds of each in each round")
@click.option("--connections", default=16, show_default=True)
@click.option("--scale", default=10, show_default=True)
@click.option("--out", type=click.Path(path_type=Path), help="folder for scripts.json")
def main(count: int, seconds: float, connections: int, scale: int, out: Path | None) -> None:
    """Compare labkit and pgbench on pgbench's scripts, on one embedded server."""
    provider, out = providers.provider("embedded"), out or paths.data() / "bench"
    out.mkdir(parents=True, exist_ok=True)
    settings = {"shared_preload_libraries": "pg_stat_statements"}
    cluster = provider.up(ClusterSpec(name="bench-scripts", replicas=0, settings=settings))
    table = ["| script | | labkit | pgbench | labkit / pgbench |", "|---|---|---:|---:|---:|"]
    kept = {}
    try:
        tables.make(cluster.primary(), scale)
        with cluster.primary().session() as connection:
            connection.execute("CREATE EXTENSION IF NOT EXISTS pg_stat_statements")
        with Generators(1) as generators:
            for script in BUILTINS:

                def run(name: str, script: str = script) -> Found:
                    if name == "pgbench":
                        return pgbench(cluster, script, connections, seconds)
                    return labkit(cluster, script, connections, seconds, generators)

                kept[script] = rounds.interleaved(["labkit", "pgbench"], count, run)
                table += lines(script, kept[script])
    finally:
        provider.down("bench-scripts", purge=True)
    facts = rounds.facts() | {"postgresql": cluster.version, "connections": connections, "scale": scale}
    (out / "scripts.json").write_text(json.dumps({"facts": facts, "rounds": kept}, indent=1), encoding="utf-8")
    print(f"{count} rounds of {seconds:g} s, {connections} connections, scale {scale}; median (range)\n")
    print("\n".join(table) + f"\n\n{out / 'scripts.json'}")


if __name__ == "__main__":
    main()
