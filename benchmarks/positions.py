"""What it costs to record the positions of three servers 20 times a second: `python -m benchmarks.positions`.

The cost is the CPU time of the recorder's thread and of the server processes that answer it, while a client writes.
`--kills` also compares the outages of failovers with the recorder and without it, in turns.
"""

from __future__ import annotations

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
from labkit.metrics.wal_positions import WalPositionRecorder
from labkit.results.store import Run, RunStore

BUDGET = 0.03
_ASKED = "SELECT pid FROM pg_stat_activity WHERE query LIKE '%pg_stat_get_wal_receiver()' AND pid <> pg_backend_pid()"


@dataclass(frozen=True)
class RecordingCost:
    """Shares of one core, and how often a node was asked."""

    recorder: float
    servers: float
    per_s: float


def measure(cluster: Cluster, run: Run, duration_s: float) -> RecordingCost:
    """On servers of this machine. Logins are not counted: there is one for each node."""

    def answering() -> list[psutil.Process]:
        found = []
        for node in cluster.nodes:
            with node.session() as connection:
                found += [psutil.Process(pid) for (pid,) in connection.execute(_ASKED)]
        return found if len(found) == len(cluster.nodes) else []

    with WalPositionRecorder(cluster.nodes, run, 0) as recorder, cluster.primary().session() as writer:
        writer.execute("CREATE TABLE written (at timestamptz)")
        backends = wait_until(answering, 30, "every server to be asked")

        def used() -> tuple[float, ...]:
            return time.monotonic(), recorder.cpu_s, sum(map(_cpu_s, backends)), recorder.rows

        before = used()
        while time.monotonic() - before[0] < duration_s:
            writer.execute("INSERT INTO written VALUES (now())")
            time.sleep(0.005)
        took_s, own_s, servers_s, rows = (after - first for first, after in zip(before, used(), strict=True))
    return RecordingCost(own_s / took_s, servers_s / took_s, rows / took_s / len(cluster.nodes))


def _cpu_s(process: psutil.Process) -> float:
    """Linux counts nanoseconds here; `cpu_times` counts in ticks that are a hundred times as long as an answer."""
    exact = Path(f"/proc/{process.pid}/schedstat")
    return int(exact.read_text(encoding="ascii").split()[0]) / 1e9 if exact.exists() else sum(process.cpu_times()[:2])


def outages_ms(kills: int) -> tuple[list[float], list[float]]:
    """Of failovers that are recorded, and of as many that are not."""
    turns, start = itertools.cycle((True, False)), WalPositionRecorder.start
    asked = {"modes": "async", "levels": "on", "faults": "kill", "kills": 2 * kills, "before_s": 0.5, "after_s": 0.2}
    with mock.patch.object(WalPositionRecorder, "start", lambda recorder: start(recorder) if next(turns) else None):
        run = labkit.durability_matrix(labkit.DurabilityMatrix.build(asked))
    timed = [(run.has("positions", trial.block), trial.rto_ms) for trial in run.trials if trial.rto_ms is not None]
    return [ms for recorded, ms in timed if recorded], [ms for recorded, ms in timed if not recorded]


@click.command()
@click.option("--kills", default=0, type=click.IntRange(0), help="With the recorder, and as many without.")
@click.option("--seconds", default=20.0, show_default=True, type=click.FloatRange(1))
def main(seconds: float, kills: int) -> None:
    """Print the cost; fail if it is above the budget."""
    with tempfile.TemporaryDirectory() as folder, labkit.cluster(replicas=2) as made:
        cost = measure(made, RunStore(Path(folder)).create("failover", {}), seconds)
    total = cost.recorder + cost.servers
    click.echo(f"each of 3 servers answered {cost.per_s:.1f} times a second")
    click.echo(f"{total:.2%} of a core: the recorder {cost.recorder:.2%}, the servers {cost.servers:.2%}")
    for name, found in zip(("with", "without"), outages_ms(kills), strict=True) if kills else ():
        spread = f"{min(found):.0f} to {max(found):.0f} ms"
        click.echo(f"outage {name} the recorder: median {statistics.median(found):.0f} ms, {spread}")
    if total > BUDGET:
        raise click.ClickException(f"that is more than {BUDGET:.0%}")


if __name__ == "__main__":
    main()
