"""What a closed loop does not see, and how much a comparison can be trusted."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator
from dataclasses import replace

from labkit._internal.units import count
from labkit.clusters.node import Node
from labkit.clusters.powers import Killable
from labkit.errors import BadInput
from labkit.experiments.measuring_honestly.parameters import MeasuringHonestly
from labkit.experiments.paired import in_round
from labkit.experiments.read_load import reading
from labkit.experiments.run_setup import on_cluster, recorded
from labkit.loadgen.generator.arrivals import Arrivals, Closed, Open
from labkit.loadgen.generator.blocks import Planned
from labkit.loadgen.routing.arms import PRIMARY_ONLY
from labkit.results.checkers.comparisons import CLOSED, OPEN, SELF
from labkit.results.schema import Cell
from labkit.results.schema.events import Stall
from labkit.results.store import Run

_READY_S = 60.0


def measuring_honestly(parameters: MeasuringHonestly) -> Run:
    """Record what goes wrong in measuring: a cold start, a stall under both kinds of load, Little's law, noise.

    The primary alone serves. It is restarted once, and stopped with SIGSTOP for `stall_s` in the middle of two
    blocks. Raises LabkitError; the run is then marked failed and keeps what was measured.
    """
    p = parameters
    if p.run_id:
        return recorded(p)
    seconds = (3 + len(p.little_levels) / 2) * p.block_s + p.comparisons * p.pairs * 2 * (p.pair_block_s + 0.1)
    doing = "freezing the server under two tests, then comparing it with itself"
    with on_cluster(p) as (run, cluster), reading(p, run, cluster, seconds, doing=doing) as reads:
        ((name, load),) = reads.loads.items()

        def drive(arm: str, when: Arrivals, duration_s: float, r: int = 0, warmup_s: float = p.warmup_s) -> None:
            cell, alone = Cell(workload=name, arm=arm, round=r), reads.serving[PRIMARY_ONLY]
            replace(reads, warmup_s=warmup_s).drive(Planned(cell, load, alone, when, duration_s))

        once = ("cold start", CLOSED, OPEN, *(count(users, "user") for users in p.little_levels))
        blocks_of = dict.fromkeys(once, 1) | dict.fromkeys(SELF, p.comparisons * p.pairs)
        run.update(planned={Cell(workload=name, arm=arm, round=0).name: blocks for arm, blocks in blocks_of.items()})
        primary, paced = cluster.primary(), Open(p.rate, "constant")
        primary.control.stop()
        primary.control.start()
        primary.wait_ready(_READY_S)
        drive("cold start", paced, p.block_s, warmup_s=0.0)
        # As many requests as the open workload asks for, so that nothing differs but who waits for an answer.
        loop = Closed(p.vus, think_s=p.vus / p.rate)
        for arm, when in ((CLOSED, loop), (OPEN, paced)):
            with _stall(primary, p.warmup_s + p.block_s / 2, p.stall_s, run):
                drive(arm, when, p.block_s)
        for users in p.little_levels:
            drive(count(users, "user"), Closed(users, think_s=0.01), p.block_s / 2)
        for r in range(p.comparisons * p.pairs):
            for arm in in_round(r, SELF):
                drive(arm, Closed(p.vus), p.pair_block_s, r, min(p.warmup_s, 0.1))
    return run


@contextlib.contextmanager
def _stall(node: Node, after_s: float, for_s: float, run: Run) -> Iterator[None]:
    """Stop a node `after_s` seconds from now, for so long, while the with-block runs. Raises BadInput."""
    control = node.control
    if not isinstance(control, Killable):
        raise BadInput(f"{node.name}: its provider cannot pause a server, so there is no stall to measure")
    ended = threading.Event()

    def stall() -> None:
        if ended.wait(after_s):
            return
        control.pause()
        began_ns = run.now_ns()
        try:
            time.sleep(for_s)  # the length of the stall is what is measured
        finally:
            control.resume()
        run.note(Stall(node=node.name, from_ns=began_ns, to_ns=run.now_ns()))

    thread = threading.Thread(target=stall, name="labkit-stall")
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
