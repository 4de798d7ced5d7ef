"""The analysis of the pool size sweep: how many connections per node are enough, measured and by queueing theory."""

from dataclasses import dataclass

import numpy as np
import pandas as pd

from labkit._internal.names import pool_size_arm_name
from labkit._internal.number_formatting import (
    format_count,
    format_number,
    format_percent,
    format_quantity,
    format_relative_change,
    format_value_interval,
)
from labkit.analysis.formatting import TextTable, build_placeholder_table
from labkit.analysis.frames.measured_blocks import MeasuredBlock, read_measured_blocks
from labkit.analysis.frames.per_run_cache import cache_per_run
from labkit.analysis.frames.request_stats import compute_request_stats
from labkit.analysis.frames.row_helpers import group_by, iter_rows
from labkit.analysis.report import tables
from labkit.analysis.statistics import intervals
from labkit.experiments.service import queueing
from labkit.experiments.shared.curve_fitting import MISFIT_TOLERANCE
from labkit.results.store import Run

MIN_GAIN = 0.10
"""The relative gain in throughput that justifies a larger pool."""
NORMAL_LOAD_SHARE = 0.5
"""A typical production load, as a share of peak throughput. The wait for a connection is predicted at this load."""


@dataclass(frozen=True)
class SufficientPoolSize:
    """An estimate of how many connections per node are enough.

    A pool size is sufficient if no other size gives over 10 % more requests/s.
    """

    smallest_confirmed: int | None
    """The smallest size that is sufficient with 95 % confidence. None if no size except the largest qualifies."""
    smallest_possible: int
    """The smallest size that may be sufficient. Each smaller size was shown to be too small."""
    measured_sizes: tuple[int, ...]


def list_pool_size_blocks(run: Run) -> list[MeasuredBlock]:
    """Return the blocks of the pool size sweep, which differ only in the size of the service's connection pools."""
    return [
        block
        for block in read_measured_blocks(run)
        if block.facts.arm == pool_size_arm_name(_get_block_pool_size(block))
    ]


def _get_block_pool_size(block: MeasuredBlock) -> int:
    return max(block.facts.pools.values(), default=0)


def tabulate_throughput_by_round_and_size(run: Run) -> pd.DataFrame:
    """Return the correct responses per second, with a row per round and a column per pool size."""
    records = [
        (block.facts.round, _get_block_pool_size(block), block.answers / block.measured_s)
        for block in list_pool_size_blocks(run)
    ]
    return pd.DataFrame(records, columns=["round", "connections", "per_s"]).pivot(
        index="round", columns="connections", values="per_s"
    )


def find_smallest_sufficient_pool_size(per_s: pd.DataFrame) -> SufficientPoolSize:
    """Find the smallest pool size that is enough. `per_s` holds requests/s, with a row per round and a column per size.

    Each size is compared with every other size, round by round. A size is sufficient if all confidence intervals show
    that the others gain at most `MIN_GAIN`. It is too small if one interval shows a larger gain.

    "Sufficient" needs no correction for multiple comparisons, because every comparison must pass. "Too small" does need
    one, because a single comparison can decide it. That test therefore uses simultaneous confidence intervals.
    See R. L. Berger, "Multiparameter hypothesis testing and acceptance sampling", Technometrics 24 (1982).
    """
    tried = [int(connections) for connections in per_s.columns]
    sufficient, possibly_sufficient = [], []
    for connections in tried:
        others = [other for other in tried if other != connections]
        rounds = per_s[[connections, *others]].to_numpy()
        if connections < tried[-1] and (intervals.ratios_to_baseline(rounds, at_once=False)[2] <= 1 + MIN_GAIN).all():
            sufficient.append(connections)
        if not (intervals.ratios_to_baseline(rounds)[1] > 1 + MIN_GAIN).any():
            possibly_sufficient.append(connections)
    return SufficientPoolSize(min(sufficient, default=None), min(possibly_sufficient, default=tried[-1]), tuple(tried))


def compute_stats_by_pool_size(run: Run) -> pd.DataFrame:
    """Return the throughput and latency of each pool size, over all rounds.

    The columns are the request statistics of `frames.headline`, plus `connections` per node. `mean` is the mean of the
    rounds' requests/s, and `low` and `high` are its 95 % confidence interval.
    """
    rows = []
    for connections, group in sorted(group_by(list_pool_size_blocks(run), _get_block_pool_size).items()):
        mean, low, high = (
            float(x) for x in intervals.mean_with_interval([block.answers / block.measured_s for block in group])
        )
        rows.append(
            {"connections": connections, **compute_request_stats(group), "mean": mean, "low": low, "high": high}
        )
    return pd.DataFrame(rows)


@dataclass(frozen=True)
class QueueingModel:
    """A queueing model of the connection pool, fitted to the throughput at each pool size. See `queueing.PoolModel`."""

    pool: queueing.PoolModel
    nodes: int
    users: int

    @property
    def fits_data(self) -> bool:
        """Whether the model matches the measured throughput. False if the measurements are too noisy to tell."""
        return self.pool.is_good_fit and self.pool.noise_margin <= MISFIT_TOLERANCE

    def predict_throughput(self, connections: int) -> float:
        """Return the predicted requests per second with this many connections per node."""
        return queueing.solve_closed_model(
            self.users, 0.0, self.pool.throughput_by_connections(self.nodes * connections)
        ).per_s

    def predict_wait_ms(self, connections: int, arrivals_per_s: float) -> float:
        """Return the mean wait for a connection under Poisson arrivals, or infinity if the pool cannot keep up."""
        solution = queueing.solve_open_model(
            arrivals_per_s, self.pool.throughput_by_connections(self.nodes * connections)
        )
        return 1e3 * solution.wait_s if solution else np.inf

    def predict_sufficient_pool_size(self, max_size: int) -> int:
        """Return the smallest size from 1 to `max_size` whose predicted throughput is within `MIN_GAIN` of the best."""
        rates = [self.predict_throughput(connections) for connections in range(1, max_size + 1)]
        return next(i for i, rate in enumerate(rates, start=1) if max(rates) <= rate * (1 + MIN_GAIN))


@cache_per_run
def fit_queueing_model(run: Run) -> QueueingModel | None:
    """Fit the queueing model to the measured pool sizes.

    Return None if too few sizes were measured, or if a measurement has no correct responses.
    """
    sweep = list_pool_size_blocks(run)
    users = round(min((block.facts.vus or 0 for block in sweep), default=0))
    # Each user needs only one connection, so any connections beyond the number of users stay idle.
    in_use = [min(sum(block.facts.pools.values()), users) for block in sweep]
    if len(set(in_use)) < queueing.MIN_POOL_SIZES or not all(block.successful_requests for block in sweep):
        return None
    pool = queueing.fit_pool_model(in_use, [block.answers / block.measured_s for block in sweep])
    return QueueingModel(pool, len(sweep[0].facts.pools), users)


def tabulate_pool_sizes(run: Run) -> pd.DataFrame:
    """Return the measurements for each pool size, with the queueing model's predictions if the model fits."""
    stats, model = compute_stats_by_pool_size(run), fit_queueing_model(run)
    if stats.empty:
        return build_placeholder_table("pool sizes", "none")
    columns = {
        "connections per node": stats["connections"].map(format_count),
        **tables.figures(stats, "requests_per_s"),
        "95 % interval": [format_value_interval(row.low, row.high) for row in iter_rows(stats)],
        **tables.figures(stats, "p50_ms", "p99_ms", "errors"),
    }
    if model is not None and model.fits_data:
        normal_rate = NORMAL_LOAD_SHARE * stats["requests_per_s"].max()
        columns["theory: requests/s"] = stats["connections"].map(
            lambda size: format_number(model.predict_throughput(size))
        )
        columns["theory: wait at half the load, ms"] = [
            _format_wait(model.predict_wait_ms(size, normal_rate)) for size in stats["connections"]
        ]
    return pd.DataFrame(columns).set_index("connections per node")


def _format_wait(wait_ms: float) -> str:
    return "grows" if np.isinf(wait_ms) else format_number(round(wait_ms, 3))


def tabulate_queueing_model_fit(run: Run) -> pd.DataFrame:
    """Return whether the queueing model fits the sweep and, if it does, its estimates."""
    model = fit_queueing_model(run)
    if model is None:
        return _build_model_fit_table(
            f"not fitted: the model needs responses in every round, at {queueing.MIN_POOL_SIZES} pool sizes or more"
        )
    pool = model.pool
    if not pool.has_finite_intervals:
        return _build_model_fit_table("unknown: the measurements do not determine the model's three parameters")
    if pool.noise_margin > MISFIT_TOLERANCE:
        noise = format_percent(pool.noise_margin)
        return _build_model_fit_table(f"unknown: noise alone may move a mean by {noise}")
    worst = (
        f"{format_relative_change(pool.relative_errors[pool.worst_point])} at "
        f"{format_quantity(round(pool.worst_point), 'connection')} in all"
    )
    errors = {"largest error": worst, "error allowed": format_percent(pool.tolerance)}
    if not pool.is_good_fit:
        return _build_model_fit_table("no", errors)
    largest_size = int(tabulate_throughput_by_round_and_size(run).columns[-1])
    estimates = {
        "connections per node that are enough": str(model.predict_sufficient_pool_size(largest_size)),
        "a request uses the shared resource for": _format_estimate(pool, "busy_s"),
        "and holds its connection for another": _format_estimate(pool, "elsewhere_s"),
    }
    return _build_model_fit_table("yes", errors | estimates)


def _build_model_fit_table(fits: str, details: dict[str, str] | None = None) -> pd.DataFrame:
    return TextTable({"queueing theory": {"describes the measurements": fits} | (details or {})})


def _format_estimate(pool: queueing.PoolModel, name: str) -> str:
    low, high = pool.intervals[name]
    return f"{format_number(1e3 * getattr(pool, name))} ms ({format_value_interval(1e3 * low, 1e3 * high)})"
