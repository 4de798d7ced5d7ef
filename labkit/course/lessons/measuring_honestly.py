"""Lesson 03: users who wait send nothing, so their test hardly sees a stall."""

from __future__ import annotations

from labkit._internal.units import count
from labkit.analysis.answers import digits
from labkit.analysis.statistics.intervals import most_by_chance
from labkit.course.runtime.declared import Lesson, Question, Told
from labkit.experiments.measuring_honestly import answer, findings
from labkit.results.checkers.comparisons import CLOSED, OPEN
from labkit.results.store import Run


def _p99(run: Run, arm: str) -> Told:
    if (when := findings.stall(run, arm)) is None:
        return Told(None, "The stall did not fall into the measured part.")
    load, stall_ms = findings.headline(run).set_index("arm").loc[arm].to_dict(), 1e3 * (when[1] - when[0])
    slow, every = findings.slower(run, arm, answer.SLOW * stall_ms), int(load["requests"])
    said = f"The server stalled for {digits.duration(stall_ms)}, and {slow:,} of {every:,} requests were slow"
    said += f": {digits.percent(slow / every)}."
    if slow < every / 100:
        why = " A user who waits sends nothing." * (arm == CLOSED)
        return Told(load["p99_ms"], f"{said}{why} The p99 ignores the slowest 1 %, and with them the stall.")
    why = " Requests kept coming, and each had to wait for the stall's end." * (arm == OPEN)
    return Told(load["p99_ms"], f"{said}{why} That is at least 1 %, so the p99 shows it.")


def _false_alarms(run: Run) -> Told:
    same = findings.self_comparisons(run)
    if same.empty:
        return Told(None, "No comparison of the server with itself was finished.")
    wrong = int(same["differs"].sum())
    said = f"It was {wrong} of {count(len(same), 'comparison')}."
    if wrong > most_by_chance(len(same)):
        return Told(100 * wrong / len(same), f"{said} That is more than chance explains. Was the machine steady?")
    return Told(
        100 * wrong / len(same), f"{said} A 95 % range misses once in 20: compare often, and you find something."
    )


LESSON = Lesson(
    experiment="measuring-honestly",
    shown={
        "stall_s": "seconds for which the server is frozen",
        "vus": "first test: users who wait for their answers",
        "rate": "both tests: requests per second",
    },
    questions=(
        Question("What p99 will the test with waiting users report?", lambda run: _p99(run, CLOSED), unit="ms"),
        Question("And the test whose requests keep coming?", lambda run: _p99(run, OPEN), unit="ms"),
        Question("Then we compare the server with itself. How often will it seem to differ?", _false_alarms, unit="%"),
    ),
    quick_s=30,
    quick={
        "users": 20_000,
        "block_s": 3,
        "vus": 8,
        "rate": 1000.0,
        "connections": 8,
        "little_levels": "4",
        "comparisons": 8,
        "pairs": 3,
        "pair_block_s": 0.1,
        "warmup_s": 0.1,
    },
)
