"""Lesson 09: a router that sends reads to replicas must also detect a failed replica."""

import math
from typing import Any

from labkit._internal import names
from labkit._internal.number_formatting import (
    format_change_interval,
    format_relative_change,
    format_two_significant_digits,
)
from labkit.analysis.formatting import capitalize_first
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.html_charts import Bar, BarChart, Chart, SideBySideCharts
from labkit.course.runtime.lesson_spec import MAX_GRADED_LIMIT, Lesson, MeasuredAnswer, Question
from labkit.experiments.routing.failure_stats import describe_failure, summarize_failure_trials
from labkit.experiments.routing.route_costs import cost_per_route, is_balancer
from labkit.results.checkers.arm_comparisons import ROUND_ROBIN
from labkit.results.schema.answer import judge_change
from labkit.results.store import Run

_YES, _NO = "yes, soon", "no"


def _index_replica_kill_results_by_route(run: Run) -> dict[str, Any]:
    failures = summarize_failure_trials(run)
    return {row.route: row for row in iter_rows(failures[failures["trouble"] == "killed"])}


def _answer_round_robin_outage(run: Run) -> MeasuredAnswer:
    routes = _index_replica_kill_results_by_route(run)
    round_robin, best = routes[ROUND_ROBIN], min(routes.values(), key=lambda row: row.bad_s)
    text = f"Round-robin kept sending reads to the dead replica, and {round_robin.errors:,.0f} reads failed."
    if best.bad_s < round_robin.bad_s:
        text += f" On the best route, {best.route}, {best.errors:,.0f} failed."
    return MeasuredAnswer(round_robin.bad_s, text)


def _answer_whether_libpq_rebalances(run: Run) -> MeasuredAnswer:
    row = _index_replica_kill_results_by_route(run)[names.LIBPQ]
    if math.isnan(row.even_s):
        return MeasuredAnswer(None, "The trial ended too soon after the replica was restarted.")
    if math.isinf(row.even_s):
        text = "libpq chooses a host when it opens a connection. Connections that moved to the other replica stay there"
        return MeasuredAnswer(_NO, f"{text}: give pooled connections a limited lifetime.")
    return MeasuredAnswer(
        _YES,
        f"After {format_two_significant_digits(row.even_s)} s the replica served half "
        "of its normal share of reads again, because new connections were opened to it.",
    )


def _answer_balancer_throughput(run: Run) -> MeasuredAnswer:
    route_costs = cost_per_route(run)
    equal_replicas = route_costs[route_costs["condition"] == "alike"]
    if (row := next((row for row in iter_rows(equal_replicas) if is_balancer(row.route)), None)) is None:
        return MeasuredAnswer(None, "The run tested no balancer. `labkit doctor` says how to install one.")
    low, high = row.relative_low, row.relative_high
    if math.isnan(low) or (low < 0 < high and max(-low, high) > MAX_GRADED_LIMIT):
        return MeasuredAnswer(None, "The rounds vary too much.")
    interval = format_change_interval(low, high)
    change = f"{format_relative_change(row.relative)} (95 % CI: {interval} %)"
    verdict = judge_change(row.relative, low, high)
    if verdict not in ("higher", "lower"):
        return MeasuredAnswer(100 * (1 + row.relative), f"{row.route} against round-robin: {change}, {verdict}.")
    text = f"{row.route} changed the reads per second by {change}."
    cause = " Each request passes through one more program, which needs CPU too." if verdict == "lower" else ""
    return MeasuredAnswer(100 * (1 + row.relative), text + cause)


def _build_chart(run: Run) -> Chart:
    failures = summarize_failure_trials(run)
    failures = failures[failures["trouble"].isin(("killed", "paused"))]
    if failures.empty:
        raise LookupError("troubles")
    axis_max, charts = max(float(failures["bad_s"].max()), 1.0), []
    for kind, rows in failures.groupby("trouble", sort=False):
        bars = [
            Bar(
                row.route,
                row.bad_s,
                f"{format_two_significant_digits(row.bad_s)} s",
                f"{row.errors:,.0f} failed",
                tone="red",
            )
            for row in iter_rows(rows)
        ]
        title = capitalize_first(describe_failure(str(kind)))
        charts.append(BarChart(title, bars, "seconds in which reads failed or hung", axis_max))
    return SideBySideCharts(charts)


LESSON = Lesson(
    experiment="routing",
    main_parameters={
        "routes": "how a read is routed to a replica",
        "troubles": "what happens to one replica: killed, paused, behind",
        "trouble_s": "seconds until the replica is started again",
    },
    questions=(
        Question(
            "A replica is killed, and later started again. For how long do round-robin's reads fail?",
            _answer_round_robin_outage,
            unit="s",
        ),
        Question(
            "The replica is back. Will libpq send it reads again?",
            _answer_whether_libpq_rebalances,
            choices=(_YES, _NO),
        ),
        Question(
            "With healthy replicas, what is a balancer's throughput, as a percentage of round-robin's?",
            _answer_balancer_throughput,
            unit="%",
            neutral_value=100,
        ),
    ),
    quick_s=35,
    quick={
        "users": 5000,
        "routes": "round-robin,least-in-flight-watched,libpq,haproxy-leastconn",
        "workloads": "get-user",
        "vus": 50,
        "connections": 8,
        "block_s": 0.4,
        "rounds": 5,
        "repeat_disturbed": 0,
        "conditions": "alike",
        "troubles": "killed",
        "trials": 1,
        "after_s": 4,
    },
    build_chart=_build_chart,
)
