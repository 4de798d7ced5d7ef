"""Runs the measuring-honestly experiment: a cold start, two stalls, checks of Little's law, and A/A tests."""

import contextlib
import threading
import time
from collections.abc import Iterator

from labkit._internal.number_formatting import format_quantity
from labkit.clusters import fault_injection
from labkit.clusters.node import Node
from labkit.experiments.measuring_honestly.parameters import MeasuringHonestly
from labkit.kit.measuring.prepared_load import prepare_read_load
from labkit.kit.measuring.run_lookup import open_recorded_run
from labkit.kit.measuring.run_setup import open_run_and_cluster
from labkit.kit.parameters.paired_rounds import reverse_in_odd_rounds
from labkit.loadgen.generator.arrivals import Arrivals, ClosedLoop, OpenLoop
from labkit.loadgen.generator.block_runner import ScheduledBlock
from labkit.loadgen.routing.arms import PRIMARY_ONLY
from labkit.results.checkers.arm_comparisons import CLOSED_LOOP, OPEN_LOOP, SELF_COMPARISON
from labkit.results.schema import BlockSchedulePosition
from labkit.results.schema.events import ServerStalled
from labkit.results.store import Run

_READY_TIMEOUT_S = 60.0


def measuring_honestly(parameters: MeasuringHonestly) -> Run:
    """Measure a cold start, a stall under a closed and an open workload, Little's law, and run-to-run noise.

    Only the primary serves requests. It is restarted once, and stopped with SIGSTOP for `stall_s` in the middle of two
    blocks. Raises LabkitError; the run is then marked failed and keeps what was measured.
    """
    p = parameters
    if p.run_id:
        return open_recorded_run(p)
    seconds = (3 + len(p.little_levels) / 2) * p.block_s + p.comparisons * p.pairs * 2 * (p.pair_block_s + 0.1)
    activity = "stalling the server in two load tests, then comparing it with itself"
    with (
        open_run_and_cluster(p) as (run, cluster),
        prepare_read_load(p, run, cluster, seconds, activity=activity) as reads,
    ):
        ((name, load),) = reads.workloads.items()

        def run_block(
            arm: str, arrivals: Arrivals, duration_s: float, round_number: int = 0, warmup_s: float = p.warmup_s
        ) -> None:
            cell = BlockSchedulePosition(workload=name, arm=arm, round=round_number)
            primary_only = reads.serving[PRIMARY_ONLY]
            reads.with_fixed_warmup(warmup_s).run_block(ScheduledBlock(cell, load, primary_only, arrivals, duration_s))

        single_block_arms = (
            "cold start",
            CLOSED_LOOP,
            OPEN_LOOP,
            *(format_quantity(users, "user") for users in p.little_levels),
        )
        block_counts = dict.fromkeys(single_block_arms, 1) | dict.fromkeys(SELF_COMPARISON, p.comparisons * p.pairs)
        run.update(
            planned={
                BlockSchedulePosition(workload=name, arm=arm, round=0).name: blocks
                for arm, blocks in block_counts.items()
            }
        )
        primary, open_loop = cluster.primary(), OpenLoop(p.rate, "constant")
        primary.control.stop()
        primary.control.start()
        primary._wait_ready(_READY_TIMEOUT_S)
        run_block("cold start", open_loop, p.block_s, warmup_s=0.0)
        # Choose the think time so that the closed loop sends at about the open workload's rate. The two loads then
        # differ only in that the closed loop's users wait for their responses.
        closed_loop = ClosedLoop(p.vus, think_s=p.vus / p.rate)
        for arm, arrivals in ((CLOSED_LOOP, closed_loop), (OPEN_LOOP, open_loop)):
            with _schedule_server_stall(primary, p.warmup_s + p.block_s / 2, p.stall_s, run):
                run_block(arm, arrivals, p.block_s)
        for users in p.little_levels:
            run_block(format_quantity(users, "user"), ClosedLoop(users, think_s=0.01), p.block_s / 2)
        for round_number in range(p.comparisons * p.pairs):
            for arm in reverse_in_odd_rounds(round_number, SELF_COMPARISON):
                run_block(arm, ClosedLoop(p.vus), p.pair_block_s, round_number, min(p.warmup_s, 0.1))
    return run


@contextlib.contextmanager
def _schedule_server_stall(node: Node, after_s: float, for_s: float, run: Run) -> Iterator[None]:
    """Pause a node for `for_s` seconds, starting `after_s` seconds into the with-block.

    Raises BadInput if the node's provider cannot pause a server.
    """
    fault_injection.check_fault_supported(node, "pause")
    ended = threading.Event()

    def pause_and_resume_server() -> None:
        if ended.wait(after_s):
            return
        with fault_injection.hold_fault(node, "pause"):
            began_ns = run.now_ns()
            time.sleep(for_s)  # This sleep is the stall itself, so its length is fixed.
        run.record_event(ServerStalled(node=node.name, from_ns=began_ns, to_ns=run.now_ns()))

    thread = threading.Thread(target=pause_and_resume_server, name="labkit-stall")
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
