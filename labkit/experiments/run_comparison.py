"""`labkit.compare`: the changes between two runs, or two sets of runs, of any experiment."""

from __future__ import annotations

import inspect
import itertools
import traceback
import warnings
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar, cast

import numpy as np
import pandas as pd

from labkit.analysis.frames import block_timeline, disturbed_blocks
from labkit.analysis.frames.measured_blocks import group_blocks_by_workload_and_arm
from labkit.analysis.frames.request_stats import compute_request_stats
from labkit.analysis.frames.row_helpers import group_by
from labkit.analysis.statistics import compare as comparison_statistics
from labkit.analysis.statistics import intervals
from labkit.analysis.statistics.compare import METRICS, explain_duplicate_run
from labkit.errors import BadInput
from labkit.experiments.run_analysis_methods import describe_lost_rows
from labkit.results.checkers import completeness
from labkit.results.run_selection import RunReference, resolve_runs
from labkit.results.schema import LoadBlock
from labkit.results.store import Run

if TYPE_CHECKING:

    class MetricIndexedFrame(pd.DataFrame):
        """A DataFrame whose `.loc` has the type Any, for type checkers only.

        A metric can have several rows, so `.loc[metric, column]` can be a Series. pandas' stubs declare a scalar.
        """

        @property
        def loc(self) -> Any: ...

else:
    MetricIndexedFrame = pd.DataFrame

RowKey = tuple[str, str, float]
"""The key of a result row: workload, arm, and number of users (0 unless the run is a concurrency sweep)."""
_METRICS = (*METRICS, "rto_ms", "lost", "losing", "crashes")
_METRIC_ALIASES = (("p50_ms", "read_p50_ms"), ("p50_ms", "commit_p50_ms"), ("rto_ms", "rto_p50_ms"))
"""(metric, alias) pairs for experiments that use another column name. If a table has two aliases, the first is used."""

P = ParamSpec("P")
R = TypeVar("R")


class CompareFunction(Generic[P, R]):
    """The type of `labkit.compare`: a function that also has these members."""

    ARMS = comparison_statistics.ARMS
    METRICS = comparison_statistics.METRICS
    arms = staticmethod(comparison_statistics.arms)
    parameters = staticmethod(comparison_statistics.parameters)
    runs = staticmethod(comparison_statistics.runs)
    sides = staticmethod(comparison_statistics.sides)
    together = staticmethod(comparison_statistics.together)

    if TYPE_CHECKING:

        def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R: ...


def _add_members(function: Callable[P, R]) -> CompareFunction[P, R]:
    """Give a function the members of `CompareFunction`. It stays a plain function, for `help()` and pickle."""
    for name in vars(CompareFunction):
        if not name.startswith("_"):
            setattr(function, name, getattr(CompareFunction, name))
    return cast("CompareFunction[P, R]", function)


@_add_members
def compare(
    before: RunReference | Sequence[RunReference], after: RunReference | Sequence[RunReference]
) -> MetricIndexedFrame:
    """Compare the metrics of a baseline and a candidate. Pass each as a run, a run name, a list of runs or a label.

        assert labkit.compare(before, after).loc["p99_ms", "relative_high"].max() < 0.1

    The result has one row per metric, workload and arm that baseline and candidate share. The index is the metric:
    requests_per_s, p99_ms, rto_ms, lost and others. If baseline and candidate each have a single arm, as failover runs
    do, the two arms are compared even if they differ. Otherwise a warning names the arms that a run lacks. A
    concurrency sweep has one row per number of virtual users, given in the column vus.

    Columns:
        workload, arm: str.
        before, after: float, in the metric's unit. For several runs, their geometric mean (arithmetic if one is 0).
        difference: after − before.
        relative: float, after ÷ before − 1.
        relative_low, relative_high: the confidence limits of relative.
        unit: str, what counts as one repetition for these limits: "run" or "round".
        n: int, the number of repetitions in the baseline or the candidate, whichever has fewer.

    If both have three or more runs, the unit is "run" and the limits are a 95 % confidence interval. With fewer, the
    unit is "round" (a round, a batch of turns or a trial), and a warning says that the limits exclude the noise between
    runs.

    The limits are -1 and inf, so that an assertion on them fails, in three cases: n is below three; a value is 0; or
    the unit is "round" and other programs used CPU during a run.

    Raises BadInput if the runs belong to different experiments, have nothing in common, or are incomplete or invalid. A
    run that lost rows is compared even if it is invalid; the limits are then -1 and inf.

    To compare the arms within one run, call `labkit.compare.arms(run)`.
    """
    groups = [resolve_runs(before), resolve_runs(after)]
    _check_comparable(*groups)
    all_runs = [run for group in groups for run in group]
    run_tables = [[_build_normalized_table(run) for run in group] for group in groups]
    tables = [pd.concat(group) for group in run_tables]
    pairs = _match_rows(groups, tables)
    by_run = min(map(len, groups)) >= intervals.MIN_ROUNDS
    units = tables if by_run else [pd.concat([_build_per_round_table(run) for run in group]) for group in groups]
    distrust_reasons = _list_reasons_to_distrust_limits(all_runs, by_run)
    for message in (
        *_list_missing_arm_warnings(groups, run_tables, pairs),
        *_list_interval_warnings(distrust_reasons, by_run),
    ):
        warnings.warn(message, stacklevel=_find_caller_stacklevel())
    metrics = [name for name in _METRICS if all(name in table and table[name].notna().any() for table in tables)]
    loads = [block for run in all_runs for block in run.blocks if isinstance(block, LoadBlock) and not by_run]
    factor = max((block.ci_widening_factor for block in loads), default=1.0)
    rows = [
        {"metric": metric, "workload": keys[0][0], "arm": " → ".join(dict.fromkeys(key[1] for key in keys))}
        | ({"vus": keys[0][2]} if block_timeline.is_concurrency_sweep(all_runs[0]) else {})
        | _compute_change_columns(
            _extract_metric_values(tables, keys, metric),
            _extract_metric_values(units, keys, metric),
            factor,
            trusted=not distrust_reasons,
        )
        | {"unit": "run" if by_run else "round"}
        for metric, keys in itertools.product(metrics, pairs)
    ]
    return MetricIndexedFrame(rows).set_index("metric")


def _find_caller_stacklevel() -> int:
    """Return the `stacklevel` that attributes a warning to the first caller outside labkit, at any call depth."""
    names = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(inspect.currentframe()))
    return next((level for level, name in enumerate(names) if not name.startswith("labkit.")), 1)


def _check_comparable(before: Sequence[Run], after: Sequence[Run]) -> None:
    all_runs = [*before, *after]
    problems = [f"{name} names no run" for name, group in (("before", before), ("after", after)) if not group]
    if len(experiments := dict.fromkeys(run.experiment for run in all_runs)) > 1:
        problems.append(
            f"these are runs of {' and '.join(experiments)}; only runs of the same experiment can be compared"
        )
    problems += dict.fromkeys(why for run in all_runs if (why := _explain_why_not_comparable(run)))
    if len(all_runs) > 2:  # a run that is listed twice would make the confidence interval too narrow
        problems += [
            duplicate for pair in itertools.combinations(all_runs, 2) if (duplicate := explain_duplicate_run(*pair))
        ]
    if problems:
        raise BadInput(problems, subject="comparison")


def _explain_why_not_comparable(run: Run) -> str | None:
    if no_results := completeness.make_no_results_error(run):
        return no_results.reason
    if problems := completeness.find_missing_or_damaged_data(run):
        return f"{run.id} is not complete: {'; '.join(problems)}"
    if run.answer.problems and not describe_lost_rows(run):
        return f"{run.id} is not valid: {'; '.join(run.answer.problems)}"
    return None


def _list_reasons_to_distrust_limits(runs: Sequence[Run], by_run: bool) -> list[str]:
    """Return the reasons not to trust a confidence interval from these runs: invalid runs, or a busy machine."""
    reasons = [f"{run.id} is not valid" for run in runs if run.answer.problems]
    reasons += [f"other programs disturbed {run.id}" for run in runs if not by_run and disturbed_blocks(run)]
    return list(dict.fromkeys(reasons))


def _list_interval_warnings(distrust_reasons: Sequence[str], by_run: bool) -> list[str]:
    if distrust_reasons:
        hint = "" if by_run else "; a 95 % CI needs three valid runs each of baseline and candidate"
        return [f"The comparison is inconclusive, because {' and '.join(distrust_reasons)}{hint}."]
    too_few_runs = (
        "With fewer than three runs of baseline or candidate, limits omit run-to-run noise and are not a 95 % CI."
    )
    return [] if by_run else [too_few_runs]


def _list_missing_arm_warnings(
    groups: Sequence[Sequence[Run]], tables: Sequence[Sequence[pd.DataFrame]], pairs: Sequence[tuple[RowKey, RowKey]]
) -> Iterator[str]:
    """Yield a warning for each run that lacks a workload, arm or number of users that another run has."""
    all_keys = dict.fromkeys(key for group in tables for table in group for key in _list_row_keys(table))
    if len(all_keys) == 2 and pairs[0][0] != pairs[0][1]:
        return
    for run, table in zip(itertools.chain(*groups), itertools.chain(*tables), strict=True):
        if missing := [key for key in all_keys if key not in _list_row_keys(table)]:
            descriptions = [f"{workload}, {arm}" + (f", vus {vus:g}" if vus else "") for workload, arm, vus in missing]
            yield f"{run.id} lacks these workloads and arms, so they are not compared: {'; '.join(descriptions)}."


def _list_row_keys(table: pd.DataFrame) -> list[RowKey]:
    return list(dict.fromkeys(zip(table["workload"], table["arm"], table["step"], strict=True)))


def _build_normalized_table(run: Run) -> pd.DataFrame:
    table = run.table()
    table["step"] = table["vus"] if block_timeline.is_concurrency_sweep(run) else 0.0
    return table.assign(**{metric: table[column] for metric, column in reversed(_METRIC_ALIASES) if column in table})


def _build_per_round_table(run: Run) -> pd.DataFrame:
    """Return the metrics of `run.table()` separately for each round, batch of turns or trial, one row each."""
    if not isinstance(run.blocks[0], LoadBlock):
        blocks = block_timeline.tabulate_block_times(run).assign(step=0.0)
        # A run can have several phases, such as the fault scenarios of read-consistency. Keep only the first phase, as
        # `run.table()` does.
        return blocks[blocks["phase"].isin(blocks["phase"].head(1))]
    is_sweep = block_timeline.is_concurrency_sweep(run)
    rows = [
        {"workload": workload, "arm": arm, "step": step} | compute_request_stats(round_blocks)
        for workload, arm, blocks in group_blocks_by_workload_and_arm(run)
        for (step, _), round_blocks in group_by(
            blocks, lambda b: (b.facts.vus if is_sweep else 0.0, b.facts.repetition)
        ).items()
        # Skip max-throughput runs: their trials each have a different rate, so they are not repetitions.
        if run.record.found_per_s is None
    ]
    return pd.DataFrame(rows, columns=["workload", "arm", "step", *METRICS])


def _match_rows(groups: Sequence[Sequence[Run]], tables: Sequence[pd.DataFrame]) -> list[tuple[RowKey, RowKey]]:
    """Match the rows of the baseline with those of the candidate. Raises BadInput if none match."""
    baseline_keys, candidate_keys = map(_list_row_keys, tables)
    if len(baseline_keys) == len(candidate_keys) == 1 and baseline_keys[0][::2] == candidate_keys[0][::2]:
        return [(baseline_keys[0], candidate_keys[0])]
    if common := [(key, key) for key in baseline_keys if key in candidate_keys]:
        return common
    raise BadInput(f"{', '.join(run.id for group in groups for run in group)} have no workload and arm in common")


def _extract_metric_values(
    frames: Sequence[pd.DataFrame], keys: tuple[RowKey, RowKey], metric: str
) -> list[intervals.Vector]:
    """Return a metric's values for the baseline and for the candidate, with NaN for unknown values."""
    values: list[intervals.Vector] = []
    for frame, (workload, arm, step) in zip(frames, keys, strict=True):
        rows = frame[(frame["workload"] == workload) & (frame["arm"] == arm) & (frame["step"] == step)]
        values.append(np.asarray(rows.reindex(columns=[metric])[metric].astype(float), np.float64))
    return values


def _compute_change_columns(
    values: Sequence[intervals.Vector], units: Sequence[intervals.Vector], factor: float, *, trusted: bool
) -> dict[str, Any]:
    before, after = map(_compute_typical_value, values)
    with np.errstate(divide="ignore", invalid="ignore"):
        relative = 0.0 if before == after else float(np.divide(after, before)) - 1
    n = min(map(len, units))
    low = high = np.nan
    if n >= intervals.MIN_ROUNDS:
        _, low, high = map(float, intervals.widen_interval(intervals.unpaired_ratio(*units), factor))
    # Without a confidence interval, report the limits -1 and inf. NaN would be skipped by `max`, so an assertion on the
    # worst arm's limit could pass wrongly.
    known = trusted and not np.isnan([low, high, relative]).any()
    return {
        "before": before,
        "after": after,
        "difference": after - before,
        "relative": relative,
        # `relative` is computed from all requests, but its CI from each round's percentiles. So `relative` can lie
        # outside the CI; widen the CI to include it.
        "relative_low": min(low - 1, relative) if known else -1.0,
        "relative_high": max(high - 1, relative) if known else np.inf,
        "n": n,
    }


def _compute_typical_value(values: intervals.Vector) -> float:
    """Return the geometric mean, or the arithmetic mean if a value is not positive."""
    return float(np.exp(np.log(values).mean()) if len(values) > 1 and (values > 0).all() else values.mean())
