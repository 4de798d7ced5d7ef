"""Lesson 08: behind a service, a request may spend little of its time in the database."""

import math

from labkit._internal.number_formatting import format_duration, format_number, format_two_significant_digits
from labkit.analysis.formatting import format_row_interval
from labkit.analysis.html_charts import Chart
from labkit.analysis.summaries import paired_changes
from labkit.course.runtime.lesson_spec import Lesson, MeasuredAnswer, Question, is_too_wide_to_grade
from labkit.experiments.service import mutex_cost, request_breakdown, summary
from labkit.experiments.service.findings import PRIMARY, REPLICAS
from labkit.results.store import Run

_POOL, _QUERY, _HTTP = "waiting for a connection", "in the query", "in HTTP and on the way"


def _answer_largest_latency_part(run: Run) -> MeasuredAnswer:
    if summary.build_latency_bar_chart(run) is None:
        return MeasuredAnswer(
            None, "The latency breakdown is missing, or its parts do not add up to the total latency."
        )
    parts = request_breakdown.compute_latency_breakdown(run)
    on_primary = parts[(parts["workload"] == parts["workload"].iloc[0]) & (parts["arm"] == PRIMARY)]
    part_ms = on_primary.set_index("part")["ms"]
    total, pool, query = float(part_ms.sum()), float(part_ms["pool"]), float(part_ms["query"])
    durations_ms = {_POOL: pool, _QUERY: query, _HTTP: total - pool - query}
    text = ", ".join(f"{format_duration(ms)} {where}" for where, ms in durations_ms.items())
    longest = max(durations_ms, key=durations_ms.__getitem__)
    caveat = " The database may still be the cause: slow queries keep the pool's connections busy."
    return MeasuredAnswer(
        longest, f"With the primary alone a request spent {text}.{caveat if longest == _POOL else ''}"
    )


def _answer_replica_throughput_gain(run: Run) -> MeasuredAnswer:
    row = paired_changes.build_arm_comparison_rows(run, REPLICAS, PRIMARY, "requests_per_s")[0]
    if row.change is None or is_too_wide_to_grade(row):
        return MeasuredAnswer(None, "The rounds vary too much.")
    before, after = format_number(row.before), format_number(row.value)
    text = f"The primary alone served {before} requests a second, the replicas {after}"
    if row.substantial_direction == "nothing":
        text += f": {row.verdict}"
    is_better = row.substantial_direction == "better"
    caveat = "" if is_better else " Every request still passes through the same single service process."
    return MeasuredAnswer(100 * row.change, f"{text} (95 % CI: {format_row_interval(row)} %).{caveat}")


def _answer_slowdown_explained_by_lock(run: Run) -> MeasuredAnswer:
    if (pick_ns := mutex_cost.estimate_max_mutex_cost_ns(run)) is None:
        return MeasuredAnswer(None, "Replica selection under a lock was not timed.")
    needed_ns = mutex_cost.read_reference_report_rates().implied_overhead_ns
    pick = format_number(pick_ns / 1e3, 2, math.ceil)
    needed = format_two_significant_digits(needed_ns / 1e3)
    text = f"This is an upper bound: the lock takes up to {pick} µs per request, and the slowdown equals {needed} µs."
    return MeasuredAnswer(100 * min(pick_ns / needed_ns, 1), f"{text} Measure a suspected cause before you blame it.")


def _build_chart(run: Run) -> Chart | None:
    return summary.build_latency_bar_chart(run) or summary.build_summary_chart(run)


LESSON = Lesson(
    experiment="service",
    main_parameters={
        "vus": "users; each sends its next request as soon as it has a response",
        "connections": "the service's pool: its connections to the database",
        "workloads": "get-user: one row by its key; search-users: a search by name",
    },
    questions=(
        Question(
            "Where will a request spend most of its time?", _answer_largest_latency_part, choices=(_POOL, _QUERY, _HTTP)
        ),
        Question(
            "By what percentage will two replicas raise the service's throughput?",
            _answer_replica_throughput_gain,
            unit="%",
        ),
        Question(
            "The report blamed a lock for its lower throughput. How much of that loss can a lock explain?",
            _answer_slowdown_explained_by_lock,
            unit="%",
        ),
    ),
    quick_s=35,
    quick={
        "users": 20_000,
        "workloads": "get-user",
        "vus": 100,
        "connections": 8,
        "duration_s": 2.4,
        "rounds": 4,
        "warmup_s": 0.2,
        "checked_share": 1,
        "sample_interval_s": 0.2,
        "step_s": 0,
        "repeat_disturbed": 0,
    },
    build_chart=_build_chart,
)
