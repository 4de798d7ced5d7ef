"""Which loads of some titled runs are shown side by side, and the frame of their figures."""

import itertools
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import pandas as pd

from labkit._internal.names import shorten_arm_name
from labkit.analysis.frames import compared_loads, node_time_series, request_table
from labkit.analysis.frames.compared_loads import NO_NODE, REQUEST_METRICS, ComparedLoad
from labkit.analysis.frames.request_stats import NOT_SENT
from labkit.analysis.frames.row_helpers import group_by
from labkit.analysis.metric_definitions import METRICS
from labkit.analysis.statistics import run_pairing
from labkit.analysis.statistics.load_conditions import (
    Conditions,
    describe_conditions,
    list_condition_columns,
    select_applicable,
    split_into_repetitions,
)
from labkit.errors import BadInput
from labkit.results.checkers import completeness
from labkit.results.run_selection import RunReference, open_run
from labkit.results.store import Run

RunsByTitle = RunReference | Sequence[RunReference] | Mapping[Any, RunReference | Sequence[RunReference]]

_KEY_COLUMNS = ["workload", "node", "metric"]
_NODES_IN_BRIEF = {metric.wide: metric.table_row.in_brief for metric in METRICS if metric.wide and metric.table_row}


class TitledList(NamedTuple):
    """The runs of one title, and the references by which the caller named them."""

    title: str
    runs: Sequence[Run]
    references: Sequence[RunReference]


@dataclass(frozen=True)
class LoadGroup:
    """The loads of one workload, one for each column, beginning with the baseline.

    `conditions` distinguish the group from others of the same workload, such as those with other numbers of users.
    """

    workload: str
    loads: Sequence[ComparedLoad]
    conditions: Conditions

    @property
    def name(self) -> str:
        return ", ".join([self.workload, *describe_conditions(self.conditions)])

    def is_in_brief(self, node: str, metric: str) -> bool:
        """Return whether `brief=True` keeps a figure."""
        kept_nodes = _NODES_IN_BRIEF.get(metric)
        if node == NO_NODE or kept_nodes == "all nodes":
            return True
        return kept_nodes == "primary" and node == compared_loads.find_primary(self.loads[0].run)


def side_by_side(runs: RunsByTitle, *, paired: bool = False, brief: bool = False) -> pd.DataFrame:
    """Return throughput, latency, errors and each node's resource usage, with a column for each arm or title.

        labkit.frames.side_by_side({"before": before, "after": after}).query("metric == 'cpu_percent'")

    Args:
        runs: a dict of titles, each with a run or a list of runs; a list of runs, each of which gets a column; or one
            run. Run names also work, and a label means its newest run. In a title's list, only runs with the same
            workload, script text and options that shape the load are repetitions. Their request figures are geometric
            means, as in `labkit.compare`.
        paired: whether the lists were measured in alternating pairs, so that their n-th runs belong together. The
            request figures then cover all requests of the repetitions, and the errors are their total.
        brief: keep only the requests, the primary's CPU, load, memory, disk and connections, and the CPU of the other
            nodes and containers.

    The columns are:

    - workload (str). Each HTTP request of a mix also has rows of its own, without resources.
    - checksum (str, of a script's text), vus, rate, connections (float): only if a list or a sweep mixes their values,
      or if several values have two or more columns each. Each value then has its own rows.
    - nodes (float, how many served the load), and any other option that shapes the load, such as define or hit_ratio:
      only if a list mixes its values.
    - node (str): the primary first, then the other servers and containers; "" for the figures of the requests.
    - metric (str): a column of `run.table()` or `run.resources()`.
    - one column (float) for each arm or title; NaN if the figure was not measured.

    A node's figure is the mean of its rows in `run.resources()`. Raises BadInput if a run has no load, if a
    repetition is listed twice, or if paired lists differ in length or in the order of their options.
    """
    groups, rows = group_loads(open_titled_lists(runs), paired=paired), []
    names = list_condition_columns(group.conditions for group in groups)
    for group in groups:
        keys = [(NO_NODE, metric) for metric in REQUEST_METRICS]
        keys += itertools.product(compared_loads.list_nodes(group.loads), node_time_series.NODE_METRICS)
        known = {**select_applicable(group.loads[0].conditions), **select_applicable(group.conditions)}
        conditions = {name: known.get(name) for name in names}
        for node, metric in keys:
            if not brief or group.is_in_brief(node, metric):
                figures = {load.column: load.read_figure(node, metric) for load in group.loads}
                rows.append({"workload": group.workload, **conditions, "node": node, "metric": metric, **figures})
    return pd.DataFrame(rows)


def open_titled_lists(runs: RunsByTitle) -> list[TitledList]:
    """Open one run, a list of runs, or a dict of runs and lists. Outside a dict, a run's title is its label."""
    if isinstance(runs, Mapping):
        given = [(str(title), _as_list(value)) for title, value in runs.items()]
        return [TitledList(title, list(map(open_run, references)), references) for title, references in given]
    return [TitledList((run := open_run(reference)).label, [run], [reference]) for reference in _as_list(runs)]


def _as_list(value: Any) -> list[RunReference]:
    return list(value) if isinstance(value, list | tuple) else [value]


def group_loads(lists: Sequence[TitledList], *, paired: bool = False) -> list[LoadGroup]:
    """Pool each title's repetitions, and return the loads that belong side by side. Raises BadInput."""
    if problems := list(_find_problems(lists)):
        raise BadInput(problems, subject="arguments")
    series = [each for titled in lists for each in _list_series(titled, is_only_title=len(lists) == 1)]
    by_workload = group_by(series, lambda loads: loads[0].workload)
    if len({loads[0].column for loads in series}) == len(series) == len(by_workload):
        by_workload = {" / ".join(by_workload): series}  # such as a query before and after it was rewritten
    if paired and (problems := list(_find_unpaired_series(by_workload))):
        raise BadInput(problems, subject="arguments")
    of_groups = [each for of_workload in by_workload.values() for each, _ in _split_series(of_workload, paired=False)]
    reserved = [*_KEY_COLUMNS, "change", *list_condition_columns(of_groups)]
    return [
        group
        for workload, of_workload in by_workload.items()
        for group in _pool_repetitions(
            workload,
            _number_repeated_columns(of_workload, reserved),
            paired=paired and workload != NOT_SENT,  # only some runs of an HTTP mix have that row
        )
    ]


_Series = Sequence[ComparedLoad]
"""The loads of one title, workload and arm: one from each run that has it."""


def _find_problems(lists: Sequence[TitledList]) -> Iterator[str]:
    if not lists:
        yield "runs: no run was given"
    yield from (f"runs: “{titled.title}” has no run" for titled in lists if not titled.runs)
    runs = [run for titled in lists for run in titled.runs]
    for run in runs:
        if no_results := completeness.make_no_results_error(run):
            yield f"runs: {no_results.reason}"
        elif not compared_loads.list_loads(run):
            yield f"runs: {run.id} has no load: {request_table.explain_missing_requests(run)}"
    if len(runs) > len(lists):  # a run that counts twice would make the confidence interval too narrow
        duplicates = itertools.starmap(run_pairing.explain_duplicate_run, itertools.combinations(runs, 2))
        yield from (f"runs: {problem}" for problem in dict.fromkeys(duplicates) if problem)


def _find_unpaired_series(by_workload: Mapping[str, Sequence[_Series]]) -> Iterator[str]:
    for workload, series in by_workload.items():
        if len({len(loads) for loads in series}) > 1 and workload != NOT_SENT:
            counts = ", ".join(f"“{loads[0].heading}” has {len(loads)}" for loads in series)
            yield f"paired: each title needs the same number of runs of {workload}, but {counts}"
        elif workload != NOT_SENT:
            pooled = [loads for _, lists in _split_series(series, paired=True) for loads in lists]
            for heading in dict.fromkeys(loads[0].heading for loads in pooled if loads and _is_mixed(loads)):
                yield f"paired: “{heading}” changes the options of {workload} in other pairs than the titles before it"


def _list_series(titled: TitledList, *, is_only_title: bool) -> list[_Series]:
    loads = [load for run in titled.runs for load in compared_loads.list_loads(run)]
    series = group_by(loads, lambda load: (load.workload, shorten_arm_name(load.arm)))
    name = choose_column_naming(list(series), titled.title, is_only_title=is_only_title)
    return [_name_series(of_arm, name) for of_arm in series.values()]


def _name_series(loads: _Series, name: Callable[[str], str]) -> _Series:
    """Give all loads of an arm one column. If only some runs have `round-robin` in the arm's name, omit that."""
    columns = {load.column for load in loads}
    column = loads[0].column if len(columns) == 1 else shorten_arm_name(loads[0].column)
    return [replace(load, column=name(column), heading=name(load.heading)) for load in loads]


def choose_column_naming(loads: Sequence[tuple[str, str]], title: str, *, is_only_title: bool) -> Callable[[str], str]:
    """Return the function that turns an arm's name into its column's, given a title's workloads and arms (`loads`).

    A single arm is named by the title. Several arms keep their names, after the title if that adds anything.
    """
    if title and len({arm for _, arm in loads}) == 1:
        return lambda _: title
    if not title or is_only_title or all(workload == title for workload, _ in loads):
        return lambda arm: arm
    return lambda arm: f"{title}: {arm}"


def _number_repeated_columns(series: Sequence[_Series], reserved: Sequence[str]) -> list[_Series]:
    """Append ` #2` and so on to a name that is taken, as for two unlabelled runs on the same target."""
    uses, numbered = Counter(reserved), list[_Series]()
    for loads in series:
        column, heading = loads[0].column, loads[0].heading
        uses[heading] += 1
        suffix = f" #{uses[heading]}" if uses[heading] > 1 else ""
        numbered.append([replace(load, column=column + suffix, heading=heading + suffix) for load in loads])
    return numbered


def _is_mixed(loads: _Series) -> bool:
    return len(split_into_repetitions([loads], lambda load: load.conditions)) > 1


def _split_series(series: Sequence[_Series], *, paired: bool) -> list[tuple[Conditions, list[list[ComparedLoad]]]]:
    """Split each series into repetitions. A pair stays together, under the conditions of the first mixed series."""
    mixed = [loads for loads in series if _is_mixed(loads)]
    if not (paired and mixed):
        return split_into_repetitions(series, lambda load: load.conditions)
    parts = split_into_repetitions([range(len(mixed[0]))], lambda position: mixed[0][position].conditions)
    return [
        (conditions, [[loads[position] for position in positions] for loads in series])
        for conditions, (positions,) in parts
    ]


def _pool_repetitions(workload: str, series: Sequence[_Series], *, paired: bool) -> list[LoadGroup]:
    """Return a group for each set of conditions, with one pooled load for each series that has them."""
    # A group that lacks the baseline comes last, so that the columns keep the order of the titles.
    parts = sorted(_split_series(series, paired=paired), key=lambda part: not part[1][0])
    return [
        LoadGroup(workload, [compared_loads.pool_loads(loads, paired=paired) for loads in lists if loads], conditions)
        for conditions, lists in parts
    ]
