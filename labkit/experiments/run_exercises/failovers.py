"""Exercises on runs in which a primary was lost: how long writes stopped, what was lost, and what that says."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from labkit.analysis.statistics.intervals import share_at_most
from labkit.checkers.points import Point
from labkit.experiments.durability_matrix.findings import cells
from labkit.experiments.failover import findings as failover
from labkit.experiments.managed_failover import findings as managed
from labkit.experiments.quorum_commit import findings as quorum_commit
from labkit.experiments.run_exercises.judging import (
    RunExercise,
    around,
    as_number,
    figure,
    not_shown,
    one_of,
    prediction,
)
from labkit.run.schema.blocks import TrialBlock
from labkit.run.store import Run

_CHEAP = 1.25
"""Commits that take longer than the shortest by no more than this factor are as cheap, as far as few trials tell."""
_PHASES = ("notice", "choose", "promote", "reconnect")


def _outage(run: Run) -> tuple[float, float]:
    block = next((block for block in run.blocks if isinstance(block, TrialBlock)), None)
    if block is None or block.rto_ms is None:
        raise not_shown(run, "an outage that was measured")
    return block.rto_ms, block.rto_ms


def _waiting(run: Run) -> tuple[float, float]:
    """From the primary alone to the first level at which a replica is waited for."""
    times = quorum_commit.waiting(run)
    if times is None:
        raise not_shown(run, "what waiting for a replica costs", "with three rounds or more does")
    return times


def _not_on_the_other(run: Run) -> tuple[float, float]:
    other = failover.audits(run).get("other")
    lost = other.counts["lost"] if other is not None else None
    if not lost:
        what = "what the other replica had" if lost is None else "a row that the other replica lacked"
        raise not_shown(run, what, "with two replicas and `fault=kill-one-behind` does")
    return float(lost), float(lost)


@dataclass(frozen=True)
class _Way:
    """A mode and level, all faults together: trials with a verdict, those that lost rows, and a commit's median."""

    name: str
    judged: int
    losing: int
    commit_ms: float

    @property
    def safe(self) -> bool:
        return self.judged > 0 and not self.losing

    def is_safe(self) -> Point:
        hint = "The matrix counts the trials that lost rows, for each fault."
        return Point(f"{self.name} lost no acknowledged row in this run", self.safe, hint)


def _ways(run: Run) -> dict[str, _Way]:
    found = {}
    for (mode, level), group in cells(run).groupby(["mode", "level"], sort=False):
        name, commit_ms = f"{mode}/{level}", float(group["commit_p50_ms"].median())
        found[name] = _Way(name, int(group["judged"].sum()), int(group["losing"].sum()), commit_ms)
    return found


def _safe_and_cheap(run: Run, answer: Sequence[str]) -> list[Point]:
    ways = _ways(run)
    way = ways[one_of(ways, answer[0])]
    safe = [other.commit_ms for other in ways.values() if other.safe]
    if not safe:
        raise not_shown(run, "a mode and level that lost nothing", "with the mode `ANY 1` may")
    hint = "Compare how long commits take in the median."
    return [
        way.is_safe(),
        Point("no other safe one has clearly shorter commits", way.commit_ms <= _CHEAP * min(safe), hint),
    ]


def _bound(run: Run, answer: Sequence[str]) -> list[Point]:
    ways = _ways(run)
    way, percent = ways[one_of(ways, answer[0])], as_number(answer[1])
    low, high = around(100 * share_at_most(way.losing, way.judged), 0.15)
    return [
        way.is_safe(),
        Point(
            f"up to {answer[1]} % of such failovers could still lose a row",
            low <= percent <= high,
            "If losses were that common, how often would you see none in as many trials as this run has, all faults "
            "together? Five times in a hundred is the limit. The more trials, the smaller the share.",
        ),
    ]


def _longest_phase(run: Run, answer: Sequence[str]) -> list[Point]:
    """Of all faults that stopped writes, with all timings and modes that were tried: the medians."""
    every = managed.cells(run)
    ended = every[every["stopped"] & np.isfinite(every["written_ms"])]
    tried = list(dict.fromkeys(ended["manager"]))
    if not tried:
        raise not_shown(run, "writes that came back")
    manager, phase = one_of(tried, answer[0]), one_of(_PHASES, answer[1])
    ends = ended.loc[ended["manager"] == manager, ["detected_ms", "elected_ms", "promoted_ms", "written_ms"]].dropna()
    if ends.empty:
        raise not_shown(run, f"all phases of {manager}")
    took = ends.diff(axis=1).fillna(ends).set_axis(list(_PHASES), axis=1).median()
    return [
        Point(
            f"with {manager} it takes longest to {phase}",
            bool(took[phase] >= 0.9 * took.max()),
            "The report has the phases one after another, from the fault to the first row that is written again.",
        )
    ]


EXERCISES = (
    RunExercise(
        name="predict-the-outage",
        lesson="00_start_here.ipynb",
        task="For how many milliseconds will no row be acknowledged after the primary is killed? Set "
        "`expect_outage_ms` before you run the notebook; within a factor of two is right.",
        experiment="failover",
        check=prediction("expect_outage_ms", "ms", _outage, "Which of the steps in the report takes the longest?"),
    ),
    RunExercise(
        name="predict-the-cost",
        task="How many times as long does a commit take that waits for a replica? Set `expect_times` before you "
        "run the notebook; the part above 1 may be off by a factor of two.",
        experiment="quorum-commit",
        check=prediction(
            "expect_times", "times", _waiting, "Where does such a commit go before it is acknowledged?", above=1.0
        ),
    ),
    RunExercise(
        name="promote-the-other",
        task="Make a run with `fault=kill-one-behind`. It promoted the replica that had received most. How many "
        "acknowledged rows would have been lost with the other one?",
        experiment="failover",
        check=figure(
            "{} rows would have been lost",
            _not_on_the_other,
            "Every row that was acknowledged was looked up on both replicas.",
        ),
        answer=("ROWS",),
        parameters=("fault=kill-one-behind",),
    ),
    RunExercise(
        name="pay-for-safety",
        task="Of the modes and levels that lost no acknowledged row in this run: which has the shortest commits? "
        "Answer with mode and level, such as 'async/local'.",
        experiment="durability-matrix",
        check=_safe_and_cheap,
        answer=("MODE/LEVEL",),
        caution="A few trials without a loss are no promise. `local` makes none for a failover, and `remote_write` "
        "none if the replica's machine crashes too. Where all replicas are waited for, no commit returns while one is "
        "down.",
    ),
    RunExercise(
        name="doubt-a-zero",
        task="Choose a mode and level that lost nothing. Up to how many percent of such failovers could still lose "
        "a row, if you want to be wrong no more than once in 20 times? Take the trials of all faults together.",
        experiment="durability-matrix",
        check=_bound,
        answer=("MODE/LEVEL", "PERCENT"),
        caution="This bound is for this mix of faults. For one fault, count only its trials.",
    ),
    RunExercise(
        name="find-the-longest-phase",
        task="Choose a manager. What takes longest when the primary is lost: to notice, to choose a replica, or to "
        "promote it, or its writers to reconnect? Take the median of all faults that stopped writes. Answer with the "
        "manager's name and one word: "
        f"{', '.join(_PHASES[:-1])} or {_PHASES[-1]}.",
        experiment="managed-failover",
        check=_longest_phase,
        answer=("MANAGER", "PHASE"),
        caution="That holds for these faults and timings: a silent host is noticed later than one that refuses "
        "connections. The last phase includes the wait for a synchronous replica, and the writers' own `timeout_s`.",
    ),
)
