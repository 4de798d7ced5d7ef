"""Compare labkit with `pgbench -M prepared -j 1` on pgbench's built-in scripts and a join.

In `python -m benchmarks.scripts`, both alternately run the same script on one server, with one user per connection or
at a fixed rate. Both log every request, and the results come from those logs. labkit's request count is checked against
pg_stat_statements.

`--turns` gives more precise ratios on a noisy machine: the clients alternate every 30 ms. A suspended client keeps its
row locks, so each client has a server of its own, and they swap servers within each batch of turns.
"""

import contextlib
import json
import tempfile
from collections.abc import Callable, Iterator, Sequence
from operator import itemgetter
from pathlib import Path

import click
import numpy as np

from benchmarks import harness
from benchmarks.harness import Measurement, Round, format_spread
from benchmarks.load import BEFORE_OPTION, format_ratio, measure_in_turns, run_pgbench, start_labkit_versions
from benchmarks.sql_clients import PERCENTILES, WARMUP_S, Job, summarize_latencies
from labkit._internal import paths
from labkit.clusters import providers
from labkit.clusters.node import Node
from labkit.clusters.providers.attach.node import AttachedNode
from labkit.clusters.providers.interface import ClusterSpec
from labkit.loadgen.dataset import pgbench as pgbench_tables
from labkit.loadgen.workloads.script.builtin_scripts import PGBENCH_BUILTIN_SCRIPTS

SCRIPTS = {
    **PGBENCH_BUILTIN_SCRIPTS,
    # A script whose statements depend on a response, so that labkit cannot encode them in advance.
    "gset": r"""\set aid random(1, 100000 * :scale)
BEGIN;
SELECT abalance FROM pgbench_accounts WHERE aid = :aid FOR UPDATE \gset
UPDATE pgbench_accounts SET abalance = :abalance + 1 WHERE aid = :aid;
END;
""",
    "join": r"""\set aid random(1, 100000 * :scale - 19)
SELECT a.aid, a.abalance, a.filler, b.bid, b.bbalance FROM pgbench_accounts AS a JOIN pgbench_branches AS b USING (bid)
WHERE a.aid >= :aid ORDER BY a.aid LIMIT 20;
-- expect rows=20
""",
}
_COUNT_CALLS_SQL = (
    "SELECT coalesce(sum(calls), 0) FROM pg_stat_statements WHERE query LIKE 'SELECT %abalance%pgbench_accounts%'"
)
_MAX_VALIDATION_CALLS = 10  # labkit runs a statement a few times before a load, to validate it


def measure_pgbench(job: Job, binaries: str) -> Measurement:
    """Measure pgbench from the last `job.seconds` of its log. Its CPU time is prorated from the whole run."""
    with tempfile.TemporaryDirectory() as folder:
        options = ["-T", round(job.seconds + WARMUP_S), "-l", f"--log-prefix={folder}/log"]
        _, cpu_s = run_pgbench(job, binaries, job.statement, *options, *(["-R", job.rate] if job.rate else []))
        (log,) = Path(folder).iterdir()
        rows = np.loadtxt(log, ndmin=2)
    # pgbench's -T includes connection setup, which is slow on a busy machine.
    if len(rows) < 2 or np.ptp(ended_s := rows[:, 4] + rows[:, 5] / 1e6) < job.seconds / 2:
        raise click.ClickException("pgbench spent most of its time connecting; give it more --seconds")
    in_window = ended_s > ended_s.max() - job.seconds
    late_ms = rows[in_window, 6] / 1e3 if job.rate else [0.0]  # schedule lag; both clients count it as latency
    result = {"seconds": float(np.ptp(ended_s[in_window])), "cpu_s": float(cpu_s * in_window.mean())}
    return result | summarize_latencies(rows[in_window, 2] / 1e3, late_ms)


def measure_labkit(run: Callable[[Job], Measurement], job: Job, server: Node) -> Measurement:
    with server.session() as connection:
        ((calls_before,),) = connection.execute(_COUNT_CALLS_SQL)
        result = run(job)
        ((calls,),) = connection.execute(_COUNT_CALLS_SQL)
    if not 0 <= calls - calls_before - result["sent"] <= _MAX_VALIDATION_CALLS:
        raise click.ClickException(f"{result['sent']} requests, the server counted {calls - calls_before}")
    return result


def format_metric_rows(script: str, measured: list[Round], rate: float) -> Iterator[str]:
    """Yield one table row per metric, with each client's value and its per-round ratio to pgbench."""
    yield _format_row(script, "requests/s", measured, harness.requests_per_s, 0)
    yield _format_row(script, "client CPU, µs", measured, harness.cpu_us_per_request, 1)
    for name in ("mean", *(f"p{p}" for p in PERCENTILES)):
        yield _format_row(script, f"{name}, ms", measured, itemgetter(f"{name}_ms"), 3)
    yield _format_row(
        script, "requests in flight", measured, lambda f: harness.requests_per_s(f) * f["mean_ms"] / 1e3, 1
    )
    if rate:
        yield _format_row(script, "sent late by, p50, ms", measured, itemgetter("late_ms"), 3)


def _format_row(
    script: str, title: str, measured: list[Round], metric: Callable[[Measurement], float], decimals: int
) -> str:
    cells = [format_spread(summary, decimals) for summary in harness.summarize_by_client(measured, metric).values()]
    for name in list(measured[0])[:-1]:
        cells.append(
            format_spread(
                harness.compute_spread([metric(round_[name]) / metric(round_["pgbench"]) for round_ in measured]), 2
            )
        )
    return f"| {script} | {title} | {' | '.join(cells)} |"


@contextlib.contextmanager
def _start_embedded_server(scale: int, name: str = "bench-scripts") -> Iterator[tuple[Node, str]]:
    """Start an embedded server with pgbench's tables. Yield the server and the folder of its binaries."""
    provider = providers.get_provider("embedded")
    # Waiting for the disk would hide the differences between the clients.
    settings = {"shared_preload_libraries": "pg_stat_statements", "synchronous_commit": "off"}
    cluster = provider.up(ClusterSpec(name=name, replicas=0, settings=settings))
    try:
        pgbench_tables.create_tables(cluster.primary(), scale)
        with cluster.primary().session() as connection:
            connection.execute("CREATE EXTENSION IF NOT EXISTS pg_stat_statements")
        yield cluster.primary(), cluster.binaries
    finally:
        provider.down(name, purge=True)


def _measure_on_each_server(
    script: str, names: Sequence[str], servers: list[tuple[Node, str]], connections: int, scale: int, before: str
) -> Round:
    """Measure the clients in turns, once for each assignment of clients to servers, and return their totals."""
    totals = {name: dict.fromkeys(("requests", "seconds", "cpu_s"), 0.0) for name in names}
    for _ in servers[:]:
        servers.append(servers.pop(0))
        jobs = {
            name: Job(node.conninfo("app"), SCRIPTS[script], scale, 1, connections, connections, 0.0)
            for name, (node, _) in zip(names, servers, strict=True)
        }
        for name, measured in measure_in_turns(jobs, servers[0][1], before, are_scripts=True).items():
            totals[name] = {key: total + measured[key] for key, total in totals[name].items()}
    return totals


def compare_in_turns(scripts: Sequence[str], batches: int, connections: int, scale: int, before: str) -> Iterator[str]:
    """Yield the rows of a table of labkit's throughput and CPU cost as multiples of pgbench's."""
    names = ["labkit", *(["before"] if before else []), "pgbench"]
    yield from ("| script | client | requests/s | client CPU per request |", "|---|---|---:|---:|")
    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(_start_embedded_server(scale, f"bench-scripts-{name}")) for name in names]
        for script in scripts:
            measured = [
                _measure_on_each_server(script, names, servers, connections, scale, before) for _ in range(batches)
            ]
            for name in names[:-1]:
                rate = format_ratio(measured, "pgbench", harness.requests_per_s, name)
                cost = format_ratio(measured, "pgbench", harness.cpu_us_per_request, name)
                yield f"| {script} | {name} | {rate} | {cost} |"


@click.command()
@click.option("--turns", "batches", default=0, help="instead of rounds, this many batches of short turns")
@click.option("--rounds", "count", default=7, show_default=True)
@click.option("--seconds", default=4.0, show_default=True, help="measured seconds per client and round")
@click.option("--connections", default=16, show_default=True)
@click.option("--scale", default=10, show_default=True, help="pgbench scale factor for the embedded server")
@click.option("--script", "scripts", multiple=True, type=click.Choice(list(SCRIPTS)), help="default: pgbench's own")
@click.option("--rate", default=0.0, help="requests per second (default: closed loop)")
@click.option("--server", help="your own server, with pgbench's tables and pg_stat_statements; password in PGPASSWORD")
@click.option("--programs", default="/usr/bin", show_default=True, help="with --server: the folder of pgbench")
@click.option("--out", type=click.Path(path_type=Path), help="folder for scripts.json")
@BEFORE_OPTION
def main(
    batches: int,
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
    if batches:
        if server or rate:
            raise click.UsageError("--turns needs embedded servers and a closed loop")
        for row in compare_in_turns(scripts or list(PGBENCH_BUILTIN_SCRIPTS), batches, connections, scale, before):
            print(row, flush=True)
        return
    out, names = out or paths.data_folder() / "bench", ["labkit", *(["before"] if before else []), "pgbench"]
    out.mkdir(parents=True, exist_ok=True)
    columns = [*names, *(f"{name} / pgbench" for name in names[:-1])]
    table, rounds_by_script = [f"| script | | {' | '.join(columns)} |", "|---|---|" + "---:|" * len(columns)], {}
    server_context = (
        contextlib.nullcontext((AttachedNode("pg1", server), programs)) if server else _start_embedded_server(scale)
    )
    with server_context as (node, binaries), start_labkit_versions("labkit_script", before) as labkit_runners:
        if not (scale := pgbench_tables.read_scale_factor(node) or 0):
            raise click.ClickException("the server has no pgbench tables; create them with pgbench -i")
        with node.session() as connection:
            version, tls = connection.info.parameter_status("server_version"), connection.pgconn.ssl_in_use
        # On the user's own server, scripts that write run only if --script names them.
        for script in scripts or (["join"] if server else PGBENCH_BUILTIN_SCRIPTS):
            job = Job(node.conninfo("app"), SCRIPTS[script], scale, 1, connections, connections, seconds, rate=rate)

            def run(name: str, job: Job = job) -> Measurement:
                if name == "pgbench":
                    return measure_pgbench(job, binaries)
                return measure_labkit(labkit_runners[name], job, node)

            rounds_by_script[script] = harness.run_interleaved_rounds(names, count, run)
            table += format_metric_rows(script, rounds_by_script[script], rate)
    facts = {"postgresql": version, "tls": bool(tls), "connections": connections, "scale": scale, "rate": rate}
    content = {"facts": harness.describe_environment() | facts, "rounds": rounds_by_script}
    (out / "scripts.json").write_text(json.dumps(content, indent=1), encoding="utf-8")
    print(
        f"{count} rounds of {seconds:g} s, {connections} connections{' with TLS' * tls}, scale {scale}; median (range)"
    )
    print("\n" + "\n".join(table) + f"\n\n{out / 'scripts.json'}")


if __name__ == "__main__":
    main()
