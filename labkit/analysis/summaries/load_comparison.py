"""A comparison of loads before and after: its changes with their confidence intervals, and what weakens them.

The table `side_by_side`, the labs' bars and lab 4's finding only format these objects.
"""

import math
from collections.abc import Iterator, Sequence

from labkit._internal import paths
from labkit._internal.number_formatting import format_min_to_max, format_quantity, join_with_and
from labkit.analysis.frames import load_groups
from labkit.analysis.frames.compared_loads import NO_NODE, ComparedLoad
from labkit.analysis.frames.load_groups import LoadGroup, RunsByTitle, TitledList
from labkit.analysis.frames.outside_backend import has_failed_backend, list_backends_of_other_arms
from labkit.analysis.statistics import compare, intervals
from labkit.analysis.statistics.change import Change, IntervalKind
from labkit.analysis.summaries.run_warnings import SharedWarning, group_conditions, group_warnings
from labkit.analysis.summaries.stalls import describe_injected_stalls
from labkit.results import run_labels
from labkit.results.schema import LoadBlock
from labkit.results.store import Run


def estimate_change(baseline: ComparedLoad, candidate: ComparedLoad, metric: str, node: str = NO_NODE) -> Change:
    """Compare one figure of two loads. Only the figures of the requests can have a confidence interval."""
    before, after = (load.read_figure(node, metric) for load in (baseline, candidate))
    if not (_is_comparable(baseline, node) and _is_comparable(candidate, node)):
        return Change(before, after)
    change = Change(before, after, after / before - 1 if before > 0 else math.nan)
    if node != NO_NODE:
        return change
    if not (baseline.repetitions or candidate.repetitions):
        return _add_limits_within_run(change, baseline, candidate, metric)
    a, b = ([each.request_figures[metric] for each in load.single_loads] for load in (baseline, candidate))
    if baseline.is_paired or baseline.runs == candidate.runs:  # the arms of one run are a pair too
        kind = _classify_pairs(baseline.runs, candidate.runs)
        low, high = _to_changes(intervals.pooled_ratio(a, b, [before, after]))
    else:
        kind, (low, high) = IntervalKind.UNPAIRED_RUNS, _to_changes(intervals.unpaired_ratio(a, b))
    if math.isnan(low):
        return change
    return change._replace(relative_low=low, relative_high=high, kind=kind)


def _is_comparable(load: ComparedLoad, node: str) -> bool:
    """Return False if a load is not valid or its backend failed, or if `node` is the idle backend of another arm."""
    if not load.is_valid or any(has_failed_backend(run, load.arm) for run in load.runs):
        return False
    return node not in list_backends_of_other_arms(load.run, load.arm)


def _classify_pairs(baselines: Sequence[Run], candidates: Sequence[Run]) -> IntervalKind:
    """Judge from the runs' start times how far their order guards against drift."""
    if baselines == candidates:
        return IntervalKind.PAIRED_RUNS
    orders = {a.record.epoch.utc < b.record.epoch.utc for a, b in zip(baselines, candidates, strict=False)}
    return IntervalKind.PAIRS_IN_BOTH_ORDERS if len(orders) > 1 else IntervalKind.PAIRS_IN_ONE_ORDER


def _to_changes(ratio: intervals.Interval) -> tuple[float, float]:
    return float(ratio[1]) - 1, float(ratio[2]) - 1


def _add_limits_within_run(change: Change, baseline: ComparedLoad, candidate: ComparedLoad, metric: str) -> Change:
    """Add the limits of a change between two arms of one run, unless the run did not compare these figures."""
    run = candidate.run
    if baseline.run is not run or not compare.comparisons(run) or not isinstance(run.blocks[0], LoadBlock):
        return change
    compared = compare.compare_arm_pair(run, candidate.workload, candidate.arm, baseline.arm).get(metric)
    shown = [load.request_figures[metric] for load in (baseline, candidate)]
    if compared is None or not all(map(math.isclose, shown, (compared.baseline, compared.other), strict=False)):
        return change  # separate turns, or an unpaired round
    if compared.interval is None:
        return change
    low, high = compared.interval
    kind = None if compared.is_range else IntervalKind.WITHIN_RUN
    return change._replace(relative_low=low, relative_high=high, kind=kind, is_range=compared.is_range)


class LoadComparison:
    """The loads of some titled runs, by workload and conditions. The constructor raises BadInput."""

    def __init__(self, runs: RunsByTitle, *, paired: bool = False) -> None:
        self._lists = load_groups.open_titled_lists(runs)
        self.groups = load_groups.group_loads(self._lists, paired=paired)

    @property
    def runs(self) -> list[Run]:
        return [run for titled in self._lists for run in titled.runs]

    def list_warnings(self) -> list[SharedWarning]:
        """List each warning of the runs once."""
        return group_warnings(self._name_runs())

    def describe_recorded_conditions(self) -> dict[str, str | None]:
        """Return the notes of `group_conditions`, such as one on a memory limit."""
        return group_conditions(self._name_runs())

    def describe_injected_stalls(self) -> list[str]:
        """Describe each injected outage that stalled a load, with the name of its run."""
        return [f"{name}: {text}" for name, run in self._name_runs().items() for text in describe_injected_stalls(run)]

    def _name_runs(self) -> dict[str, Run]:
        """Name each run by its title and its position in that title's list."""
        named: dict[str, Run] = {}
        for titled in self._lists:
            for position, run in enumerate(titled.runs, 1):
                name = f"“{titled.title}”, run {position}" if len(titled.runs) > 1 else f"“{titled.title}”"
                named[name if titled.title and name not in named else run.id] = run
        return named

    def describe_differing_conditions(self) -> list[str]:
        """Describe each difference in users, rate or connections, and runs that are pooled although they differ."""
        names_by_difference: dict[str, list[str]] = {}
        for group in self.groups:
            for difference in (*_list_unequal_loads(group), *_list_non_repetitions(group)):
                names_by_difference.setdefault(difference, []).append(group.name)
        return [
            f"{difference}." if len(names) == len(self.groups) else f"{difference} ({'; '.join(names)})."
            for difference, names in names_by_difference.items()
        ]

    def describe_unused_runs(self) -> list[str]:
        """Describe the older runs of each label that the caller gave, because a label selects only its newest run."""
        used = {run.path for run in self.runs}
        labels = dict.fromkeys(label for titled in self._lists for label in _list_given_labels(titled))
        sentences = []
        for label in labels:
            labelled = run_labels.find_runs_with_label(paths.runs_folder(), label)
            if unused := sum(path.resolve() not in used for path in labelled):
                sentences.append(
                    f"The label “{label}” has {format_quantity(unused, 'older run')} that the table does not use; "
                    "to pool runs, pass a list of them."
                )
        return sentences


def _list_given_labels(titled: TitledList) -> list[str]:
    return [run.label for run, given in zip(titled.runs, titled.references, strict=True) if given == run.label]


def _list_unequal_loads(group: LoadGroup) -> Iterator[str]:
    conditions = {load.heading: _format_offered_load(load) for load in group.loads}
    known = {heading: values for heading, values in conditions.items() if any(values.values())}  # an import has none
    for name in ("virtual users", "requests offered per second", "connections", "load generators"):
        shown = {heading: values[name] or "none" for heading, values in known.items()}
        if len(set(shown.values())) > 1:
            values = join_with_and([f"{value} in “{heading}”" for heading, value in shown.items()])
            yield f"The loads differ in their {name}: {values}"


def _format_offered_load(load: ComparedLoad) -> dict[str, str]:
    """Return the offered load, connections and generators as text; "" for a condition that does not apply."""
    blocks, processes = load.list_blocks(), [run.parameters.get("processes") for run in load.runs]
    values: dict[str, Sequence[float]] = {
        "virtual users": [round(block.vus) for block in blocks if block.vus],
        "requests offered per second": [block.offered_per_s for block in blocks if block.offered_per_s],
        "connections": [sum(block.connections.values()) for block in blocks if block.connections],
        "load generators": [count for count in processes if isinstance(count, int)],
    }
    return {name: format_min_to_max(numbers) if numbers else "" for name, numbers in values.items()}


def _list_non_repetitions(group: LoadGroup) -> Iterator[str]:
    for load in group.loads:
        if load.repetitions and (names := compare.list_differences_among_repetitions(load.runs)):
            yield f"The runs of “{load.heading}” differ in {join_with_and(names)}, so they are not repetitions"
