"""The calls of labs 1, 2, 3 and 5 that are not the kit's: their checks, their findings and their clean-up."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import pandas as pd

from labkit._internal import notebook_context
from labkit.analysis.html_charts.cpu_shares import build_cpu_shares_chart
from labkit.analysis.html_charts.notebook_output import display_outputs
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.provider_metadata import PROVIDER_DECLARATIONS
from labkit.kit import up_down
from labkit.kit.row_audit import RowAudit
from labkit.labs import (
    kill_finding,
    lab_report,
    measured_metrics,
    memory_limit,
    query_listing,
    quorum_cost,
    quota_load,
    read_finding,
)
from labkit.labs.base_job import BaseJob
from labkit.labs.control_experiment import ControlExperiment
from labkit.labs.lab_reservation import keep_until_kernel_ends
from labkit.labs.loss_finding import build_loss_finding, describe_failover
from labkit.labs.manual_failover import query_replicas, wait_for_mode
from labkit.labs.provenance import kernel_page, opened_runs
from labkit.labs.read_moves import name_runs
from labkit.results.store import Run


class LabJob(BaseJob):
    """One execution of a lab that starts its own servers; from `labkit.start_lab`."""

    def fit_settings(self, node_memory: str) -> dict[str, str] | None:
        """Return the `settings` for `labkit.up` that fit shared_buffers to lab 1's `node_memory`; None if it is ""."""
        return memory_limit.fit_settings(node_memory) if node_memory else None

    def fit_quota(self, quota_cpus: float) -> float:
        """Return lab 1's `quota_cpus`, or 0 for embedded servers outside Linux, which cannot have a CPU quota."""
        return quota_cpus if measured_metrics.can_limit_cpu(self._key[0]) else 0

    def fit_quota_load(
        self, run: Run, quota_cpus: float, *, vus: int, connections: int, duration_s: float
    ) -> dict[str, Any]:
        """Return the options of `labkit.load_test` that repeat `run` with a CPU quota on each node.

        They are those given, unless `run` shows that requests would queue for over 2 s, or be too slow for turns. The
        load then gets at most two users per connection, and up to three rounds that share `duration_s`.
        """
        return quota_load.fit_options(run, quota_cpus, vus, connections, duration_s)

    def select_metrics(self, run: Run, metrics: Sequence[str]) -> list[str]:
        """Return those `metrics` of a plot that the run has measured, and "errors" only if there were any."""
        return measured_metrics.select_measured(run, metrics)

    def show_queries(self, cluster: Cluster, queries: Mapping[str, str], hit_ratio: float = 1) -> None:
        """Print what a load sends for each named workload: a script's text, or a built-in query with its plan.

        Raises BadInput for an entry that is neither a built-in read nor a pgbench script.
        """
        print(query_listing.describe_queries(cluster, queries, hit_ratio))

    def show_finding(self, sentences: Sequence[str], runs: Mapping[str, Run]) -> None:
        """Display the lab's finding. It first names any cells that are out of date, and any invalid `runs`."""
        kernel_page.warn_if_outdated()
        display_outputs([lab_report.build_finding(sentences, runs)])

    def show_comparison(self, runs: Mapping[str, Run], *, cpu_shares: bool = True) -> None:
        """Display the finding and its bars for runs that compare primary and replicas, each under its key.

        `cpu_shares` adds the bars of `labkit.plots.cpu_shares`.
        """
        answer, lines = read_finding.describe_reads(runs, can_limit_cpu=measured_metrics.can_limit_cpu(self._key[0]))
        kernel_page.warn_if_outdated()
        display_outputs([lab_report.build_finding_list(lines, name_runs(runs), answer)])
        display_outputs(read_finding.chart_comparisons(runs).to_cell_outputs())
        if cpu_shares:
            display_outputs(build_cpu_shares_chart(runs).to_cell_outputs())

    def explain_latency(self, runs: Mapping[str, Run]) -> list[str]:
        """Return, for each run whose p50 or p99 the replicas changed clearly, how much of that change was waiting."""
        return read_finding.explain_latency_changes(runs)

    def plan_control(self, mode: str) -> ControlExperiment:
        """Return lab 2's control for an experiment in `mode`: "ANY 1" for "async", and otherwise "async".

        The control has a `mode`, and labels for its loads, which `labkit.collect` and `fail_if` ignore. Set its `cost`,
        `run` and `audit` in a with-block. A LabkitError in that block is not raised; the finding has it.
        """
        return ControlExperiment("ANY 1" if mode == "async" else "async", mode_by_hand=mode)

    def measure_cost(self, run: Run, modes: Sequence[str]) -> quorum_cost.QuorumCost:
        """Compare the commit latency and the throughput of a write load in which the primary has alternated `modes`.

        Each call of `node.configure` during the load begins a turn, whose first 0.1 s are not measured. Two
        consecutive turns are a pair, with "async" and the synchronous mode in either order; otherwise this raises
        BadInput. The result's `turns` is a DataFrame with one row for each turn.
        """
        return quorum_cost.measure_cost(run, modes)

    def show_cost(self, cost: quorum_cost.QuorumCost | None) -> None:
        """Display the result of `measure_cost` as a table with 95 % confidence intervals; nothing for None."""
        from IPython.display import Markdown, display  # the slim distribution has no IPython

        if cost is not None:
            display(Markdown(quorum_cost.describe_method(cost)), quorum_cost.tabulate_cost(cost))

    def wait_for_mode(self, cluster: Cluster, mode: str) -> None:
        """Wait until pg_stat_replication has a synchronous replica, or for "async" has none. Raises WaitTimeout."""
        wait_for_mode(cluster, mode)

    def query_replicas(self, replicas: Sequence[Node], query: str) -> pd.DataFrame:
        """Return each replica's result of `query`, indexed by its name. Raises ClusterError if one is promoted."""
        return query_replicas(replicas, query)

    def show_failover(self, run: Run, audit: RowAudit, control: ControlExperiment, rows: Mapping[Any, int]) -> None:
        """Display lab 2's finding, as `show_losses` does. `rows` has each replica's number of rows at the kill."""
        self.show_losses(run, audit, control, [describe_failover(run, audit, control, rows)])

    def show_losses(self, run: Run, audit: RowAudit, control: ControlExperiment, details: Sequence[str]) -> None:
        """Display lab 2's finding: the lost rows of `run` and of the control, and the sentences `details` on the fault.

        It gives the control's `cost`. If the control was skipped, it cites the newest stored kill in the other mode.
        """
        kernel_page.warn_if_outdated()
        fault = " ".join(filter(None, details))
        display_outputs([build_loss_finding(run, audit, control, fault, self._key[1])])

    def label_kill(self, mode: str) -> str:
        """Return the label by which a later finding cites a write load in this replication mode."""
        return kill_finding.label_kill(self._key[1], mode)

    def show_warnings(self, runs: Mapping[str, Run] | None = None) -> None:
        """Display each warning of the named `runs` once, with the runs that it concerns; nothing if there is none.

        The default is the runs since `start_lab`, by their labels. Of runs with the same name, the newest counts.
        """
        if runs is None:
            runs = {run.label or str(run.parameters.get("workload", run.id)): run for run in self._open_own_runs()}
            opened_runs.mark_runs_shown(runs.values())
        display_outputs(lab_report.build_warnings(name_runs(runs)))

    def clean_up(self) -> None:
        """Delete the lab's cluster with its data; in JupyterLab, only when the kernel ends. Call this before `finish`.

        A kept cluster is deleted even if the kernel is killed. A load on it finishes first. `labkit.up`, `labkit.down`,
        or a lab that starts with the same `cluster_name`, cancels that deletion. Attached servers stay. Raises the
        errors of `labkit.down`.
        """
        provider, name = self._key
        if not PROVIDER_DECLARATIONS[provider].owns_servers:
            return
        if notebook_context.is_interactive_notebook():
            keep_until_kernel_ends(provider, name)
        else:
            up_down.down(name, provider=provider, purge=True)

    def _can_fail_job(self, run: Run) -> bool:
        """Return False for a control or a load with a CPU quota, except that "disturbed" covers all loads of lab 1."""
        if not super()._can_fail_job(run):
            return False
        return self._fail_if == "disturbed" or not self._had_quota_of_lab_1(run)

    def _had_quota_of_lab_1(self, run: Run) -> bool:
        """Return whether the run's nodes were limited to `quota_cpus`. That load has no label to identify it."""
        quota_cpus = self.parameters.get("quota_cpus") or 0
        limits = [turns.node_cpus for turns in run.record.interleaved if turns.node_cpus]
        return any(math.isclose(limit, quota_cpus, rel_tol=0.01) for limit in limits)  # Docker rounds a limit
