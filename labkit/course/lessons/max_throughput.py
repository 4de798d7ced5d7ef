"""Lesson 04: beyond a certain rate, requests queue."""

from labkit._internal.number_formatting import format_duration, format_number, format_quantity
from labkit.analysis.frames.block_stats import blocks
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.course.runtime.lesson_spec import Lesson, MeasuredAnswer, Question
from labkit.results.store import Run

_QUERY, _WAIT = "the time of a query", "the wait before it is sent"
_ALWAYS, _NOT_ALWAYS = "every time", "not every time"


def _answer_max_sustainable_rate(run: Run) -> MeasuredAnswer:
    rate, trials = run.record.found_per_s, blocks(run)
    if rate is None:
        return MeasuredAnswer(None, run.answer.heading)
    above = trials.loc[~trials["holds"] & (trials["offered_per_s"] > 1.001 * rate), "offered_per_s"]
    if above.empty:
        return MeasuredAnswer(rate, "No higher rate failed, so the true limit may be higher.")
    failed = f"At {format_number(float(above.min()))} a second a trial failed."
    return MeasuredAnswer(rate, f"{failed} The result holds only for this query, machine and load test.")


def _answer_latency_growth_source(run: Run) -> MeasuredAnswer:
    """Answer whether query time or queueing time grew more under overload.

    Compare the trial at the highest sustainable rate with the trial that has the highest p99. Do not use the first
    trial that missed the latency limit: noise alone could have caused that miss.
    """
    trials = blocks(run).dropna(subset=["p99_ms"])
    passed = next(iter_rows(trials[trials["holds"]].sort_values("offered_per_s", ascending=False)))
    worst = next(iter_rows(trials.sort_values("p99_ms", ascending=False)))
    if worst.holds:
        return MeasuredAnswer(None, "No trial was too slow.")
    query_ms = worst.service_p99_ms - passed.service_p99_ms
    total_change, query_change = (
        " to ".join(format_duration(getattr(trial, figure)) for trial in (passed, worst))
        for figure in ("p99_ms", "service_p99_ms")
    )
    text = f"In the slowest trial, at {format_number(worst.offered_per_s)} a second, the p99 went from {total_change}."
    text += f" Without the queueing time, the p99 went from {query_change}."
    if query_ms > (worst.p99_ms - passed.p99_ms) / 2:
        return MeasuredAnswer(_QUERY, f"{text} The queries themselves became slower.")
    return MeasuredAnswer(_WAIT, f"{text} The rest was spent in the queue.")


def _answer_whether_rate_passes_again(run: Run) -> MeasuredAnswer:
    trials = blocks(run)
    rates = trials["offered_per_s"].round(3)
    repeats = trials.loc[trials["holds"].groupby(rates).cumsum() - trials["holds"] > 0, "holds"]
    if repeats.empty:
        return MeasuredAnswer(None, "No rate that passed was tried again.")
    tried = format_quantity(len(repeats), "trial")
    text = f"A rate that had passed was tried again in {tried}, and passed in {int(repeats.sum())}."
    if repeats.all():
        return MeasuredAnswer(_ALWAYS, f"{text} Leave headroom anyway: rare stalls are likelier in a longer trial.")
    return MeasuredAnswer(_NOT_ALWAYS, f"{text} Near the limit one short stall fails a trial, so leave headroom.")


LESSON = Lesson(
    experiment="max-throughput",
    main_parameters={
        "p99_limit_ms": "the latency limit: 99 of 100 requests are served within this time",
        "connections": "database connections that the requests share",
        "workload": "get-user: one row by its key; search-users: a search by name",
    },
    questions=(
        Question(
            "Up to how many requests a second can the latency limit be met?",
            _answer_max_sustainable_rate,
            unit="requests/s",
        ),
        Question(
            "When the limit is exceeded, what has grown more?", _answer_latency_growth_source, choices=(_QUERY, _WAIT)
        ),
        Question(
            "Will a rate that passed once pass again?",
            _answer_whether_rate_passes_again,
            choices=(_ALWAYS, _NOT_ALWAYS),
        ),
    ),
    quick_s=25,
    quick={"users": 20_000, "precision": 0.2, "confirm": 3, "trial_s": 0.8, "warmup_s": 0.2},
)
