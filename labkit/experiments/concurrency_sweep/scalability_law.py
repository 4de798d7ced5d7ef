"""The Universal Scalability Law (USL): a fit of throughput against concurrency, with confidence intervals.

X(N) = λN / (1 + σ(N−1) + κN(N−1)), where λ is the throughput of one user, σ the serial fraction of the work
(contention), and κ the cost of coordination (coherency). N. J. Gunther, "Guerrilla Capacity Planning" (2007), chapter
4.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from labkit.analysis.statistics import intervals
from labkit.analysis.statistics.intervals import Vector
from labkit.experiments.shared.curve_fitting import FitQuality, fit_curve

MIN_USER_LEVELS = 4  # distinct user counts needed to fit three parameters
PARAMETERS = ("lam", "sigma", "kappa")


@dataclass(frozen=True)
class UslFit(FitQuality):
    """The fitted USL parameters λ, σ and κ, with the goodness of fit."""

    lam: float
    sigma: float
    kappa: float
    has_declined: bool
    """Whether measured throughput at the highest user count was significantly below that at some lower count."""

    def throughput(self, users: npt.ArrayLike) -> Vector:
        return usl_throughput(np.asarray(users, dtype=np.float64), self.lam, self.sigma, self.kappa)

    @property
    def users_at_peak_throughput(self) -> float:
        """The number of users beyond which throughput falls, √((1−σ)/κ); infinite if the data show no such point.

        It is infinite if the model does not fit, if the confidence interval of κ includes 0, or if measured throughput
        did not fall. The last check is needed because a mere plateau also bends the fitted curve downwards.
        """
        if not self.is_good_fit or self.intervals["kappa"][0] <= 0 or not self.has_declined:
            return math.inf
        return math.sqrt(max(1 - self.sigma, 0.0) / self.kappa)

    @property
    def users_at_half_efficiency(self) -> float:
        """The number of users at which each user gets half the throughput of a single user, according to the model."""
        # Solve the quadratic 1 + σ(N−1) + κN(N−1) = 2 for N, in a form that is numerically stable for a small κ.
        b = self.sigma - self.kappa
        root = b + math.sqrt(b * b + 4 * self.kappa * (1 + self.sigma))
        return 2 * (1 + self.sigma) / root if root > 0 else math.inf


def usl_throughput(users: Vector, lam: float, sigma: float, kappa: float) -> Vector:
    """Return the USL throughput X(N) for each number of users N."""
    return np.asarray(lam * users / (1 + sigma * (users - 1) + kappa * users * (users - 1)))


def fit_usl(users: Sequence[float], throughput: Sequence[float]) -> UslFit:
    """Fit the USL to points (N, X); see `curve_fitting.fit_curve`. Points with the same N must be in round order.

    Raises ValueError for fewer than `MIN_USER_LEVELS` distinct user counts.
    """
    per_user = [x / n for n, x in zip(users, throughput, strict=True) if n == min(users) and x > 0]
    lam = float(np.median(per_user)) if per_user else 1.0
    start = {"lam": (lam, lam), "sigma": (0.05, 1.0), "kappa": (1e-5, 1e-4)}
    (lam, sigma, kappa), quality = fit_curve(usl_throughput, start, users, throughput)
    return UslFit(lam, sigma, kappa, has_throughput_decline(users, throughput), **vars(quality))


def has_throughput_decline(users: Sequence[float], throughput: Sequence[float]) -> bool:
    """Return whether throughput at the highest user count is significantly below that at some lower count.

    The arguments are as for `fit_usl`. Every user count is compared with the highest, not with the one that happened to
    perform best, because noise alone always makes some count look best.
    """
    by_users = {n: [x for at, x in zip(users, throughput, strict=True) if at == n] for n in sorted(set(users))[::-1]}
    table = np.full((max(map(len, by_users.values())), len(by_users)), np.nan)
    for column, rates in enumerate(by_users.values()):
        table[: len(rates), column] = [x if x > 0 else np.nan for x in rates]
    _, low, _ = intervals.ratios_to_baseline(table)
    return bool((low > 1).any())


@dataclass(frozen=True)
class NodeExtrapolation:
    """Peak throughput by number of serving nodes, X(n) = λn / (1 + σ(n−1)), extrapolated from two node counts.

    Each vector has one value per node count. `throughput` is the geometric mean of the rounds, and `low` and `high` are
    its 95 % confidence interval.
    """

    nodes: Vector
    throughput: Vector
    low: Vector
    high: Vector
    sigma: float
    measured: tuple[int, int]


def extrapolate_nodes(
    few: int, few_rates: Sequence[float], many: int, many_rates: Sequence[float], up_to: int
) -> NodeExtrapolation | str:
    """Predict the peak throughput of 1 to `up_to` nodes from that measured with `few` and with `many` nodes.

    `few_rates` and `many_rates` hold one throughput per round, in the same order. Each round gives one USL curve. The
    result is the geometric mean of the curves, with a t interval on the log scale. Two points cannot determine the
    USL's coherency cost κ, so it is ignored and the result is an upper bound.

    If no such curve fits, return the reason as a string: the serial fraction σ must not be significantly below 0 or
    above 1, and every round's curve must be positive up to `up_to` nodes. Raises ValueError unless 0 < few < many.
    """
    if not 0 < few < many:
        raise ValueError(f"two different numbers of nodes are needed, not {few} and {many}")
    if len(few_rates) < intervals.MIN_ROUNDS:
        return f"fewer than {intervals.MIN_ROUNDS} rounds give no interval"
    _, lowest, highest = intervals.paired_ratio(few_rates, many_rates)
    if np.isnan(lowest):
        return "a round had no successful response, or all rounds gave the same result: there is no interval"
    node_counts = np.arange(1, up_to + 1, dtype=np.float64)[:, None]
    # With throughput X(n) = λn / (1 + σ(n−1)) on n nodes, n / X(n) = 1/λ + (σ/λ)(n−1) is a straight line in n. The two
    # measured node counts determine that line, separately for each round.
    at_few, at_many = few / np.asarray(few_rates, dtype=np.float64), many / np.asarray(many_rates, dtype=np.float64)
    slope = (at_many - at_few) / (many - few)
    base = at_few - slope * (few - 1)
    per_throughput = base + slope * (node_counts - 1)
    if lowest > many / few or (per_throughput <= 0).any():  # the serial fraction σ would be negative
        return f"throughput grew superlinearly from {few} to {many} nodes, which the USL cannot explain"
    if highest < 1:  # the serial fraction σ would exceed 1
        return f"throughput fell from {few} to {many} nodes, which contention alone cannot explain"
    estimate, low, high = intervals.geometric_mean_with_interval(node_counts / per_throughput)
    return NodeExtrapolation(node_counts[:, 0], estimate, low, high, float(slope.mean() / base.mean()), (few, many))
