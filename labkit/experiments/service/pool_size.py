"""How many connections the service needs to each node: what a sweep of pool sizes measured, and queueing theory."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import pandas as pd

from labkit._internal.names import pool_of
from labkit.analysis.answers import digits
from labkit.analysis.frames.per_run_cache import read_once
from labkit.analysis.frames.recorded import MeasuredBlock, measured
from labkit.analysis.frames.requests import figures
from labkit.analysis.frames.rows import each, grouped
from labkit.analysis.report import tables
from labkit.analysis.statistics import intervals, queueing
from labkit.analysis.statistics.curves import FAR
from labkit.analysis.words import Words, count, instead, number, span
from labkit.results.store import Run

WORTH = 0.10
"""More connections are worth having if they give more throughput by this share."""
HALF = 0.5
"""Waits are computed for this share of the highest throughput, a load that a team would call normal."""


@dataclass(frozen=True)
class Enough:
    """The fewest connections per node for which no other number that was tried gives over 10 % more requests/s."""

    shown: int | None
    """So few are enough, with 95 % confidence; None: this is not shown of any number below the largest."""
    possible: int
    """So few may be enough: fewer are too few."""
    tried: tuple[int, ...]


def blocks(run: Run) -> list[MeasuredBlock]:
    """Those of the sweep: loads through the service that differ in its pools alone."""
    return [block for block in measured(run) if block.facts.arm == pool_of(_connections(block))]


def _connections(block: MeasuredBlock) -> int:
    return max(block.facts.pools.values(), default=0)


def rates(run: Run) -> pd.DataFrame:
    """Right answers per second: a row for each round, a column for each number of connections per node."""
    found = [(block.facts.round, _connections(block), block.answers / block.measured_s) for block in blocks(run)]
    return pd.DataFrame(found, columns=["round", "connections", "per_s"]).pivot(
        index="round", columns="connections", values="per_s"
    )


def enough(per_s: pd.DataFrame) -> Enough:
    """How many connections are enough, of a frame as `rates` returns it, with at least one column.

    Each number is compared with all others in paired rounds, see `intervals.ratios_to_first`. It is enough if no
    interval leaves room for another one that gives more by `WORTH`, and too few if another surely does. The first must
    hold of every other number, so each is tested by itself; the second of any, so all are tested at once: R. L. Berger,
    "Multiparameter hypothesis testing and acceptance sampling", Technometrics 24 (1982).
    """
    tried = [int(connections) for connections in per_s.columns]
    shown, possible = [], []
    for connections in tried:
        others = [other for other in tried if other != connections]
        rounds = per_s[[connections, *others]].to_numpy()
        if connections < tried[-1] and (intervals.ratios_to_first(rounds, at_once=False)[2] <= 1 + WORTH).all():
            shown.append(connections)
        if not (intervals.ratios_to_first(rounds)[1] > 1 + WORTH).any():
            possible.append(connections)
    return Enough(min(shown, default=None), min(possible, default=tried[-1]), tuple(tried))


def levels(run: Run) -> pd.DataFrame:
    """One row per number of connections, all rounds: the figures of `frames.headline`, and connections: int, per node;
    mean, low, high: float, requests/s of a round with its 95 % interval."""
    rows = []
    for connections, mine in sorted(grouped(blocks(run), _connections).items()):
        mean, low, high = (float(x) for x in intervals.mean([block.answers / block.measured_s for block in mine]))
        rows.append({"connections": connections, **figures(mine), "mean": mean, "low": low, "high": high})
    return pd.DataFrame(rows)


@dataclass(frozen=True)
class Theory:
    """A pool by queueing theory, fitted to the sweep; see `queueing.PoolModel`."""

    pool: queueing.PoolModel
    nodes: int
    users: int

    @property
    def holds(self) -> bool:
        """Whether it describes the sweep. That cannot be seen where rounds scatter by more than a law may miss."""
        return self.pool.fits and self.pool.scatter <= FAR

    def per_s(self, connections: int) -> float:
        """Requests per second with so many connections per node."""
        return queueing.closed(self.users, 0.0, self.pool.rates(self.nodes * connections)).per_s

    def wait_ms(self, connections: int, arrivals_per_s: float) -> float:
        """Mean wait for a connection if requests arrive at random; infinite if the pool cannot keep up."""
        found = queueing.opened(arrivals_per_s, self.pool.rates(self.nodes * connections))
        return 1e3 * found.wait_s if found else np.inf

    def enough(self, most: int) -> int:
        """As `Enough` means it, of 1 … `most` connections per node."""
        rates = [self.per_s(connections) for connections in range(1, most + 1)]
        return next(i for i, rate in enumerate(rates, start=1) if max(rates) <= rate * (1 + WORTH))


@read_once
def theory(run: Run) -> Theory | None:
    """None where fewer numbers of connections were tried than the theory has to be fitted to."""
    found = blocks(run)
    users = round(min((block.facts.vus or 0 for block in found), default=0))
    # With more connections than users, some are never in use.
    in_use = [min(sum(block.facts.pools.values()), users) for block in found]
    if len(set(in_use)) < queueing.FEWEST or not all(block.right for block in found):
        return None
    pool = queueing.fit(in_use, [block.answers / block.measured_s for block in found])
    return Theory(pool, len(found[0].facts.pools), users)


def table(run: Run) -> pd.DataFrame:
    """Every number of connections per node: what was measured, and what queueing theory says where it fits."""
    found, law = levels(run), theory(run)
    if found.empty:
        return instead("pool sizes", "none")
    shown = {
        "connections per node": found["connections"].map(number),
        **tables.figures(found, "requests_per_s"),
        "95 % interval": [span(row.low, row.high) for row in each(found)],
        **tables.figures(found, "p50_ms", "p99_ms", "errors"),
    }
    if law is not None and law.holds:
        normal = HALF * found["requests_per_s"].max()
        shown["theory: requests/s"] = found["connections"].map(lambda at: number(law.per_s(at)))
        shown["theory: wait at half the load, ms"] = [_wait(law.wait_ms(at, normal)) for at in found["connections"]]
    return pd.DataFrame(shown).set_index("connections per node")


def _wait(wait_ms: float) -> str:
    return "grows" if np.isinf(wait_ms) else number(wait_ms)


def theory_table(run: Run) -> pd.DataFrame:
    """Whether queueing theory describes the sweep, and what it says if it does."""
    law = theory(run)
    if law is None:
        return _facts(f"not fitted: that takes answers in every round, at {queueing.FEWEST} pool sizes or more")
    pool = law.pool
    if not pool.determined:
        return _facts("unknown: the measurements do not determine its three parameters")
    if pool.scatter > FAR:
        return _facts(f"unknown: noise alone may move a mean by {digits.percent(pool.scatter)}")
    worst = f"{digits.change(pool.missed[pool.worst])} at {count(round(pool.worst), 'connection')} in all"
    missed = {"largest error": worst, "error allowed": digits.percent(pool.allowed)}
    if not pool.fits:
        return _facts("no", missed)
    says = {
        "connections per node that are enough": str(law.enough(int(rates(run).columns[-1]))),
        "a request uses the shared resource for": _ms(pool, "busy_s"),
        "and holds its connection for another": _ms(pool, "elsewhere_s"),
    }
    return _facts("yes", missed | says)


def _facts(fits: str, more: dict[str, str] | None = None) -> pd.DataFrame:
    return Words({"queueing theory": {"describes the measurements": fits} | (more or {})})


def _ms(pool: queueing.PoolModel, name: str) -> str:
    low, high = pool.intervals[name]
    return f"{number(1e3 * getattr(pool, name))} ms ({span(1e3 * low, 1e3 * high)})"
