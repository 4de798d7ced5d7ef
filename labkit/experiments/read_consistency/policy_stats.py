"""DataFrames of a read-consistency run: anomaly rates, staleness, the cost of each policy, and stalls."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Literal

import numpy as np
import pandas as pd

from labkit._internal.names import PRIMARY_ONLY, Anomaly
from labkit.analysis.frames.row_helpers import group_by
from labkit.analysis.statistics import intervals
from labkit.errors import RunUnreadable
from labkit.experiments.read_consistency.checker import PAUSE_NS
from labkit.experiments.read_consistency.guarantees import ANOMALIES, list_ruled_out_anomalies
from labkit.results.checkers.offered_load import MAX_ERROR_SHARE
from labkit.results.schema import SQLSTATE_WRONG_RESPONSE, AnomalySummary, ConsistencyBlock
from labkit.results.store import Run

ABSENT_BELOW_RATE = 1e-3
"""An anomaly that never occurred is reported as absent if the upper confidence bound on its rate is below this."""
COST_METRICS = (
    "reads_per_s",
    "read_p50_ms",
    "read_p99_ms",
    "commits_per_s",
    "commit_p50_ms",
    "commit_p99_ms",
    "write_read_p50_ms",
    "write_read_p99_ms",
    "on_primary",
)
TimeSpanNs = tuple[int, int]


def list_completed_blocks(run: Run) -> list[ConsistencyBlock]:
    """Return the run's completed blocks. Raises RunUnreadable if there are none."""
    completed = [block for block in run._blocks_of(ConsistencyBlock) if block.is_complete]
    if not completed:
        raise RunUnreadable(f"{run.id} has no finished block: it was interrupted before anything was measured")
    return completed


def list_unavailable_nodes(run: Run, block: ConsistencyBlock) -> list[str]:
    """Return the run's nodes that were down during part or all of this block, other than by an injected fault."""
    return [node.name for node in run.record.nodes if node.name in block.gone or node.name not in block.nodes]


def describe_failures(block: ConsistencyBlock) -> str:
    """Describe the operations that failed or timed out in a block, in one sentence.

    Return "" if the share of failed operations is at most `MAX_ERROR_SHARE`, or if the block had an injected fault. A
    wrong response, or a block without any commit, is reported however few operations failed.
    """
    if block.disturbances:
        return ""
    failed = sum(block.sqlstates.values())
    attempted = block.reads + block.commits + failed
    if block.sqlstates.get(SQLSTATE_WRONG_RESPONSE) or failed > MAX_ERROR_SHARE * attempted:
        worst = max(block.sqlstates, key=lambda state: (state == SQLSTATE_WRONG_RESPONSE, block.sqlstates[state]))
        return (
            f"with {block.policy} {failed:,} of {attempted:,} operations were errors in round {block.round + 1}, "
            f"such as {block.problems[worst]}"
        )
    no_commits = f"with {block.policy} no commit succeeded on {block.primary} in round {block.round + 1}"
    return "" if block.commits else no_commits


def _has_failures(run: Run, group: Iterable[ConsistencyBlock]) -> bool:
    """Return whether failed operations or an unavailable node make the blocks' anomaly counts meaningless.

    If replicas are down, a policy falls back to the primary, where its anomalies cannot occur. A missing replica does
    not matter for the primary-only policy.
    """
    return any(
        describe_failures(block) or (block.policy != PRIMARY_ONLY and list_unavailable_nodes(run, block))
        for block in group
    )


def compute_anomaly_rates(run: Run) -> pd.DataFrame:
    """Return how often each anomaly occurred, with one row per scenario, policy and anomaly, over all rounds.

    Columns:
        scenario, policy, anomaly: str.
        levels: the writers' synchronous_commit, such as `on` or `on and off, mixed`. The rate depends on it.
        chances: the number of operations that could have shown the anomaly.
        count: the number of operations that showed it.
        share, low, high: the rate and its 95 % confidence interval over rounds.
        ruled_out: whether the policy guarantees that the anomaly cannot occur.
        verdict: `seen`, `absent` (shown to be rarer than `ABSENT_BELOW_RATE`) or `unknown` (too few operations).
        more: how many more operations it would take to turn `unknown` into `absent`.
        worst_ms: the age of the oldest commit that a read missed; NaN if none was missed.
        spoiled: whether a server was unavailable or operations failed, in which case nothing is counted.
    """
    rows = []
    for (scenario, policy), group in _group_by_scenario_and_policy(run).items():
        spoiled = _has_failures(run, group)
        counted = [] if spoiled else group
        for anomaly in ANOMALIES:
            summary = sum_anomaly_counts(counted, anomaly)
            rounds = _collect_anomaly_counts_per_block(counted, anomaly)
            low, high = intervals.clustered_proportion_interval([r.count for r in rounds], [r.chances for r in rounds])
            operations_needed = max(0, intervals.count_trials_to_rule_out(ABSENT_BELOW_RATE) - summary.chances)
            verdict = "seen" if summary.count else "unknown" if operations_needed else "absent"
            rows.append(
                {"scenario": scenario, "policy": policy, "anomaly": anomaly, "levels": _describe_commit_levels(group)}
                | {"chances": summary.chances, "count": summary.count}
                | {"share": summary.count / summary.chances if summary.chances else np.nan, "low": low, "high": high}
                | {"ruled_out": all(anomaly in list_ruled_out_anomalies(block) for block in group), "verdict": verdict}
                | {"more": 0 if summary.count or spoiled else operations_needed, "spoiled": spoiled}
                | {"worst_ms": np.nan if summary.worst_ms is None else summary.worst_ms}
            )
    return pd.DataFrame(rows)


def _describe_commit_levels(group: Iterable[ConsistencyBlock]) -> str:
    levels = dict.fromkeys(level for block in group for level in block.levels)
    return " and ".join(levels) + (", mixed" if len(levels) > 1 else "")


def select_first_scenario_rows(frame: pd.DataFrame) -> pd.DataFrame:
    """Return the rows of the scenario that was measured first. By default that is `steady`, which has no fault."""
    first: pd.DataFrame = frame[frame["scenario"] == frame["scenario"].iloc[0]]
    return first


def stale_first_read_rates(run: Run) -> pd.DataFrame:
    """Return how often the first read after a session's write missed it, by scenario, policy and commit level.

    The frame is empty if the run did not count first reads. Columns:
        scenario, policy, level: str.
        reads, missed: the number of first reads, and of those that missed the write.
        share, low, high: the rate and its 95 % confidence interval over rounds.
        pause_ms: the time from the commit's acknowledgement to the read, as the median of the rounds' medians.
    """
    rows = []
    for (scenario, policy), group in _group_by_scenario_and_policy(run).items():
        counts = [count for block in group for count in block.first_reads if not _has_failures(run, group)]
        for level, at_level in group_by(counts, lambda count: count.level).items():
            reads = [count.reads for count in at_level]
            missed = [count.missed for count in at_level]
            share = (sum(missed) / sum(reads), *intervals.clustered_proportion_interval(missed, reads))
            pause_ms = float(np.median([count.pause_p50_ms for count in at_level]))
            rows.append((scenario, policy, level, sum(reads), sum(missed), *share, pause_ms))
    columns = ["scenario", "policy", "level", "reads", "missed", "share", "low", "high", "pause_ms"]
    return pd.DataFrame(rows, columns=columns)


def compute_anomaly_rate_ratio(
    pairs: Sequence[tuple[ConsistencyBlock, ConsistencyBlock]], anomaly: Anomaly
) -> tuple[float, ...]:
    """Return an anomaly's rate under the second policy divided by its rate under the first: (ratio, CI low, CI high).

    Each pair holds one round's blocks of the first and the second policy. 0.5 is added to each count, so that a round
    without the anomaly also has a ratio.
    """
    groups = [_collect_anomaly_counts_per_block(group, anomaly) for group in zip(*pairs, strict=True)]
    before, after = ([_estimate_rate([summary]) for summary in group] for group in groups)
    return tuple(map(float, intervals.pooled_ratio(before, after, [_estimate_rate(group) for group in groups])))


def _estimate_rate(summaries: Sequence[AnomalySummary]) -> float:
    return (sum(summary.count for summary in summaries) + 0.5) / (sum(summary.chances for summary in summaries) + 1)


def sum_anomaly_counts(group: Iterable[ConsistencyBlock], anomaly: Anomaly) -> AnomalySummary:
    """Sum an anomaly's counts over several blocks, and keep the example from the first block that has one."""
    per_block = _collect_anomaly_counts_per_block(group, anomaly)
    worst = [summary.worst_ms for summary in per_block if summary.worst_ms is not None]
    return AnomalySummary(
        anomaly=anomaly,
        chances=sum(summary.chances for summary in per_block),
        count=sum(summary.count for summary in per_block),
        versions=dict(sum((Counter(summary.versions) for summary in per_block), Counter())),
        ms=dict(sum((Counter(summary.ms) for summary in per_block), Counter())),
        worst_ms=max(worst) if worst else None,
        witness=next((summary.witness for summary in per_block if summary.witness), []),
    )


def _collect_anomaly_counts_per_block(group: Iterable[ConsistencyBlock], anomaly: Anomaly) -> list[AnomalySummary]:
    return [summary for block in group for summary in block.found if summary.anomaly == anomaly]


def staleness_per_policy(run: Run) -> pd.DataFrame:
    """Return how stale the reads were, with one row per scenario and policy.

    Percentiles are rounded up to the bounds of the run's histogram buckets. Columns:
        scenario, policy: str.
        share: the share of reads that missed a commit already acknowledged to any session.
        versions_p50, versions_p99: by how many updates of the row these stale reads were behind.
        ms_p50, ms_p99, ms_worst: the time since the first missed commit was acknowledged; NaN if none was missed.
    """
    rows = []
    for (scenario, policy), group in _group_by_scenario_and_policy(run).items():
        # Use the histograms that are stored with the `unseen-write` anomaly. That anomaly counts only reads that are
        # more than `bound_ms` behind, but its histograms cover all stale reads.
        summary = sum_anomaly_counts(group, "unseen-write")
        reads = sum(span.operations for block in group for span in block.served if span.what == "reads")
        worst = np.nan if summary.worst_ms is None else summary.worst_ms
        row = {"scenario": scenario, "policy": policy, "ms_worst": worst}
        row["share"] = sum(summary.versions.values()) / reads if reads else np.nan
        for percent in (50, 99):
            row[f"versions_p{percent}"] = _compute_histogram_percentile(summary.versions, percent)
            row[f"ms_p{percent}"] = min(_compute_histogram_percentile(summary.ms, percent), worst)
        rows.append(row)
    return pd.DataFrame(rows)


def _compute_histogram_percentile(counts: Mapping[Any, int], percent: int) -> float:
    """Return a percentile of a histogram that maps upper bucket bounds to counts; NaN if it is empty."""
    if not counts:
        return np.nan
    bounds = sorted(counts)
    cumulative = np.cumsum([counts[bound] for bound in bounds])
    return float(bounds[int(np.searchsorted(cumulative, cumulative[-1] * percent / 100))])


def compute_policy_costs(run: Run) -> pd.DataFrame:
    """Return throughput and latency, with one row per scenario and policy.

    Columns:
        workload, scenario, policy: str. rounds: int.
        reads_per_s and the other throughput and latency metrics: the mean over rounds (for a p99, the median). The
            columns ending in `_low` and `_high` hold the 95 % confidence interval, NaN for fewer than three rounds.
        on_primary: the share of reads that the primary served.
        ratio, ratio_low, ratio_high: reads_per_s divided by that of primary-only, with a 95 % confidence interval from
            their paired rounds.
    """
    rows = []
    blocks_by_policy = _group_by_scenario_and_policy(run)
    for (scenario, policy), group in blocks_by_policy.items():
        row = {"workload": group[0].workload, "scenario": scenario, "policy": policy, "rounds": len(group)}
        for name in COST_METRICS:
            values = [value for block in group if (value := getattr(block, name)) is not None]
            estimate = intervals.median_with_interval if name.endswith("p99_ms") else intervals.mean_with_interval
            middle, low, high = map(float, estimate(values)) if values else (np.nan,) * 3
            row |= {name: middle, f"{name}_low": low, f"{name}_high": high}
        baseline = {block.round: block.reads_per_s for block in blocks_by_policy.get((scenario, PRIMARY_ONLY), [])}
        pairs = [(baseline[block.round], block.reads_per_s) for block in group if block.round in baseline]
        ratio, low, high = np.nan, np.nan, np.nan
        if pairs and policy != PRIMARY_ONLY:
            before, after = zip(*pairs, strict=True)
            pooled = [float(np.mean(rates)) for rates in ([*baseline.values()], [block.reads_per_s for block in group])]
            ratio, low, high = map(float, intervals.pooled_ratio(before, after, pooled))
        rows.append(row | {"ratio": ratio, "ratio_low": low, "ratio_high": high})
    return pd.DataFrame(rows)


def longest_stalls_per_block(run: Run) -> pd.DataFrame:
    """Return the longest stalls, with one row per block in which a fault was injected.

    Columns:
        block, round, scenario, policy: the block's number, round, fault scenario and read policy.
        cause: the fault, and the node that it affected.
        disturbed_s: the duration of the fault.
        reads_s: the longest time in which no session completed a read.
        commits_s: the longest time in which no commit was acknowledged.
    """
    rows = []
    for block in list_completed_blocks(run):
        if not block.disturbances:
            continue
        longest = [
            max((end - begin for begin, end in find_stall_intervals(block, kind)), default=0) / 1e9
            for kind in _OPERATION_KINDS
        ]
        begins, ends = min(d.from_ns for d in block.disturbances), max(d.to_ns for d in block.disturbances)
        cause = "; ".join(dict.fromkeys(f"{fault.cause} ({fault.node})" for fault in block.disturbances))
        key = (block.block, block.round, block.scenario, block.policy)
        rows.append((*key, cause, (ends - begins) / 1e9, *longest))
    columns = ["block", "round", "scenario", "policy", "cause", "disturbed_s", "reads_s", "commits_s"]
    return pd.DataFrame(rows, columns=columns)


_OPERATION_KINDS: Sequence[Literal["reads", "commits"]] = ("reads", "commits")


def find_stall_intervals(block: ConsistencyBlock, what: Literal["reads", "commits"]) -> list[TimeSpanNs]:
    """Return the stalls in a block as (start_ns, end_ns), for either the sessions' reads or their commits.

    A stall is a period longer than `PAUSE_NS` in which no such operation completed on any node.
    """
    gaps, served_until_ns = [], block.from_ns
    for span in sorted((span for span in block.served if span.what == what), key=lambda span: span.from_ns):
        if span.from_ns - served_until_ns > PAUSE_NS:
            gaps.append((served_until_ns, span.from_ns))
        served_until_ns = max(served_until_ns, span.to_ns)
    return [*gaps, (served_until_ns, block.to_ns)] if block.to_ns - served_until_ns > PAUSE_NS else gaps


def _group_by_scenario_and_policy(run: Run) -> dict[tuple[str, str], list[ConsistencyBlock]]:
    """Group the blocks by scenario and policy, in the order in which each pair was first measured."""
    return group_by(list_completed_blocks(run), lambda block: (block.scenario, block.policy))
