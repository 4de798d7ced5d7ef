"""Exercises on runs that read: what replicas add, and what a load test says of it."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from labkit.analysis import frames
from labkit.analysis.frames.rows import each, matching
from labkit.analysis.frames.single_blocks import blocks
from labkit.analysis.statistics import compare
from labkit.checkers.comparisons import OPEN
from labkit.checkers.points import Point
from labkit.experiments.concurrency_sweep import findings as sweep
from labkit.experiments.cpu_budget import findings as cpu_budget
from labkit.experiments.measuring_honestly import findings as honesty
from labkit.experiments.run_exercises.judging import RunExercise, around, as_number, figure, not_shown, word
from labkit.names import PRIMARY_ONLY, REPLICAS
from labkit.run.store import Run

_MORE = ("more", "fewer", "unknown")
_BUDGETS = ("shared", "limited", "both", "neither")


def _what_replicas_did(run: Run) -> set[str]:
    """Of the first load: what the interval says, and `unknown` too where other programs disturbed the run."""
    found = matching(compare.arms(run, ["requests_per_s"]), arm=REPLICAS, against=PRIMARY_ONLY)
    if found.empty:
        raise not_shown(run, "what replicas change", "with both arms does")
    first = next(each(found))
    shown = "more" if first.relative_low > 0 else "fewer" if first.relative_high < 0 else "unknown"
    return {shown, "unknown"} if frames.disturbances(run) else {shown}


def _waiting_percent(run: Run) -> tuple[float, float]:
    found = matching(frames.utilisation(run), arm=PRIMARY_ONLY)
    if found.empty:
        raise not_shown(run, "how long requests waited", "on the primary alone does")
    share = 100 * float(found["wait_share"].iloc[0])
    return share - 3, share + 3


def _helpful_budget(run: Run) -> set[str]:
    """Under which all nodes together surely answered more than the primary alone."""
    found = cpu_budget.speedup(run)
    most = found[found["nodes"] == found["nodes"].max()]
    shared = most["node_cpus"].isna()
    if shared.all() or not shared.any():
        raise not_shown(run, "what a CPU budget changes", "under both budgets does")
    helped = {
        budget for budget, under in (("shared", shared), ("limited", ~shared)) if (most.loc[under, "low"] > 1).all()
    }
    return {"both"} if len(helped) == 2 else helped or {"neither"}


def _times_as_much(run: Run) -> tuple[float, float]:
    found = cpu_budget.speedup(run).dropna(subset=["node_cpus"])
    if found.empty:
        raise not_shown(run, "what nodes with a CPU budget of their own do", "under the budget `limited` does")
    return around(float(found.sort_values("nodes")["ratio"].iloc[-1]), 0.1)


def _p99_of_all(run: Run) -> tuple[float, float]:
    return around(float(honesty.averaged(run, OPEN)["pooled_ms"].iloc[0]), 0.02)


def _false_alarms(run: Run) -> tuple[float, float]:
    same = honesty.self_comparisons(run)
    if same.empty:
        raise not_shown(run, "a comparison of equals")
    found = float(same["differs"].sum())
    return found, found


def _promised(run: Run, answer: Sequence[str]) -> list[Point]:
    given, rate = as_number(answer[0]), run.record.found_per_s
    if rate is None:
        raise not_shown(run, "a rate that held", "with a higher `p99_limit_ms` may")
    return [
        Point(
            "most trials at this rate met the limit",
            given <= rate * 1.001,
            "At this rate the run has no trials that held, or more that failed.",
        ),
        Point("no higher rate is known to hold", given >= rate * 0.9, "A higher rate held too, in most of its trials."),
    ]


def _what_grew(run: Run) -> set[str]:
    """Just above the highest rate that held: both words where neither part is clearly the larger one."""
    every, rate = blocks(run), run.record.found_per_s
    failed = every[~every["holds"] & (every["offered_per_s"] > (rate or 0))]
    if failed.empty:
        raise not_shown(run, "what happens above the rate that holds", "with a higher `rate_high` does")
    first = next(each(failed.sort_values("offered_per_s")))
    share = first.service_p99_ms / first.p99_ms
    return {name for name, of_it in (("query", share), ("connection", 1 - share)) if of_it > 0.4}


def _enough_users(run: Run, answer: Sequence[str]) -> list[Point]:
    given, every = as_number(answer[0]), sweep.levels(run)
    mine = every[every["arm"] == every["arm"].iloc[0]].set_index("vus")["requests_per_s"]
    of_best = np.interp(given, mine.index.to_numpy(dtype=float), (mine / mine.max()).to_numpy())
    fewer = mine[(mine.index < given) & (mine >= 0.95 * mine.max())]
    return [
        Point(
            "throughput is not clearly lower than with more users",
            bool(given >= mine.index.min() and of_best >= 0.85),
            "More users got more requests per second answered, by more than a tenth.",
        ),
        Point(
            "fewer users would not do as well", fewer.empty, "Where does the curve of requests per second become flat?"
        ),
    ]


def _mean_latency(run: Run) -> tuple[float, float]:
    every = sweep.levels(run)
    mine = every[every["arm"] == every["arm"].iloc[0]]
    return around(float(mine.sort_values("vus")["mean_ms"].iloc[-1]), 0.05)


EXERCISES = (
    RunExercise(
        name="more-or-not",
        task="Of the first load: did two replicas answer more requests per second than the primary alone with as many "
        f"connections, or fewer, or can this run not tell? Answer {', '.join(_MORE[:-1])} or {_MORE[-1]}.",
        experiment="read-scaling",
        check=word(
            "the answer is `{}`",
            lambda _: _MORE,
            _what_replicas_did,
            "A difference has an interval. What does it mean if zero lies inside it, or outside?",
        ),
        answer=("ANSWER",),
    ),
    RunExercise(
        name="find-the-queue",
        task="More users ask than there are connections. Of the first load, on the primary alone: how many percent of "
        "its latency does a request wait for a connection?",
        experiment="read-scaling",
        check=figure(
            "a request waits for {} % of its latency",
            _waiting_percent,
            "As many requests are under way as there are users, and as many queries as there are connections.",
        ),
        answer=("PERCENT",),
    ),
    RunExercise(
        name="choose-the-budget",
        task="Under which CPU budget did all nodes together clearly answer more than the primary alone? Answer "
        f"{', '.join(_BUDGETS[:-1])} or {_BUDGETS[-1]}.",
        experiment="cpu-budget",
        check=word(
            "the answer is `{}`",
            lambda _: _BUDGETS,
            _helpful_budget,
            "The report has the ratio to the primary alone, with its interval, for each budget.",
        ),
        answer=("BUDGET",),
    ),
    RunExercise(
        name="count-the-nodes",
        task="Each node has a CPU budget of its own. How many times as much as the primary alone did all nodes answer? "
        "Work it out from the requests per second; within a tenth is right.",
        experiment="cpu-budget",
        check=figure(
            "all nodes answered {} times as much",
            _times_as_much,
            "Compare the two arms under the budget `limited`, not with what they do when they share the machine.",
        ),
        answer=("TIMES",),
    ),
    RunExercise(
        name="p99-of-a-stall",
        task="Requests arrived at a rate, and the server stalled meanwhile. What was the p99 latency of all of them, "
        "in milliseconds? Within 2 % is right.",
        experiment="measuring-honestly",
        check=figure(
            "the p99 latency is {} ms",
            _p99_of_all,
            "It is not the mean of the p99s of shorter spans, and it counts from when a request was due.",
        ),
        answer=("MS",),
    ),
    RunExercise(
        name="count-the-false-alarms",
        task="A server was compared with itself, many times. How many of these comparisons found a difference?",
        experiment="measuring-honestly",
        check=figure(
            "{} comparisons found a difference",
            _false_alarms,
            "A comparison finds a difference if zero lies outside of its interval.",
        ),
        answer=("COMPARISONS",),
    ),
    RunExercise(
        name="promise-a-rate",
        task="Your service promises a p99 latency. What is the highest rate, in requests per second, at which this run "
        "shows that the promise is kept?",
        experiment="max-throughput",
        check=_promised,
        answer=("RATE",),
    ),
    RunExercise(
        name="say-what-grew",
        task="Just above that rate the p99 latency is too long. What makes up most of it: the query, or waiting for a "
        "connection? Answer query or connection.",
        experiment="max-throughput",
        check=word(
            "most of it is the {}",
            lambda _: ("query", "connection"),
            _what_grew,
            "The table of trials has the time of the query beside the whole latency.",
        ),
        answer=("PART",),
    ),
    RunExercise(
        name="find-the-plateau",
        task="On the first arm: how many users does it take until more of them get no more requests per second?",
        experiment="concurrency-sweep",
        check=_enough_users,
        answer=("USERS",),
    ),
    RunExercise(
        name="work-out-the-latency",
        task="On the first arm, with the most users that were tried: what is the mean latency, in milliseconds? The "
        "requests per second are all that you need; within 5 % is right.",
        experiment="concurrency-sweep",
        check=figure(
            "the mean latency is {} ms",
            _mean_latency,
            "Users who never pause are always waiting for an answer. Little's law gives the rest.",
        ),
        answer=("MS",),
    ),
)
