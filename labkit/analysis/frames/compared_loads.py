"""The request figures and the nodes' resource usage of one workload and arm, in one run or in repetitions."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import pandas as pd

from labkit._internal.remedies import make_text_remedy
from labkit.analysis.formatting import arm_label
from labkit.analysis.frames import block_timeline, node_time_series, request_stats, request_table, solo_readings
from labkit.analysis.frames.measured_blocks import (
    MeasuredBlock,
    group_blocks_by_workload_and_arm,
    has_only_samples,
    list_result_blocks,
)
from labkit.analysis.frames.row_helpers import filter_rows
from labkit.analysis.statistics import intervals
from labkit.analysis.statistics.load_conditions import Conditions, read_conditions
from labkit.errors import RunNotFound
from labkit.results.run_selection import RunReference, open_run
from labkit.results.schema import LoadBlock
from labkit.results.store import Run

TitledRuns = RunReference | Sequence[RunReference] | Mapping[Any, RunReference]

NO_NODE = ""
"""The `node` of a figure that describes the requests."""
REQUEST_METRICS = ["requests_per_s", "p50_ms", "p90_ms", "p99_ms", "errors"]


@dataclass(frozen=True)
class ComparedLoad:
    """One workload on one arm of a run. `column` names it in the frame, and `heading` in the table."""

    run: Run
    workload: str
    arm: str
    request_figures: Mapping[str, float]
    column: str
    heading: str
    repetitions: Sequence[ComparedLoad] = ()
    """The loads of the single runs, if this one pools several; `run` is then the first."""
    is_paired: bool = False
    """Whether each repetition was measured next to the one at the same position in the compared loads."""
    step: float = 0.0
    """The number of users, if this is one step of a concurrency sweep."""

    @property
    def single_loads(self) -> Sequence[ComparedLoad]:
        return self.repetitions or [self]

    @property
    def runs(self) -> list[Run]:
        return [load.run for load in self.single_loads]

    @property
    def conditions(self) -> Conditions:
        return read_conditions(self.run, self.workload, self.arm, self.step)

    @cached_property
    def is_valid(self) -> bool:
        """Whether all runs of the load are valid. Tables and findings give no change for any other load."""
        return not any(run.answer.problems for run in self.runs)

    def list_blocks(self) -> list[LoadBlock]:
        """List the blocks behind the figures. One HTTP request of a mix gets those of the whole mix."""
        if self.repetitions:
            return [block for load in self.repetitions for block in load.list_blocks()]
        of_run = list_result_blocks(self.run) if _has_load_blocks(self.run) else []
        blocks = [block for block in of_run if block.arm == self.arm and self.includes(block)]
        return [block for block in blocks if block.workload == self.workload] or blocks

    def includes(self, block: LoadBlock) -> bool:
        """Return False for a block at another step of a sweep, or at a rate that a search has not reported."""
        return block.vus == self.step if self.step else block_timeline.is_at_reported_rate(self.run, block)

    @cached_property
    def samples(self) -> pd.DataFrame:
        """The rows of `run.resources()`. One HTTP request of a mix has none: they belong to the whole mix."""
        if self.repetitions:
            return pd.concat([load.samples for load in self.repetitions], ignore_index=True)
        rows = filter_rows(node_time_series.by_node(self.run), workload=self.workload, arm=self.arm)
        if self.step or self.run.record.found_per_s:
            spans = [(block.begins_s, block.begins_s + block.measured_s) for block in find_measured_blocks(self)]
            rows = pd.concat(rows[rows["second"].between(*span, inclusive="right")] for span in spans)
        return rows[rows["role"] != "subscriber"]

    @cached_property
    def _mean_usage(self) -> Mapping[Any, Mapping[Any, float]]:
        """The means of the samples, by metric and node."""
        return self.samples.groupby("node")[list(node_time_series.NODE_METRICS)].mean().to_dict()

    @cached_property
    def _node_roles(self) -> set[tuple[str, str]]:
        return set(zip(self.samples["node"].tolist(), self.samples["role"].tolist(), strict=True))

    def read_figure(self, node: str, metric: str) -> float:
        """Return a request figure, a node's solo reading, or the mean of its samples. NaN if it was not measured."""
        if node == NO_NODE:
            return self.request_figures.get(metric, math.nan)
        if (reading := self.find_solo_reading(node, metric)) is not None:
            return reading
        return float(self._mean_usage[metric].get(node, math.nan))

    def list_roles(self, node: str) -> set[str]:
        return {role for name, role in self._node_roles if name == node}

    def find_solo_reading(self, node: str, metric: str) -> float | None:
        """Return the reading that was taken while only this arm was connected, as the mean of the repetitions."""
        key = self.workload, self.arm, node
        by_run = [solo_readings.list_solo_readings(run, metric) for run in self.runs]
        readings = [of_run[key] for of_run in by_run if key in of_run]
        return sum(readings) / len(readings) if readings else None

    def is_shared_with_other_arms(self, node: str, metric: str) -> bool:
        """Return whether a figure includes the idle connections of the other arms, and so cannot differ from theirs."""
        if metric not in solo_readings.SOLO_METRICS or self.find_solo_reading(node, metric) is not None:
            return False
        return solo_readings.was_measured_in_turns(self.run, self.workload)


def open_titled_runs(runs: TitledRuns) -> list[tuple[str, Run]]:
    """Open one run, a list or a dict of runs. A run's title is its key in the dict, or else its label."""
    if isinstance(runs, Mapping):
        return [(str(title), _open_single_run(run)) for title, run in runs.items()]
    references: Any = runs if isinstance(runs, list | tuple) else [runs]
    return [(run.label, run) for run in map(_open_single_run, references)]


def _open_single_run(reference: Any) -> Run:
    if isinstance(reference, list | tuple):
        example = '{"before": before[0], "after": after[0]}'
        remedy = make_text_remedy(f"pass one run for each title, as in {example}; `tables.side_by_side` takes lists")
        raise RunNotFound("runs: a column of the plot shows one run, but got a list of runs", remedy=remedy)
    return open_run(reference)


def list_loads(run: Run) -> list[ComparedLoad]:
    """List a run's workloads on each arm and at each step of a sweep, followed by the requests of an HTTP mix."""
    keys = ["workload", "arm", "step"]
    figures = _tabulate_request_figures(run).reindex(columns=[*keys, *REQUEST_METRICS]).fillna({"step": 0.0})
    loads = []
    for workload, arm, step, *values in figures.drop_duplicates(keys).itertuples(index=False):
        by_metric = dict(zip(REQUEST_METRICS, map(float, values), strict=True))
        loads.append(ComparedLoad(run, workload, arm, by_metric, arm, arm_label(arm), step=step))
    return loads


def pool_loads(loads: Sequence[ComparedLoad], *, paired: bool) -> ComparedLoad:
    """Pool repeated loads: all their requests if they are `paired`, or else the geometric means of their figures."""
    if len(loads) == 1:
        return loads[0]
    values = {metric: [load.request_figures[metric] for load in loads] for metric in REQUEST_METRICS}
    figures = {metric: intervals.geometric_mean(of_runs) for metric, of_runs in values.items()}
    if paired:
        figures["errors"] = sum(values["errors"])
        blocks = [find_measured_blocks(load) for load in loads]
        if all(blocks):  # one request of a mix, or a failover, has only its figures
            pooled = request_stats.compute_request_stats([block for of_run in blocks for block in of_run])
            figures = {metric: float(pooled[metric]) for metric in REQUEST_METRICS}
    return replace(loads[0], request_figures=figures, repetitions=loads, is_paired=paired)


def find_measured_blocks(load: ComparedLoad) -> Sequence[MeasuredBlock]:
    """Return the blocks of a load of one run; none for one request of a mix, or for a failover."""
    if not _has_load_blocks(load.run):
        return []
    groups = group_blocks_by_workload_and_arm(load.run)
    of_arm = next((blocks for workload, arm, blocks in groups if (workload, arm) == (load.workload, load.arm)), [])
    return [block for block in of_arm if load.includes(block.facts)]


def _has_load_blocks(run: Run) -> bool:
    return any(isinstance(block, LoadBlock) for block in run.blocks) and not has_only_samples(run)


def _tabulate_request_figures(run: Run) -> pd.DataFrame:
    if block_timeline.is_concurrency_sweep(run):
        return request_stats.tabulate_sweep_steps(run).rename(columns={"vus": "step"})
    if run.record.found_per_s:
        return run.table()
    if _has_load_blocks(run):
        return pd.concat([request_stats.headline(run), request_stats.tabulate_by_request_name(run)])
    loads = node_time_series.per_second(run)[["workload", "arm"]].drop_duplicates()
    if loads.empty or has_only_samples(run):
        return loads
    # The results of a failover or a commit benchmark have only some percentiles, and no count of errors.
    keys, requests = ["workload", "arm"], request_table.tabulate_requests(run)
    is_ok = requests["outcome"] == "ok"
    requests = requests.assign(errors=~is_ok, latency_ms=requests["latency_ms"].where(is_ok & requests["in_table"]))
    by_load = requests.groupby(keys, observed=True)
    figures = {f"p{percent}_ms": by_load["latency_ms"].quantile(percent / 100) for percent in (50, 90, 99)}
    counted = pd.DataFrame(figures).assign(errors=by_load["errors"].sum())
    return loads.join(run.table().set_index(keys).combine_first(counted), on=keys)


def list_nodes(loads: Sequence[ComparedLoad]) -> list[str]:
    """List the servers and containers of some loads, beginning with the baseline's primary."""
    nodes = dict.fromkeys(node for load in loads for node in load.samples["node"].unique())
    primary = find_primary(loads[0].run)
    return sorted(nodes, key=lambda node: node != primary)


def find_primary(run: Run) -> str | None:
    """Return the name of the node that was the primary when the run began."""
    return next((node.name for node in run.record.nodes if node.role == "primary"), None)
