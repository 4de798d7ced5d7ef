"""What can be asked of every run, whatever its experiment and however far it came. `Run` has these as its members."""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import pandas as pd

from labkit._internal import paths
from labkit._internal.units import count
from labkit.analysis import frames
from labkit.analysis.frames import any_blocks, single_requests
from labkit.analysis.frames.requests import steps
from labkit.errors import LabkitError, RunDamaged, RunUnreadable
from labkit.experiments import catalogue
from labkit.results import layout
from labkit.results.checkers import evidence
from labkit.results.schema import LoadBlock, ManagedBlock, TrialBlock
from labkit.results.schema.answer import Answer
from labkit.results.schema.base import VerdictText
from labkit.results.store import Run

_HEADLINE = ["workload", "arm", "requests_per_s", "p99_ms"]


def answer(run: Run) -> Answer:
    """What a run found. If no block was finished, or a table that it needs is missing, the answer says so, and why."""
    try:
        return catalogue.answer(run)
    except RunDamaged:
        raise
    except RunUnreadable as error:
        says = "Nothing was measured." if evidence.nothing_finished(run) else "What it found is unknown."
        return Answer(
            question=catalogue.kind_of(run).question,
            says="It is still running." if run.state == "running" else says,
            short="no answer",
            problems=tuple(evidence.problems(run)) or (error.reason,),
        )


def problem(run: Run) -> str | None:
    """Why a run did not pass; None if it did."""
    if run.record.problem:
        return run.record.problem
    try:
        invalid = answer(run).problems
    except LabkitError as error:
        invalid = (error.reason,)
    return "; ".join([*losses(run), *invalid]) or None


def losses(run: Run) -> list[str]:
    """That acknowledged rows were lost, as part of a sentence; empty if none was."""
    trials = [block for block in run.blocks if isinstance(block, TrialBlock | ManagedBlock)]
    lost = [trial.counts.lost for trial in trials if trial.counts is not None and trial.counts.lost]
    if not lost:
        return []
    where = f"in {len(lost)} of {len(trials)} trials" if len(trials) > 1 else f"({trials[0].cell})"
    return [f"{count(sum(lost), 'acknowledged row is', 'acknowledged rows are')} lost {where}"]


def text(run: Run) -> str:
    """What `print` shows of a run: its name and its answer, and why if it did not pass."""
    try:
        said = answer(run).heading
    except LabkitError:  # `problem` says why
        said = "It has no answer."
    return f"{run.label or run.id}: {said}" + (f"\nNot passed: {why}" if (why := problem(run)) else "")


def report(run: Run, path: str | Path | None) -> Path:
    """See `Run.report`."""
    if path is not None:
        return catalogue.report_at(run, Path(path).expanduser())
    derived = run.path / layout.DERIVED
    installed = run.path.resolve().is_relative_to(paths.PACKAGE)
    if installed or not os.access(derived if derived.exists() else run.path, os.W_OK):
        return catalogue.report_at(run, paths.data() / "reports" / f"{run.id}{layout.PAGE_SUFFIX}")
    return catalogue.report(run)


def table(run: Run) -> pd.DataFrame:
    """The figures of a run's report, one row per workload and arm, of a sweep per step; warns if there is none."""
    found = _figures(run, steps) if any_blocks.is_sweep(run) else _reported(run)
    if found.empty:
        warnings.warn(f"{run.id} has no figures: {problem(run)}", stacklevel=4)
    if "vus" not in found:
        users = any_blocks.blocks(run).groupby(["workload", "arm"])["vus"].first().to_dict()
        found["vus"] = [users.get(key, float("nan")) for key in zip(found["workload"], found["arm"], strict=True)]
    if "verdict" in found:  # pandas' own type for text would make "false" true
        found["verdict"] = pd.Series([VerdictText(word) for word in found["verdict"]], found.index, dtype=object)
    return found.assign(passed=_passed(run, found))


def _passed(run: Run, rows: pd.DataFrame) -> pd.Series[bool] | bool:
    """Where lost rows are all that is wrong, the arms that lost none pass."""
    if "losing" in rows and rows["losing"].any() and problem(run) == "".join(losses(run)):
        return rows["losing"] == 0
    return problem(run) is None


def _reported(run: Run) -> pd.DataFrame:
    return _figures(run, lambda run: catalogue.kind_of(run).findings.headline(run))


def _figures(run: Run, figures_of: Callable[[Run], pd.DataFrame]) -> pd.DataFrame:
    """The figures. If a table that they need is not kept, it warns and gives medians of the blocks in run.json."""
    if evidence.nothing_finished(run):
        return pd.DataFrame(columns=_HEADLINE)
    try:
        found = figures_of(run)
    except RunDamaged:
        raise
    except RunUnreadable as error:
        warnings.warn(f"{error.reason}; only the figures in its run.json are known", stacklevel=2)
        keys = ["workload", "arm", *["vus"] * (figures_of is steps)]
        found = any_blocks.blocks(run).groupby(keys, sort=False)[any_blocks.FIGURES].median().reset_index()
    return pd.DataFrame(columns=_HEADLINE) if found.empty else found


def headline(run: Run) -> pd.DataFrame:
    """The main figures of a run of any experiment, one row per workload and arm; no row if nothing was measured.

    workload, arm: str. requests_per_s, p99_ms: float. The other columns depend on the experiment; `frames.headline`
    lists those of a read load. Unlike `run.table()` it pools all rates of max-throughput and all steps of a sweep.
    """
    is_load = any(isinstance(block, LoadBlock) for block in run.blocks)
    return _figures(run, frames.headline) if is_load else _reported(run)


def requests(run: Run) -> pd.DataFrame:
    """Every measured request; warns if there is none."""
    found = single_requests.requests(run)
    _warn_if_empty(run, found)
    return found


def per_second(run: Run) -> pd.DataFrame:
    """The measured requests second by second; warns if there is none."""
    found = single_requests.per_second(run)
    _warn_if_empty(run, found)
    return found


def resources(run: Run) -> pd.DataFrame:
    """See `Run.resources`."""
    if (found := frames.by_node(run)).empty:
        warnings.warn(f"{run.id} has no samples of its nodes during a load", stacklevel=3)
    return found


def plot(run: Run, metrics: str | Sequence[str] | None, options: Mapping[str, Any]) -> Any:
    """See `Run.plot`."""
    from labkit.analysis import plots  # loads matplotlib

    return plots.side_by_side(run, metrics, **options)


def mime_bundle(run: Run) -> dict[str, Any]:
    """Return what a notebook shows of a run, by MIME type."""
    return catalogue.shown(run)


def display(run: Run, bundle: Mapping[str, Any]) -> None:
    """Show a run in a notebook's cell."""
    catalogue.display(run, bundle)


def _warn_if_empty(run: Run, found: pd.DataFrame) -> None:
    """Whatever is asserted of all rows of an empty frame is true, so it must not go unnoticed."""
    if not found.empty:
        return
    if nothing := evidence.nothing_finished(run):
        warnings.warn(nothing.reason, stacklevel=4)
        return
    there = ["run.answer", "run.table()", "run.blocks", *(f'run.table("{name}")' for name in layout.tables(run.path))]
    why = single_requests.why_none(run)
    warnings.warn(f"{run.id} has no single requests: {why}. It has {', '.join(there)}", stacklevel=4)
