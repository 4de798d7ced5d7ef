"""Exercises on capacity: the highest sustainable request rate, the throughput plateau and Little's law."""

from collections.abc import Sequence

import numpy as np

from labkit.analysis.frames.block_stats import blocks
from labkit.analysis.frames.row_helpers import filter_rows, iter_rows
from labkit.course.exercises.recorded_runs.grading import (
    RecordedRunExercise,
    RunResultsTable,
    build_choice_check,
    build_missing_data_error,
    build_number_check,
    parse_number,
    tolerance_bounds,
)
from labkit.course.exercises.rubric import CriterionResult, TeachingNotes
from labkit.experiments.concurrency_sweep import findings as sweep
from labkit.results.store import Run

_LATENCY_PARTS = ("query", "connection")


def _check_sustainable_rate(run: Run, answer: Sequence[str]) -> list[CriterionResult]:
    answered, rate = parse_number(answer[0]), run.record.found_per_s
    if rate is None:
        raise build_missing_data_error(
            run, "a rate that met the latency limit", "with a higher `p99_limit_ms` may find one"
        )
    return [
        CriterionResult(
            "most trials at this rate met the limit",
            answered <= rate * 1.001,
            "At this rate no trial met the latency limit, or most trials missed it.",
            "this run does not show that this rate meets the limit",
        ),
        CriterionResult(
            "no higher rate is known to meet the limit",
            answered >= rate * 0.9,
            "A higher rate also met the limit, in most of its trials.",
            "a clearly higher rate also meets the limit",
        ),
    ]


def _find_dominant_latency_parts(run: Run) -> set[str]:
    """Return the main cause of the p99 latency at the lowest request rate that overloaded the server.

    The result contains "query" (execution time), "connection" (waiting for one), or both if they are about equal.
    """
    trials, rate = blocks(run), run.record.found_per_s
    failed = trials[~trials["holds"] & (trials["offered_per_s"] > (rate or 0))]
    if failed.empty:
        raise build_missing_data_error(
            run, "what happens above the highest sustainable rate", "with a higher `rate_high` measures it"
        )
    lowest_failure = next(iter_rows(failed.sort_values("offered_per_s")))
    share = lowest_failure.service_p99_ms / lowest_failure.p99_ms
    return {name for name, fraction in (("query", share), ("connection", 1 - share)) if fraction > 0.4}


def _check_plateau(run: Run, answer: Sequence[str]) -> list[CriterionResult]:
    answered, levels = parse_number(answer[0]), sweep.compute_stats_by_user_count(run)
    rates = levels[levels["arm"] == levels["arm"].iloc[0]].set_index("vus")["requests_per_s"]
    share_of_best = np.interp(answered, rates.index.to_numpy(dtype=float), (rates / rates.max()).to_numpy())
    sufficient_levels = rates[(rates.index < answered) & (rates >= 0.95 * rates.max())]
    return [
        CriterionResult(
            "throughput is not clearly lower than with more users",
            bool(answered >= rates.index.min() and share_of_best >= 0.85),
            "With more users, throughput was over 10 % higher.",
            "more users get clearly more requests per second",
        ),
        CriterionResult(
            "fewer users would give lower throughput",
            sufficient_levels.empty,
            "Where does the curve of requests per second become flat?",
            "fewer users would reach the same throughput",
        ),
    ]


def _compute_mean_latency_bounds(run: Run) -> tuple[float, float]:
    levels = sweep.compute_stats_by_user_count(run)
    first_arm = levels[levels["arm"] == levels["arm"].iloc[0]]
    return tolerance_bounds(float(first_arm.sort_values("vus")["mean_ms"].iloc[-1]), 0.05)


def _build_rates_worksheet(run: Run) -> RunResultsTable:
    by_rate = blocks(run).groupby("offered_per_s")["holds"]
    rows = [[f"{rate:,.0f}", f"{len(group)}", f"{group.sum()}"] for rate, group in by_rate]
    caption = f"The limit: a p99 latency of at most {run.parameter('p99_limit_ms', float):g} ms."
    return RunResultsTable(caption, ["requests/s", "trials", "trials within the limit"], rows)


def _build_latencies_worksheet(run: Run) -> RunResultsTable:
    rows = [
        [f"{row.offered_per_s:,.0f}", "yes" if row.holds else "no", f"{row.p99_ms:,.1f}", f"{row.service_p99_ms:,.1f}"]
        for row in iter_rows(blocks(run).sort_values("offered_per_s"))
    ]
    headers = ["requests/s", "within the limit", "p99 latency, ms", "p99 query time, ms"]
    return RunResultsTable("One row per trial.", headers, rows, {"PART": _LATENCY_PARTS})


def _build_users_worksheet(run: Run) -> RunResultsTable:
    levels = sweep.compute_stats_by_user_count(run)
    arm = levels["arm"].iloc[0]
    rows = [[f"{row.vus:,.0f}", f"{row.requests_per_s:,.0f}"] for row in iter_rows(filter_rows(levels, arm=arm))]
    return RunResultsTable(f"The first arm, {arm}.", ["users", "requests/s"], rows)


EXERCISES = (
    RecordedRunExercise(
        name="promise-a-rate",
        task="Your service has a p99 latency SLO. What is the highest rate, in requests per second, at which this run "
        "shows that this latency limit is met?",
        experiment="max-throughput",
        check=_check_sustainable_rate,
        answer=("RATE",),
        worksheet=_build_rates_worksheet,
        guide=TeachingNotes(
            difficulty="easy",
            minutes=2,
            hint="A rate is sustainable if most of its trials met the latency limit. One good trial may be luck.",
            explanation="Capacity is the highest rate at which the latency limit is met, not the highest that the "
            "server can serve at all. Near that rate a small disturbance builds a queue, so the same rate passes in "
            "one trial and fails in the next. Plan for less than you measured, with headroom for bursts and for the "
            "loss of a server.",
            solution="Take the highest rate at which most trials met the limit.",
        ),
    ),
    RecordedRunExercise(
        name="say-what-grew",
        task="Just above the highest sustainable rate, the p99 latency is too high. What makes up most of it: the "
        "query, or the wait until it is sent on a connection? Answer query or connection.",
        experiment="max-throughput",
        check=build_choice_check(
            "most of the latency comes from the {}",
            lambda _: _LATENCY_PARTS,
            _find_dominant_latency_parts,
            "Compare the time of the query with the whole latency, at the lowest rate that failed.",
        ),
        answer=("PART",),
        caution="The wait starts at a request's scheduled time. On a busy machine the load generator itself may be "
        "late, and then a request waits although a connection is free.",
        worksheet=_build_latencies_worksheet,
        guide=TeachingNotes(
            difficulty="medium",
            minutes=3,
            hint="Latency is the wait until a request is sent, plus the query. Find the lowest rate that failed above "
            "the sustainable one, and compare the two times there.",
            explanation="Requests sent at a set rate keep coming when the server slows down. Once they come about "
            "as fast as they are served, they queue for a connection, and that wait can grow without limit while "
            "each query takes as long as before. If the query time grew, the queue is inside the server, where too "
            "many connections share the CPU or a lock.",
            solution="Just above the sustainable rate, divide the p99 of the query by the p99 of the whole latency. "
            "Above 0.5 the answer is query; below 0.5 it is connection.",
        ),
    ),
    RecordedRunExercise(
        name="find-the-plateau",
        task="At how many users does throughput stop growing? If the run has several arms, take the first.",
        experiment="concurrency-sweep",
        check=_check_plateau,
        answer=("USERS",),
        worksheet=_build_users_worksheet,
        guide=TeachingNotes(
            difficulty="easy",
            minutes=2,
            hint="Read down the table until throughput stops growing.",
            explanation="With few users the server is idle part of the time, so each further user adds throughput. "
            "Once some resource is busy all the time, throughput stays flat or falls. Every user beyond that point "
            "only makes the queue longer, which raises the latency of every request.",
            solution="Find the highest requests per second, and take the fewest users that get about 95 % of it.",
        ),
    ),
    RecordedRunExercise(
        name="work-out-the-latency",
        task="With the most users that were tried, on the first arm: what is the mean latency, in milliseconds? The "
        "requests per second are all that you need. The tolerance is 5 %.",
        experiment="concurrency-sweep",
        check=build_number_check(
            "the mean latency is {} ms",
            _compute_mean_latency_bounds,
            "Users who never pause are always waiting for a response. Now apply Little's law.",
        ),
        answer=("MS",),
        worksheet=_build_users_worksheet,
        guide=TeachingNotes(
            difficulty="medium",
            minutes=3,
            hint="Little's law: requests in flight = requests per second × mean latency. How many requests are "
            "in flight?",
            explanation="Little's law says that the mean number of requests in flight is the throughput times the "
            "mean latency, in any system that is stable. Users who never pause have one request in flight each, so "
            "the mean latency is the users divided by the throughput. On the plateau twice the users therefore wait "
            "twice as long, and the latency of such a test says more about the test than about the server.",
            solution="1000 × users ÷ requests per second, from the row with the most users. With 512 users and "
            "8,000 requests per second that is 64 ms.",
        ),
    ),
)
