"""What a run of `quorum-commit` says: the price of every mode and level, and what waits when replicas stop."""

from __future__ import annotations

import numpy as np
import pandas as pd

from labkit._internal import deprecation
from labkit._internal.names import APPEND_ROWS
from labkit._internal.replication import Level
from labkit.analysis.frames.rows import each
from labkit.analysis.statistics import compare, intervals
from labkit.analysis.words import Words, count, number, span
from labkit.errors import RunUnreadable
from labkit.results.schema import CostBlock
from labkit.results.store import Run

deprecation.names(__name__)

_SAFETY: dict[Level, tuple[str, str, str, str]] = {
    # synchronous_commit -> what may be lost after each failure; the replica with the most WAL is promoted.
    # Source: PostgreSQL's documentation of synchronous_commit, and its description of recovery.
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

ALONE = "async/local"
"""A commit that is on the primary's disk, and waits for no replica."""


def rounds(run: Run) -> pd.DataFrame:
    """One row per block: label (mode/level), mode, level, round, commit_p50_ms, commit_p99_ms, rate_per_s.

    Raises RunUnreadable if there is none.
    """
    if not run.blocks:
        raise RunUnreadable(f"{run.id} has no finished block: it was cut off before anything was measured")
    names = ("mode", "level", "round", "commit_p50_ms", "commit_p99_ms", "rate_per_s")
    return pd.DataFrame(
        [
            {"label": f"{b.mode}/{b.level}"} | {name: getattr(b, name) for name in names}
            for b in run.blocks_of(CostBlock)
        ]
    )


def costs(run: Run) -> pd.DataFrame:
    """One row per mode and level: means over rounds with their 95 % intervals (low, high; NaN for fewer than
    three rounds).

    label: str, mode/level.
    commit_p99_ms is the median of the rounds' p99s: one slow moment must not stand for all of them.
    """
    rows = []
    for (label, mode, level), group in rounds(run).groupby(["label", "mode", "level"], sort=False):
        row = {"label": label, "mode": mode, "level": level, "rounds": len(group)}
        row |= {"commit_p99_ms": float(group["commit_p99_ms"].median())}
        for name in ("commit_p50_ms", "rate_per_s"):
            middle, low, high = map(float, intervals.mean(group[name]))
            row |= {name: middle, f"{name}_low": low, f"{name}_high": high}
        rows.append(row)
    return pd.DataFrame(rows)


def steps(run: Run) -> pd.DataFrame:
    """What each step of safety costs: before, after (labels), ratio of the commits' medians, low, high (95 %).

    From async/off to async/local, from there to each mode's first level, and from level to level: one thing changes in
    each step, as where no replica is waited for the levels that name one mean `local`. Geometric mean over paired
    rounds, with its interval; all NaN for fewer than three rounds. See `labkit.analysis.statistics.intervals`. Of a run
    that was cut off there are the steps that were measured.
    """
    wide, rows = paired(run), []
    for step in compare.comparisons(run):
        if step.against in wide and step.arm in wide:
            ratio, low, high = map(float, intervals.ratio_of_pairs(wide[step.against], wide[step.arm]))
            rows.append((step.against, step.arm, ratio if low > 0 else np.nan, low, high))
    return pd.DataFrame(rows, columns=["before", "after", "ratio", "low", "high"])


def paired(run: Run) -> pd.DataFrame:
    """The rounds that measured every mode and level: their median commits, ms, a column for each."""
    return rounds(run).pivot_table(index="round", columns="label", values="commit_p50_ms", sort=False).dropna()


def step_table(run: Run) -> pd.DataFrame:
    """`steps` to read."""
    rows = {
        (row.before, row.after): {
            "a commit takes, times": number(row.ratio),
            "95 % interval": span(row.low, row.high),
            "slower": _slower(row.low, row.high),
        }
        for row in each(steps(run))
    }
    index = pd.MultiIndex.from_tuples(rows, names=["from", "to"])
    return Words(pd.DataFrame(rows.values(), index=index))


def _slower(low: float, high: float) -> str:
    if np.isnan(low):
        return "too few rounds to tell"
    return "yes" if low > 1 else "no, faster" if high < 1 else "not shown"


def table(run: Run) -> pd.DataFrame:
    """`costs` to read."""
    rows = {
        row.label: {
            "commit p50, ms": number(row.commit_p50_ms),
            "95 % interval": span(row.commit_p50_ms_low, row.commit_p50_ms_high),
            "commit p99, ms (median of rounds)": number(row.commit_p99_ms),
            "rows/s": number(row.rate_per_s),
            "95 % interval ": span(row.rate_per_s_low, row.rate_per_s_high),
            "rounds": str(row.rounds),
        }
        for row in each(costs(run))
    }
    return Words(pd.DataFrame.from_dict(rows, orient="index"))


def stopped(run: Run) -> pd.DataFrame:
    """One row per mode and number of stopped replicas: what the primary's view says, and whether a commit returns."""
    rows = []
    for shown in run.record.demonstrations:
        rows.append(
            {
                "mode": shown.mode,
                "stopped": ", ".join(shown.stopped) or "none",
                "sync_state": ", ".join(f"{node} {state}" for node, state in shown.states.items()) or "no replica",
                "a commit": f"{number(shown.commit_ms)} ms"
                if shown.commit_ms is not None
                else f"still waits after {number(run.parameter('deadline_s', float))} s",
                "row is later on": ", ".join(shown.later_on_replicas) or "no replica",
            }
        )
    return Words(pd.DataFrame(rows).set_index(["mode", "stopped"]))


def cancelled(run: Run) -> pd.DataFrame:
    """What the server says when the wait of a lone primary is cancelled, and where the row is then."""
    rows = [
        {
            "the client sees": shown.cancelled.replace("\n", " ⏎ "),
            "row on the primary": "yes" if shown.on_primary else "no",
        }
        for shown in run.record.demonstrations
        if shown.cancelled is not None
    ]
    return Words(pd.DataFrame(rows, index=[s.mode for s in run.record.demonstrations if s.cancelled is not None]))


def safety() -> pd.DataFrame:
    """What each level of synchronous_commit can lose, by failure; the replica that received most is promoted."""
    return Words(pd.DataFrame.from_dict(_SAFETY, orient="index", columns=list(_FAILURES)))


def headline(run: Run) -> pd.DataFrame:
    """`costs` with the columns that every experiment's headline has."""
    found = costs(run)
    found.insert(0, "workload", APPEND_ROWS)
    return found.assign(arm=found["label"], requests_per_s=found["rate_per_s"], p99_ms=found["commit_p99_ms"])


def waiting(run: Run) -> tuple[float, float] | None:
    """The lowest and the highest limit of the factor by which waiting for a replica lengthens a commit; None if there
    are too few rounds."""
    first = [row for row in each(steps(run)) if row.before == ALONE and row.low > 0]
    return (min(row.low for row in first), max(row.high for row in first)) if first else None


def validity(run: Run) -> list[str]:
    """A block in which a commit was not plainly acknowledged."""
    return [
        f"block {b.block} ({b.mode}/{b.level}): {count(n, 'transaction')} ended as {how}"
        for b in run.blocks_of(CostBlock)
        for how, n in b.transactions.items()
        if how != "ok" and n
    ]
