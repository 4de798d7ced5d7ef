"""Lesson 03: a closed-loop test sends nothing during a stall, so its p99 hides the stall (coordinated omission)."""

from labkit._internal.number_formatting import format_duration, format_percent, format_quantity
from labkit.analysis.statistics.intervals import binomial_upper_quantile
from labkit.course.runtime.lesson_spec import Lesson, MeasuredAnswer, Question
from labkit.experiments.measuring_honestly import findings, summary
from labkit.results.checkers.arm_comparisons import CLOSED_LOOP, OPEN_LOOP
from labkit.results.store import Run


def _answer_reported_p99(run: Run, arm: str) -> MeasuredAnswer:
    if (stall := findings.find_stall_interval(run, arm)) is None:
        return MeasuredAnswer(None, "The stall was outside the measurement window.")
    load, stall_ms = (
        findings.tabulate_main_metrics(run).set_index("arm").loc[arm].to_dict(),
        1e3 * (stall[1] - stall[0]),
    )
    slow, total = (
        findings.count_responses_slower_than(run, arm, summary.SLOW_SHARE_OF_STALL * stall_ms),
        int(load["requests"]),
    )
    text = f"The server stalled for {format_duration(stall_ms)}, and {slow:,} of {total:,} requests were slow"
    text += f": {format_percent(slow / total)}."
    if slow < total / 100:
        text += " A user who waits sends nothing." if arm == CLOSED_LOOP else ""
        return MeasuredAnswer(load["p99_ms"], f"{text} The p99 ignores the slowest 1 %, and with them the stall.")
    text += " Requests kept coming, and each had to wait for the stall's end." if arm == OPEN_LOOP else ""
    return MeasuredAnswer(load["p99_ms"], f"{text} At least 1 % were slow, so the p99 shows the stall.")


def _answer_false_positive_rate(run: Run) -> MeasuredAnswer:
    comparisons = findings.compare_server_with_itself(run)
    if comparisons.empty:
        return MeasuredAnswer(None, "No comparison of the server with itself was finished.")
    false_positives = int(comparisons["differs"].sum())
    text = f"A difference appeared in {false_positives} of {format_quantity(len(comparisons), 'comparison')}."
    if false_positives > binomial_upper_quantile(len(comparisons)):
        text += " That is more than chance explains. Was the machine steady?"
    else:
        text += " A 95 % confidence interval is wrong one time in 20: among many comparisons, expect false positives."
    return MeasuredAnswer(100 * false_positives / len(comparisons), text)


LESSON = Lesson(
    experiment="measuring-honestly",
    main_parameters={
        "stall_s": "seconds for which the server is frozen",
        "vus": "first test: users who wait for their responses",
        "rate": "both tests: requests per second",
    },
    questions=(
        Question(
            "What p99 will the test with waiting users report?",
            lambda run: _answer_reported_p99(run, CLOSED_LOOP),
            unit="ms",
        ),
        Question(
            "And the test whose requests keep coming?", lambda run: _answer_reported_p99(run, OPEN_LOOP), unit="ms"
        ),
        Question(
            "Then we compare the server with itself. How often will it seem to differ?",
            _answer_false_positive_rate,
            unit="%",
        ),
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
