"""Does the order in which a killed server's processes are signalled change what is lost?

`python -m benchmarks.kill_order` kills asynchronous primaries with the WAL senders first and with them last, in turns.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from unittest import mock

import click
import psutil

import labkit
from labkit.analysis.frames import failover_trials
from labkit.clusters.system import processes

ORDERS = ("WAL senders first", "WAL senders last")


@click.command()
@click.option("--kills", default=100, show_default=True, type=click.IntRange(1), help="In each order.")
def main(kills: int) -> None:
    """Print how many kills lost rows in each order."""
    turns, taken = itertools.cycle(ORDERS), []

    def in_turns(targets: Sequence[psutil.Process]) -> list[psutil.Process]:
        if not any(map(processes.is_wal_sender, targets)):  # a replica, ended after its trial
            return list(targets)
        taken.append(next(turns))
        return sorted(targets, key=processes.is_wal_sender, reverse=taken[-1] == ORDERS[0])

    asked = {"modes": "async", "levels": "on", "faults": "kill", "kills": 2 * kills, "before_s": 0.3, "after_s": 0.2}
    with mock.patch.object(processes, "order_for_unbiased_kill", in_turns):
        run = labkit.durability_matrix(labkit.DurabilityMatrix.build(asked))
    click.echo(f"run {run.id}; `labkit export {run.id} --format trials` writes its trials")
    for order, trials in failover_trials.trials(run).assign(order=taken).groupby("order"):
        lost = trials["lost"]
        click.echo(f"{order}: {(lost > 0).sum()} of {len(trials)} kills lost rows, {lost.max()} at most")


if __name__ == "__main__":
    main()
