"""What one load used: the machine's cores by consumer, each container's CPU and quota, and the connections."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property

import pandas as pd

from labkit.analysis.frames import load_groups, node_time_series, request_table
from labkit.analysis.frames.host_cpu import pooled_cpu_usage
from labkit.analysis.frames.load_groups import RunsByTitle
from labkit.analysis.frames.outside_backend import list_backend_processes
from labkit.analysis.frames.resource_samples import resources, tabulate_resources_in_blocks
from labkit.analysis.frames.row_helpers import filter_rows, group_by
from labkit.errors import BadInput
from labkit.results.checkers.host_cpu import LOCAL_PROCESSES
from labkit.results.schema import SEPARATE_TURNS, HostCpu, LoadBlock
from labkit.results.store import Run

DOCKER_PROXY = "docker-proxy"
_MAX_IDLE_PERCENT = 5.0  # of a core; health checks and sampling cost less
_METRICS = [
    *("cpu_percent", "cpu_percent_of_limit", "throttled_percent", "node_load"),
    *("received_bytes_per_s", "sent_bytes_per_s", "quota_periods_per_s", "throttled_periods_per_s"),
]


@dataclass(frozen=True)
class CpusetUsage:
    """The use of one cpuset by all containers that are confined to it.

    Attributes:
        busy_members: those of the containers that were not idle, the busiest first.
        percent: their CPU use, where 100 is all of `cores`.
        tasks: their mean number of runnable tasks; 0 if it was not measured.
    """

    cores: int
    busy_members: list[str]
    percent: float
    tasks: float


@dataclass(frozen=True)
class LoadUsage:
    """One workload on one arm of a run. `blocks` is empty unless the run is a load test, as in a failover trial."""

    run: Run
    workload: str
    arm: str
    blocks: Sequence[LoadBlock]

    @cached_property
    def cpu(self) -> HostCpu | None:
        """The CPU usage of the servers' machine; None if it is unknown."""
        return pooled_cpu_usage(self.run, self.blocks)

    @cached_property
    def samples(self) -> pd.DataFrame:
        """The rows of `frames.resources` for `blocks`."""
        results = sum(_is_result_of(block, self.workload, self.arm) for block in self.run.blocks)
        if self.blocks and results == len(self.blocks):  # the cached frame is quicker
            return filter_rows(resources(self.run), workload=self.workload, arm=self.arm)
        return tabulate_resources_in_blocks(self.run, self.blocks)

    @cached_property
    def means(self) -> pd.DataFrame:
        """The mean of each metric (columns) for each node and container (rows) whose CPU was sampled."""
        means = self.samples.groupby(["node", "metric"], observed=True)["value"].mean().unstack()
        means = means.reindex(columns=_METRICS).dropna(subset="cpu_percent")
        return means[means.index.isin([*self.nodes, *self.run.record.containers])]

    @property
    def nodes(self) -> list[str]:
        return [node.name for node in self.run.record.nodes]

    @property
    def quotas(self) -> dict[str, float]:
        """The CPU limit of each node or container that may use less than the machine's cores."""
        cores = self.cpu.cores if self.cpu else math.inf
        planned = {node: block.node_cpus for block in self.blocks[:1] if block.node_cpus for node in self.nodes}
        # A block's first sample may still have the previous block's limit. A limit counts only if it always applied.
        sampled = filter_rows(self.samples, metric="cpu_limit_cores").groupby("node", observed=True)["value"].max()
        return {str(name): float(limit) for name, limit in (dict(sampled) | planned).items() if limit < cores}

    @property
    def throttled_shares(self) -> pd.Series[float]:
        """The share of the CPU quota's periods in which each row of `means` was throttled; NaN if unknown.

        A container's throttled time is no substitute, because the kernel sums it over all CPUs. An embedded server is
        suspended as a whole, so the share of the time is used for it.
        """
        if self.run.record.provider == "embedded":
            return self.means["throttled_percent"] / 100
        return self.means["throttled_periods_per_s"] / self.means["quota_periods_per_s"]

    @cached_property
    def cpusets(self) -> dict[str, CpusetUsage]:
        """The use of the cpuset of each node or container that has one. Its `percent` is NaN without samples."""
        pinned = {name: set(limit.cpuset) for name, limit in self.run.record.container_limits.items() if limit.cpuset}
        usages = {}
        for name, cores in pinned.items():
            members = self.means.reindex([other for other in pinned if pinned[other] <= cores])
            used = members["cpu_percent"].sort_values(ascending=False)
            busy, percent = list(used.index[used > _MAX_IDLE_PERCENT]), used.sum(min_count=1) / len(cores)
            usages[name] = CpusetUsage(len(cores), busy, percent, members["node_load"].sum())
        return usages

    @property
    def is_generator_on_machine(self) -> bool:
        """Whether the load generator used the cores of `cpu`. It does not if they are Docker's virtual machine's."""
        return not (self.run.record.host and self.run.record.host.engine_cores)

    @cached_property
    def server_cores(self) -> dict[str, float]:
        """The cores that each node and container, and Docker's proxy, used on the machine; empty if unknown."""
        outside = () if self.is_generator_on_machine else (*LOCAL_PROCESSES, *list_backend_processes(self.run))
        if self.cpu is None or self.cpu.servers is None:  # Docker's counters may not cover one of the blocks
            return {str(name): used / 100 for name, used in self.means["cpu_percent"].items() if name not in outside}
        return {name: cores for name, cores in self.cpu.servers.items() if name not in outside}

    def average(self, read: Callable[[LoadBlock], float | None]) -> float:
        """Return a figure's mean over the blocks, weighted by their duration; NaN if a block lacks it."""
        seconds = sum(block.measured_s for block in self.blocks)
        values = [math.nan if (value := read(block)) is None else value * block.measured_s for block in self.blocks]
        return sum(values) / seconds if seconds else math.nan


def _is_result_of(block: object, workload: str, arm: str) -> bool:
    return isinstance(block, LoadBlock) and block.has_results and (block.workload, block.arm) == (workload, arm)


def list_load_usages(run: Run) -> list[LoadUsage]:
    """List a run's workloads on each arm, followed by those that it measured only in separate turns."""
    loads = [block for block in run.blocks if isinstance(block, LoadBlock)]
    if not loads:
        keys = node_time_series.per_second(run)[["workload", "arm"]].drop_duplicates()
        return [LoadUsage(run, workload, arm, []) for workload, arm in keys.itertuples(index=False)]
    results = [block for block in loads if block.has_results]
    measured = {block.workload for block in results}
    separate = [block for block in loads if block.phase == SEPARATE_TURNS and block.workload not in measured]
    by_load = group_by([*results, *separate], lambda block: (block.workload, block.arm))
    return [LoadUsage(run, workload, arm, _select_heaviest(blocks)) for (workload, arm), blocks in by_load.items()]


def _select_heaviest(blocks: Sequence[LoadBlock]) -> list[LoadBlock]:
    """Return the blocks of a sweep's highest step, because a mean over light and heavy loads describes neither."""
    by_step = group_by(blocks, lambda block: (round(block.vus or 0), round(block.offered_per_s or 0)))
    return by_step[max(by_step)]


def list_titled_usages(runs: RunsByTitle) -> list[tuple[str, LoadUsage]]:
    """List the loads of some runs, each with the name of its column in `frames.side_by_side`. Raises BadInput."""
    lists, usages = load_groups.open_titled_lists(runs), []
    titled = [pair for title, of_title, _ in lists for pair in _title_each_run(title, of_title)]
    problems = [] if titled else ["runs: no run was given"]
    for title, run in titled:
        if not (loads := list_load_usages(run)):
            problems.append(f"runs: {run.id} has no load: {request_table.explain_missing_requests(run)}")
        keys = [(load.workload, load.arm) for load in loads]
        name = load_groups.choose_column_naming(keys, title, is_only_title=len(lists) == 1)
        usages += [(name(load.arm), load) for load in loads]
    if problems:
        raise BadInput(problems, subject="arguments")
    return usages


def _title_each_run(title: str, runs: Sequence[Run]) -> list[tuple[str, Run]]:
    """Number the runs of a title if their workloads do not distinguish them."""
    workloads = [load.workload for run in runs for load in list_load_usages(run)[:1]]
    are_repeated = len(set(workloads)) < len(workloads)
    return [(f"{title}, run {number}" if are_repeated else title, run) for number, run in enumerate(runs, 1)]
