"""Every route in normal operation: rounds of each load and condition, until its difference is known well enough."""

from __future__ import annotations

import itertools
import time
from collections.abc import Mapping, Sequence

import numpy as np

from labkit._internal.names import Condition
from labkit.analysis.statistics import intervals
from labkit.experiments.paired import in_round
from labkit.experiments.read_load import ReadLoad
from labkit.experiments.rounds import measure
from labkit.experiments.routing.conditions import condition
from labkit.experiments.routing.opened import Routes
from labkit.experiments.routing.parameters import Routing
from labkit.loadgen.generator.arrivals import Closed
from labkit.loadgen.generator.blocks import Planned, Serves
from labkit.loadgen.routing.routes import ReadRoute
from labkit.loadgen.workloads.base import Workload
from labkit.results.checkers.comparisons import IN_TURN
from labkit.results.schema import Cell, LoadBlock

NOTICED_S = 1.5
"""What balancers and the watch are given to notice that a replica is behind: they look every few tenths of a second."""
FEWEST = 10
"""Rounds after which a route may be known well enough."""
_WORDS: Mapping[Condition, str] = {"alike": "replicas alike", "slowed": "one slowed", "behind": "one behind"}


def labelled(load: str, state: Condition) -> str:
    """A load under a condition, as frames and figures name it."""
    return f"{load}, {_WORDS[state]}"


def measure_routes(reads: ReadLoad, routes: Sequence[ReadRoute], ways: Routes, p: Routing) -> None:
    """Measure each load on every route in rounds: `rounds` at most, fewer where the difference is known to `precision`.

    The replica that is slowed or behind is the last one. Raises ClusterError, LoadError, LoadInterrupted.
    """
    served = {route: ways.to(route, p.connections) for route in routes}
    left = {(state, load): served for state in p.conditions for load in reads.loads.values()}
    repeats = p.repeat_disturbed
    for r in itertools.count():
        for state in p.conditions:
            asked = {load: ways_left for (each, load), ways_left in left.items() if each == state}
            if not asked:
                continue
            with condition(state, ways.cluster, ways.replicas[-1], p.max_lag_bytes):
                if state == "behind":
                    time.sleep(NOTICED_S)
                for load, ways_left in asked.items():
                    before = len(reads.run.blocks)
                    plan = _round(reads, load, state, ways_left, r, p)
                    measure(reads, plan, repeats)
                    repeats -= (len(reads.run.blocks) - before) // len(plan) - 1
        left = {
            (state, load): unknown
            for (state, load), ways_left in left.items()
            if (unknown := _unknown(reads, labelled(load.name, state), ways_left, p.precision))
        }
        if not left or r + 1 >= p.rounds:
            return


def _round(
    reads: ReadLoad, load: Workload, state: Condition, served: Mapping[ReadRoute, Serves], r: int, p: Routing
) -> list[Planned[Serves]]:
    """One round of a load, in the order of `in_round`. Its number follows all so far, repeated rounds included."""
    name = labelled(load.name, state)
    number = 1 + max((block.round for block in _blocks(reads, name)), default=-1)
    return [
        Planned(Cell(workload=name, arm=str(route), round=number, phase=state), load, way, Closed(p.vus), p.block_s)
        for route, way in in_round(r, served.items())
    ]


def _blocks(reads: ReadLoad, name: str) -> list[LoadBlock]:
    return [block for block in reads.run.blocks_of(LoadBlock) if block.workload == name]


def _unknown(
    reads: ReadLoad, name: str, served: Mapping[ReadRoute, Serves], precision: float
) -> dict[ReadRoute, Serves]:
    """Those whose requests/s, as a multiple of the reference's, have no interval yet as narrow as is asked.

    The reference is among them as long as there are others.
    """
    rates: dict[str, dict[int, float]] = {}
    for block in _blocks(reads, name):
        if block.counts:
            rates.setdefault(block.arm, {})[block.round] = block.measured / block.measured_s
    reference = rates.pop(IN_TURN)
    enough = {
        route
        for route, rounds in rates.items()
        if known([(reference[r], rounds[r]) for r in rounds if r in reference], precision)
    }
    left = {route: way for route, way in served.items() if str(route) not in enough}
    return left if len(left) > 1 else {}


def known(pairs: Sequence[tuple[float, float]], precision: float) -> bool:
    """Whether the second rate of each round, as a multiple of the first, has an interval of ± `precision` of itself.

    Not before `FEWEST` rounds, as a few may agree by chance. 95 % intervals that are looked at after every round until
    they are narrow enough hold in 93 to 95 % of the cases then; from the third round on it would be 91 to 94 %.
    """
    if len(pairs) < FEWEST:
        return False
    middle, low, high = (float(limit) for limit in intervals.ratio_of_pairs(*np.transpose(pairs)))
    return (high - low) / 2 <= precision * middle  # NaN is no interval
