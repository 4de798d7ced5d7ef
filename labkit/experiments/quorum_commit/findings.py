"""Results of a `quorum-commit` run: the cost of each replication setting, and the effect of stopped replicas."""

import numpy as np
import pandas as pd

from labkit._internal.names import APPEND_ROWS
from labkit._internal.number_formatting import (
    format_number,
    format_quantity,
    format_ratio_interval,
    format_value_interval,
)
from labkit._internal.sync_replication_setting import SyncCommitLevel
from labkit.analysis.formatting import TextTable
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.statistics import compare, intervals
from labkit.errors import RunUnreadable
from labkit.results.schema import QuorumCommitBlock
from labkit.results.schema.answer import judge_change
from labkit.results.store import Run

_DATA_LOSS_BY_LEVEL: dict[SyncCommitLevel, tuple[str, str, str, str]] = {
    # For each synchronous_commit level, whether each of the four `_FAILURES` can lose commits. A failover is assumed to
    # promote the replica with the most WAL. Source: PostgreSQL's documentation of synchronous_commit and of recovery.
    "off": ("may lose", "may lose", "may lose", "may lose"),
    "local": ("safe", "may lose", "may lose", "may lose"),
    "remote_write": ("safe", "safe", "safe", "may lose"),
    "on": ("safe", "safe", "safe", "safe"),
    "remote_apply": ("safe", "safe", "safe", "safe"),
}
_FAILURES = (
    "primary crashes and restarts",
    "failover",
    "failover, and the replica's server crashes",
    "failover, and the replica's machine crashes",
)

BASELINE_SETTING = "async/local"
"""The baseline setting: a commit is flushed to the primary's disk and waits for no replica."""


def load_round_results(run: Run) -> pd.DataFrame:
    """Return commit latency and throughput for each replication mode, synchronous_commit level and round.

    The columns are label (`mode/level`), mode, level, round, commit_p50_ms, commit_p99_ms and rate_per_s. Raises
    RunUnreadable if the run has no finished block.
    """
    if not run.blocks:
        raise RunUnreadable(f"{run.id} has no finished block: it was interrupted before anything was measured")
    names = ("mode", "level", "round", "commit_p50_ms", "commit_p99_ms", "rate_per_s")
    return pd.DataFrame(
        [
            {"label": f"{block.mode}/{block.level}"} | {name: getattr(block, name) for name in names}
            for block in run._blocks_of(QuorumCommitBlock)
        ]
    )


def summarize_commit_costs(run: Run) -> pd.DataFrame:
    """Return commit latency and throughput for each replication mode and synchronous_commit level.

    label is `mode/level`. commit_p50_ms and rate_per_s are means over rounds. Their 95 % confidence intervals are in
    the columns ending in _low and _high, which are NaN with fewer than three rounds. commit_p99_ms is the median of the
    rounds' p99s, so that one slow moment does not dominate it.
    """
    rows = []
    for (label, mode, level), group in load_round_results(run).groupby(["label", "mode", "level"], sort=False):
        row = {"label": label, "mode": mode, "level": level, "rounds": len(group)}
        row |= {"commit_p99_ms": float(group["commit_p99_ms"].median())}
        for name in ("commit_p50_ms", "rate_per_s"):
            middle, low, high = map(float, intervals.mean_with_interval(group[name].dropna()))
            row |= {name: middle, f"{name}_low": low, f"{name}_high": high}
        rows.append(row)
    return pd.DataFrame(rows)


def latency_cost_per_level(run: Run) -> pd.DataFrame:
    """Return how much slower a commit gets from each replication setting to the next safer one.

    A setting is a replication mode and a synchronous_commit level. The steps lead from async/off to async/local, from
    there to the lowest level of each synchronous mode, and then up one level at a time. Going from async/local to a
    synchronous mode counts as a change of mode only, because in async mode all remote levels behave like `local`.
    Settings that were not measured are left out.

    Columns:
        before, after: the two settings, such as `ANY 1/on` and `ANY 1/remote_apply`.
        ratio: commit_p50_ms of `after` divided by that of `before`, both as in `summarize_commit_costs`.
        low, high: the ratio's 95 % confidence interval. These and the ratio are NaN with fewer than three rounds.
    """
    latencies, p50_ms, rows = latency_by_round(run), latency_by_setting(run), []
    for step in compare.comparisons(run):
        if step.against in latencies and step.arm in latencies:
            pooled = p50_ms[step.against], p50_ms[step.arm]
            ratio, low, high = map(float, intervals.pooled_ratio(latencies[step.against], latencies[step.arm], pooled))
            rows.append((step.against, step.arm, ratio if low > 0 else np.nan, low, high))
    return pd.DataFrame(rows, columns=["before", "after", "ratio", "low", "high"])


def latency_by_setting(run: Run) -> dict[str, float]:
    """Return each replication setting's commit_p50_ms, as in `summarize_commit_costs`."""
    return {row.label: row.commit_p50_ms for row in iter_rows(summarize_commit_costs(run))}


def latency_by_round(run: Run) -> pd.DataFrame:
    """Return the median commit latency in ms, with a row per complete round and a column per replication setting."""
    results = load_round_results(run)
    return results.pivot_table(index="round", columns="label", values="commit_p50_ms", sort=False).dropna()


def tabulate_latency_cost_per_level(run: Run) -> pd.DataFrame:
    """Return `latency_cost_per_level`, formatted for display."""
    rows = {
        (row.before, row.after): {
            "a commit takes, times": format_number(row.ratio),
            "95 % interval": format_ratio_interval(row.low, row.high),
            "slower": _describe_slowdown(row.ratio, row.low, row.high),
        }
        for row in iter_rows(latency_cost_per_level(run))
    }
    index = pd.MultiIndex.from_tuples(rows, names=["from", "to"])
    return TextTable(pd.DataFrame(rows.values(), index=index))


def _describe_slowdown(ratio: float, low: float, high: float) -> str:
    if np.isnan(low):
        return "too few rounds"
    verdict = judge_change(ratio - 1, low - 1, high - 1)
    answers = {
        "higher": "yes",
        "slightly higher": "slightly",
        "lower": "no, faster",
        "slightly lower": "no, slightly faster",
    }
    return answers.get(verdict, verdict)


def tabulate_results(run: Run) -> pd.DataFrame:
    """Tabulate the commit latency and throughput of each replication mode and synchronous_commit level."""
    rows = {
        row.label: {
            "commit p50, ms": format_number(row.commit_p50_ms),
            "95 % interval": format_value_interval(row.commit_p50_ms_low, row.commit_p50_ms_high),
            "commit p99, ms (median of rounds)": format_number(row.commit_p99_ms),
            "rows/s": format_number(row.rate_per_s),
            "95 % interval ": format_value_interval(row.rate_per_s_low, row.rate_per_s_high),
            "rounds": str(row.rounds),
        }
        for row in iter_rows(summarize_commit_costs(run))
    }
    return TextTable(pd.DataFrame.from_dict(rows, orient="index"))


def tabulate_commits_with_stopped_replicas(run: Run) -> pd.DataFrame:
    """Tabulate, per replication mode and set of stopped replicas, the sync_states and whether a commit returned."""
    rows = [
        {
            "mode": commit.mode,
            "stopped": ", ".join(commit.stopped) or "none",
            "sync_state": ", ".join(f"{node} {state}" for node, state in commit.states.items()) or "no replica",
            "a commit": f"{format_number(commit.commit_ms)} ms"
            if commit.commit_ms is not None
            else f"still waits after {format_number(run.parameter('deadline_s', float))} s",
            "row is later on": ", ".join(commit.later_on_replicas) or "no replica",
        }
        for commit in run.record.demonstrations
    ]
    return TextTable(pd.DataFrame(rows).set_index(["mode", "stopped"]))


def read_cancelled_commit_outcome(run: Run) -> pd.DataFrame:
    """Return the server's response to cancelling a blocked commit, and whether the row is on the primary."""
    rows = [
        {
            "the client sees": demonstration.cancelled.replace("\n", " ⏎ "),
            "row on the primary": "yes" if demonstration.on_primary else "no",
        }
        for demonstration in run.record.demonstrations
        if demonstration.cancelled is not None
    ]
    return TextTable(pd.DataFrame(rows, index=[s.mode for s in run.record.demonstrations if s.cancelled is not None]))


def data_loss_by_level() -> pd.DataFrame:
    """Return which failures can lose commits at each synchronous_commit level.

    The table assumes that a failover promotes the replica that has received the most WAL.
    """
    return TextTable(pd.DataFrame.from_dict(_DATA_LOSS_BY_LEVEL, orient="index", columns=list(_FAILURES)))


def tabulate_main_metrics(run: Run) -> pd.DataFrame:
    """Return one row per replication setting, with the standard columns workload, arm, requests_per_s and p99_ms."""
    frame = summarize_commit_costs(run)
    frame.insert(0, "workload", APPEND_ROWS)
    return frame.assign(arm=frame["label"], requests_per_s=frame["rate_per_s"], p99_ms=frame["commit_p99_ms"])


def compute_slowdown_confidence_limits(run: Run) -> tuple[float, float] | None:
    """Return a range for the factor by which waiting for a replica slows a commit, or None with too few rounds.

    Each synchronous mode has a 95 % confidence interval for its slowdown against async/local. The range extends from
    the lowest to the highest limit of these intervals.
    """
    first_steps = [
        row for row in iter_rows(latency_cost_per_level(run)) if row.before == BASELINE_SETTING and row.low > 0
    ]
    return (min(row.low for row in first_steps), max(row.high for row in first_steps)) if first_steps else None


def find_validity_problems(run: Run) -> list[str]:
    """Return a problem for each block in which a transaction had an outcome other than `ok`."""
    return [
        f"block {block.block} ({block.mode}/{block.level}): {format_quantity(count, 'transaction')} ended as {outcome}"
        for block in run._blocks_of(QuorumCommitBlock)
        for outcome, count in block.transactions.items()
        if outcome != "ok" and count
    ]
