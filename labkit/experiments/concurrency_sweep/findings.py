"""Result tables of a concurrency sweep, and fits of the Universal Scalability Law."""

from __future__ import annotations

import numpy as np
import pandas as pd

from labkit._internal.number_formatting import (
    UNKNOWN,
    format_count,
    format_number,
    format_percent,
    format_quantity,
    format_relative_change,
    format_value_interval,
)
from labkit.analysis import frames
from labkit.analysis.formatting import TextTable, arm_label, format_arm_with_article
from labkit.analysis.frames.block_stats import blocks
from labkit.analysis.frames.measured_blocks import group_blocks_by_workload_and_arm
from labkit.analysis.frames.request_stats import compute_request_stats
from labkit.analysis.frames.row_helpers import group_by, iter_rows
from labkit.analysis.report import tables
from labkit.analysis.statistics import compare, intervals
from labkit.experiments.concurrency_sweep import scalability_law
from labkit.results.checkers.arm_comparisons import NODES
from labkit.results.store import Run

tabulate_main_metrics = frames.headline
find_validity_problems = frames.validity


def tabulate_results(run: Run) -> pd.DataFrame:
    """Tabulate throughput, latency and errors for each arm and number of users."""
    frame = compute_stats_by_user_count(run)
    return pd.DataFrame(
        {
            "arm": frame["arm"].map(arm_label),
            "users": frame["vus"].map(format_count),
            **tables.figures(frame, "requests_per_s", "p50_ms", "p99_ms", "errors"),
        }
    ).set_index(["arm", "users"])


def tabulate_usl_fits(run: Run) -> pd.DataFrame:
    """Tabulate each arm's peak throughput and, if the Universal Scalability Law fits, its parameters with 95 % CIs."""
    rows = {}
    for row in iter_rows(compute_usl_parameters(run)):
        law = {
            "λ, requests/s of one user": (
                f"{format_number(row.lam)} ({format_value_interval(row.lam_low, row.lam_high)})"
            ),
            "σ, contention": _format_coefficient(row.sigma, row.sigma_low, row.sigma_high, ".4f"),
            "κ, coherency": _format_coefficient(row.kappa, row.kappa_low, row.kappa_high, ".1e"),
            "knee, users": "none" if row.knee > row.most_users else format_number(row.knee),
            "highest requests/s by the law": format_number(row.peak_per_s),
        }
        rows[arm_label(row.arm)] = {
            "highest requests/s measured": (
                f"{format_number(row.highest_per_s)} at {format_quantity(row.highest_at, 'user')}"
            ),
            "the law misses most": (
                f"by {format_relative_change(row.missed)} at {format_quantity(row.missed_at, 'user')}"
            ),
            "it may miss": f"by {format_percent(row.allowed)}",
            "the law fits": "yes" if row.fits else "no" if row.determined else "no: its parameters are undetermined",
        } | (law if row.fits else dict.fromkeys(law, UNKNOWN))
    return TextTable(rows)


def _format_coefficient(value: float, low: float, high: float, digits: str) -> str:
    """Format a coefficient with its confidence interval, or only its upper bound if the interval includes zero."""
    return f"at most {high:{digits}}" if low <= 0 else f"{value:{digits}} ({low:{digits}} … {high:{digits}})"


def compute_stats_by_user_count(run: Run) -> pd.DataFrame:
    """Return throughput, latency and errors for each arm and number of users, with all rounds pooled.

    The columns are those of `frames.headline`, plus vus: int, the number of users.
    """
    rows = []
    for workload, arm, measured in group_blocks_by_workload_and_arm(run):
        by_users = group_by(measured, lambda block: block.facts.vus)
        for users in sorted(users for users in by_users if users is not None):
            rows.append(
                {"workload": workload, "arm": arm, "vus": round(users), **compute_request_stats(by_users[users])}
            )
    return pd.DataFrame(rows)


def compute_stats_with_intervals(run: Run) -> pd.DataFrame:
    """Return the table of `compute_stats_by_user_count`, with a confidence interval for the throughput.

    Added columns:
        rounds: the number of rounds.
        low, high: the 95 % CI of requests_per_s, NaN with too few rounds.
    """
    rows = []
    for _, group in blocks(run).groupby(["arm", "vus"]):
        _, low, high = intervals.mean_with_interval(group["requests_per_s"])
        rows.append((group["arm"].iloc[0], round(group["vus"].iloc[0]), len(group), float(low), float(high)))
    limits = pd.DataFrame(rows, columns=["arm", "vus", "rounds", "low", "high"])
    return compute_stats_by_user_count(run).merge(limits, how="left")


def fit_usl_per_arm(run: Run) -> dict[str, scalability_law.UslFit]:
    """Fit the Universal Scalability Law to all blocks of each arm; see `scalability_law.py`.

    An arm is left out if the run was interrupted before enough different numbers of users were measured on it.
    """
    return {
        str(arm): scalability_law.fit_usl(arm_blocks["vus"].tolist(), arm_blocks["requests_per_s"].tolist())
        for arm, arm_blocks in blocks(run).groupby("arm", sort=False)
        if arm_blocks.loc[arm_blocks["requests_per_s"] > 0, "vus"].nunique() >= scalability_law.MIN_USER_LEVELS
    }


def compute_usl_parameters(run: Run) -> pd.DataFrame:
    """Return one row per arm, with its peak throughput and the parameters of its fitted scalability law.

    Columns:
        arm: the arm's name.
        most_users: the largest number of users that was measured.
        determined: whether all parameters of the law have finite confidence intervals.
        fits: whether, in addition, the law is within `allowed` of every measured throughput.
        highest_per_s, highest_at: the highest measured throughput (all rounds pooled), and its number of users.
        missed, missed_at: the fit's largest relative error, and the number of users at which it occurs.
        allowed: the largest relative error that still counts as a fit.
        lam, sigma, kappa: the law's parameters: single-user throughput, contention and coherency cost. Each has its
            95 % confidence interval in columns ending in _low and _high.
        knee: the number of users beyond which throughput falls; infinite if no fall is significant.
        half: the number of users at which throughput per user is half that of a single user.
        peak_per_s: the highest throughput that the law predicts within the measured numbers of users.
    """
    all_levels = compute_stats_by_user_count(run)
    rows = []
    for arm, law in fit_usl_per_arm(run).items():
        throughput = all_levels[all_levels["arm"] == arm].set_index("vus")["requests_per_s"]
        users = throughput.index.to_numpy(dtype=np.int64)
        row: dict[str, object] = {
            "arm": arm,
            "highest_per_s": float(throughput.max()),
            "highest_at": int(users[throughput.argmax()]),
        }
        row |= {
            "most_users": int(users.max()),
            "determined": law.has_finite_intervals,
            "fits": law.is_good_fit,
            "allowed": law.tolerance,
        }
        row |= {"missed": law.relative_errors[law.worst_point], "missed_at": round(law.worst_point)}
        for name in scalability_law.PARAMETERS:
            low, high = law.intervals[name]
            row |= {name: getattr(law, name), f"{name}_low": low, f"{name}_high": high}
        peak = float(law.throughput(np.arange(1, users.max() + 1)).max())
        rows.append(
            row | {"knee": law.users_at_peak_throughput, "half": law.users_at_half_efficiency, "peak_per_s": peak}
        )
    return pd.DataFrame(rows)


def extrapolate_to_more_nodes(run: Run, up_to: int) -> scalability_law.NodeExtrapolation | str:
    """Predict the peak throughput of up to `up_to` nodes.

    The prediction is based on two arms that differ only in their nodes, such as the primary alone and two replicas.
    If there are no such arms, or the scalability law does not fit them, return the reason as a string instead.
    """
    pairs = [pair for pair in compare.comparisons(run) if [difference.thing for difference in pair.differs] == [NODES]]
    if not pairs:
        return "no two arms differ only in their number of nodes"
    laws, peak_rates = fit_usl_per_arm(run), {}
    node_counts = blocks(run).groupby("arm")["nodes"].first()
    pair = next(
        (candidate for candidate in pairs if node_counts.get(candidate.against) != node_counts.get(candidate.arm)),
        pairs[0],
    )
    for arm in (pair.against, pair.arm):
        if arm not in laws:
            return (
                f"fewer than {scalability_law.MIN_USER_LEVELS} numbers of users "
                f"were measured on {format_arm_with_article(arm)}"
            )
        if not laws[arm].is_good_fit:
            return f"the scalability law does not fit {format_arm_with_article(arm)}"
        nodes, rates = _collect_peak_rates_by_round(run, arm)
        peak_rates[nodes] = rates
    if len(peak_rates) < 2:
        return "all arms have the same number of nodes"
    few, many = min(peak_rates), max(peak_rates)
    common_rounds = peak_rates[few].index.intersection(peak_rates[many].index)
    return scalability_law.extrapolate_nodes(
        few, peak_rates[few][common_rounds].tolist(), many, peak_rates[many][common_rounds].tolist(), up_to
    )


def _collect_peak_rates_by_round(run: Run, arm: str) -> tuple[int, pd.Series[float]]:
    """Return an arm's number of nodes, and its requests/s in each round at the number of users where it peaked."""
    all_blocks = blocks(run)
    arm_blocks = all_blocks[all_blocks["arm"] == arm]
    mean = arm_blocks.groupby("vus")["requests_per_s"].mean()
    at_peak = arm_blocks[arm_blocks["vus"] == mean.idxmax()]
    return int(arm_blocks["nodes"].iloc[0]), at_peak.set_index("round")["requests_per_s"]
