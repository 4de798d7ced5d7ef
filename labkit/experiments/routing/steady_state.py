"""Measuring the routes in normal operation, in rounds that continue until each comparison is precise enough."""

import itertools
import time
from collections.abc import Mapping, Sequence

import numpy as np

from labkit._internal.names import CONDITION_SUFFIXES, ReplicaCondition
from labkit.analysis.statistics import intervals
from labkit.experiments.routing.parameters import Routing
from labkit.experiments.routing.replica_conditions import apply_replica_condition
from labkit.experiments.routing.route_setup import RouteTargets
from labkit.experiments.routing.routes import ReadRoutingMethod
from labkit.kit.measuring.measured_rounds import measure_rounds
from labkit.kit.measuring.prepared_load import PreparedLoad
from labkit.kit.parameters.paired_rounds import reverse_in_odd_rounds
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.block_runner import ScheduledBlock, TargetProvider
from labkit.loadgen.workloads.base import Workload
from labkit.results.checkers.arm_comparisons import ROUND_ROBIN
from labkit.results.schema import BlockSchedulePosition, LoadBlock

LAG_DETECTION_S = 1.5
"""How long to wait until the health checks have noticed a lagging replica. They run every few tenths of a second."""
MIN_ROUNDS = 10
"""The minimum number of rounds before the measurement of a route may stop early."""


def format_workload_label(load: str, state: ReplicaCondition) -> str:
    """Return a workload's name with the state of the replicas, such as `get-user, one slowed`."""
    return load + CONDITION_SUFFIXES[state]


def measure_routes(reads: PreparedLoad, routes: Sequence[ReadRoutingMethod], active: RouteTargets, p: Routing) -> None:
    """Measure each workload on every route for at most `rounds` rounds, stopping early once `precision` is reached.

    Under the condition `slowed` the last replica is throttled, and under `behind` it lags. Raises ClusterError,
    LoadError, LoadInterrupted.
    """
    targets = {route: active.build_read_target(route, p.connections) for route in routes}
    pending = {(state, load): targets for state in p.conditions for load in reads.workloads.values()}
    repeats_left = p.repeat_disturbed
    for round_index in itertools.count():
        for state in p.conditions:
            pending_loads = {
                load: pending_routes for (load_state, load), pending_routes in pending.items() if load_state == state
            }
            if not pending_loads:
                continue
            with apply_replica_condition(state, active.cluster, active.replicas[-1], p.max_lag_bytes):
                if state == "behind":
                    time.sleep(LAG_DETECTION_S)
                for load, pending_routes in pending_loads.items():
                    blocks_before = len(reads.run.blocks)
                    schedule = _schedule_round(reads, load, state, pending_routes, round_index, p)
                    measure_rounds(reads, schedule, repeats_left)
                    repeats_left -= (len(reads.run.blocks) - blocks_before) // len(schedule) - 1
        for (state, load), pending_routes in pending.items():
            name = format_workload_label(load.name, state)
            pending[state, load] = _find_routes_needing_more_rounds(reads, name, pending_routes, p.precision)
        pending = {key: pending_routes for key, pending_routes in pending.items() if pending_routes}
        if not pending or round_index + 1 >= p.rounds:
            return


def _schedule_round(
    reads: PreparedLoad,
    load: Workload,
    state: ReplicaCondition,
    targets: Mapping[ReadRoutingMethod, TargetProvider],
    round_index: int,
    p: Routing,
) -> list[ScheduledBlock[TargetProvider]]:
    """Schedule one round of a workload on all routes. Every other round runs the routes in reverse order.

    The recorded round number can exceed `round_index`, because a round in which other programs competed for the CPU is
    repeated under a new number.
    """
    name = format_workload_label(load.name, state)
    number = 1 + max((block.round for block in _select_workload_blocks(reads, name)), default=-1)
    return [
        ScheduledBlock(
            BlockSchedulePosition(workload=name, arm=str(route), round=number, phase=state),
            load,
            target,
            ClosedLoop(p.vus),
            p.block_s,
        )
        for route, target in reverse_in_odd_rounds(round_index, targets.items())
    ]


def _select_workload_blocks(reads: PreparedLoad, name: str) -> list[LoadBlock]:
    return [block for block in reads.run._blocks_of(LoadBlock) if block.workload == name]


def _find_routes_needing_more_rounds(
    reads: PreparedLoad, name: str, targets: Mapping[ReadRoutingMethod, TargetProvider], precision: float
) -> dict[ReadRoutingMethod, TargetProvider]:
    """Return the routes whose throughput ratio to round-robin does not yet have a narrow enough confidence interval.

    Round-robin itself is included as long as any other route is.
    """
    rates: dict[str, dict[int, float]] = {}
    for block in _select_workload_blocks(reads, name):
        if block.counts_in_results:
            rates.setdefault(block.arm, {})[block.round] = block.measured / block.measured_s
    reference = rates.pop(ROUND_ROBIN)
    finished = set()
    for route, rounds in rates.items():
        pairs = [(reference[number], rounds[number]) for number in rounds if number in reference]
        if is_throughput_ratio_precise_enough(pairs, precision):
            finished.add(route)
    pending = {route: target for route, target in targets.items() if str(route) not in finished}
    return pending if len(pending) > 1 else {}


def is_throughput_ratio_precise_enough(pairs: Sequence[tuple[float, float]], precision: float) -> bool:
    """Return whether a route's throughput relative to round-robin is known to within the fraction ± `precision`.

    `pairs` holds the requests/s of round-robin and of the route in each round. The result is always False before
    `MIN_ROUNDS` rounds, because a few rounds may agree by chance. With this minimum, a 95 % confidence interval that is
    checked after every round still has 93 to 95 % coverage. With a minimum of 3 rounds, coverage would be 91 to 94 %.
    """
    if len(pairs) < MIN_ROUNDS:
        return False
    middle, low, high = (float(limit) for limit in intervals.paired_ratio(*np.transpose(pairs)))
    return (high - low) / 2 <= precision * middle  # This is False if the limits are NaN.
