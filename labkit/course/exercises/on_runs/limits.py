"""Exercises on runs that look for a limit: of the rate, or of the users."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from labkit.analysis.frames.rows import each
from labkit.analysis.frames.single_blocks import blocks
from labkit.course.exercises.on_runs import worksheets
from labkit.course.exercises.on_runs.judging import RunExercise, around, as_number, figure, not_shown, word
from labkit.course.exercises.on_runs.worksheets import SLOW_PARTS
from labkit.course.exercises.points import Guide, Point
from labkit.experiments.concurrency_sweep import findings as sweep
from labkit.results.store import Run


def _promised(run: Run, answer: Sequence[str]) -> list[Point]:
    given, rate = as_number(answer[0]), run.record.found_per_s
    if rate is None:
        raise not_shown(run, "a rate that held", "with a higher `p99_limit_ms` may")
    return [
        Point(
            "most trials at this rate met the limit",
            given <= rate * 1.001,
            "At this rate the run has no trials that held, or more that failed.",
            "this run does not show that this rate holds",
        ),
        Point(
            "no higher rate is known to hold",
            given >= rate * 0.9,
            "A higher rate held too, in most of its trials.",
            "a clearly higher rate holds too",
        ),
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
            "more users get clearly more requests per second",
        ),
        Point(
            "fewer users would not do as well",
            fewer.empty,
            "Where does the curve of requests per second become flat?",
            "fewer users would do as well",
        ),
    ]


def _mean_latency(run: Run) -> tuple[float, float]:
    every = sweep.levels(run)
    mine = every[every["arm"] == every["arm"].iloc[0]]
    return around(float(mine.sort_values("vus")["mean_ms"].iloc[-1]), 0.05)


EXERCISES = (
    RunExercise(
        name="promise-a-rate",
        task="Your service promises a p99 latency. What is the highest rate, in requests per second, at which this run "
        "shows that the promise is kept?",
        experiment="max-throughput",
        check=_promised,
        answer=("RATE",),
        worksheet=worksheets.trials,
        guide=Guide(
            difficulty="easy",
            minutes=2,
            hint="A rate holds if most of its trials held. One good trial may be luck.",
            explanation="Capacity is the highest rate at which the promise about latency is kept, not the highest "
            "that the server can answer at all. Near that rate a small disturbance builds a queue, so the same rate "
            "holds in one trial and fails in the next. Promise less than you measured, to leave room for bursts and "
            "for the loss of a server.",
            solution="Take the highest rate at which most trials held.",
        ),
    ),
    RunExercise(
        name="say-what-grew",
        task="Just above the highest rate that holds, the p99 latency is too long. What makes up most of it: the "
        "query, or the wait until it is sent on a connection? Answer query or connection.",
        experiment="max-throughput",
        check=word(
            "most of it is the {}",
            lambda _: SLOW_PARTS,
            _what_grew,
            "Compare the time of the query with the whole latency, at the lowest rate that failed.",
        ),
        answer=("PART",),
        caution="The wait counts from when a request was due. On a busy machine the load generator itself may be "
        "late, and then a request waits although a connection is free.",
        worksheet=worksheets.trial_times,
        guide=Guide(
            difficulty="medium",
            minutes=3,
            hint="Latency is the wait until a request is sent, plus the query. Find the lowest rate that failed above "
            "the one that holds, and compare the two times there.",
            explanation="Requests that arrive at a rate do not slow down when the server does. Once they come about "
            "as fast as they are answered, they queue for a connection, and that wait can grow without limit while "
            "each query takes as long as before. If the query itself grew, the queue is inside the server, where too "
            "many connections share the CPU or a lock.",
            solution="Just above the rate that holds, divide the p99 of the query by the p99 of the whole latency. "
            "Above a half it is the query; below, the wait until it is sent.",
        ),
    ),
    RunExercise(
        name="find-the-plateau",
        task="How many users does it take until more of them get no more requests per second? Of several arms, take "
        "the first.",
        experiment="concurrency-sweep",
        check=_enough_users,
        answer=("USERS",),
        worksheet=worksheets.users_and_rates,
        guide=Guide(
            difficulty="easy",
            minutes=2,
            hint="Go down the lines until the requests per second stop growing.",
            explanation="With few users the server is idle part of the time, so each further user adds throughput. "
            "Once some resource is busy all the time, throughput stays flat or falls. Every user beyond that point "
            "only makes the queue longer, and with it the latency of all.",
            solution="Find the highest requests per second, and take the fewest users that get about 95 % of it.",
        ),
    ),
    RunExercise(
        name="work-out-the-latency",
        task="With the most users that were tried, on the first arm: what is the mean latency, in milliseconds? The "
        "requests per second are all that you need; within 5 % is right.",
        experiment="concurrency-sweep",
        check=figure(
            "the mean latency is {} ms",
            _mean_latency,
            "Users who never pause are always waiting for an answer. Little's law gives the rest.",
        ),
        answer=("MS",),
        worksheet=worksheets.users_and_rates,
        guide=Guide(
            difficulty="medium",
            minutes=3,
            hint="Little's law: requests under way = requests per second × mean latency. How many requests are "
            "under way?",
            explanation="Little's law says that the mean number of requests under way is the throughput times the "
            "mean latency, in any system that is stable. Users who never pause have one request under way each, so "
            "the mean latency is the users divided by the throughput. On the plateau twice the users therefore wait "
            "twice as long, and the latency of such a test says more about the test than about the server.",
            solution="1000 × users ÷ requests per second, of the line with the most users. With 512 users and "
            "8,000 requests per second that is 64 ms.",
        ),
    ),
)
