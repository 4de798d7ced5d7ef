"""The figures of a concurrency sweep."""

from __future__ import annotations

import numpy as np
import pandas as pd

from labkit._internal import deprecation
from labkit.analysis import frames
from labkit.analysis.frames.recorded import groups
from labkit.analysis.frames.requests import figures
from labkit.analysis.frames.rows import each, grouped
from labkit.analysis.frames.single_blocks import blocks
from labkit.analysis.report import tables
from labkit.analysis.statistics import compare, intervals, usl
from labkit.analysis.words import UNKNOWN, Words, arm_in_prose, arm_words, count, number, percent, span
from labkit.results.checkers.comparisons import NODES
from labkit.results.store import Run

headline = frames.headline
validity = frames.validity


def table(run: Run) -> pd.DataFrame:
    """Every number of users on every arm."""
    found = levels(run)
    return pd.DataFrame(
        {
            "arm": found["arm"].map(arm_words),
            "users": found["vus"].map(number),
            **tables.figures(found, "requests_per_s", "p50_ms", "p99_ms", "errors"),
        }
    ).set_index(["arm", "users"])


def scalability_table(run: Run) -> pd.DataFrame:
    """The highest measured throughput, and the Universal Scalability Law with 95 % intervals, where it fits."""
    rows = {}
    for row in each(scalability(run)):
        law = {
            "λ, requests/s of one user": f"{number(row.lam)} ({span(row.lam_low, row.lam_high)})",
            "σ, contention": _shown(row.sigma, row.sigma_low, row.sigma_high, ".4f"),
            "κ, coherency": _shown(row.kappa, row.kappa_low, row.kappa_high, ".1e"),
            "knee, users": "none" if row.knee > row.most_users else number(row.knee),
            "highest requests/s by the law": number(row.peak_per_s),
        }
        rows[arm_words(row.arm)] = {
            "highest requests/s measured": f"{number(row.highest_per_s)} at {count(row.highest_at, 'user')}",
            "the law misses most": f"by {percent(row.missed)} at {count(row.missed_at, 'user')}",
            "it may miss": f"by {percent(row.allowed, signed=False)}",
            "the law fits": "yes" if row.fits else "no" if row.determined else "no: its parameters are undetermined",
        } | (law if row.fits else dict.fromkeys(law, UNKNOWN))
    return Words(rows)


def _shown(value: float, low: float, high: float, digits: str) -> str:
    """A cost with its interval; one that may be none says only how large it is at most."""
    return f"at most {high:{digits}}" if low <= 0 else f"{value:{digits}} ({low:{digits}} … {high:{digits}})"


def levels(run: Run) -> pd.DataFrame:
    """One row per arm and number of users, all rounds pooled: the figures of `headline`, and vus: int."""
    rows = []
    for workload, arm, measured in groups(run):
        by_users = grouped(measured, lambda block: block.facts.vus)
        for users in sorted(users for users in by_users if users is not None):
            rows.append({"workload": workload, "arm": arm, "vus": round(users), **figures(by_users[users])})
    return pd.DataFrame(rows)


def ranges(run: Run) -> pd.DataFrame:
    """`levels` with rounds: int, and low, high: float, the 95 % range of requests_per_s; NaN for too few rounds."""
    rows = []
    for _, mine in blocks(run).groupby(["arm", "vus"]):
        _, low, high = intervals.mean(mine["requests_per_s"])
        rows.append((mine["arm"].iloc[0], round(mine["vus"].iloc[0]), len(mine), float(low), float(high)))
    return levels(run).merge(pd.DataFrame(rows, columns=["arm", "vus", "rounds", "low", "high"]), how="left")


def laws(run: Run) -> dict[str, usl.Fit]:
    """The Universal Scalability Law of each arm, fitted to all its blocks, see `labkit.analysis.statistics.usl`.

    Arms of a run that was cut off before enough numbers of users were measured on them have none.
    """
    return {
        str(arm): usl.fit(mine["vus"].tolist(), mine["requests_per_s"].tolist())
        for arm, mine in blocks(run).groupby("arm", sort=False)
        if mine.loc[mine["requests_per_s"] > 0, "vus"].nunique() >= usl.FEWEST
    }


def scalability(run: Run) -> pd.DataFrame:
    """One row per arm: the highest throughput that was measured, and the parameters of its law.

    arm: str. highest_per_s: float, the largest throughput of a number of users, all its rounds pooled; highest_at: int,
    that number; most_users: int, the largest number. determined, fits: bool, see `usl.Fit`. missed: float, by how much
    the law misses most, a share, at missed_at: int users; allowed: float, by how much it may. lam,
    sigma, kappa: float, each with _low and _high, 95 %. knee: float, users beyond which throughput falls, infinite if
    none is shown. half: float, users at which each gets half of what a single one gets. peak_per_s: float, the largest
    throughput that the law gives within the measured numbers of users.
    """
    every = levels(run)
    rows = []
    for arm, law in laws(run).items():
        mine = every[every["arm"] == arm].set_index("vus")["requests_per_s"]
        users = mine.index.to_numpy(dtype=np.int64)
        row: dict[str, object] = {
            "arm": arm,
            "highest_per_s": float(mine.max()),
            "highest_at": int(users[mine.argmax()]),
        }
        row |= {"most_users": int(users.max()), "determined": law.determined, "fits": law.fits}
        row |= {"allowed": law.allowed}
        row |= {"missed": law.missed[law.worst], "missed_at": round(law.worst)}
        for name in usl.PARAMETERS:
            low, high = law.intervals[name]
            row |= {name: getattr(law, name), f"{name}_low": low, f"{name}_high": high}
        peak = float(law.throughput(np.arange(1, users.max() + 1)).max())
        rows.append(row | {"knee": law.knee, "half": law.half, "peak_per_s": peak})
    return pd.DataFrame(rows)


def more_nodes(run: Run, up_to: int) -> usl.Nodes | str:
    """What more nodes would give, from the best levels of the first two arms that differ in their nodes alone.

    The reason, as text, where nothing is extrapolated: there are no such arms, or the law does not fit.
    """
    pairs = [pair for pair in compare.comparisons(run) if [what.thing for what in pair.differs] == [NODES]]
    if not pairs:
        return "no two arms differ in the number of their nodes alone"
    fitted, best = laws(run), {}
    counted = blocks(run).groupby("arm")["nodes"].first()
    pair = next((each for each in pairs if counted.get(each.against) != counted.get(each.arm)), pairs[0])
    for arm in (pair.against, pair.arm):
        if arm not in fitted:
            return f"fewer than {usl.FEWEST} numbers of users were measured on {arm_in_prose(arm)}"
        if not fitted[arm].fits:
            return f"the scalability law does not fit {arm_in_prose(arm)}"
        nodes, rates = _best_rates(run, arm)
        best[nodes] = rates
    if len(best) < 2:
        return "all arms have the same number of nodes"
    few, many = min(best), max(best)
    both = best[few].index.intersection(best[many].index)
    return usl.more_nodes(few, best[few][both].tolist(), many, best[many][both].tolist(), up_to)


def _best_rates(run: Run, arm: str) -> tuple[int, pd.Series[float]]:
    """How many nodes served an arm, and its requests/s by round at the number of users where they were most."""
    every = blocks(run)
    mine = every[every["arm"] == arm]
    mean = mine.groupby("vus")["requests_per_s"].mean()
    return int(mine["nodes"].iloc[0]), mine[mine["vus"] == mean.idxmax()].set_index("round")["requests_per_s"]


deprecation.names(__name__)
