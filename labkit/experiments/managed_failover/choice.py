"""Which manager and preset to choose, as far as the trials of a run show it. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import pandas as pd

from labkit._internal.units import count
from labkit.analysis.frames.managed import FLOOR
from labkit.analysis.frames.rows import each
from labkit.analysis.statistics.intervals import share_at_most
from labkit.analysis.words import percent
from labkit.experiments.managed_failover.findings import in_words

_NOT_OFFERED = (FLOOR, "external")
"""labkit's own steps are the floor, and the manager of somebody else's servers is not a choice."""

SOONEST = "Writes back soonest"
UNDECIDED = "these trials cannot tell"
_SHOWS_MS = 50.0


@dataclass(frozen=True)
class ManagerChoice:
    """What somebody wants, which manager and preset gives it, and the evidence."""

    want: str
    take: str
    because: str


def choices(arms: pd.DataFrame) -> list[ManagerChoice]:
    """`arms`: of `cells`. Empty unless there are two managers, or presets of one, to choose between."""
    offered = arms[~arms["manager"].isin(_NOT_OFFERED)]
    if len(offered) < 2:
        return []
    return [*_soonest(offered), *_nothing_lost(offered), *_no_false_failover(offered)]


def _soonest(offered: pd.DataFrame) -> list[ManagerChoice]:
    """By the median outage after each one's worst fault, among the faults that all were tried with."""
    timed = list(each(offered[offered["timed"] > 0].sort_values("net_p50_ms", kind="stable")))
    if len(timed) < 2:
        return []
    best, worst = timed[0], timed[-1]
    alike = [row for row in timed if not best.net_high_ms < row.net_low_ms]
    because = (
        f"median outage after its worst fault: {in_words(best.net_p50_ms)} with {best.arm} "
        f"({best.fault}), {in_words(worst.net_p50_ms)} with {worst.arm} ({worst.fault})"
    )
    if any(row.rto_p50_ms - row.net_p50_ms >= _SHOWS_MS for row in (best, worst)):
        because += ", without the time that writers took to find the new primary"
    return [ManagerChoice(SOONEST, _named(alike, timed, offered), because)]


def _nothing_lost(offered: pd.DataFrame) -> list[ManagerChoice]:
    tried = list(each(offered[(offered["failovers_waiting"] > 0) | (offered["losing_waiting"] > 0)]))
    safe = [row for row in tried if not row.losing_waiting]
    want = "No acknowledged row lost"
    if not tried:
        return []
    if not safe:
        return [ManagerChoice(want, "none of them", "each lost some, although commits waited for a replica")]
    fewest = min(row.failovers_waiting for row in safe)
    bound = percent(share_at_most(0, fewest), signed=False)
    because = (
        f"where commits waited for a replica, in {count(fewest, 'failover')} or more of each: at most {bound} lose any"
    )
    return [ManagerChoice(want, "any of them" if len(safe) == len(offered) else _listed(safe), because)]


def _no_false_failover(offered: pd.DataFrame) -> list[ManagerChoice]:
    """By the share of trials with a failover although the old primary could serve."""
    tried = [row for row in each(offered) if row.watched_over]
    if len(tried) < 2:
        return []
    ordered = sorted(tried, key=lambda row: row.false_failovers / row.watched_over)
    best, worst = ordered[0], ordered[-1]
    at_most = share_at_most(best.false_failovers, best.watched_over)
    alike = [row for row in ordered if at_most >= _at_least(row.false_failovers, row.watched_over)]
    because = (
        f"of trials in which the old primary could serve: {best.false_failovers} of {best.watched_over} with "
        f"{best.arm}, {worst.false_failovers} of {worst.watched_over} with {worst.arm}"
    )
    return [ManagerChoice("No needless failover", _named(alike, ordered, offered), because)]


def _at_least(found: int, trials: int) -> float:
    """The lower bound of a share, as `share_at_most` has the upper one."""
    return 1 - share_at_most(trials - found, trials)


def _named(alike: Sequence[Any], tried: Sequence[Any], offered: pd.DataFrame) -> str:
    """Those that are not shown to be worse than the best. One that was not tried is not named."""
    if len(alike) == len(tried):
        return UNDECIDED
    others = [row for row in tried if row not in alike]
    most = len(others) < len(alike) and len(tried) == len(offered)
    return f"any but {_listed(others, 'and')}" if most else _listed(alike)


def _listed(rows: Sequence[Any], between: str = "or") -> str:
    *first, last = [row.arm for row in rows]
    return f"{', '.join(first)} {between} {last}" if first else str(last)
