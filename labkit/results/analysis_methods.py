"""The analysis methods of `Run`.

They are shortcuts to `labkit.analysis`, a higher layer, which they import when they are called.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypedDict, Unpack, cast

from labkit.results import stored_audits
from labkit.results.schema.answer import Answer
from labkit.results.schema.blocks import FailoverBlockBase

if TYPE_CHECKING:
    import pandas as pd
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

    from labkit.results.store import Run

RUN_MIME = "application/vnd.labkit.run+json"
"""The MIME type of the cell output in which a notebook records the id and path of its run."""


class PlotSelection(TypedDict, total=False):
    """The keywords of `Run.plot` that select a part of the run."""

    workload: str
    arm: str
    request: str


class AnalysisMixin:
    """The methods of `Run` that summarize, tabulate and plot the run."""

    @property
    def _run(self) -> Run:
        """This object with the type of the only subclass, so that mypy checks the calls below."""
        return cast("Run", self)

    @property
    def answer(self) -> Answer:
        """The run's result, or why it is unknown. Raises RunUnreadable if a file that it needs is damaged."""
        from labkit.analysis.run_methods import build_answer

        return build_answer(self._run)

    @property
    def warnings(self) -> list[str]:
        """All of the run's warnings as sentences, the most serious first. Reasons why it is not valid come first."""
        from labkit.analysis.run_methods import list_warnings

        return list_warnings(self._run)

    @property
    def settings(self) -> dict[str, str]:
        """The server settings that decide the result, such as fsync. A change during the load reads `off → on`."""
        return dict(self.answer.settings)

    @property
    def passed(self) -> bool:
        """Whether the run is complete and valid, and no acknowledged row was lost. If not, `problem` says why.

        Lost rows fail the run even if the replication mode allows data loss. For a load test, the audits in its summary
        decide, so call `labkit.audit` first. To check only whether the measurement is valid, use `answer.problems`.
        """
        return self.problem is None

    @property
    def problem(self) -> str | None:
        """The reason why the run did not pass; None if it passed."""
        from labkit.analysis.run_methods import explain_failure

        return explain_failure(self._run)

    @property
    def trials(self) -> list[FailoverBlockBase]:
        """The failover trials, each with its data-loss audit (`verdict`, `counts`), outage (`rto_ms`) and `fault_ns`.

        Raises RunUnreadable unless it is a run of failover, durability-matrix or managed-failover.
        """
        return self._run._blocks_of(FailoverBlockBase)

    def audits(self) -> pd.DataFrame:
        """Return one row per `labkit.audit` of this run, oldest first. Raises RunUnreadable if a file is damaged.

        node: str.
        time: datetime, in UTC.
        acknowledged, lost, unknown, passed: as in the result of `labkit.audit`.
        valid: bool, False if the counts prove nothing, as with a wrong table, after `undo_failover`, or once a later
        audit has found missing rows on the same node and timeline.
        leading: bool, True for the audit that leads the summary: the first valid one on a promoted node, or on the
        freshest replica while no primary was up. If neither was audited, it is the first valid one on the original
        primary or a streaming replica.
        text: str, the result with the node's role and any warnings.
        """
        return stored_audits.tabulate_audits(self._run.path)

    def report(self, path: str | Path | None = None) -> Path:
        """Write the run's report as one HTML page, and return its path.

        Without a `path` the page is written into the run's directory. If that directory is read-only, or the run is a
        sample that ships with an installed labkit, the page goes into `reports/` in the data folder. Raises
        RunUnreadable if nothing was measured, and BadInput if the page cannot be written.
        """
        from labkit.analysis.run_methods import write_report

        return write_report(self._run, path)

    def requests(self) -> pd.DataFrame:
        """Return one row per measured request. Exclude the warm-up, and rounds that were discarded and rerun.

        workload, arm, node: category.
        round, block: int.
        latency_ms: float, from the intended send time; NaN if the request's end was not recorded.
        outcome: category, `ok`, `fail` or `unknown`; for a write also `ok-with-warning`.
        second: float, the intended send time, counted as if the arm's rounds had run back to back. A request of the
        warm-up is included if it failed after the warm-up or starved, so the time can be negative.
        phase: category, anything else that distinguishes the blocks of an arm, such as a scenario; mostly empty.
        vus, offered_per_s: float, the virtual users or the request rate of a read load; else NaN.
        in_table: bool, whether `table()` counts the request.

        A report's latencies come from the rows `in_table` whose outcome is `ok`, and from a load's requests that
        timed out or hung, whose latency_ms is their waiting time. For writers, a request is a transaction. In a
        failover the phase is `before the fault` or `after the fault`. For a run without individual requests the frame
        is empty, and a warning says what the run has instead. Raises RunUnreadable if a file is damaged.
        """
        from labkit.analysis.run_methods import tabulate_requests

        return tabulate_requests(self._run)

    def per_second(self) -> pd.DataFrame:
        """Aggregate `requests()` into one row per workload, arm and second. A long read load uses longer intervals.

        workload, arm: str.
        round: int.
        second: float, the middle of the interval.
        requests_per_s: float, the rate of correct responses received in the interval.
        errors_per_minute, p50_ms, p90_ms, p99_ms: float, over the requests scheduled to be sent in the interval.
        failures_per_minute: float, the same errors, in the interval in which they failed. Charts draw this column.

        The latencies are NaN if no request succeeded or timed out. A read load has more columns: `frames.per_second`.
        """
        from labkit.analysis.run_methods import tabulate_per_second

        return tabulate_per_second(self._run)

    def resources(self) -> pd.DataFrame:
        """Return the resource usage of the nodes and the host: one row per node and interval of `per_second()`.

            run.resources().pivot_table(index="second", columns="node", values="cpu_percent").plot()

        workload, arm, node: str.
        second: float.
        role: str, `primary`, `replica`, or `down` if the node did not respond. The other containers of a Compose
        project also have rows, with the role `container` or `down`. With any cluster, so does the local backend of an
        HTTP load, with the role `process` or `container`. For the servers alone, select their names in `node`.
        cpu_percent (of one core), memory_bytes, connections and the other metrics of a server: float. A name includes
        its unit; docs/reports.md lists them all.
        lag_bytes, lag_s: float, the replay lag of a replica, also while it is partitioned or down.
        load1, runnable, host_cpu_percent (of all cores): float, measured on the host. runnable is too low under load.
        node_load: float, the mean number of the node's tasks that were running or waiting for a core.

        In turns, memory_bytes and connections can include the other arms' idle connections, unless each arm had its own
        reading (docs/statistics.md#memory-and-connections).

        A value that was not measured is NaN, and `labkit.frames.not_measured(run)` has the reason. The frame is empty,
        with a warning, for a run without samples. Raises RunUnreadable if a file is damaged.
        """
        from labkit.analysis.run_methods import tabulate_resources

        return tabulate_resources(self._run)

    def waits(self) -> pd.DataFrame:
        """Return the average active sessions: one row per node, wait event and interval of `per_second()`.

            run.waits().groupby(["node", "wait_event"])["sessions"].mean().nlargest(3)

        workload, arm, node: str.
        second: float.
        wait_event_type, wait_event: str, as in pg_stat_activity. Both are `CPU` for a session that is not waiting.
        A session that is idle inside a transaction has the type `Client` and the event `idle in transaction`.
        sessions: float, the mean over the interval's samples, about four a second; 0 if the event was not seen.

        Client sessions and their parallel workers count; idle sessions and background processes do not. A node has no
        rows while it does not respond. The frame is empty, with a warning, for a run without these samples.
        """
        from labkit.analysis.run_methods import tabulate_waits

        return tabulate_waits(self._run)

    def log(self) -> pd.DataFrame:
        """Return what the servers logged during the load: one row per entry, with second, node, level and message.

        `second` is on the time axis of `per_second()`, and negative in the warm-up. A run of several workloads or arms
        also has these two columns. Messages are as in `Node.log`, but without users' values
        (docs/security.md#share-a-run). Warns if a log is truncated or was not recorded, as on attached servers.
        """
        from labkit.analysis.run_methods import tabulate_log

        return tabulate_log(self._run)

    def samples(self, name: str) -> pd.DataFrame:
        """Return the rows that a query of `sample=` gave during the measured load: second, and the query's columns.

        Intervals are in seconds, LSNs in bytes, and booleans 0 or 1. A run of several arms also has the columns
        workload and arm. A sample that failed has no rows, and causes a warning. Raises BadInput for an unknown name.
        """
        from labkit.analysis.run_methods import tabulate_samples

        return tabulate_samples(self._run, name)

    def plot(
        self,
        metrics: str | Sequence[str] | None = None,
        *,
        ax: Axes | None = None,
        axes: Any = None,
        label: str | None = None,
        figsize: tuple[float, float] | None = None,
        **selection: Unpack[PlotSelection],
    ) -> Figure:
        """Plot metrics over time, a row for each, with faults marked; return the matplotlib Figure.

            run.plot(["throughput", "errors"])

        The arguments are those of `labkit.plots.side_by_side`. `selection` takes its `workload`, `arm` and `request`.
        """
        from labkit.analysis.matplotlib_plots.over_time import side_by_side

        return side_by_side(self._run, metrics, ax=ax, axes=axes, label=label, figsize=figsize, **selection)

    def _figures(self) -> pd.DataFrame:
        from labkit.analysis.run_methods import tabulate_main_results

        return tabulate_main_results(self._run)

    def _build_notebook_record(self) -> dict[str, Any]:
        from labkit.analysis.run_methods import build_notebook_record

        return build_notebook_record(self._run)

    def __repr__(self) -> str:
        run = self._run
        label = f" {run.label!r}" if run.label else ""
        return f"<Run {run.id}{label}: {run.state}{', a sample' if run.is_sample else ''}>"

    def __str__(self) -> str:
        from labkit.analysis.run_methods import format_as_text

        return format_as_text(self._run)

    def _repr_mimebundle_(self, **_: Any) -> dict[str, Any]:
        from labkit.analysis.run_display import build_mime_bundle

        return {**build_mime_bundle(self._run), RUN_MIME: {"id": self._run.id, "path": str(self._run.path)}}

    def _ipython_display_(self) -> None:
        from labkit.analysis.run_display import display_run

        display_run(self._run, self._repr_mimebundle_())
