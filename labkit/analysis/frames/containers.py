"""The containers of a Compose project that are not nodes: which of them charts show, and in which colour."""

import itertools
import re
from collections.abc import Collection, Sequence

import pandas as pd

from labkit._internal.names import EXTERNAL_SUBSCRIBER_PREFIX
from labkit.analysis.frames.node_time_series import read_samples
from labkit.analysis.frames.outside_backend import list_measured_backends
from labkit.analysis.frames.per_run_cache import cache_frame_per_run
from labkit.analysis.frames.resource_samples import resources
from labkit.results.schema.events import ProbeLate, ReadingFailed, UserOperation
from labkit.results.store import Run

_MIN_BUSY_CPU_PERCENT = 1.0
_MAX_BUSY_CONTAINERS = 5


@cache_frame_per_run
def tabulate_mean_usage(run: Run) -> pd.DataFrame:
    """Return the mean of each metric of `resources` (columns) for each node, container and process (rows)."""
    return resources(run).groupby(["node", "metric"])["value"].mean().unstack()


def list_idle_containers(runs: Sequence[Run]) -> list[str]:
    """List the containers that charts of these runs omit: all but the five busiest of each run, and any below 1 % CPU.

    A container that is busy or a node in one run, or that an operation names, is shown for all runs. So is one
    whose CPU use could not be read.
    """
    names, busy = set[str](), {node.name for run in runs for node in run.record.nodes}
    for run in (run for run in runs if run.record.containers):
        names.update(run.record.containers)
        cpu = tabulate_mean_usage(run).reindex(index=run.record.containers, columns=["cpu_percent"])["cpu_percent"]
        busy.update(backends := list_measured_backends(run))
        cpu = cpu.drop(backends)  # It is always shown, and displaces none of the project's containers.
        busy.update(cpu[cpu >= _MIN_BUSY_CPU_PERCENT].nlargest(_MAX_BUSY_CONTAINERS).index)
        busy.update(_list_subjects_of_missed_readings(run).intersection(cpu.index[cpu.isna()]))
        busy.update(name for operation in run._events_of(UserOperation) for name in operation.targets)
    return sorted(names - busy)


def _list_subjects_of_missed_readings(run: Run) -> set[str]:
    return {event.node for event in run._events_of(ReadingFailed)} | {event.node for event in run._events_of(ProbeLate)}


def number_lines_of_runs(runs: Sequence[Run], colours: int) -> dict[str, int]:
    """Return `number_lines` for the nodes, the busy containers and the external subscribers of some runs."""
    nodes = sorted({node.name for run in runs for node in run.record.nodes}, key=str.lower)
    containers = sorted({name for run in runs for name in run.record.containers} - set(nodes), key=str.lower)
    sampled = {str(name) for run in runs for name in read_samples(run)["node"].unique()}
    slots = sorted(name for name in sampled if name.startswith(EXTERNAL_SUBSCRIBER_PREFIX))
    return number_lines([*nodes, *containers, *slots], colours, hidden=list_idle_containers(runs))


def number_lines(names: Sequence[str], colours: int, hidden: Collection[str] = ()) -> dict[str, int]:
    """Give each line that is not `hidden` a different number, which selects its colour.

    pg1 is 0, pg2 is 1, and so on. Any other line has its position in `names`, which does not depend on the load, so a
    container has one colour in all runs. If the palette has too few `colours` for that, it takes the first free number.
    """
    numbers = {name: int(name[2:]) - 1 for name in names if re.fullmatch(r"pg[1-9]\d*", name)}
    shown = {name: position for position, name in enumerate(names) if name not in hidden and name not in numbers}
    for name, position in shown.items():
        free = (number for number in itertools.count() if number not in numbers.values())
        numbers[name] = position if position < colours and position not in numbers.values() else next(free)
    return numbers
