"""The implementation of `Run.answer`, `Run.table()` and the other methods that work on any run, even a failed one."""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pandas as pd

from labkit._internal import paths
from labkit._internal.number_formatting import format_quantity
from labkit.analysis import frames, run_answers, run_kinds
from labkit.analysis.formatting import SentenceList, describe_validity_problems
from labkit.analysis.frames import (
    block_timeline,
    query_samples,
    request_table,
    server_log,
    wait_events,
)
from labkit.analysis.frames.measured_blocks import has_only_samples
from labkit.analysis.frames.request_stats import tabulate_sweep_steps
from labkit.analysis.notebook_figures import build_run_metadata
from labkit.analysis.report import run_report
from labkit.analysis.summaries.audit_summary import add_audit_result, select_decisive_audits
from labkit.errors import LabkitError, RunDamaged, RunUnreadable
from labkit.results import layout, stored_audits
from labkit.results.checkers import completeness
from labkit.results.schema import BuiltinFailoverBlock, LoadBlock, ManagedFailoverBlock
from labkit.results.schema.answer import Answer, list_setup_lines
from labkit.results.schema.base import TruthyVerdictString
from labkit.results.store import SAMPLE_PHRASE, Run

_HEADLINE_COLUMNS = ["workload", "arm", "requests_per_s", "p99_ms"]


def build_answer(run: Run) -> Answer:
    """Return the run's summary. If no block finished or a required table is missing, the summary explains that."""
    try:
        return run_answers.build_answer(run)
    except RunDamaged:
        raise
    except RunUnreadable as error:
        conclusion = "Nothing was measured." if completeness.make_no_results_error(run) else "The result is unknown."
        answer = Answer(
            question=run_kinds.get_run_kind(run).question,
            says="The run is still running." if run.state == "running" else conclusion,
            short="no answer",
            problems=tuple(completeness.find_missing_or_damaged_data(run)) or (error.reason,),
        )
        return add_audit_result(run, answer)


def build_notebook_record(run: Run) -> dict[str, Any]:
    """Return the results that a notebook stores for `labkit.collect`. Raises RunDamaged."""
    return build_run_metadata(run, build_answer(run))


def explain_failure(run: Run) -> str | None:
    """Return the reason why a run did not pass, or None if it passed."""
    if run.record.problem:
        return run.record.problem
    return "; ".join([*describe_lost_rows(run), *_describe_audited_losses(run), *_list_validity_problems(run)]) or None


def _describe_audited_losses(run: Run) -> list[str]:
    """Return a phrase for each audit in the run's summary that found lost rows."""
    try:
        audits = stored_audits.read_audits(run.path)
    except LabkitError:  # a damaged audit is among the validity problems
        return []
    return [audit.describe_counts() for audit in select_decisive_audits(audits) if audit.lost]


def _list_validity_problems(run: Run) -> Sequence[str]:
    try:
        return build_answer(run).problems
    except LabkitError as error:
        return [error.reason]


def describe_lost_rows(run: Run) -> list[str]:
    """Return a phrase such as ["12 acknowledged rows are lost in 2 of 8 trials"], or [] if no row was lost."""
    trials = [block for block in run.blocks if isinstance(block, BuiltinFailoverBlock | ManagedFailoverBlock)]
    lost = [trial.counts.lost for trial in trials if trial.counts is not None and trial.counts.lost]
    if not lost:
        return []
    where = f"in {len(lost)} of {len(trials)} trials" if len(trials) > 1 else f"({trials[0].comparison_group_key})"
    return [f"{format_quantity(sum(lost), 'acknowledged row is', 'acknowledged rows are')} lost {where}"]


def list_warnings(run: Run) -> SentenceList:
    """Return the run's validity problems and warnings as sentences."""
    answer = build_answer(run)
    warnings = [f"{warning.phrase}." for warning in answer.doubts]
    return SentenceList([*describe_validity_problems(answer.problems), *warnings])


def format_as_text(run: Run) -> str:
    """Return the text for `print(run)`: its name, conclusion, main warnings and settings, and why it did not pass."""
    try:
        answer = build_answer(run)
        lines = [answer.heading, *(f"! {warning}." for warning in answer.leading_warnings), *list_setup_lines(answer)]
    except LabkitError:  # the reason is appended by `explain_failure` below
        lines = ["The run has no summary."]
    if run.is_sample:
        lines.append(f"This is {SAMPLE_PHRASE}.")
    if why := explain_failure(run):
        lines.append(f"Not passed: {why}")
    return f"{run.label or run.id}: " + "\n".join(filter(None, lines))


def write_report(run: Run, path: str | Path | None) -> Path:
    """Render the report to `path`, else into the run's directory, or into the data directory if that is read-only.

    A run inside the installed package counts as read-only.
    """
    if path is not None:
        return run_report.render_report_to(run, Path(path).expanduser())
    derived = run.path / layout.DERIVED
    installed = run.path.resolve().is_relative_to(paths.PACKAGE)
    if installed or not os.access(derived if derived.exists() else run.path, os.W_OK):
        return run_report.render_report_to(run, paths.data_folder() / "reports" / f"{run.id}{layout.PAGE_SUFFIX}")
    return run_report.report(run)


def tabulate_main_results(run: Run) -> pd.DataFrame:
    """Return the run's main results, one row per workload, arm and step of a sweep. Warn if there are none."""
    frame = (
        _compute_figures_or_block_medians(run, tabulate_sweep_steps)
        if block_timeline.is_concurrency_sweep(run)
        else _build_experiment_headline(run)
    )
    if frame.empty:
        warnings.warn(f"{run.id} has no figures: {explain_failure(run)}", stacklevel=4)
    if "vus" not in frame:
        users = block_timeline.tabulate_block_times(run).groupby(["workload", "arm"])["vus"].first().to_dict()
        frame["vus"] = [users.get(key, float("nan")) for key in zip(frame["workload"], frame["arm"], strict=True)]
    if "verdict" in frame:
        # Use a str subclass so that `assert row.verdict` fails for the verdict "false". A plain string would be truthy.
        frame["verdict"] = pd.Series(
            [TruthyVerdictString(word) for word in frame["verdict"]], frame.index, dtype=object
        )
    return frame.assign(passed=_build_passed_column(run, frame))


def _build_passed_column(run: Run, rows: pd.DataFrame) -> pd.Series[bool] | bool:
    """Return the `passed` column. If lost rows are the run's only problem, the arms that lost no rows pass."""
    if "losing" in rows and rows["losing"].any() and _failed_only_by_losing_rows(run):
        return rows["losing"] == 0
    return explain_failure(run) is None


def _failed_only_by_losing_rows(run: Run) -> bool:
    return bool(describe_lost_rows(run)) and not run.record.problem and not _list_validity_problems(run)


def _build_experiment_headline(run: Run) -> pd.DataFrame:
    return _compute_figures_or_block_medians(
        run, lambda run: run_kinds.get_run_kind(run).findings.tabulate_main_metrics(run)
    )


def _compute_figures_or_block_medians(run: Run, figures_of: Callable[[Run], pd.DataFrame]) -> pd.DataFrame:
    """Compute a run's main results by calling `figures_of(run)`.

    If a data file that it needs is missing, warn and fall back to run.json: return the median of the blocks' results.
    """
    if completeness.make_no_results_error(run):
        return pd.DataFrame(columns=_HEADLINE_COLUMNS)
    try:
        frame = figures_of(run)
    except RunDamaged:
        raise
    except RunUnreadable as error:
        warnings.warn(f"{error.reason}; only the figures in its run.json are known", stacklevel=2)
        keys = ["workload", "arm", *(["vus"] if figures_of is tabulate_sweep_steps else [])]
        blocks = block_timeline.tabulate_block_times(run)
        frame = blocks.groupby(keys, sort=False)[block_timeline.METRIC_COLUMNS].median().reset_index()
    return pd.DataFrame(columns=_HEADLINE_COLUMNS) if frame.empty else frame


def headline(run: Run) -> pd.DataFrame:
    """Return the main results of any run, one row per workload and arm. The frame is empty if nothing was measured.

    Every run has the columns workload, arm (str), requests_per_s and p99_ms (float). The other columns depend on the
    experiment; for a read load, see the docstring of `frames.headline`.

    Unlike `run.table()`, this combines all rates of a max-throughput run, or all steps of a sweep, in one row per arm.
    """
    is_load = any(isinstance(block, LoadBlock) for block in run.blocks) and not has_only_samples(run)
    return _compute_figures_or_block_medians(run, frames.headline) if is_load else _build_experiment_headline(run)


def tabulate_requests(run: Run) -> pd.DataFrame:
    """Return one row per measured request. Warn if there are none."""
    frame = request_table.tabulate_requests(run)
    _warn_if_empty(run, frame)
    return frame


def tabulate_per_second(run: Run) -> pd.DataFrame:
    """Return the measured requests aggregated by second. Warn if there are none."""
    frame = request_table.tabulate_per_second(run)
    _warn_if_empty(run, frame)
    return frame


def tabulate_resources(run: Run) -> pd.DataFrame:
    """Return each node's resource usage during the load. Warn if it is missing."""
    if (frame := frames.by_node(run)).empty:
        warnings.warn(f"{run.id} has no samples of its nodes during a load", stacklevel=3)
    return frame


def tabulate_waits(run: Run) -> pd.DataFrame:
    """Return the active sessions by wait event. Warn if they are missing or incomplete."""
    if (frame := wait_events.waits(run)).empty:
        warnings.warn(f"{run.id} has no wait events: {wait_events.explain_missing_waits(run)}", stacklevel=3)
    elif limitations := wait_events.describe_limitations(run):
        warnings.warn(f"{run.id} has incomplete wait events: {limitations}", stacklevel=3)
    return frame


def tabulate_log(run: Run) -> pd.DataFrame:
    return server_log.tabulate_server_log(run)


def tabulate_samples(run: Run, name: str) -> pd.DataFrame:
    """Return the samples of one of the user's queries. Warn if some failed."""
    frame = query_samples.tabulate_samples(run, name)
    if failures := query_samples.read_query_samples(run)[name].describe_failures():
        warnings.warn(f"{run.id}: {name}: {failures}", stacklevel=3)
    return frame


def _warn_if_empty(run: Run, frame: pd.DataFrame) -> None:
    """Warn about an empty frame, because any assertion about all of its rows would pass silently."""
    if not frame.empty:
        return
    if no_results := completeness.make_no_results_error(run):
        warnings.warn(no_results.reason, stacklevel=4)
        return
    tables = [f'run.table("{name}")' for name in layout.list_tables(run.path)]
    available = ["run.answer", "run.table()", "run.blocks", *tables]
    why = request_table.explain_missing_requests(run)
    warnings.warn(f"{run.id} has no per-request data: {why}. Available: {', '.join(available)}", stacklevel=4)
