"""Measure the cost of recording three servers' WAL positions 20 times a second: `python -m benchmarks.positions`.

The cost is the CPU time of the recorder's thread and of the backends that it queries, while a client writes. `--kills`
also compares failover outages with and without the recorder, in alternating trials.
"""

import itertools
import statistics
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

import click
import psutil

import labkit
from labkit.clusters.cluster import Cluster
from labkit.clusters.waiting import wait_until
from labkit.experiments.shared.wal_positions import WalPositionRecorder
from labkit.results.store import Run, RunStore

CPU_BUDGET = 0.03
_RECORDER_BACKENDS_SQL = (
    "SELECT pid FROM pg_stat_activity WHERE query LIKE '%pg_stat_get_wal_receiver()' AND pid <> pg_backend_pid()"
)


@dataclass(frozen=True)
class RecordingCost:
    """The CPU usage of the recorder and the servers as fractions of a core, and the queries per second per node."""

    recorder: float
    servers: float
    per_s: float


def measure_recording_cost(cluster: Cluster, run: Run, duration_s: float) -> RecordingCost:
    """Measure the recording cost on local servers. Connection setup, which happens once per node, is excluded."""

    def find_recorder_backends() -> list[psutil.Process]:
        processes = []
        for node in cluster.nodes:
            with node.session() as connection:
                processes += [psutil.Process(pid) for (pid,) in connection.execute(_RECORDER_BACKENDS_SQL)]
        return processes if len(processes) == len(cluster.nodes) else []

    with WalPositionRecorder(cluster.nodes, run, 0) as recorder, cluster.primary().session() as writer:
        writer.execute("CREATE TABLE written (at timestamptz)")
        backends = wait_until(find_recorder_backends, 30, "the recorder to query every server")

        def read_counters() -> tuple[float, ...]:
            return time.monotonic(), recorder.cpu_s, sum(map(_read_cpu_s, backends)), recorder.rows

        before = read_counters()
        while time.monotonic() - before[0] < duration_s:
            writer.execute("INSERT INTO written VALUES (now())")
            time.sleep(0.005)
        took_s, recorder_s, servers_s, rows = (
            after - first for first, after in zip(before, read_counters(), strict=True)
        )
    return RecordingCost(recorder_s / took_s, servers_s / took_s, rows / took_s / len(cluster.nodes))


def _read_cpu_s(process: psutil.Process) -> float:
    """Return a process's CPU time. Prefer Linux's schedstat: one tick of `cpu_times` is as long as 100 queries."""
    schedstat = Path(f"/proc/{process.pid}/schedstat")
    return (
        int(schedstat.read_text(encoding="ascii").split()[0]) / 1e9
        if schedstat.exists()
        else sum(process.cpu_times()[:2])
    )


def measure_outages_ms(kills: int) -> tuple[list[float], list[float]]:
    """Return the outages of `kills` failovers with the recorder, and of as many without it."""
    is_recorded, start = itertools.cycle((True, False)), WalPositionRecorder.start
    parameters = {
        "modes": "async",
        "levels": "on",
        "faults": "kill",
        "kills": 2 * kills,
        "before_s": 0.5,
        "after_s": 0.2,
    }
    with mock.patch.object(
        WalPositionRecorder, "start", lambda recorder: start(recorder) if next(is_recorded) else None
    ):
        run = labkit.durability_matrix(labkit.DurabilityMatrix.build(parameters))
    timed = [
        (run.has_table("positions", trial.block), trial.rto_ms) for trial in run.trials if trial.rto_ms is not None
    ]
    return [ms for recorded, ms in timed if recorded], [ms for recorded, ms in timed if not recorded]


@click.command()
@click.option(
    "--kills", default=0, type=click.IntRange(0), help="Failovers to time with the recorder, and again without it."
)
@click.option("--seconds", default=20.0, show_default=True, type=click.FloatRange(1))
def main(seconds: float, kills: int) -> None:
    """Print the cost; fail if it is above the budget."""
    with tempfile.TemporaryDirectory() as folder, labkit.cluster(replicas=2) as cluster:
        cost = measure_recording_cost(cluster, RunStore(Path(folder)).create("failover", {}), seconds)
    total = cost.recorder + cost.servers
    click.echo(f"each of 3 servers was queried {cost.per_s:.1f} times a second")
    click.echo(f"{total:.2%} of a core: the recorder {cost.recorder:.2%}, the servers {cost.servers:.2%}")
    for name, outages_ms in zip(("with", "without"), measure_outages_ms(kills), strict=True) if kills else ():
        spread = f"{min(outages_ms):.0f} to {max(outages_ms):.0f} ms"
        click.echo(f"outage {name} the recorder: median {statistics.median(outages_ms):.0f} ms, {spread}")
    if total > CPU_BUDGET:
        raise click.ClickException(f"that is more than {CPU_BUDGET:.0%}")


if __name__ == "__main__":
    main()
