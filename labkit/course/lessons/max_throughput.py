"""Lesson 04: beyond a certain rate, requests queue."""

from __future__ import annotations

from labkit._internal.units import count
from labkit.analysis.answers import digits
from labkit.analysis.frames.rows import each
from labkit.analysis.frames.single_blocks import blocks
from labkit.course.runtime.declared import Lesson, Question, Told
from labkit.results.store import Run

_QUERY, _WAIT = "the time of a query", "the wait before it is sent"
_ALWAYS, _NOT_ALWAYS = "every time", "not every time"


def _rate(run: Run) -> Told:
    rate, trials = run.record.found_per_s, blocks(run)
    if rate is None:
        return Told(None, run.answer.heading)
    above = trials.loc[~trials["holds"] & (trials["offered_per_s"] > 1.001 * rate), "offered_per_s"]
    if above.empty:
        return Told(rate, "No higher rate failed, so the limit may lie further up.")
    failed = f"At {digits.figure(float(above.min()))} a second a trial failed."
    return Told(rate, f"{failed} That holds for this query, this machine and its load test: measure yours.")


def _what_grew(run: Run) -> Told:
    """From the highest rate that held to the slowest trial: just above the limit, a failure may be bad luck."""
    trials = blocks(run).dropna(subset=["p99_ms"])
    held = next(each(trials[trials["holds"]].sort_values("offered_per_s", ascending=False)))
    worst = next(each(trials.sort_values("p99_ms", ascending=False)))
    if worst.holds:
        return Told(None, "No trial was too slow.")
    query_ms = worst.service_p99_ms - held.service_p99_ms
    whole, sent = (
        " to ".join(digits.duration(getattr(trial, figure)) for trial in (held, worst))
        for figure in ("p99_ms", "service_p99_ms")
    )
    said = f"In the slowest trial, at {digits.figure(worst.offered_per_s)} a second, the p99 went from {whole}."
    said += f" Without the wait it went from {sent}."
    if query_ms > (worst.p99_ms - held.p99_ms) / 2:
        return Told(_QUERY, f"{said} The queries themselves were held up.")
    return Told(_WAIT, f"{said} The rest was spent in the queue.")


def _again(run: Run) -> Told:
    trials = blocks(run)
    rates = trials["offered_per_s"].round(3)
    repeats = trials.loc[trials["holds"].groupby(rates).cumsum() - trials["holds"] > 0, "holds"]
    if repeats.empty:
        return Told(None, "No rate that held was tried again.")
    said = f"A rate that had held was tried again in {count(len(repeats), 'trial')}, and held in {int(repeats.sum())}."
    if repeats.all():
        return Told(_ALWAYS, f"{said} Leave a margin all the same: a longer trial meets more rare delays.")
    return Told(_NOT_ALWAYS, f"{said} Near the limit one hiccup is enough, so promise less than you measured.")


LESSON = Lesson(
    experiment="max-throughput",
    shown={
        "p99_limit_ms": "the promise: 99 of 100 requests are answered within this time",
        "connections": "database connections that the requests share",
        "workload": "get-user: one row by its key; search-users: a search by name",
    },
    questions=(
        Question("Up to how many requests a second can the promise be kept?", _rate, unit="requests/s"),
        Question("When it is broken, what has grown more?", _what_grew, choices=(_QUERY, _WAIT)),
        Question("Will a rate that held once hold again?", _again, choices=(_ALWAYS, _NOT_ALWAYS)),
    ),
    quick_s=25,
    quick={"users": 20_000, "precision": 0.2, "confirm": 3, "trial_s": 0.8, "warmup_s": 0.2},
)
