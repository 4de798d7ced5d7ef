"""`labkit.start_lab`: one execution of a lab, with its parameter checks, its reservation and its clean-up."""

from __future__ import annotations

import math
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import pandas as pd

from labkit._internal import progress
from labkit._internal.error_scrolling import scroll_to_error
from labkit._internal.lab_scrolling import follow_running_lab
from labkit.analysis.charts.cpu_shares import build_cpu_shares_chart
from labkit.analysis.charts.notebook_output import display_outputs
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.provider_metadata import PROVIDER_DECLARATIONS, ProviderName
from labkit.course.labs import (
    kill_finding,
    lab_report,
    measured_metrics,
    memory_limit,
    query_listing,
    quota_load,
    read_finding,
)
from labkit.course.labs.control_experiment import ControlExperiment
from labkit.course.labs.lab_parameters import LAB_PARAMETERS, OwnStackLab
from labkit.course.labs.lab_reservation import (
    FINISHED_WITHOUT_SERVERS,
    RESERVATIONS,
    LabReservation,
    choose_reserved_name,
    explain_deleted_cluster,
    has_default_name,
    keep_until_kernel_ends,
)
from labkit.course.labs.loss_finding import build_loss_finding, describe_failover
from labkit.course.labs.manual_failover import query_replicas, wait_for_mode
from labkit.course.labs.own_stack.example_stack import DEFAULT_URL
from labkit.course.labs.read_moves import name_runs
from labkit.course.provenance import kernel_page, opened_runs
from labkit.errors import BadInput
from labkit.experiments import catalogue
from labkit.kit import up_down
from labkit.kit.measuring import notebook_runs
from labkit.kit.parameters.base import FailIf
from labkit.kit.row_audit import RowAudit
from labkit.results.store import Run

_FILE_BACKENDS = ("agg", "cairo", "pdf", "pgf", "ps", "svg", "template")


def start_lab(number: int, *, revision: int | None = None) -> LabJob:
    """Check the parameters of a lab, and reserve its cluster until `job.finish()`. The lab's own cell calls this.

        job = labkit.start_lab(3, revision=1)

    The parameters are the caller's global variables. While the cluster is reserved, a second execution of the lab
    fails, or waits for $LABKIT_WAIT_S seconds. If a batch job ends without `job.finish()`, the servers that it started
    are deleted. If an interactive kernel does, they stop.

    `revision` is the version of this copy of the lab, so leave it as it is.

    Raises BadInput with all problems of the parameters, or if the copy is too old or too new for this labkit. A copy
    without a revision is too old. Raises ClusterError if the cluster is in use, or if `cluster_name` names a cluster
    that no lab has created.
    """
    if number not in LAB_PARAMETERS:
        raise BadInput(f"number: there is no lab {number!r}; the labs are 1 to {len(LAB_PARAMETERS)}")
    namespace = sys._getframe(1).f_globals
    FINISHED_WITHOUT_SERVERS.clear()
    if progress.is_interactive_notebook():
        follow_running_lab()
        for callback in (explain_deleted_cluster, scroll_to_error):
            sys.modules["IPython"].get_ipython().events.register("post_run_cell", callback)
    _show_figures_inline()
    LAB_PARAMETERS[number].check_revision(revision)
    p = LAB_PARAMETERS[number].check_variables(namespace)
    key = choose_reserved_name(p)
    if key not in RESERVATIONS and PROVIDER_DECLARATIONS[key[0]].owns_servers:
        RESERVATIONS[key] = LabReservation(number, p, *key)
    if key in RESERVATIONS:
        RESERVATIONS[key].stop_servers_if_kernel_ends()
    if isinstance(p, OwnStackLab) and not p.project and p.url in (None, DEFAULT_URL):
        if has_default_name(p):
            namespace["url"] = DEFAULT_URL
        else:
            RESERVATIONS[key].move_example_to_free_port(namespace)
    kernel_page.record_cells(number, namespace)
    return LabJob(key, p.choose_fail_if(), p.label_variables(namespace), lambda: p.copy_variables(namespace))


def _show_figures_inline() -> None:
    """Make `plt.show()` reach the notebook although the job has chosen a backend for files, as with MPLBACKEND=Agg."""
    shell = progress.get_kernel_shell()
    if shell is not None and os.environ.get("MPLBACKEND", "").lower() in _FILE_BACKENDS:
        shell.run_line_magic("matplotlib", "inline")


class LabJob:
    """One execution of a lab; from `labkit.start_lab`."""

    def __init__(
        self,
        key: tuple[ProviderName, str],
        fail_if: FailIf,
        labelled_parameters: Mapping[str, object] | None = None,
        read_parameters: Callable[[], dict[str, Any]] = dict,
    ) -> None:
        self._key, self._fail_if, self._earlier_runs = key, fail_if, len(notebook_runs.list_finished_runs())
        self._read_parameters = read_parameters
        self._labelled_parameters = labelled_parameters or {}
        self._setup_by_cluster: dict[tuple[str, str], Mapping[str, str]] = {}

    @property
    def parameters(self) -> dict[str, Any]:
        """The current values of the lab's parameters, and the `fail_if` with which it started."""
        return self._read_parameters() | {"fail_if": self._fail_if}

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

    def show_queries(self, cluster: Cluster, queries: Mapping[str, str], hit_ratio: float = 0) -> None:
        """Print what a load sends for each named workload: a script's text, or a built-in query with its plan.

        Raises BadInput for an entry that is neither a built-in read nor a pgbench script.
        """
        print(query_listing.describe_queries(cluster, queries, hit_ratio))

    def show_conditions(self, cluster: Cluster, facts: Mapping[str, object] | None = None) -> None:
        """Display what ran: the date, the versions, the machine, the servers, `facts` and the main parameters."""
        key = (cluster.provider, cluster.name)
        if key not in self._setup_by_cluster:  # a rerun after a failover must still show the servers at the start
            self._setup_by_cluster[key] = lab_report.describe_setup(cluster)
        parameters = {**(facts or {}), **self._labelled_parameters}
        if parameters.pop(memory_limit.LABEL, None):  # The table has the limit that Docker reports.
            memory_limit.warn_if_ignored(cluster)
        kernel_page.mark_conditions_shown()
        display_outputs([lab_report.build_conditions(cluster, parameters, self._setup_by_cluster[key])])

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

        The control has a `mode`, and a `label` for its load, which `labkit.collect` and `fail_if` ignore. Use it in a
        with-block, and set its `run` and `audit` there. A LabkitError in that block is not raised; the finding has it.
        """
        return ControlExperiment("ANY 1" if mode == "async" else "async", mode_by_hand=mode)

    def wait_for_mode(self, cluster: Cluster, mode: str) -> None:
        """Wait until pg_stat_replication has a synchronous replica, or for "async" has none. Raises WaitTimeout."""
        wait_for_mode(cluster, mode)

    def query_replicas(self, replicas: Sequence[Node], query: str) -> pd.DataFrame:
        """Return each replica's result of `query`, indexed by its name. Raises ClusterError if one is promoted."""
        return query_replicas(replicas, query)

    def show_failover(self, run: Run, audit: RowAudit, control: ControlExperiment, rows: Mapping[Any, int]) -> None:
        """Display lab 2's finding, as `show_losses` does. `rows` has each replica's number of rows at the kill."""
        self.show_losses(run, audit, control, [describe_failover(run, audit.node, rows)])

    def show_losses(self, run: Run, audit: RowAudit, control: ControlExperiment, details: Sequence[str]) -> None:
        """Display lab 2's finding: the lost rows of `run` and of the control, and the sentences `details` on the fault.

        If the control was skipped, the finding cites the newest stored kill in the other mode.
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
        if progress.is_interactive_notebook():
            keep_until_kernel_ends(provider, name)
        else:
            up_down.down(name, provider=provider, purge=True)

    def finish(self) -> None:
        """Release the lab's cluster. Raises RunError if a run since `start_lab` meets the parameter `fail_if`.

        In a papermill job, `fail_if` defaults to "invalid", or with lab 4's `allow_overload` to "never".
        """
        if reserved := RESERVATIONS.pop(self._key, None):
            reserved.release()
        kernel_page.warn_if_outdated(repeat=False)  # labs 3 and 5 have no finding
        if self._fail_if != "never":
            for run in self._open_own_runs():
                if self._can_fail_job(run):
                    catalogue.verdicts(run, self._fail_if)

    def _can_fail_job(self, run: Run) -> bool:
        """Return False for a control or a load with a CPU quota, except that "disturbed" covers all loads of lab 1."""
        if run.label in notebook_runs.LABELS_WITHOUT_VERDICT:
            return False
        return self._fail_if == "disturbed" or not self._had_quota_of_lab_1(run)

    def _had_quota_of_lab_1(self, run: Run) -> bool:
        """Return whether the run's nodes were limited to `quota_cpus`. That load has no label to identify it."""
        quota_cpus = self._read_parameters().get("quota_cpus") or 0
        limits = [turns.node_cpus for turns in run.record.interleaved if turns.node_cpus]
        return any(math.isclose(limit, quota_cpus, rel_tol=0.01) for limit in limits)  # Docker rounds a limit

    def _open_own_runs(self) -> Iterator[Run]:
        return notebook_runs.open_runs(notebook_runs.list_finished_runs()[self._earlier_runs :])
