"""The summary of a read-consistency run: whether sessions read their own writes.

Every anomaly rate is reported with the synchronous_commit level at which it was measured.
"""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import pandas as pd

from labkit._internal.faults import READ_SCENARIOS
from labkit._internal.names import PRIMARY_ONLY, REGISTERS, Anomaly
from labkit._internal.number_formatting import (
    finite_or_none,
    format_change_interval,
    format_duration,
    format_number,
    format_percent,
    format_quantity,
    format_relative_change,
    join_with_and,
)
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.analysis.frames.host_cpu import name_other_programs_in, summarize_cpu_interference
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.frames.utilisation_and_validity import MAX_GENERATOR_CPU_PERCENT
from labkit.analysis.html_charts import Chart, GridCell, GridChart
from labkit.analysis.summaries import measures, paired_changes
from labkit.analysis.summaries.caveats import warn_about_unflushed_commits
from labkit.analysis.summaries.paired_changes import MAX_SUMMARY_ROWS
from labkit.experiments.read_consistency.guarantees import ANOMALIES, ANOMALY_LABELS
from labkit.experiments.read_consistency.policy_stats import (
    compute_anomaly_rate_ratio,
    compute_anomaly_rates,
    compute_policy_costs,
    list_completed_blocks,
    longest_stalls_per_block,
    select_first_scenario_rows,
    stale_first_read_rates,
    sum_anomaly_counts,
)
from labkit.results.checkers.arm_comparisons import ROUND_ROBIN
from labkit.results.schema.answer import Answer, Caveat, FollowUp, KeyFigure, judge_change
from labkit.results.store import Run

_STALE_OWN_WRITE: Anomaly = "stale-own-write"
_LONG_FORK: Anomaly = "long-fork"
_REMOTE_APPLY = "remote-apply"
_LONG_FORK_VERDICTS = {
    "higher": "long forks were more frequent than with",
    "lower": "long forks were rarer than with",
    "slightly higher": "long forks were slightly more frequent than with",
    "slightly lower": "long forks were slightly rarer than with",
    "about the same": "long forks were about as frequent as with",
    "inconclusive": "it is inconclusive whether long forks are rarer than with",
}


def summarize_run(run: Run) -> Answer:
    """Summarize the read-your-writes violations in the run's first scenario (usually no fault).

    The first sentence is about the round-robin policy if it had any violations, and otherwise about the policy with the
    highest violation rate.
    """
    all_anomalies = compute_anomaly_rates(run)
    rates = select_first_scenario_rows(all_anomalies)
    own_write_rows = _rank_rows_by_anomaly_rate(rates, _STALE_OWN_WRITE)
    remedies = _list_remedies(run, own_write_rows, all_anomalies)
    says, adds, short = _describe_read_your_writes_result(run, own_write_rows, remedies)
    block, think_s = list_completed_blocks(run)[0], float(run.parameters.get("think_s") or 0)
    when = f"after a pause of {format_duration(1e3 * think_s)}" if think_s else "at once"
    setup = [block.scenario, block.mode, f"synchronous_commit = {own_write_rows[0].levels}", f"sessions read {when}"]
    if delay_s := float(run.parameters.get("delay_s") or 0):
        setup.append(f"replicas replay {format_duration(1e3 * delay_s)} late")
    summary = Answer(
        question="Do users see their own writes when they read from replicas?",
        says=says,
        adds=adds,
        short=short,
        setup=", ".join([*setup, *([] if block.workload == REGISTERS else [f"with {block.workload}"])]),
        rows=tuple(map(_build_summary_row, own_write_rows[:MAX_SUMMARY_ROWS])),
        doubts=(
            *_warn_of_violated_guarantees(all_anomalies),
            *_warn_of_small_samples(rates if block.observers else rates[rates["anomaly"] != _LONG_FORK]),
            *_warn_of_busy_generator(run),
            *warn_about_unflushed_commits(run),
        ),
        next=(
            _build_best_policy_follow_up(run, remedies),
            _build_long_fork_follow_up(_rank_rows_by_anomaly_rate(rates, _LONG_FORK), block.observers),
            _build_fault_follow_up(run, all_anomalies),
        ),
        notes=(*_build_remote_apply_notes(run), *_build_sticky_replica_notes(rates)) if block.observers else (),
    )
    return paired_changes.mention_omitted_labels(summary, len(own_write_rows), "policies")


def build_summary_chart(run: Run) -> Chart | None:
    """Chart each anomaly's rate under each read policy. A note counts the anomalies that never occurred."""
    rates = select_first_scenario_rows(compute_anomaly_rates(run))
    shown = [
        name
        for name in ANOMALIES
        if name == _STALE_OWN_WRITE or (_filter_anomaly(rates, name)["verdict"] != "absent").any()
    ]
    levels = _rank_rows_by_anomaly_rate(rates, _STALE_OWN_WRITE)[0].levels
    rows = {}
    for policy, policy_rows in rates.groupby("policy", sort=False):
        policy_levels = policy_rows["levels"].iloc[0]
        label = str(policy) if policy_levels == levels else f"{policy} (level {policy_levels})"
        rows[label] = [_build_anomaly_grid_cell(row) for row in iter_rows(policy_rows) if row.anomaly in shown]
    absent = len(ANOMALIES) - len(shown)
    hint = f"{format_quantity(absent, 'other kind was', 'other kinds were')} checked and not seen" if absent else ""
    title = f"Share of reads with an anomaly, at synchronous_commit = {levels}"
    return GridChart(title, [ANOMALY_LABELS[name] for name in shown], rows, hint=hint)


def _filter_anomaly(rows: pd.DataFrame, anomaly: Anomaly) -> pd.DataFrame:
    return rows[rows["anomaly"] == anomaly]


def _rank_rows_by_anomaly_rate(rows: pd.DataFrame, anomaly: Anomaly) -> list[Any]:
    """Return the rows of one anomaly, sorted by descending rate, with the primary-only policy last."""
    return sorted(
        iter_rows(_filter_anomaly(rows, anomaly)),
        key=lambda row: (row.policy == PRIMARY_ONLY, -row.count / max(row.chances, 1)),
    )


def _build_anomaly_grid_cell(row: Any) -> GridCell:
    if row.verdict == "seen":
        return GridCell(format_percent(row.share), tone="red")
    return GridCell("none", tone="blue") if row.verdict == "absent" else GridCell("unknown")


def _build_summary_row(row: Any) -> KeyFigure:
    known = row.verdict != "unknown"
    value, low, high = (finite_or_none(100 * share) if known else None for share in (row.share, row.low, row.high))
    # The anomaly never occurred. Show no upper bound on its rate: the bound assumes independent reads, but anomalies
    # come in bursts, so it may be far too low.
    if not row.count:
        low = high = None
    remark = "not counted" if row.spoiled else f"{row.count:,} of {row.chances:,}, level {row.levels}"
    return KeyFigure(
        label=row.policy, measure=measures.MISSED, value=value, low=low, high=high, better="less", remark=remark
    )


def _drop_rows_without_replica_reads(run: Run, own_write_rows: Sequence[Any]) -> list[Any]:
    """Drop primary-only, and each policy that missed no write but sent all its reads to the primary."""
    costs = select_first_scenario_rows(compute_policy_costs(run))
    on_primary = set(costs["policy"][costs["on_primary"] == 1])
    rows = [row for row in own_write_rows if row.policy != PRIMARY_ONLY]
    return [row for row in rows if row.verdict != "absent" or row.policy not in on_primary]


def _list_remedies(run: Run, own_write_rows: Sequence[Any], all_anomalies: pd.DataFrame) -> list[str]:
    """List the policies that read from replicas in the first scenario, and missed no write in any scenario."""
    violating = {row.policy for row in iter_rows(_filter_anomaly(all_anomalies, _STALE_OWN_WRITE)) if row.count}
    rows = _drop_rows_without_replica_reads(run, own_write_rows)
    return [row.policy for row in rows if row.verdict == "absent" and row.policy not in violating]


def _describe_read_your_writes_result(
    run: Run, own_write_rows: Sequence[Any], remedies: Sequence[str]
) -> tuple[str, str, str]:
    """Describe how often sessions missed their own writes, as (first sentence, second sentence, one-line version)."""
    rows = _drop_rows_without_replica_reads(run, own_write_rows)
    violating, clean = ([row for row in rows if row.verdict == verdict] for verdict in ("seen", "absent"))
    if not rows:
        return "Unknown: no read went to a replica.", "", "no read went to a replica"
    scenario = "" if rows[0].scenario == "steady" else f"The scenario was {rows[0].scenario}."
    if not violating and not clean:
        if any(row.spoiled for row in rows):
            return "Inconclusive.", "The servers were not always available.", "inconclusive: servers failed"
        return "Inconclusive.", "There were too few reads after a write.", "inconclusive: too few reads"
    if not violating:
        same_level = [row for row in clean if row.levels == clean[0].levels]
        # Name the tested policies. Without them, the sentence would suggest that replicas never serve stale reads.
        names = [row.policy for row in same_level]
        policies = join_with_and(names) if len(names) < 3 else f"these {len(names)} policies"
        sentence = f"With {policies}, none of {sum(row.chances for row in same_level):,} reads missed the user's write"
        setting = f"synchronous_commit = {clean[0].levels}"
        unknown = (
            "" if clean == rows else f"Unknown for {format_quantity(len(rows) - len(clean), 'policy', 'policies')}."
        )
        short = f"{policies}: no own write missed (level {clean[0].levels})"
        return f"{sentence}, at {setting}.", unknown or scenario, short
    main = next((row for row in violating if row.policy == ROUND_ROBIN), violating[0])
    share, setting = format_percent(main.share), f"synchronous_commit = {main.levels}"
    policies = format_quantity(len(remedies), "other policy that uses", "other policies that use")
    others = f"{policies} replicas missed none." if remedies else ""
    return (
        f"With {main.policy}, {share} of reads missed the user's own write, at {setting}.",
        _describe_rates_by_level(run, main) or scenario or others,
        f"{main.policy}: {share} missed own writes (level {main.levels})",
    )


def _describe_rates_by_level(run: Run, main: Any) -> str:
    """Describe how often the first read after a write was stale, separately for each synchronous_commit level."""
    frame = stale_first_read_rates(run)
    policy_rows = frame[(frame["scenario"] == main.scenario) & (frame["policy"] == main.policy)]
    shares = [f"{format_percent(row.share) if row.missed else 'none'} at {row.level}" for row in iter_rows(policy_rows)]
    return f"First reads missed: {', '.join(shares)}." if len(shares) > 1 else ""


def _build_best_policy_follow_up(run: Run, remedies: Sequence[str]) -> FollowUp:
    """Build the follow-up question that names the fastest of the policies in `remedies`."""
    candidates = select_first_scenario_rows(compute_policy_costs(run))
    candidates = candidates[candidates["policy"].isin(remedies)]
    if not remedies:
        text = "No policy that reads from replicas was shown to avoid missed writes."
    elif summarize_cpu_interference(run):
        text = f"{join_with_and(remedies)} missed no writes. Not ranked, as {name_other_programs_in(run)} were running."
    elif run.parameters.get("think_s"):  # Think time equalizes throughput, so rank the policies by latency.
        best = next(iter_rows(candidates.sort_values("read_p50_ms", kind="stable")))
        latency = format_duration(best.read_p50_ms)
        text = f"{best.policy} missed no writes, at the lowest median latency: {latency}."
    else:
        best = next(iter_rows(candidates.sort_values("reads_per_s", ascending=False, kind="stable")))
        served = f"The primary served {format_percent(best.on_primary)}."
        throughput = f"{format_number(best.reads_per_s)} reads/s{_describe_cost_ratio(best)}"
        text = f"{best.policy} missed no writes, at {throughput}. {served}"
    section = "Which anomalies occurred, and what does preventing them cost?"
    return FollowUp(question="Which policy misses no writes?", answer=text, section=section)


def _describe_cost_ratio(cost: Any) -> str:
    if np.isnan(cost.ratio_low):
        return ""
    limits = format_change_interval(cost.ratio_low - 1, cost.ratio_high - 1)
    return f": {format_relative_change(cost.ratio - 1)} ({limits}) against the primary alone"


def _build_long_fork_follow_up(forks: Sequence[Any], observers: int) -> FollowUp:
    seen = [row for row in forks if row.verdict == "seen"]
    if seen:
        worst = seen[0]
        share = format_percent(worst.share)
        text = f"No. With {worst.policy}, {share} of snapshots contradicted another one (level `{worst.levels}`)."
    elif all(row.verdict == "absent" for row in forks):
        text = f"None of {sum(row.chances for row in forks):,} snapshots contradicted another one in this run."
    elif not observers:
        text = "This run did not check: `observers` was off."
    elif any(row.spoiled for row in forks):
        text = "Unknown: the servers were not always available."
    else:
        text = "Unknown: there were too few snapshots."
    section = "Two readers see two commits in opposite orders"
    return FollowUp(question="Do all readers see the same commit order?", answer=text, section=section)


def _build_fault_follow_up(run: Run, all_anomalies: pd.DataFrame) -> FollowUp:
    """Answer "What if a replica lags or fails?" with the highest read-your-writes violation rate and longest stall."""
    question = "What if a replica lags or fails?"
    own_write_rows = _rank_rows_by_anomaly_rate(all_anomalies[all_anomalies["scenario"] != "steady"], _STALE_OWN_WRITE)
    if not own_write_rows:
        command = "labkit run read-consistency -p scenarios=steady,replay-held"
        return FollowUp(question=question, answer="This run injected no faults.", command=command)
    if (worst := own_write_rows[0]).count:
        missed = f"{format_percent(worst.share)} of reads missed the user's write"
        during = READ_SCENARIOS[worst.scenario].label
        text = f"{during}, {missed} with {worst.policy} (level `{worst.levels}`)."
    elif undecided := [row.policy for row in own_write_rows if row.verdict == "unknown"]:
        text = f"Unknown: too few reads with {join_with_and(dict.fromkeys(undecided))}."
    else:
        text = "No session missed its write."
    stall_times = [
        (seconds, operation, row.policy)
        for row in iter_rows(longest_stalls_per_block(run))
        for seconds, operation in ((row.reads_s, "Reads"), (row.commits_s, "Commits"))
    ]
    seconds, operation, policy = max(stall_times, key=lambda stall: stall[0], default=(0, "", ""))
    text += f" {operation} stopped for {format_duration(1e3 * seconds)} with {policy}." if seconds else ""
    return FollowUp(question=question, answer=text, section="What happens when a replica lags or fails?")


def _warn_of_violated_guarantees(all_anomalies: pd.DataFrame) -> list[Caveat]:
    """Warn about each anomaly that occurred although the read policy guarantees to prevent it.

    primary-only gets no such warning, because an anomaly under that policy makes the whole run invalid.
    """
    is_violated = all_anomalies["ruled_out"] & (all_anomalies["count"] > 0) & (all_anomalies["policy"] != PRIMARY_ONLY)
    return [
        Caveat(
            phrase=f"{row.policy} violated its guarantee ({row.scenario}): "
            f"{ANOMALY_LABELS[row.anomaly]}, {row.count:,} of {row.chances:,}",
            tag="guarantee violated",
        )
        for row in iter_rows(all_anomalies[is_violated])
    ]


def _warn_of_small_samples(rates: pd.DataFrame) -> list[Caveat]:
    undersampled = rates[rates["more"] > 0]
    if undersampled.empty:
        return []
    phrase = f"Some rates are unknown: each needs up to {int(undersampled['more'].max()):,} more reads; raise `block_s`"
    return [Caveat(phrase=phrase, tag="few reads")]


def _warn_of_busy_generator(run: Run) -> list[Caveat]:
    """Warn if the load generator was nearly saturated, which would make all policies look equally fast."""
    busy = any((block.generator_cpu_percent or 0) > MAX_GENERATOR_CPU_PERCENT for block in list_completed_blocks(run))
    phrase = "The load generator's core was nearly saturated, so it may limit the reads per second"
    return [Caveat(phrase=phrase, tag="busy generator")] if busy else []


def _build_remote_apply_notes(run: Run) -> list[str]:
    """Return a note on whether remote-apply has fewer long forks than round-robin, which reads from the same nodes."""
    if run.parameters.get("apply_reads") == "own-replica":
        return []
    blocks = list_completed_blocks(run)
    scenario_blocks = [block for block in blocks if block.scenario == blocks[0].scenario]
    round_robin, remote_apply = (
        {b.round: b for b in scenario_blocks if b.policy == policy} for policy in (ROUND_ROBIN, _REMOTE_APPLY)
    )
    if remote_apply and any(len(set(block.levels)) > 1 for block in scenario_blocks):
        return [
            f"{_REMOTE_APPLY} cannot be compared with the other policies: it uses one commit level, they use several."
        ]
    pairs = [(round_robin[r], remote_apply[r]) for r in remote_apply if r in round_robin]
    if not any(sum_anomaly_counts(pair, _LONG_FORK).count for pair in pairs):
        return []
    ratio, low, high = compute_anomaly_rate_ratio(pairs, _LONG_FORK)
    if np.isnan(low):
        return [f"{_REMOTE_APPLY} against {ROUND_ROBIN}: {paired_changes.explain_no_interval(len(pairs))}"]
    verdict = _LONG_FORK_VERDICTS[judge_change(ratio - 1, low - 1, high - 1)]
    before, after = pairs[0]
    difference = f"{before.levels[0]} → {after.levels[0]}"
    # Compare only how many replicas a commit waits for (k). FIRST k and ANY k are the same if k covers all replicas.
    if SyncReplicationSetting.parse(before.mode).k != SyncReplicationSetting.parse(after.mode).k:
        difference = f"two things differ, {difference} and {before.mode} → {after.mode}"
    low_text, high_text = format_number(low, 2, math.floor), format_number(high, 2, math.ceil)
    times = f"{low_text} to {high_text} times as many"
    return [f"With {_REMOTE_APPLY}, {verdict} {ROUND_ROBIN} ({times}; {difference})."]


def _build_sticky_replica_notes(rates: pd.DataFrame) -> list[str]:
    has_sticky_replica = (rates["policy"] == "sticky-replica").any()
    return ["With sticky-replica no snapshot is taken on the primary."] if has_sticky_replica else []
