"""Bottleneck analysis by experiment: change one setting, measure again, and see whether throughput rises.

High utilisation alone never identifies a bottleneck. So short diagnostic rounds run after the regular rounds. Each
changes one setting, or none as a control, in alternating order. The verdict is:

- If a change raises throughput (its confidence interval is above zero), that resource was the bottleneck.
- If every upper confidence limit is below +10 % and the machine's CPU was saturated, that CPU was the bottleneck.
- If an interval includes both zero and 10 %, or if no change helps although CPU was idle, the result is unknown.
- If the whole offered load was served, throughput was limited only by that load.
- If other programs took CPU from the machine, nothing can be concluded.

If two arms differ only in their number of connections, the regular rounds already test that setting. This analysis then
reuses the confidence interval from the comparison of those arms, so that the two cannot disagree. If one arm has
exactly twice the connections of the other, the short rounds with doubled connections are ignored, because the regular
rounds are longer.

The threshold of 10 % matches the definition of saturation. A machine counts as saturated with up to 10 % of its CPU
idle, and that idle CPU could add about 11 % of throughput.

The confidence intervals of all changes have 95 % simultaneous coverage; see `intervals.ratios_to_baseline`. This keeps
wrong verdicts rare, at the cost of statistical power. `tests/unit/analysis/test_bottleneck_odds.py` measures this:

- False bottleneck: if three changes without any effect are tried in four rounds, a bottleneck is reported in 2 % of
  runs (7 % with separate 95 % intervals).
- Wrongly excluded gain: a true gain of 20 % is reported as no gain in fewer than 1 of 1,000 runs, and in at most 3 of
  1,000 with three rounds and uneven noise.
- Power: with a standard deviation of 3, 6 and 10 % between short rounds, a gain of 20 % is detected in 99, 88 and 41 %
  of runs, and the absence of a 10 % gain is confirmed in 81, 13 and 3 %.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, get_args

import numpy as np
import pandas as pd

from labkit._internal.number_formatting import (
    format_count,
    format_number,
    format_percent_interval,
    format_quantity,
    format_relative_change,
    join_with_and,
)
from labkit.analysis.frames import node_outages
from labkit.analysis.frames.host_cpu import name_other_programs, pooled_cpu_usage
from labkit.analysis.frames.measured_blocks import (
    MeasuredBlock,
    list_bottleneck_test_blocks,
    list_result_blocks,
    read_bottleneck_test_blocks,
)
from labkit.analysis.frames.per_run_cache import cache_frame_per_run
from labkit.analysis.frames.row_helpers import filter_rows, group_by, iter_rows
from labkit.analysis.frames.utilisation_and_validity import tabulate_utilisation_percent
from labkit.analysis.statistics import compare, intervals
from labkit.results.checkers import offered_load
from labkit.results.checkers.arm_comparisons import CONNECTIONS
from labkit.results.schema import SIGNIFICANT_CPU_SHARE, HostCpu, Intervention, LoadBlock
from labkit.results.schema.answer import MIN_SUBSTANTIAL_CHANGE
from labkit.results.store import Run

UNKNOWN = "unknown"
MIN_RELEVANT_GAIN = SIGNIFICANT_CPU_SHARE
"""The smallest throughput gain that matters. A change counts as "no gain" only if its whole CI is below this."""
_INTERVENTIONS: Mapping[Intervention, tuple[str, str]] = {
    "connections doubled": ("pool", "twice the connections"),
    "users halved": ("users", "half the users"),
    "one load generator more": ("client", "one more load generator"),
    "CPU limit doubled": ("servers", "twice the CPU limit"),
}
"""Changed setting -> (the bottleneck if this change raises throughput, a phrase that describes the change)."""
BOTTLENECK_DESCRIPTIONS = {
    "offered": "the offered load",
    "pool": "the number of connections",
    "users": "contention between users",
    "client": "the load generator",
    "servers": "the servers' CPU limit",
    "host": "the CPU of the machine",
    UNKNOWN: "unknown",
}
_INTERVENTION_ORDER = list(get_args(Intervention))
_COLUMNS = ["workload", "arm", "intervention", "before_per_s", "after_per_s", "relative", "low", "high", "n"]
_ARM_COLUMNS = ["workload", "arm", "other", "before", "after", *_COLUMNS[3:]]


@cache_frame_per_run
def interventions(run: Run) -> pd.DataFrame:
    """Return the effect on throughput of each setting that was changed to find the bottleneck; empty if none was.

    The changes are tried in short extra rounds. There is one row per workload, arm and change.

    - workload, arm, intervention (str): `intervention` names the change, such as `connections doubled`.
    - before_per_s, after_per_s (float): successful responses per second without and with the change, in the rounds
      that measured both.
    - relative, low, high (float): after_per_s ÷ before_per_s − 1 and its confidence interval. The intervals of a
      workload and arm have 95 % simultaneous coverage; see `intervals.ratios_to_baseline`. NaN with fewer than three
      rounds, or if a block had no successful response.
    - n (int): the number of rounds that measured throughput both without and with the change.
    """
    rows = []
    blocks_by_arm = group_by(read_bottleneck_test_blocks(run), lambda block: _workload_and_arm(block.facts))
    for (workload, arm), blocks in blocks_by_arm.items():
        by_change: dict[str, dict[int, MeasuredBlock]] = {}
        for block in blocks:
            by_change.setdefault(str(block.facts.intervention), {})[block.facts.round] = block
        names = sorted(by_change, key=_INTERVENTION_ORDER.index)
        if names[0] != "nothing" or len(names) < 2:
            continue
        numbers = sorted(set().union(*by_change.values()))
        rates = [[_compute_throughput(by_change[name].get(number)) for name in names] for number in numbers]
        for change, *limits in zip(names[1:], *intervals.ratios_to_baseline(rates), strict=True):
            unchanged, changed = by_change["nothing"], by_change[change]
            common = sorted(unchanged.keys() & changed.keys())
            before, after = (_compute_throughput(*(side[n] for n in common)) for side in (unchanged, changed))
            fitted, low, high = (float(limit) - 1 for limit in limits)
            relative = np.nan if np.isnan(fitted) else after / before - 1
            # The interval surrounds the model's estimate. Extend it if one unusual round puts the ratio outside.
            low, high = float(np.minimum(low, relative)), float(np.maximum(high, relative))
            rows.append((workload, arm, change, before, after, relative, low, high, len(common)))
    return pd.DataFrame(rows, columns=_COLUMNS)


@cache_frame_per_run
def tabulate_larger_pool_effects(run: Run) -> pd.DataFrame:
    """Return one row per workload and pair of arms that differ only in their number of connections.

    - workload, arm, other (str): `other` is the arm with more connections.
    - before, after (int): the connections of `arm` and of `other`.
    - The remaining columns are as in `interventions`, but come from the measured rounds: n is the number of paired
      rounds, and the interval is that of `compare.arms`.

    The frame is empty for a concurrency sweep, because its rounds have several blocks per arm and cannot be paired.
    """
    blocks = list_result_blocks(run)
    one_block_per_round = len({(block.workload, block.arm, block.round) for block in blocks}) == len(blocks)
    pools = {_workload_and_arm(block): sum(block.connections.values()) for block in blocks}
    pairs = {
        (pair.against, pair.arm)
        for pair in compare.comparisons(run)
        if one_block_per_round and [difference.thing for difference in pair.differs] == [CONNECTIONS]
    }
    rows = []
    for row in iter_rows(compare.arms(run, ["requests_per_s"])) if pairs else ():
        before, after = (pools.get((row.workload, arm), 0) for arm in (row.against, row.arm))
        if (row.against, row.arm) in pairs and before < after:
            rows.append(
                {"workload": row.workload, "arm": row.against, "other": row.arm, "before": before, "after": after}
                | {"before_per_s": row.baseline, "after_per_s": row.other, "relative": row.relative}
                | {"low": row.relative_low, "high": row.relative_high, "n": row.n}
            )
    return pd.DataFrame(rows, columns=_ARM_COLUMNS)


def _compute_throughput(*blocks: MeasuredBlock | None) -> float:
    """Return the successful responses per second of some blocks; NaN if all of them are None."""
    known = [block for block in blocks if block is not None]
    return sum(block.answers for block in known) / sum(block.measured_s for block in known) if known else np.nan


@cache_frame_per_run
def bottleneck(run: Run) -> pd.DataFrame:
    """Return the bottleneck of each workload and arm, with the evidence for it.

    - workload, arm, reason (str).
    - limit (str): the bottleneck. It is offered (the offered load), pool (connections), users (contention), client (the
      load generator), servers (their CPU limit), host (the machine's CPU) or unknown.
    - The other columns give the utilisation of CPUs and connections, which by itself does not identify a bottleneck.
    """
    short_round_effects, pool_effects = interventions(run), tabulate_larger_pool_effects(run)
    short_blocks_by_arm = group_by(list_bottleneck_test_blocks(run), _workload_and_arm)
    measured_blocks_by_arm = group_by(list_result_blocks(run), _workload_and_arm)
    rows = []
    for (workload, arm), blocks in measured_blocks_by_arm.items():
        short_blocks = short_blocks_by_arm.get((workload, arm), [])
        larger_pools = list(iter_rows(filter_rows(pool_effects.dropna(subset=["low"]), workload=workload, arm=arm)))
        blocks_by_period = {
            "while it was measured": _blocks_with_same_load(blocks, short_blocks),
            "while more connections were measured": [
                b for row in larger_pools for b in measured_blocks_by_arm[workload, row.other]
            ],
            "in the short rounds afterwards": short_blocks,
        }
        changes = _collect_intervention_effects(
            list(iter_rows(filter_rows(short_round_effects, workload=workload, arm=arm))), larger_pools
        )
        limit, reason = _identify_bottleneck(run, blocks_by_period, bool(short_blocks), changes)
        rows.append({"workload": workload, "arm": arm, "limit": limit, "reason": reason})
    limits = pd.DataFrame(rows, columns=["workload", "arm", "limit", "reason"])
    return limits.merge(tabulate_utilisation_percent(run), how="left", on=["workload", "arm"])


def _workload_and_arm(block: LoadBlock) -> tuple[str, str]:
    return block.workload, block.arm


def _blocks_with_same_load(measured: Sequence[LoadBlock], short: Sequence[LoadBlock]) -> list[LoadBlock]:
    """Return the regular blocks (`measured`) that ran the same load as the short rounds that test for a bottleneck.

    The load is the number of users and the request rate, taken from the control blocks in `short`, which changed no
    setting. If no block matches, return all `measured` blocks.
    """
    unchanged = [block for block in short if block.intervention == "nothing"]
    matching = [block for block in measured if any(_has_same_load(block, other) for other in unchanged)]
    return matching or list(measured)


def _has_same_load(one: LoadBlock, other: LoadBlock) -> bool:
    loads = np.array([(block.vus or 0.0, block.offered_per_s or 0.0) for block in (one, other)])
    return bool(np.isclose(loads[0], loads[1], rtol=0.01).all())


@dataclass(frozen=True)
class _InterventionEffect:
    """One changed setting and the relative change in throughput that it caused, measured in `n` rounds."""

    limit: str
    description: str
    relative: float
    low: float
    high: float
    n: int
    kind: str = "short"

    def __str__(self) -> str:
        if np.isnan(self.low):
            return self.description
        rounds = "" if self.kind == "short" else f", {self.rounds}"
        limits = format_percent_interval(self.low, self.high)
        return f"{self.description} {format_relative_change(self.relative)} ({limits}{rounds})"

    @property
    def rounds(self) -> str:
        return format_quantity(self.n, f"{self.kind} round")

    @property
    def gain_description(self) -> str:
        """The changed setting as text, followed by its gain in percent, confidence interval and number of rounds."""
        limits = f"95 % interval {format_percent_interval(self.low, self.high)}, {self.rounds}"
        return f"{self.description} ({format_relative_change(self.relative)}, {limits})"


def _collect_intervention_effects(short: Sequence[Any], larger_pools: Sequence[Any]) -> list[_InterventionEffect]:
    """List the effect on throughput of each change that was tested to find the bottleneck.

    `short` holds the results of the short extra rounds, and `larger_pools` those of arms with more connections. If an
    arm has exactly twice its baseline's connections, its result replaces that of the short rounds with doubled
    connections.
    """
    changes = [
        _InterventionEffect("pool", _describe_connections(row), row.relative, row.low, row.high, row.n, "measured")
        for row in larger_pools
    ]
    has_doubled_arm = any(row.after == 2 * row.before for row in larger_pools)
    return changes + [
        _InterventionEffect(*_INTERVENTIONS[row.intervention], row.relative, row.low, row.high, row.n)
        for row in short
        if not (has_doubled_arm and row.intervention == "connections doubled")
    ]


def _describe_connections(row: Any) -> str:
    return f"{format_quantity(row.after, 'connection')} instead of {format_count(row.before)}"


def _identify_bottleneck(
    run: Run,
    blocks_by_period: Mapping[str, Sequence[LoadBlock]],
    has_short_rounds: bool,
    changes: Sequence[_InterventionEffect],
) -> tuple[str, str]:
    """Return the bottleneck of one workload and arm (a key of `BOTTLENECK_DESCRIPTIONS`), and the reason for it.

    `blocks_by_period` maps a phrase such as "while it was measured" to the blocks of that period. Its first entry holds
    the arm's own measured blocks. If other programs took CPU in any period, the bottleneck is unknown, and the reason
    quotes that phrase.
    """
    measured = next(iter(blocks_by_period.values()))
    if down := node_outages.describe_down_nodes(run, [node for block in measured for node in block.nodes]):
        return UNKNOWN, down
    if offered_load.has_too_many_errors(measured):
        return UNKNOWN, "too many requests were errors"
    if reason := offered_load.explain_why_limited_by_offered_load(measured):
        return "offered", reason
    if interference := _describe_interference(run, blocks_by_period):
        return UNKNOWN, interference
    usage = pooled_cpu_usage(run, measured)
    if gains := [change for change in changes if classify_gain(change.low, change.high) == "gain"]:
        gains.sort(key=lambda change: -change.low)
        busy = "" if usage is None else f", with {_describe_cpu_usage(usage)} busy"
        return gains[0].limit, _describe_gains(gains) + busy
    if not has_short_rounds:
        return UNKNOWN, _explain_missing_interventions(run, "nothing but connections" if changes else "nothing")
    if not changes:
        return UNKNOWN, "no intervention was possible, or there is no baseline to compare it with"
    if without_interval := [change for change in changes if np.isnan(change.low)]:
        return UNKNOWN, _explain_missing_intervals(without_interval)
    return _judge_host_cpu(usage, changes)


def _describe_interference(run: Run, blocks_by_period: Mapping[str, Sequence[LoadBlock]]) -> str:
    """Describe the first period in which other programs took CPU; empty if there is none."""
    for period, blocks in blocks_by_period.items():
        usage = pooled_cpu_usage(run, blocks)
        if usage is not None and usage.has_interference:
            cores = f"{format_number(usage.external_cores)} of {format_quantity(usage.cores, 'core')}"
            return f"{name_other_programs(usage)} used {cores} {period}"
    return ""


def _explain_missing_intervals(changes: Sequence[_InterventionEffect]) -> str:
    """Explain why these changes have no confidence interval."""
    if with_few_rounds := [change for change in changes if change.n < intervals.MIN_ROUNDS]:
        return f"too few short rounds for an interval ({_join_changes(with_few_rounds)})"
    return f"a short round had no successful response, or all gave the same result ({_join_changes(changes)})"


def _judge_host_cpu(usage: HostCpu | None, changes: Sequence[_InterventionEffect]) -> tuple[str, str]:
    """Decide whether the machine's CPU was the bottleneck, given that no change raised throughput significantly."""
    details = _describe_lack_of_gain(changes)
    if usage is None:
        return UNKNOWN, f"this machine's CPU usage is unknown, and {details}"
    if not usage.is_saturated:
        servers_note = "" if usage.servers else ", the servers' CPU was not measured"
        return UNKNOWN, f"only {_describe_cpu_usage(usage)} were busy{servers_note}; {details}"
    reason = f"{_describe_cpu_usage(usage)} were busy, and {details}"
    if _may_hide_gain(changes):
        return UNKNOWN, reason
    return "host", reason


def _may_hide_gain(changes: Sequence[_InterventionEffect]) -> bool:
    """Return whether a confidence interval includes both zero and a relevant gain."""
    return any(classify_gain(change.low, change.high) == "nothing" for change in changes)


def _describe_lack_of_gain(changes: Sequence[_InterventionEffect]) -> str:
    """Describe changes of which none raised throughput significantly, with their intervals and rounds."""
    gain = f"{100 * MIN_RELEVANT_GAIN:.0f} %"
    if _may_hide_gain(changes):
        conclusion = f"no intervention raised throughput significantly, but a gain of {gain} cannot be ruled out"
    else:
        conclusion = f"no intervention raises throughput by as much as {gain}"
    description = f"{conclusion}: {_join_changes(changes)}; 95 % intervals"
    if short := [change for change in changes if change.kind == "short"]:
        description += f", {min(short, key=lambda change: change.n).rounds}"
    return description


def _join_changes(changes: Sequence[_InterventionEffect]) -> str:
    return ", ".join(map(str, changes))


def _describe_gains(gains: Sequence[_InterventionEffect]) -> str:
    """Describe significant gains. Only those of at least 10 % are said to have raised throughput."""
    by_verb = group_by(
        gains,
        lambda gain: (
            "raised throughput"
            if gain.relative >= MIN_SUBSTANTIAL_CHANGE
            else "gave a significant gain of under 10 %, which may not repeat"
        ),
    )
    return "; ".join(
        f"{join_with_and(gain.gain_description for gain in group)} {verb}" for verb, group in by_verb.items()
    )


def classify_gain(low: float, high: float) -> Literal["gain", "no gain", "nothing"]:
    """Classify a change's confidence interval as a significant gain, no relevant gain, or inconclusive ("nothing")."""
    return "gain" if low > 0 else "no gain" if high < MIN_RELEVANT_GAIN else "nothing"


def _explain_missing_interventions(run: Run, changed: str) -> str:
    if "interventions_s" not in run.parameters:
        return f"{changed} was changed to find the bottleneck"
    if not run.parameter("interventions_s", float):
        return f"{changed} was changed to find the bottleneck, as `interventions_s` was 0"
    if run.state != "complete" and not list_bottleneck_test_blocks(run):
        return "the run did not reach the short rounds that identify the bottleneck"
    return f"{changed} was changed here to find the bottleneck; raise `interventions_s`"


def _describe_cpu_usage(usage: HostCpu) -> str:
    """Describe the machine's CPU usage, in total and by consumer."""
    parts = {
        "servers": sum((usage.servers or {}).values()) if usage.servers else None,
        "HTTP service": usage.service,
        "load generator": usage.generator,
        "lab": usage.lab,
        "kernel threads": usage.kernel,
        name_other_programs(usage): usage.others,
        "stolen": usage.stolen,
    }
    consumers = ", ".join(f"{name} {format_number(value)}" for name, value in parts.items() if value and value >= 0.005)
    return f"{format_number(usage.cores - usage.idle)} of {format_quantity(usage.cores, 'core')} ({consumers})"
