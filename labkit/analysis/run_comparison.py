"""`labkit.compare`: the changes between two runs, or two sets of runs, of any experiment."""

from __future__ import annotations

import functools
import inspect
import itertools
import traceback
import warnings
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import pandas as pd

from labkit.analysis.frames import block_timeline, disturbed_blocks
from labkit.analysis.frames.host_cpu import name_other_programs_in
from labkit.analysis.frames.request_stats import compute_request_stats
from labkit.analysis.frames.row_helpers import group_by
from labkit.analysis.run_methods import describe_lost_rows
from labkit.analysis.statistics import compare as comparison_statistics
from labkit.analysis.statistics import intervals
from labkit.analysis.statistics.compare import METRICS
from labkit.analysis.statistics.load_conditions import describe_conditions
from labkit.analysis.statistics.run_pairing import (
    RowKey,
    RowPair,
    RunRow,
    explain_duplicate_run,
    explain_nothing_in_common,
    pair_rows,
)
from labkit.errors import BadInput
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

_TablePair = RowPair[pd.DataFrame]
_METRICS = (*METRICS, "rto_ms", "lost", "losing", "crashes")
_METRIC_ALIASES = (("p50_ms", "read_p50_ms"), ("p50_ms", "commit_p50_ms"), ("rto_ms", "rto_p50_ms"))
"""(metric, alias) pairs for experiments that use another column name. If a table has two aliases, the first is used."""


class CompareFunction:
    """Compare the metrics of a baseline and a candidate. Pass each as a run, a run name, a list of runs or a label.

        assert labkit.compare(before, after).loc["p99_ms", "relative_high"].max() < 0.1

    The result is a DataFrame with one row per metric, workload and arm that baseline and candidate share. The index is
    the metric: requests_per_s, p99_ms, rto_ms, lost and others. If baseline and candidate each have a single arm, as
    failover runs do, the two arms are compared even if they differ. Otherwise a warning names the arms that a run
    lacks.

    Runs are repetitions only if their script text and every option that shapes the load are equal
    (docs/statistics.md#repetitions). If the baseline or the candidate mixes values, as a concurrency sweep does, each
    value that both have gets its own row, given in the column checksum or in that of the option, such as vus or define.
    Otherwise the two may differ in these, and one script is compared with another. A warning names any difference in
    server settings among repetitions.

    Columns:
        workload, arm: str.
        before, after: float, in the metric's unit. For several runs, their geometric mean (arithmetic if one is 0).
        difference: after − before.
        relative: float, after ÷ before − 1.
        relative_low, relative_high: the confidence limits of relative.
        unit: str, what counts as one repetition for these limits: "run" or "round".
        n: int, the number of repetitions in the baseline or the candidate, whichever has fewer.

    If both have three or more repetitions of a row, the unit is "run" and the limits are a 95 % confidence
    interval, which does not pair the runs; `tables.side_by_side(paired=True)` does. With fewer, the unit is
    "round" (a round, a batch of turns or a trial), and a warning says that the limits exclude the noise between runs.

    The limits are -1 and inf, so that an assertion on them fails, in three cases: n is below three; a value is 0; or
    the unit is "round" and other programs used CPU during a run.

    Raises BadInput if the runs belong to different experiments, have nothing in common, or are incomplete or invalid. A
    run that lost rows is compared even if it is invalid; the limits are then -1 and inf.

    To compare the arms within one run, call `labkit.compare.arms(run)`.
    """

    ARMS = comparison_statistics.ARMS
    METRICS = comparison_statistics.METRICS
    arms = staticmethod(comparison_statistics.arms)
    parameters = staticmethod(comparison_statistics.parameters)
    runs = staticmethod(comparison_statistics.runs)
    sides = staticmethod(comparison_statistics.sides)
    together = staticmethod(comparison_statistics.together)

    def __call__(
        self, before: RunReference | Sequence[RunReference], after: RunReference | Sequence[RunReference]
    ) -> MetricIndexedFrame:
        baseline, candidate = resolve_runs(before), resolve_runs(after)
        _check_comparable(baseline, candidate)
        comparison = _Comparison(baseline, candidate)
        if not comparison.pairs:
            raise BadInput(explain_nothing_in_common(comparison.runs))
        for message in comparison.list_warnings():
            warnings.warn(message, stacklevel=_find_caller_stacklevel())
        rows = [comparison.build_row(pair, metric) for metric in comparison.list_metrics() for pair in comparison.pairs]
        return MetricIndexedFrame(rows).set_index("metric")


compare = CompareFunction()


class _Comparison:
    """The paired rows of `run.table()` for a baseline and a candidate."""

    def __init__(self, baseline: Sequence[Run], candidate: Sequence[Run]) -> None:
        self._baseline, self._candidate = baseline, candidate
        self.runs = [*baseline, *candidate]
        self._tables = {run: _build_normalized_table(run) for run in self.runs}
        self._all_pairs = pair_rows(baseline, candidate, lambda run: _split_table(self._tables[run]))
        self.pairs = [pair for pair in self._all_pairs if pair.is_matched]
        self._list_distrust_reasons = functools.cache(functools.partial(_list_reasons_to_distrust_limits, self.runs))

    @functools.cached_property
    def _rounds(self) -> dict[Run, dict[RowKey, pd.DataFrame]]:
        return {run: _split_table(_build_per_round_table(run)) for run in self.runs}

    def list_metrics(self) -> list[str]:
        """List the metrics that both the baseline and the candidate have a value for."""
        tables = [pd.concat([self._tables[run] for run in group]) for group in (self._baseline, self._candidate)]
        return [name for name in _METRICS if all(name in table and table[name].notna().any() for table in tables)]

    def list_warnings(self) -> list[str]:
        by_run = all(map(self._has_enough_runs, self.pairs))
        return [
            *self._list_missing_arm_warnings(),
            *_list_unmatched_load_warnings(self._all_pairs),
            *_list_non_repetition_warnings(self.pairs),
            *_list_interval_warnings(self._list_distrust_reasons(by_run), by_run),
        ]

    def build_row(self, pair: _TablePair, metric: str) -> dict[str, Any]:
        """Return one row of the result of `compare`."""
        by_run = self._has_enough_runs(pair)
        values = [_extract_metric_values(tables, metric) for tables in pair.data]
        if by_run:
            units, factor = values, 1.0
        else:
            units = [self._read_round_values(rows, metric) for rows in (pair.before, pair.after)]
            loads = [block for run in self.runs for block in run.blocks if isinstance(block, LoadBlock)]
            factor = max((block.ci_widening_factor for block in loads), default=1.0)
        trusted = not self._list_distrust_reasons(by_run)
        change = _compute_change_columns(values, units, factor, trusted=trusted)
        return {"metric": metric, **pair.to_columns(), **change, "unit": "run" if by_run else "round"}

    def _has_enough_runs(self, pair: _TablePair) -> bool:
        count = pair.repetitions if pair.split_by else min(len(self._baseline), len(self._candidate))
        return count >= intervals.MIN_ROUNDS

    def _read_round_values(self, rows: Sequence[RunRow[pd.DataFrame]], metric: str) -> intervals.Vector:
        return _extract_metric_values([self._rounds[row.run].get(row.key, pd.DataFrame()) for row in rows], metric)

    def _list_missing_arm_warnings(self) -> Iterator[str]:
        """Yield a warning for each run that lacks a workload, arm or step of a sweep that another run has."""
        runs_by_key: dict[RowKey, list[Run]] = {}
        for pair in self._all_pairs:
            runs_by_key.setdefault(pair.key, []).extend(row.run for row in pair.rows)
        for run in self.runs:
            if missing := [_describe_row(*key) for key, runs in runs_by_key.items() if run not in runs]:
                yield f"{run.id} lacks these workloads and arms, so they are not compared: {'; '.join(missing)}."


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
    reasons += [
        f"{name_other_programs_in(run)} disturbed {run.id}" for run in runs if not by_run and disturbed_blocks(run)
    ]
    return list(dict.fromkeys(reasons))


def _list_interval_warnings(distrust_reasons: Sequence[str], by_run: bool) -> list[str]:
    if distrust_reasons:
        hint = "" if by_run else "; a 95 % CI needs three valid runs each of baseline and candidate"
        return [f"The comparison is inconclusive, because {' and '.join(distrust_reasons)}{hint}."]
    too_few_runs = (
        "With fewer than three runs of baseline or candidate, limits omit run-to-run noise and are not a 95 % CI."
    )
    return [] if by_run else [too_few_runs]


def _list_unmatched_load_warnings(pairs: Sequence[_TablePair]) -> list[str]:
    unmatched = "; ".join(pair.format_label() for pair in pairs if pair.split_by and not pair.is_matched)
    return [f"Not compared, because only the baseline or the candidate has them: {unmatched}."] if unmatched else []


def _list_non_repetition_warnings(pairs: Sequence[_TablePair]) -> list[str]:
    if not (runs_by_parameter := comparison_statistics.find_non_repetitions(pairs)):
        return []
    names = ", ".join(runs_by_parameter)
    ids = ", ".join(dict.fromkeys(run.id for runs in runs_by_parameter.values() for run in runs))
    return [f"Runs within the baseline or the candidate differ in {names}, so they are not repetitions: {ids}."]


def _describe_row(workload: str, arm: str, vus: float) -> str:
    return ", ".join([workload, arm, *describe_conditions({"vus": vus})])


def _split_table(table: pd.DataFrame) -> dict[RowKey, pd.DataFrame]:
    keys = list(map(RowKey, table["workload"], table["arm"], table["step"], strict=False))
    positions = group_by(range(len(keys)), lambda position: keys[position])
    return {key: table.iloc[rows] for key, rows in positions.items()}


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
    rows = [
        key._asdict() | compute_request_stats(round_blocks)
        for key, blocks in comparison_statistics.group_blocks_by_row(run).items()
        for round_blocks in group_by(blocks, lambda block: block.facts.repetition).values()
        # Skip max-throughput runs: their trials each have a different rate, so they are not repetitions.
        if run.record.found_per_s is None
    ]
    return pd.DataFrame(rows, columns=["workload", "arm", "step", *METRICS])


def _extract_metric_values(tables: Sequence[pd.DataFrame], metric: str) -> intervals.Vector:
    """Return a metric's values in all rows of the tables, with NaN for unknown values."""
    columns = [table.reindex(columns=[metric])[metric].astype(float) for table in tables]
    return np.concatenate([np.asarray(column, np.float64) for column in columns])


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
