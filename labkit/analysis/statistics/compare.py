"""Comparisons with confidence intervals: between the arms of one run, or between runs.

A relative change is always the ratio of the two figures that are reported with it, minus one. For arms, each figure
pools all requests of the paired rounds, as in `frames.headline`. The 95 % confidence interval comes from the ratios of
the single rounds, or of batches of turns; see `intervals.pooled_ratio`. For runs, each figure is the geometric mean of
the runs' figures, so that every run has the same weight. Imported arms whose rounds do not match are compared over all
their requests, without pairing; see `intervals.pooled_unpaired_ratio`.

Runs are compared in two groups: A is the baseline, and B the candidate.
"""

import functools
import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal

import numpy as np
import pandas as pd

from labkit._internal.names import PRIMARY_ONLY, REPLICAS, shorten_arm_name
from labkit.analysis import frames
from labkit.analysis.frames import block_timeline, interleaved_time_slices
from labkit.analysis.frames.measured_blocks import MeasuredBlock, group_blocks_by_workload_and_arm
from labkit.analysis.frames.outside_backend import has_failed_backend
from labkit.analysis.frames.per_run_cache import cache_per_run
from labkit.analysis.frames.request_stats import compute_latency_distribution, compute_request_stats
from labkit.analysis.frames.row_helpers import group_by
from labkit.analysis.statistics import intervals, segment_ranges
from labkit.analysis.statistics.change import COMPARISON_COLUMNS, Change
from labkit.analysis.statistics.load_conditions import describe_conditions, list_condition_columns
from labkit.analysis.statistics.run_pairing import (
    RowKey,
    RowPair,
    explain_duplicate_run,
    explain_nothing_in_common,
    pair_rows,
)
from labkit.analysis.statistics.server_differences import list_server_differences
from labkit.errors import BadInput, RunUnreadable
from labkit.results import recorded_options, run_selection
from labkit.results.checkers.arm_comparisons import list_comparisons as of_blocks
from labkit.results.run_labels import PREVIOUS
from labkit.results.schema import ArmComparison, ImportedBlock, LoadBlock
from labkit.results.schema.run_record import BLOCK_CLASSES
from labkit.results.store import Run, open_run
from labkit.results.store import runs as recorded

MIN_SAMPLES_FOR_INTERVAL = intervals.MIN_ROUNDS  # the minimum number of rounds or runs for a confidence interval
ARMS = (PRIMARY_ONLY, REPLICAS)  # the baseline and candidate of the report whose results `frames.reference` holds
METRICS = ("requests_per_s", "mean_ms", "p50_ms", "p90_ms", "p95_ms", "p99_ms", "max_ms", "errors")
COMPARABLE_EXPERIMENTS = tuple(name for name, kind in BLOCK_CLASSES.items() if issubclass(kind, LoadBlock))
"""The experiments whose runs can be compared: those that measure throughput and latency."""

RunGroup = Sequence[Run]
Rounds = Sequence[Sequence[MeasuredBlock]]
"""The blocks of one arm, with one entry for each round or batch of turns."""
BlockPair = RowPair[list[MeasuredBlock]]


def accept_single_runs[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Decorate a function that compares two lists of runs, so that it also accepts a single Run for either."""

    def wrap_single_run(argument: Any) -> Any:
        return [argument] if isinstance(argument, Run) else argument

    @functools.wraps(function)
    def call_with_run_lists(*args: P.args, **kwargs: P.kwargs) -> R:
        return function(*map(wrap_single_run, args), **{name: wrap_single_run(value) for name, value in kwargs.items()})

    return call_with_run_lists


def _build_change(figures: Sequence[float], ratio: intervals.Interval, n: int) -> Change:
    relative, low, high = (float(limit) - 1 for limit in ratio)
    baseline, other = map(float, figures)
    return Change(baseline, other, relative if n >= MIN_SAMPLES_FOR_INTERVAL else np.nan, low, high, n)


def _compare_paired_values(
    before: Sequence[float], after: Sequence[float], pooled: Sequence[float], widened_by: float = 1.0
) -> Change:
    change = _build_change(pooled, intervals.pooled_ratio(before, after, pooled, widened_by), len(before))
    return change._replace(by_round=tuple(b / a - 1 for a, b in zip(before, after, strict=True) if a > 0 and b > 0))


def _compare_paired_rounds(before: Rounds, after: Rounds, metrics: Sequence[str]) -> dict[str, Change]:
    by_round = [[compute_request_stats(blocks) for blocks in arm] for arm in (before, after)]
    all_blocks = [[block for blocks in arm for block in blocks] for arm in (before, after)]
    pooled = [compute_request_stats(blocks) for blocks in all_blocks]
    factor = max(block.facts.ci_widening_factor for blocks in all_blocks for block in blocks)
    source: Literal["rounds", "turns"] = "rounds" if all_blocks[0][0].facts.batch is None else "turns"
    changes = {}
    for metric in metrics:
        a, b = ([stats[metric] for stats in arm] for arm in by_round)
        changes[metric] = _compare_paired_values(a, b, [arm[metric] for arm in pooled], factor)._replace(source=source)
    return changes


def compare_paired_blocks(
    before: Sequence[MeasuredBlock], after: Sequence[MeasuredBlock], metrics: Sequence[str] = METRICS
) -> list[dict[str, Any]]:
    """Compare `after[i]` with `before[i]` as paired rounds. Return a dict per metric, with the columns of `arms`."""
    changes = _compare_paired_rounds([[block] for block in before], [[block] for block in after], metrics)
    return [{"metric": metric} | change.to_columns() for metric, change in changes.items()]


def pair_by_round(before: Sequence[MeasuredBlock], after: Sequence[MeasuredBlock]) -> tuple[Rounds, Rounds]:
    """Group two arms' blocks by round, or by batch if they are turns. Omit the rounds that one arm lacks."""
    common = {block.facts.round for block in before} & {block.facts.round for block in after}
    a, b = (
        group_by((block for block in blocks if block.facts.round in common), lambda block: block.facts.repetition)
        for blocks in (before, after)
    )
    return list(a.values()), [b[number] for number in a]


def is_unpaired(blocks: Sequence[MeasuredBlock]) -> bool:
    """Return whether these are the blocks of an imported arm that is compared with its baseline without pairing."""
    return any(isinstance(block.facts, ImportedBlock) and block.facts.unpaired for block in blocks)


def estimate_unpaired_ratio(
    both_arms: Sequence[Sequence[MeasuredBlock]], by_round: Sequence[Sequence[float]], pooled: Sequence[float]
) -> intervals.Interval:
    """Return `intervals.pooled_unpaired_ratio` for a metric's values in a baseline's and a candidate's blocks."""
    facts = [blocks[0].facts for blocks in both_arms]
    cut_from = [block.cut_from if isinstance(block, ImportedBlock) else 0 for block in facts]
    return intervals.pooled_unpaired_ratio(by_round, pooled, [block.ci_widening_factor for block in facts], cut_from)


def _compare_unpaired_blocks(both_arms: Sequence[Sequence[MeasuredBlock]]) -> dict[str, Change]:
    by_round = [[compute_request_stats([block]) for block in blocks] for blocks in both_arms]
    pooled, changes = [compute_request_stats(blocks) for blocks in both_arms], {}
    for metric in METRICS:
        figures = [stats[metric] for stats in pooled]
        ratio = estimate_unpaired_ratio(both_arms, [[stats[metric] for stats in arm] for arm in by_round], figures)
        changes[metric] = _build_change(figures, ratio, min(map(len, both_arms)))
        if metric in ("max_ms", "errors"):  # Both grow with the length of a test, even if the arms are equal.
            changes[metric] = changes[metric]._replace(relative_low=np.nan, relative_high=np.nan)
    return changes


def is_cut_from_log(blocks: Sequence[MeasuredBlock]) -> bool:
    """Return whether any of these blocks is a time segment of an imported log."""
    return any(isinstance(block.facts, ImportedBlock) and block.facts.cut for block in blocks)


def find_separating_pairs(both_arms: Sequence[Sequence[MeasuredBlock]]) -> segment_ranges.SegmentPairs | None:
    """Return `segment_ranges.find_separating_pairs` for a baseline's and a candidate's blocks; None unless imported."""
    all_blocks = [block for blocks in both_arms for block in blocks]
    if not is_cut_from_log(all_blocks) or min(map(len, both_arms)) < MIN_SAMPLES_FOR_INTERVAL:
        return None
    if any(b.facts.explain_inconclusive_threshold(name) for b in all_blocks for name in ("requests/s", "latency")):
        return None
    stats = [[compute_request_stats([block]) for block in blocks] for blocks in both_arms]
    rates, medians = ([[row[metric] for row in arm] for arm in stats] for metric in ("requests_per_s", "p50_ms"))
    return segment_ranges.find_separating_pairs(rates, medians)


def _use_ranges_if_separated(
    changes: dict[str, Change], both_arms: Sequence[Sequence[MeasuredBlock]]
) -> dict[str, Change]:
    """If one imported log clearly beats the other, replace each interval that includes zero by the segments' range."""
    if not (pairs := find_separating_pairs(both_arms)):
        return changes
    stats = [[compute_request_stats([block]) for block in blocks] for blocks in both_arms]
    result = {}
    for metric, change in changes.items():
        result[metric] = change._replace(is_separated=True)
        if metric not in ("max_ms", "errors") and not (change.relative_low > 0 or change.relative_high < 0):
            values = [[row[metric] for row in arm] for arm in stats]
            low, high = segment_ranges.compute_change_range(values, pairs, change.relative)
            result[metric] = result[metric]._replace(relative_low=low, relative_high=high, is_range=True)
    return result


@cache_per_run
def compare_arm_pair(run: Run, workload: str, arm: str, against: str) -> Mapping[str, Change]:
    """Compare an arm with the baseline arm `against` on one workload, by metric; empty if nothing is comparable.

    Every summary, table and chart of a change between arms takes its figures from here.
    """
    blocks = {name: blocks for load, name, blocks in group_blocks_by_workload_and_arm(run) if load == workload}
    both_arms = [blocks.get(against, []), blocks.get(arm, [])]
    if all(both_arms) and is_unpaired([*blocks[against], *blocks[arm]]):
        return _use_ranges_if_separated(_compare_unpaired_blocks(both_arms), both_arms)
    before, after = pair_by_round(*both_arms)
    changes = _use_ranges_if_separated(_compare_paired_rounds(before, after, METRICS), both_arms) if before else {}
    if turns := interleaved_time_slices.find_separate_turns(run, workload, arm, against):
        change = _compare_paired_values(turns[0].rates, turns[1].rates, [totals.rate for totals in turns])
        changes["requests_per_s"] = change._replace(source="separate turns")
    if has_failed_backend(run, arm) or has_failed_backend(run, against):
        return {metric: _remove_relative_change(change) for metric, change in changes.items()}
    return changes


def _remove_relative_change(change: Change) -> Change:
    return change._replace(relative=np.nan, relative_low=np.nan, relative_high=np.nan, by_round=())


def comparisons(run: Run) -> list[ArmComparison]:
    """Return the pairs of arms that the run compares, and how the arms of each pair differ.

    If run.json does not list the pairs, they are derived from the run's blocks.
    """
    return list(run.record.comparisons) or of_blocks(run.experiment, run.blocks)


def arms(run: Run | str, metrics: Sequence[str] = METRICS) -> pd.DataFrame:
    """Compare each arm with its baseline in paired rounds: one row per workload, arm and metric.

    `run` is a run or its name. `metrics` selects among the default ones; an unknown name raises BadInput.

    - workload, arm, against, metric (str): `against` is the baseline arm.
    - baseline, other (float): the metric for `against` and for `arm`, each over all requests of the paired rounds.
    - relative, relative_low, relative_high (float): other ÷ baseline − 1, and its 95 % confidence interval. All are
      NaN with fewer than three rounds, and if over 1 % of the requests to a compared backend failed. The limits are
      also NaN if a round's value is not positive.
    - difference (float): other − baseline. low, high (float): relative_low and relative_high × baseline.
    - n (int): the number of paired rounds, or of batches of turns. A round that either arm did not finish is omitted.

    If throughput was compared in separate turns, the whole row of requests_per_s comes from those turns. A workload
    that was measured only in separate turns has no other metric.

    For unpaired imports (docs/statistics.md#unpaired-imports), n is the smaller number of rounds, and max_ms and errors
    have no limits.
    """
    run, metrics = run_selection.open_run(run), [metrics] if isinstance(metrics, str) else metrics
    if unknown := [metric for metric in metrics if metric not in METRICS]:
        raise BadInput(f"metrics: {unknown} cannot be compared; choose among {', '.join(METRICS)}")
    workloads = [workload for workload, _, _ in group_blocks_by_workload_and_arm(run)]
    workloads += [result.workload for result in run.record.interleaved]
    rows = [
        {"workload": workload, "arm": pair.arm, "against": pair.against, "metric": metric} | change.to_columns()
        for workload, pair in itertools.product(dict.fromkeys(workloads), comparisons(run))
        for metric, change in compare_arm_pair(run, workload, pair.arm, pair.against).items()
        if metric in metrics
    ]
    return pd.DataFrame(rows, columns=["workload", "arm", "against", "metric", *COMPARISON_COLUMNS])


def sides(runs_a: str, runs_b: str) -> tuple[list[Run], list[Run]]:
    """Open the baseline and candidate runs from comma-separated names, and check that they are comparable.

    A label selects all runs that have it. The baseline may be the word `previous`, which means the last run of the same
    experiment before the candidates. Raises BadInput, RunNotFound or RunUnreadable.
    """
    a, b = open_baseline_and_candidate(runs_a, runs_b)
    check_comparable(a, b)
    return a, b


def open_baseline_and_candidate(
    runs_a: str, runs_b: str, opened: Callable[[str], Run] = open_run
) -> tuple[list[Run], list[Run]]:
    """Open the baseline and candidate runs from comma-separated names. Unlike `sides`, skip `check_comparable`."""
    b = _open_by_names(runs_b, opened)
    return [_find_previous_run(b)] if runs_a.strip() == PREVIOUS and b else _open_by_names(runs_a, opened), b


def _open_by_names(names: str, opened: Callable[[str], Run]) -> list[Run]:
    split_names = [name.strip() for name in names.split(",") if name.strip()]
    return run_selection.open_labelled_runs(names.strip()) or [
        run for name in split_names for run in run_selection.open_labelled_runs(name) or [opened(name)]
    ]


def get_shared_label(group: RunGroup) -> str:
    """Return the label that all these runs share, or "" if there is none."""
    return group[0].label if len({run.label for run in group}) == 1 else ""


def name_baseline_and_candidate(a: RunGroup, b: RunGroup) -> tuple[str, str]:
    """Return the names of baseline and candidate: their labels, or A and B if the labels are missing or equal."""
    names = get_shared_label(a) or "A", get_shared_label(b) or "B"
    return names if names[0] != names[1] else ("A", "B")


def pair_display_names_with_runs(a: RunGroup, b: RunGroup) -> tuple[tuple[str, RunGroup], tuple[str, RunGroup]]:
    """Return (display name, runs) for baseline and candidate, with labels quoted for use in sentences."""
    first, second = (name if name in ("A", "B") else f"“{name}”" for name in name_baseline_and_candidate(a, b))
    return (first, a), (second, b)


def _find_previous_run(group: RunGroup) -> Run:
    first = min(run.path.name for run in group)
    earlier = [path for path in recorded() if path.parent.name == group[0].path.parent.name and path.name < first]
    if not earlier:
        raise BadInput(f"there is no run of {group[0].experiment} before {first}; name the runs to compare with")
    return open_run(earlier[-1])


@accept_single_runs
def runs(a: RunGroup, b: RunGroup, metrics: Sequence[str] = METRICS) -> pd.DataFrame:
    """Compare the candidate runs `b` with the baseline runs `a`, for each workload and arm that they share.

    The columns are as in `arms`, with "run A" in `against`. Each run counts as one observation, because the rounds of
    one run are not independent. n (int) is the number of runs in the smaller group; with fewer than three, the result
    is inconclusive. baseline and other are geometric means over the runs, and the intervals come from
    `intervals.unpaired_ratio`.

    Runs are paired as in `labkit.compare`, which also describes the columns of options, such as vus.
    """
    pairs = list_compared_pairs(a, b)
    rows = [
        pair.to_columns() | {"against": "run A", "metric": metric} | change.to_columns()
        for pair in pairs
        for metric, change in compare_row_pair(pair, metrics).items()
    ]
    conditions = list_condition_columns(pair.conditions for pair in pairs)
    return pd.DataFrame(rows, columns=["workload", "arm", *conditions, "against", "metric", *COMPARISON_COLUMNS])


def compare_row_pair(pair: BlockPair, metrics: Sequence[str] = METRICS) -> dict[str, Change]:
    """Return the change of each metric from a pair's baseline runs to its candidate runs."""
    stats = [[compute_request_stats(blocks) for blocks in group] for group in pair.data]
    changes = {}
    for metric in metrics:
        values = [[run[metric] for run in group] for group in stats]
        means = [intervals.geometric_mean(group) for group in values]
        changes[metric] = _build_change(means, intervals.unpaired_ratio(*values), pair.repetitions)
    return changes


def pair_blocks(a: RunGroup, b: RunGroup) -> list[BlockPair]:
    """Pair the blocks of baseline and candidate. Concurrency sweeps that share no step are paired as wholes."""
    pairs = pair_rows(a, b, group_blocks_by_row)
    return pairs if any(pair.is_matched for pair in pairs) else pair_rows(a, b, _read_blocks_by_arm)


def list_compared_pairs(a: RunGroup, b: RunGroup) -> list[BlockPair]:
    """Return the pairs that a report shows. If some arms were measured in every run, the other arms are omitted."""
    matched = [pair for pair in pair_blocks(a, b) if pair.is_matched]
    if any(pair.split_by or pair.key.step for pair in matched):
        return matched
    in_every_run = [pair for pair in matched if len(pair.rows) == len(a) + len(b)]
    return in_every_run or matched


def _read_blocks_by_arm(run: Run) -> dict[RowKey, list[MeasuredBlock]]:
    return {
        RowKey(workload, arm): [block for block in blocks if block_timeline.is_at_reported_rate(run, block.facts)]
        for workload, arm, blocks in group_blocks_by_workload_and_arm(run)
    }


def group_blocks_by_row(run: Run) -> dict[RowKey, list[MeasuredBlock]]:
    """Group a run's blocks by workload and arm, and by step in a concurrency sweep."""
    if not block_timeline.is_concurrency_sweep(run):
        return _read_blocks_by_arm(run)
    return {
        RowKey(workload, arm, step): step_blocks
        for workload, arm, blocks in group_blocks_by_workload_and_arm(run)
        for step, step_blocks in group_by(blocks, lambda block: block.facts.vus or 0.0).items()
    }


def tabulate_pooled_stats(a: RunGroup, b: RunGroup) -> pd.DataFrame:
    """Return throughput, latency and errors by workload and arm, pooled separately for baseline and candidate runs."""
    rows: dict[str, list[dict[str, Any]]] = {"A": [], "B": []}
    for pair in list_compared_pairs(a, b):
        for name, group in (("A", pair.before), ("B", pair.after)):
            stats = compute_request_stats([block for row in group for block in row.data])
            rows[name].append({"side": name, **pair.to_columns(), "arm": group[0].key.arm, **stats})
    return pd.DataFrame([*rows["A"], *rows["B"]])


def disturbances(a: RunGroup, b: RunGroup) -> list[str]:
    """Return a warning for each run in which other programs took CPU, or in which their CPU usage is unknown."""
    return [
        f"{name} ({run.id}): {warning[0].lower()}{warning[1:]}"
        for name, group in pair_display_names_with_runs(a, b)
        for run in group
        for warning in (*frames.disturbances(run), *frames.unaccounted(run))
    ]


_IGNORED_PARAMETERS = ("run_id", "cluster", "keep_cluster", "seed_is_random")


def _parameter_value(run: Run, name: str) -> object:
    value = recorded_options.read_options(run).get(name)
    return _normalize_option(name, value)


def _normalize_option(name: str, value: object) -> object:
    """Remove `round-robin` from the names of a load test's targets, because `policy` is a parameter of its own."""
    return shorten_arm_name(str(value)) if name == "on" and value else value


def _describe_values(group: RunGroup, name: str) -> object:
    """Return the value that the runs have for a parameter, or a text that lists their different values."""
    values = list(dict.fromkeys(_parameter_value(run, name) for run in group))
    return values[0] if len(values) == 1 else " or ".join(map(str, values))


@accept_single_runs
def parameters(a: RunGroup, b: RunGroup) -> pd.DataFrame:
    """List the parameters and server settings that differ between the runs. Columns: parameter, A and B.

    A holds the baseline's value and B the candidate's. If runs within a group disagree, the cell lists all values. A
    parameter that the load does not use, such as `hit_ratio` without a search, is no difference.
    """
    rows, ignored = [], set(_IGNORED_PARAMETERS)
    if any(run.parameters.get("seed_is_random") for run in (*a, *b)):
        ignored.add("seed")
    used = [recorded_options.read_used_options(run) for run in (*a, *b)]
    for name in dict.fromkeys(name for run in (*a, *b) for name in run.parameters):
        values = {_normalize_option(name, options[name]) for options in used if name in options}
        if name not in ignored and len(values) > 1:
            rows.append({"parameter": name, "A": _describe_values(a, name), "B": _describe_values(b, name)})
    omitted = [_describe_omitted_nodes(group) for group in (a, b)]
    if omitted[0] != omitted[1]:
        rows.append({"parameter": "nodes left out", "A": omitted[0], "B": omitted[1]})
    rows += [
        {"parameter": entry.thing, "A": " or ".join(entry.a), "B": " or ".join(entry.b)}
        for entry in list_server_differences(a, b)
    ]
    return pd.DataFrame([*rows, *_list_connection_differences(a, b)], columns=["parameter", "A", "B"], dtype=object)


def _describe_omitted_nodes(group: RunGroup) -> str:
    return " or ".join(sorted({", ".join(run.record.omitted_nodes) or "none" for run in group}))


def _list_connection_differences(a: RunGroup, b: RunGroup) -> list[dict[str, Any]]:
    """List the arms that used different numbers of connections in A and B, despite an equal `connections` parameter.

    This happens with runs of older releases, in which `connections` was the number per node instead of the total.
    """
    if len({run.parameters.get("connections") for run in (*a, *b)}) > 1:
        return []
    first, second = (
        {
            shorten_arm_name(block.arm): sum(block.connections.values())
            for run in group
            for block in run.blocks
            if isinstance(block, LoadBlock)
        }
        for group in (a, b)
    )
    return [
        {"parameter": f"connections of {arm}", "A": first[arm], "B": second[arm]}
        for arm in first
        if arm in second and first[arm] != second[arm]
    ]


def list_inconsistent_parameters(a: RunGroup, b: RunGroup) -> list[str]:
    """List the parameters and server settings that differ among the baseline runs, or among the candidate runs."""
    names = [
        name
        for name in parameters(a, b)["parameter"]
        if name != "seed" and any(len({_parameter_value(run, name) for run in group}) > 1 for group in (a, b))
    ]
    return names + [entry.thing for entry in list_server_differences(a, b) if len(entry.a) > 1 or len(entry.b) > 1]


def list_differences_among_repetitions(group: RunGroup) -> list[str]:
    """List the differences that deserve a warning among pooled runs: those of their servers, or between imports.

    A declared option is not among them. If it shapes the load, it has already kept the runs apart.
    """
    declared = {name for run in group for name in recorded_options.get_roles(run.experiment)}
    return [name for name in list_inconsistent_parameters(group, group) if name not in declared]


def find_non_repetitions(pairs: Sequence[RowPair[Any]]) -> dict[str, list[Run]]:
    """Find runs that the pairs treat as repetitions although they differ. Return them by parameter or setting."""
    groups = dict.fromkeys(tuple(group) for pair in pairs for group in pair.runs if len(group) > 1)
    runs_by_parameter: dict[str, list[Run]] = {}
    for group in groups:
        for name in list_differences_among_repetitions(group):
            runs_by_parameter.setdefault(name, []).extend(group)
    return runs_by_parameter


@accept_single_runs
def together(frame_of: Callable[[Run], pd.DataFrame], a: RunGroup, b: RunGroup) -> pd.DataFrame:
    """Concatenate `frame_of(run)` for all runs, and add a column `run` that is A (baseline) or B (candidate).

    Within each group, a run's seconds and rounds continue where the previous run ended. For that, the frames need the
    columns workload, arm, round and second, as in `per_second`. A group with only one run may have any columns.
    """
    frames = []
    for name, group in (("A", a), ("B", b)):
        ends: dict[tuple[str, str], float] = {}
        rounds = 0
        for run in group:
            frame = frame_of(run)
            if "second" not in frame and len(group) == 1:
                frames.append(frame.assign(run=name))
                continue
            begins = [
                ends.get(key, 0.0) for key in zip(frame["workload"], map(shorten_arm_name, frame["arm"]), strict=True)
            ]
            frames.append(frame.assign(second=frame["second"] + begins, round=frame["round"] + rounds, run=name))
            for workload, arm, blocks in group_blocks_by_workload_and_arm(run):
                key = workload, shorten_arm_name(arm)
                ends[key] = ends.get(key, 0.0) + sum(block.measured_s for block in blocks)
            rounds += 1 + max(
                block.facts.round for _, _, blocks in group_blocks_by_workload_and_arm(run) for block in blocks
            )
    return pd.concat(frames, ignore_index=True)


def tabulate_latency_ecdfs(a: RunGroup, b: RunGroup) -> pd.DataFrame:
    """Return `frames.ecdf` of the pooled baseline runs and the pooled candidate runs. The column run is A or B.

    Runs that are not repetitions get curves of their own, which the column conditions names.
    """
    curves = []
    for pair in pair_rows(a, b, _read_blocks_by_arm):
        conditions = ", ".join(describe_conditions(pair.conditions))
        for name, rows in (("A", pair.before), ("B", pair.after)):
            blocks = [block for row in rows for block in row.data]
            if any(block.timed_requests for block in blocks):
                keys = {"workload": rows[0].key.workload, "arm": rows[0].key.arm, "run": name, "conditions": conditions}
                curves.append(compute_latency_distribution(blocks).assign(**keys))
    return pd.concat(curves, ignore_index=True)


@accept_single_runs
def check_comparable(a: RunGroup, b: RunGroup) -> None:
    """Check that the baseline and the candidate runs can be compared.

    Raises BadInput in these cases:

    - A or B is empty.
    - More than two runs are given and one of them appears twice, even as a copy in another folder.
    - The runs are from different experiments, or have no load in common.

    Raises RunUnreadable if the experiment is not in `COMPARABLE_EXPERIMENTS`.
    """
    all_runs = [*a, *b]
    if not a or not b:
        raise BadInput("a comparison needs a baseline and a candidate: specify at least one run for A and one for B")
    problems = [
        problem for one, other in itertools.combinations(all_runs, 2) if (problem := explain_duplicate_run(one, other))
    ]
    # Comparing one run with itself is allowed. With more than two runs, reject duplicates, because each would count as
    # an independent repetition.
    if problems and len(all_runs) > 2:
        raise BadInput(problems, subject="comparison")
    for other in all_runs[1:]:
        if other.experiment != a[0].experiment:
            raise BadInput(f"{a[0].id} and {other.id} are runs of different experiments; they cannot be compared")
    if (kind := a[0].experiment) in BLOCK_CLASSES and kind not in COMPARABLE_EXPERIMENTS:
        raise RunUnreadable(
            f"runs of {kind} cannot be compared. A comparison needs throughput and latency, which these experiments "
            f"measure: {', '.join(COMPARABLE_EXPERIMENTS)}"
        )
    if not list_compared_pairs(a, b):
        raise BadInput(explain_nothing_in_common(all_runs))
