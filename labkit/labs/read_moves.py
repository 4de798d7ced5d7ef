"""The moves of reads that some named runs have measured: a query on the primary alone, and on the replicas."""

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from labkit._internal.number_formatting import format_quantity
from labkit.analysis.frames import compared_loads
from labkit.analysis.frames.compared_loads import NO_NODE, ComparedLoad
from labkit.analysis.frames.load_groups import LoadGroup
from labkit.analysis.frames.request_stats import NOT_SENT
from labkit.analysis.summaries import paired_changes
from labkit.analysis.summaries.load_comparison import LoadComparison, estimate_change
from labkit.errors import BadInput
from labkit.results.schema.answer import KeyFigure
from labkit.results.store import Run

NamedRuns = Mapping[Any, Run | Sequence[Run]]
"""Runs by a query's name if each has both arms. Separate runs go under two names, such as "before" and "after".

The n-th runs of a query in two such lists are a pair, and three pairs give a confidence interval.
"""


@dataclass(frozen=True)
class ReadMove:
    """One query on the primary alone (`before`) and on the replicas (`after`). A finding calls it `name`."""

    name: str
    before: ComparedLoad
    after: ComparedLoad

    @property
    def workload(self) -> str:
        return self.before.workload

    @property
    def is_valid(self) -> bool:
        return self.before.is_valid and self.after.is_valid

    @property
    def is_one_pair(self) -> bool:
        """Whether the move was measured by one run before it and another after it."""
        return len(self.before.runs) == 1 and self.before.runs != self.after.runs

    def compare(self, metric: str) -> KeyFigure:
        """Return the change of a key of `METRIC_LABELS_AND_DIRECTIONS`. It may have no confidence interval."""
        measure, better = paired_changes.METRIC_LABELS_AND_DIRECTIONS[metric]
        return paired_changes.build_change_row(
            self.name, measure, better, estimate_change(self.before, self.after, metric)
        )

    def read_primary(self, metric: str) -> tuple[float, float]:
        """Return one of the primary's figures before and after the move; NaN if it was not measured."""
        primary = compared_loads.find_primary(self.before.run) or NO_NODE
        return self.before.read_figure(primary, metric), self.after.read_figure(primary, metric)


def name_runs(runs: NamedRuns) -> dict[str, Run]:
    """Return every run by a name of its own, for sentences and warnings."""
    named = {}
    for key, value in runs.items():
        if isinstance(value, Run):
            named[_name_entry(key, value)] = value
        else:
            named |= {f"{key}, run {number}": run for number, run in enumerate(value, 1)}
    return named


def _name_entry(key: object, run: Run) -> str:
    """Return a run's key as text. If a sweep has made the number of users the key, add the workload."""
    if not isinstance(key, str) and key == run.parameters.get("vus"):
        return f"{run.parameters['workload']} with {format_quantity(run.parameter('vus', int), 'user')}"
    return str(key)


def list_moves(runs: NamedRuns) -> list[ReadMove]:
    """List the valid moves within each entry, and those between the two entries that have a single arm."""
    moves, separate = [], {}
    for key, value in runs.items():
        groups = _group_loads({key: value})
        if all(len(group.loads) == 1 for group in groups):
            separate[key] = value
        name = _name_entry(key, value) if isinstance(value, Run) else str(key)
        moves += [_find_move(name if len(groups) == 1 else group.name, group) for group in groups]
    if len(separate) == 2:
        moves += [_find_move(group.name, group) for group in _group_loads(separate)]
    return [move for move in moves if move and move.is_valid]


def _group_loads(runs: NamedRuns) -> list[LoadGroup]:
    with contextlib.suppress(BadInput):  # a run without results, which the finding names as invalid
        return [group for group in LoadComparison(runs, paired=True).groups if group.workload != NOT_SENT]
    return []


def _find_move(name: str, group: LoadGroup) -> ReadMove | None:
    """Pair the first load on the primary alone with the first on replicas only; None if the group lacks either."""
    if len({load.workload for load in group.loads}) > 1:
        return None
    if all("url" in load.run.parameters for load in group.loads):  # A backend chooses the nodes, so go by the order.
        return ReadMove(name, *group.loads) if len(group.loads) == 2 else None
    primary = compared_loads.find_primary(group.loads[0].run)
    before = next((load for load in group.loads if _list_targets(load) == {primary}), None)
    after = next((load for load in group.loads if primary not in _list_targets(load)), None)
    return ReadMove(name, before, after) if before and after else None


def _list_targets(load: ComparedLoad) -> set[str]:
    return {node for block in load.list_blocks() for node in block.nodes}
