"""`python -m benchmarks.scripts`: labkit beside `pgbench -M prepared -j 1` on pgbench's built-in scripts and a join.

Both run the same script in turn on one server, with as many users as connections or at a rate, and record every
request. What each did in the measured seconds is taken from its record; pg_stat_statements says whether labkit sent as
many as it counts.
"""

from __future__ import annotations

import contextlib
import json
import tempfile
from collections.abc import Callable, Iterator
from operator import itemgetter
from pathlib import Path

import click
import numpy as np

from benchmarks import rounds
from benchmarks.contenders import PERCENTILES, WARMUP_S, Job, latencies
from benchmarks.load import BEFORE, run_pgbench, versions
from benchmarks.rounds import Found, Round, shown
from labkit._internal import paths
from labkit.clusters import providers
from labkit.clusters.node import Node
from labkit.clusters.providers.attach.node import AttachedNode
from labkit.clusters.providers.interface import ClusterSpec
from labkit.loadgen.dataset import pgbench as pgbench_tables
from labkit.loadgen.workloads.script.builtin_scripts import PGBENCH_BUILTIN_SCRIPTS

SCRIPTS = {
    **PGBENCH_BUILTIN_SCRIPTS,
    "join": r"""\set aid random(1, 100000 * :scale - 19)
SELECT a.aid, a.abalance, a.filler, b.bid, b.bbalance FROM pgbench_accounts AS a JOIN pgbench_branches AS b USING (bid)
WHERE a.aid >= :aid ORDER BY a.aid LIMIT 20;
-- expect rows=20
""",
}
_CALLS = "SELECT coalesce(sum(calls), 0) FROM pg_stat_statements WHERE query LIKE 'SELECT %abalance%pgbench_accounts%'"
_TRIED = 10  # labkit runs a statement a few times before a load, to see whether the server takes it


def pgbench(job: Job, binaries: str) -> Found:
    """What pgbench logged in its last seconds; its CPU is that of the whole run, shared out."""
    with tempfile.TemporaryDirectory() as folder:
        options = ["-T", round(job.seconds + WARMUP_S), "-l", f"--log-prefix={folder}/log"]
        _, cpu_s = run_pgbench(job, binaries, job.statement, *options, *(["-R", job.rate] if job.rate else []))
        (log,) = Path(folder).iterdir()
        rows = np.loadtxt(log, ndmin=2)
    # Its time begins before its connections are open, and that takes a while on a busy machine.
    if len(rows) < 2 or np.ptp(ended_s := rows[:, 4] + rows[:, 5] / 1e6) < job.seconds / 2:
        raise click.ClickException("pgbench spent most of its time connecting; give it more --seconds")
    inside = ended_s > ended_s.max() - job.seconds
    late_ms = rows[inside, 6] / 1e3 if job.rate else [0.0]  # its latency has this schedule lag in it, as labkit's has
    found = {"seconds": float(np.ptp(ended_s[inside])), "cpu_s": float(cpu_s * inside.mean())}
    return found | latencies(rows[inside, 2] / 1e3, late_ms)


def labkit(run: Callable[[Job], Found], job: Job, server: Node) -> Found:
    with server.session() as connection:
        ((earlier,),) = connection.execute(_CALLS)
        found = run(job)
        ((calls,),) = connection.execute(_CALLS)
    if not 0 <= calls - earlier - found["sent"] <= _TRIED:
        raise click.ClickException(f"{found['sent']} requests, the server counted {calls - earlier}")
    return found


def lines(script: str, measured: list[Round], rate: float) -> Iterator[str]:
    """Rows of the table: each figure of all, and as a multiple of pgbench's, round by round."""
    yield _line(script, "requests/s", measured, rounds.per_second, 0)
    yield _line(script, "client CPU, µs", measured, rounds.cpu_us, 1)
    for name in ("mean", *(f"p{p}" for p in PERCENTILES)):
        yield _line(script, f"{name}, ms", measured, itemgetter(f"{name}_ms"), 3)
    yield _line(script, "requests in flight", measured, lambda f: rounds.per_second(f) * f["mean_ms"] / 1e3, 1)
    if rate:
        yield _line(script, "sent late by, p50, ms", measured, itemgetter("late_ms"), 3)


def _line(script: str, title: str, measured: list[Round], of: Callable[[Found], float], decimals: int) -> str:
    cells = [shown(figure, decimals) for figure in rounds.figures(measured, of).values()]
    for name in list(measured[0])[:-1]:
        cells.append(shown(rounds.spread([of(each[name]) / of(each["pgbench"]) for each in measured]), 2))
    return f"| {script} | {title} | {' | '.join(cells)} |"


@contextlib.contextmanager
def _embedded(scale: int) -> Iterator[tuple[Node, str]]:
    """A server with pgbench's tables, and the folder of its programs."""
    provider, settings = providers.get_provider("embedded"), {"shared_preload_libraries": "pg_stat_statements"}
    cluster = provider.up(ClusterSpec(name="bench-scripts", replicas=0, settings=settings))
    try:
        pgbench_tables.create_tables(cluster.primary(), scale)
        with cluster.primary().session() as connection:
            connection.execute("CREATE EXTENSION IF NOT EXISTS pg_stat_statements")
        yield cluster.primary(), cluster.binaries
    finally:
        provider.down("bench-scripts", purge=True)


@click.command()
@click.option("--rounds", "count", default=7, show_default=True)
@click.option("--seconds", default=4.0, show_default=True, help="measured seconds of each in each round")
@click.option("--connections", default=16, show_default=True)
@click.option("--scale", default=10, show_default=True, help="of the embedded server's tables")
@click.option("--script", "scripts", multiple=True, type=click.Choice(list(SCRIPTS)), help="default: pgbench's own")
@click.option("--rate", default=0.0, help="requests a second (default: as many as are answered)")
@click.option("--server", help="a server of yours with pgbench's tables and pg_stat_statements; password in PGPASSWORD")
@click.option("--programs", default="/usr/bin", show_default=True, help="with --server: the folder of pgbench")
@click.option("--out", type=click.Path(path_type=Path), help="folder for scripts.json")
@BEFORE
def main(
    count: int,
    seconds: float,
    connections: int,
    scale: int,
    scripts: tuple[str, ...],
    rate: float,
    server: str | None,
    programs: str,
    out: Path | None,
    before: str,
) -> None:
    """Compare labkit and pgbench on scripts, on one server: an embedded one, or yours."""
    out, names = out or paths.data_folder() / "bench", ["labkit", *(["before"] if before else []), "pgbench"]
    out.mkdir(parents=True, exist_ok=True)
    columns = [*names, *(f"{name} / pgbench" for name in names[:-1])]
    table, kept = [f"| script | | {' | '.join(columns)} |", "|---|---|" + "---:|" * len(columns)], {}
    given = contextlib.nullcontext((AttachedNode("pg1", server), programs)) if server else _embedded(scale)
    with given as (node, binaries), versions("labkit_script", before) as own:
        if not (scale := pgbench_tables.read_scale_factor(node) or 0):
            raise click.ClickException("the server has no tables of pgbench; make them with pgbench -i")
        with node.session() as connection:
            version, tls = connection.info.parameter_status("server_version"), connection.pgconn.ssl_in_use
        for script in scripts or (
            ["join"] if server else PGBENCH_BUILTIN_SCRIPTS
        ):  # nothing writes to yours unless it is named
            job = Job(node.conninfo("app"), SCRIPTS[script], scale, 1, connections, connections, seconds, rate=rate)

            def run(name: str, job: Job = job) -> Found:
                if name == "pgbench":
                    return pgbench(job, binaries)
                return labkit(own[name], job, node)

            kept[script] = rounds.interleaved(names, count, run)
            table += lines(script, kept[script], rate)
    facts = {"postgresql": version, "tls": bool(tls), "connections": connections, "scale": scale, "rate": rate}
    content = {"facts": rounds.facts() | facts, "rounds": kept}
    (out / "scripts.json").write_text(json.dumps(content, indent=1), encoding="utf-8")
    print(
        f"{count} rounds of {seconds:g} s, {connections} connections{' with TLS' * tls}, scale {scale}; median (range)"
    )
    print("\n" + "\n".join(table) + f"\n\n{out / 'scripts.json'}")


if __name__ == "__main__":
    main()
