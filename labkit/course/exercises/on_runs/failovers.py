"""Exercises on runs in which a primary was lost: how long writes stopped, what was lost, and what that says."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import pandas as pd

from labkit.analysis.statistics.intervals import share_at_most
from labkit.course.exercises.on_runs.judging import (
    Blank,
    RunExercise,
    Worksheet,
    around,
    as_number,
    figure,
    not_shown,
    one_of,
    prediction,
)
from labkit.course.exercises.points import Guide, Point
from labkit.experiments.durability_matrix.findings import cells
from labkit.experiments.failover import findings as failover
from labkit.experiments.managed_failover import findings as managed
from labkit.experiments.quorum_commit import findings as quorum_commit
from labkit.results.schema.blocks import TrialBlock
from labkit.results.store import Run

_CHEAP = 1.25
"""Commits that take longer than the shortest by no more than this factor are as cheap, as far as few trials tell."""
_PHASES = ("notice", "choose", "promote", "reconnect")
_ENDS = ["detected_ms", "elected_ms", "promoted_ms", "written_ms"]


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
        hint = "Count the trials that lost rows, of all faults."
        return Point(
            f"{self.name} lost no confirmed row in this run",
            self.safe,
            hint,
            f"this run does not show {self.name} without a loss",
        )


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
        Point(
            "no other safe one has clearly shorter commits",
            way.commit_ms <= _CHEAP * min(safe),
            hint,
            "one that lost nothing has clearly shorter commits",
        ),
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
            f"{answer[1]} % is not the bound that these trials give",
        ),
    ]


def _ended(run: Run) -> pd.DataFrame:
    every = managed.cells(run)
    ended: pd.DataFrame = every[every["stopped"] & np.isfinite(every["written_ms"])]
    if ended.empty:
        raise not_shown(run, "writes that came back")
    return ended


def _longest_phase(run: Run, answer: Sequence[str]) -> list[Point]:
    """Of all faults that stopped writes, with all timings and modes that were tried: the medians."""
    ended = _ended(run)
    manager, phase = one_of(list(dict.fromkeys(ended["manager"])), answer[0]), one_of(_PHASES, answer[1])
    ends = ended.loc[ended["manager"] == manager, _ENDS].dropna()
    if ends.empty:
        raise not_shown(run, f"all phases of {manager}")
    took = ends.diff(axis=1).fillna(ends).set_axis(list(_PHASES), axis=1).median()
    return [
        Point(
            f"with {manager} it takes longest to {phase}",
            bool(took[phase] >= 0.9 * took.max()),
            "The phases follow one another, from the fault to the first row that is written again. Each begins "
            "where the one before it ends.",
            f"to {phase} is not what takes longest with {manager}",
        )
    ]


def _audited(run: Run) -> Worksheet:
    other = failover.audits(run).get("other")
    if other is None:
        raise not_shown(run, "what the other replica had", "with two replicas does")
    kept, lost = other.counts["kept"] or 0, other.counts["lost"] or 0
    heads = ["confirmed by the old primary", "of them on the other replica"]
    return Worksheet("Rows, looked up key by key.", heads, [[f"{kept + lost:,}", f"{kept:,}"]])


def _tried_ways(run: Run) -> Worksheet:
    ways = _ways(run)
    rows = [[way.name, f"{way.judged}", f"{way.losing}", f"{way.commit_ms:.3f}"] for way in ways.values()]
    heads = ["mode/level", "failovers", "of them with a loss", "median commit, ms"]
    return Worksheet("All faults together.", heads, rows, {"MODE/LEVEL": list(ways)})


def _phase_ends(run: Run) -> Worksheet:
    ended = _ended(run).dropna(subset=_ENDS)
    rows = [[row["manager"], row["fault"], *(f"{row[end]:,.0f}" for end in _ENDS)] for _, row in ended.iterrows()]
    heads = ["manager", "fault", "noticed", "chosen", "promoted", "written again"]
    choices = {"MANAGER": list(dict.fromkeys(ended["manager"])), "PHASE": list(_PHASES)}
    return Worksheet("When each phase ended, in milliseconds after the fault.", heads, rows, choices)


EXERCISES = (
    RunExercise(
        name="predict-the-outage",
        lesson="00_start_here.ipynb",
        task="The primary is killed once more. For how many milliseconds will no row be confirmed? Say it "
        "before the run, as `expect_outage_ms`; within a factor of two is right.",
        experiment="failover",
        check=prediction("expect_outage_ms", "ms", _outage, "Which step of a failover takes the longest?"),
        blanks=(Blank("expect_outage_ms", "I expect an outage of (ms)"),),
        guide=Guide(
            difficulty="easy",
            minutes=2,
            hint="Here a script sees at once that the primary is gone. What is left is to choose a replica, to "
            "promote it, and to have the other one follow it, because commits wait for a replica.",
            explanation="An outage is a sum: the time to notice the failure, to choose and promote a replica, and for "
            "the writers to find it. Here it is short, because a killed server refuses connections at once and the "
            "replica has little WAL left to replay. In production the first part is usually the largest, since a "
            "manager waits for seconds to be sure that a silent primary is dead.",
            solution="Predict the outage that the lesson's run measured on your machine: the steps are the same. "
            "docs/failover.md, under 'Where the outage goes', has the time of each.",
        ),
    ),
    RunExercise(
        name="predict-the-cost",
        repeats=True,
        task="How many times as long does a commit take that waits for a replica? Say it before the run "
        "(`expect_times`). The extra time may be off by a factor of two: if it is 1.4, then 1.2 to 1.8 are right.",
        experiment="quorum-commit",
        check=prediction(
            "expect_times", "times", _waiting, "Where does such a commit go before it is confirmed?", above=1.0
        ),
        blanks=(Blank("expect_times", "I expect it to take (times as long)"),),
        guide=Guide(
            difficulty="medium",
            minutes=3,
            hint="A commit on the primary alone waits for one flush of WAL. List what else has to happen "
            "before a replica can confirm it.",
            explanation="The primary sends WAL only after it has flushed it, so the wait for a replica comes on top "
            "of the local flush. That wait is one round trip and the replica's own write, and at the level `on` its "
            "flush too. On one machine the round trip is tiny; between regions it is tens of milliseconds, and every "
            "commit pays it.",
            solution="Time with a replica = local commit + round trip + the replica's write. On one machine the "
            "last two together take about half as long as the first, or as long: predict 1.5 to 2.",
        ),
    ),
    RunExercise(
        name="promote-the-other",
        repeats=True,
        task="With `fault=kill-one-behind`, one replica is cut off before the primary dies. The failover promotes the "
        "one that has received most. How many confirmed rows would have been lost with the other one?",
        experiment="failover",
        check=figure(
            "{} rows would have been lost",
            _not_on_the_other,
            "Every row that was confirmed was looked up on both replicas.",
        ),
        answer=("ROWS",),
        parameters=("fault=kill-one-behind",),
        worksheet=_audited,
        guide=Guide(
            difficulty="easy",
            minutes=3,
            hint="A row is lost if its commit was confirmed and the new primary does not have it.",
            explanation="Each replica receives the same WAL at its own pace, so when the primary dies they have "
            "different amounts of it. What the promoted one has not received is lost, even if another replica has it. "
            "That is why a failover compares the positions of all replicas first, and promotes the one that is "
            "furthest.",
            solution="Subtract the rows that the other replica has from those that were confirmed.",
        ),
    ),
    RunExercise(
        name="pay-for-safety",
        task="Of the modes and levels that lost no confirmed row in this run: which has the shortest commits? "
        "Answer with mode and level, such as 'async/local'.",
        experiment="durability-matrix",
        check=_safe_and_cheap,
        answer=("MODE/LEVEL",),
        caution="A few trials without a loss are no promise. `local` makes none for a failover, and `remote_write` "
        "none if the replica's machine crashes too. Where all replicas are waited for, no commit returns while one is "
        "down.",
        worksheet=_tried_ways,
        guide=Guide(
            difficulty="easy",
            minutes=3,
            hint="First strike out every line with a loss. Only then look at the times.",
            explanation="A commit survives a failover only if the promoted replica had received it, and only a commit "
            "that waits for a replica is sure of that. Each further step that it waits for, the replica's write, "
            "flush and replay, adds time, and so does each further replica. So first decide which failures you must "
            "survive, and then take the cheapest setting that promises it.",
            solution="Keep the lines in which no failover lost a row, and take the one with the shortest median "
            "commit.",
        ),
    ),
    RunExercise(
        name="doubt-a-zero",
        task="Choose a mode and level that lost nothing. Up to how many percent of such failovers could still lose "
        "a row, if you want to be wrong no more than once in 20 times? Take the trials of all faults together.",
        experiment="durability-matrix",
        check=_bound,
        answer=("MODE/LEVEL", "PERCENT"),
        caution="This bound is for this mix of faults. For one fault, count only its trials.",
        worksheet=_tried_ways,
        guide=Guide(
            difficulty="hard",
            minutes=6,
            hint="If a share p of failovers loses rows, n failovers in a row lose nothing with the probability "
            "(1 − p) to the power of n. For which p is that 0.05?",
            explanation="No loss in n trials does not show that there is none, only that losses are too rare to be "
            "sure to turn up in n. With 95 % confidence their share is below 1 − 0.05^(1/n), which for many trials is "
            "about 3/n. Trials can refute a promise quickly, but trust in it has to come from how the commit works.",
            solution="Take n, the failovers of a line without a loss, and work out 100 × (1 − 0.05^(1/n)). For n = "
            "2 that is 78 %, for n = 30 it is 9.5 %.",
        ),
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
        worksheet=_phase_ends,
        guide=Guide(
            difficulty="medium",
            minutes=4,
            hint="The figures are moments, not durations. Subtract from each the one before it.",
            explanation="A failover is a chain: notice the failure, choose a replica, promote it, and let the writers "
            "find it. A manager cannot tell a dead primary from a slow one, so most wait out a timeout or a lease, "
            "which often takes far longer than the promotion. Shorter timeouts shorten the outage, and make it "
            "likelier that a primary that was only slow is replaced.",
            solution="For each fault of one manager: notice = noticed, choose = chosen − noticed, promote = "
            "promoted − chosen, reconnect = written again − promoted. Take the median of each, and name the largest.",
        ),
    ),
)
