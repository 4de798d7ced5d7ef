"""Exercises on read scaling, CPU budgets and the interpretation of load test results."""

import pandas as pd

from labkit._internal.names import PRIMARY_ONLY, REPLICAS
from labkit._internal.number_formatting import format_number
from labkit.analysis import frames
from labkit.analysis.frames.measured_blocks import find_recorded_arm
from labkit.analysis.frames.row_helpers import filter_rows, iter_rows
from labkit.analysis.statistics import compare
from labkit.analysis.summaries.paired_changes import build_arm_comparison_rows
from labkit.course.exercises.recorded_runs.grading import (
    RecordedRunExercise,
    RunResultsTable,
    build_choice_check,
    build_missing_data_error,
    build_number_check,
    tolerance_bounds,
)
from labkit.course.exercises.rubric import TeachingNotes
from labkit.experiments.cpu_budget import findings as cpu_budget
from labkit.experiments.measuring_honestly import findings as honesty
from labkit.results.checkers.arm_comparisons import OPEN_LOOP
from labkit.results.schema.answer import MIN_SUBSTANTIAL_CHANGE
from labkit.results.store import Run

_DIRECTIONS = ("more", "fewer", "unknown")
_BUDGETS = ("shared", "limited", "both", "neither")


def _classify_throughput_change(run: Run) -> set[str]:
    """Return the accepted answers to: do replicas serve `more` or `fewer` requests/s than the primary alone?

    Only the first workload counts. `unknown` is accepted if the difference is not significant or under 10 %, or if
    other programs used the CPU during the run.
    """
    replicas = find_recorded_arm(run, REPLICAS)
    comparisons = filter_rows(compare.arms(run, ["requests_per_s"]), arm=replicas, against=PRIMARY_ONLY)
    if comparisons.empty:
        raise build_missing_data_error(run, "what replicas change", "with both arms measures it")
    first = next(iter_rows(comparisons))
    direction = "more" if first.relative_low > 0 else "fewer" if first.relative_high < 0 else "unknown"
    may_not_repeat = abs(first.relative) < MIN_SUBSTANTIAL_CHANGE or frames.disturbances(run)
    return {direction, "unknown"} if may_not_repeat else {direction}


def _compute_pool_wait_bounds(run: Run) -> tuple[float, float]:
    utilisation = filter_rows(frames.utilisation(run), arm=PRIMARY_ONLY)
    if utilisation.empty:
        raise build_missing_data_error(run, "how long requests waited", "on the primary alone measures it")
    share = 100 * float(utilisation["wait_share"].iloc[0])
    return share - 3, share + 3


def _find_cpu_budget_with_speedup(run: Run) -> set[str]:
    """Return the CPU budget under which the largest cluster was clearly faster than the primary alone.

    The gain must be significant and at least 10 %. The result is a set of one word: "shared", "limited", "both" or
    "neither".
    """
    speedups = cpu_budget.compute_speedups(run)
    largest = speedups[speedups["nodes"] == speedups["nodes"].max()]
    shared = largest["node_cpus"].isna()
    if shared.all() or not shared.any():
        raise build_missing_data_error(run, "what a CPU budget changes", "under both budgets measures it")
    is_faster = (largest["low"] > 1) & (largest["ratio"] - 1 >= MIN_SUBSTANTIAL_CHANGE)
    helped = {budget for budget, rows in (("shared", shared), ("limited", ~shared)) if is_faster[rows].all()}
    return {"both"} if len(helped) == 2 else helped or {"neither"}


def _compute_speedup_bounds(run: Run) -> tuple[float, float]:
    speedups = cpu_budget.compute_speedups(run).dropna(subset=["node_cpus"])
    if speedups.empty:
        raise build_missing_data_error(
            run, "the speedup with a CPU budget for each node", "under the budget `limited` measures it"
        )
    return tolerance_bounds(float(speedups.sort_values("nodes")["ratio"].iloc[-1]), 0.1)


def _compute_overall_p99_bounds(run: Run) -> tuple[float, float]:
    return tolerance_bounds(float(honesty.compare_averaged_with_true_p99(run, OPEN_LOOP)["pooled_ms"].iloc[0]), 0.02)


def _count_false_positives(run: Run) -> tuple[float, float]:
    comparisons = honesty.compare_server_with_itself(run)
    if comparisons.empty:
        raise build_missing_data_error(run, "a comparison of a server with itself")
    false_positives = float(comparisons["differs"].sum())
    return false_positives, false_positives


def _format_change(share: float) -> str:
    """Format a change with its sign, however small it is: students count the intervals whose ends have one sign."""
    return f"{100 * share:+.1f} %".replace("-", "−")


def _format_interval(low: float, high: float) -> str:
    return "none" if pd.isna(low) else f"{_format_change(low)} … {_format_change(high)}"


def _build_throughput_change_worksheet(run: Run) -> RunResultsTable:
    """Tabulate the throughput with and without replicas, as the run's summary does."""
    rows = [
        [
            row.label,
            format_number(row.before),
            format_number(row.value),
            "none" if row.change is None else _format_change(row.change),
            "none" if row.low is None or row.high is None else _format_interval(row.low, row.high),
        ]
        for row in build_arm_comparison_rows(run, find_recorded_arm(run, REPLICAS), PRIMARY_ONLY, "requests_per_s")[:1]
    ]
    headers = ["query", "primary alone", "replicas", "change", "95 % confidence interval"]
    return RunResultsTable("Requests per second.", headers, rows, {"ANSWER": _DIRECTIONS})


def _build_pool_usage_worksheet(run: Run) -> RunResultsTable:
    headline = filter_rows(frames.headline(run), arm=PRIMARY_ONLY).iloc[:1]
    busy = filter_rows(frames.utilisation(run), arm=PRIMARY_ONLY)["pool_busy"].iloc[:1]
    counts = [f"{run.parameter(name, int):,}" for name in ("vus", "connections")]
    rows = [[load, *counts, f"{100 * share:.0f} %"] for load, share in zip(headline["workload"], busy, strict=False)]
    return RunResultsTable("The primary alone.", ["load", "users", "connections", "connections in use"], rows)


def _build_cpu_budgets_worksheet(run: Run) -> RunResultsTable:
    rows = [
        [
            "shared" if pd.isna(row.node_cpus) else "limited",
            f"{row.nodes}",
            f"{row.ratio:.2f}",
            "" if pd.isna(row.low) else f"{row.low:.2f} … {row.high:.2f}",
        ]
        for row in iter_rows(cpu_budget.compute_speedups(run))
    ]
    caption = "Requests per second, as a ratio to the primary alone under the same budget."
    return RunResultsTable(
        caption, ["budget", "nodes", "ratio", "95 % confidence interval"], rows, {"BUDGET": _BUDGETS}
    )


def _build_limited_cpu_worksheet(run: Run) -> RunResultsTable:
    limited = cpu_budget.compute_speedups(run).dropna(subset=["node_cpus"])
    rows = [[row.arm, f"{row.nodes}", f"{row.requests_per_s:,.0f}"] for row in iter_rows(limited)]
    return RunResultsTable("Each node has a CPU budget of its own.", ["arm", "nodes", "requests/s"], rows)


def _build_percentiles_worksheet(run: Run) -> RunResultsTable:
    spans = honesty.compare_averaged_with_true_p99(run, OPEN_LOOP)
    rows = [
        [OPEN_LOOP, f"the mean of the p99s of each {row.span_s:g} s", f"{row.averaged_ms:,.2f}"]
        for row in iter_rows(spans)
    ]
    for row in iter_rows(filter_rows(frames.headline(run), arm=OPEN_LOOP).iloc[:1]):
        rows.append([OPEN_LOOP, "all requests, from when they were due", f"{spans['pooled_ms'].iloc[0]:,.2f}"])
        rows.append([OPEN_LOOP, "all requests, from when they were sent", f"{row.service_p99_ms:,.2f}"])
    return RunResultsTable(
        "Different ways to compute the p99 latency of this load.", ["load", "computed from", "ms"], rows
    )


def _build_self_comparisons_worksheet(run: Run) -> RunResultsTable:
    rows = [
        [f"{number}", _format_change(row.relative), _format_interval(row.relative_low, row.relative_high)]
        for number, row in enumerate(iter_rows(honesty.compare_server_with_itself(run)), 1)
    ]
    return RunResultsTable(
        "One server compared with itself.", ["comparison", "change", "95 % confidence interval"], rows
    )


EXERCISES = (
    RecordedRunExercise(
        name="more-or-not",
        task="Did the replicas serve more requests per second than the primary alone, or fewer? Answer unknown if this "
        "run is inconclusive. If it has several queries, use the first.",
        experiment="read-scaling",
        check=build_choice_check(
            "the answer is `{}`",
            lambda _: _DIRECTIONS,
            _classify_throughput_change,
            "The change has a confidence interval. What does it mean if zero lies inside it, or outside?",
        ),
        answer=("ANSWER",),
        worksheet=_build_throughput_change_worksheet,
        guide=TeachingNotes(
            difficulty="easy",
            minutes=2,
            hint="Do not look at the change alone. The confidence interval contains all changes that are consistent "
            "with the measurements.",
            explanation="Rounds differ by chance, so a run gives a confidence interval for the change, not a single "
            "value. Only if the whole interval lies on one side of zero does the run show a gain or a loss. If zero is "
            "inside, the answer is not that both are equal, but that this run is inconclusive.",
            solution="The whole interval above 0 %: more. The whole interval below 0 %: fewer. Zero inside it: "
            "unknown. A change of under 10 % often does not repeat, so unknown is accepted for it too.",
        ),
    ),
    RecordedRunExercise(
        name="find-the-queue",
        task="There are more users than connections. On the primary alone, for what percentage of its time "
        "does a request wait for a connection? If the run has several queries, use the first.",
        experiment="read-scaling",
        check=build_number_check(
            "a request waits for {} % of its latency",
            _compute_pool_wait_bounds,
            "As many requests are in flight as there are users, and as many queries as there are connections.",
        ),
        answer=("PERCENT",),
        worksheet=_build_pool_usage_worksheet,
        guide=TeachingNotes(
            difficulty="medium",
            minutes=3,
            hint="At any moment, each user either has a connection or waits for one. What share of the users waits?",
            explanation="Users who never pause always have one request in flight, and only as many of those run as "
            "there are connections. All the others wait, and by Little's law the share of requests that wait is also "
            "the share of its time that a request waits. So most of this latency is a queue in the client, which no "
            "statistic of the server shows.",
            solution="100 × (1 − connections ÷ users), if the connections are always in use. With 200 users and 16 "
            "connections that is 92 %.",
        ),
    ),
    RecordedRunExercise(
        name="choose-the-budget",
        task="Under which CPU budget did the largest cluster serve clearly more requests than the primary alone? "
        f"Answer {', '.join(_BUDGETS[:-1])} or {_BUDGETS[-1]}.",
        experiment="cpu-budget",
        check=build_choice_check(
            "the answer is `{}`",
            lambda _: _BUDGETS,
            _find_cpu_budget_with_speedup,
            "Look at the ratio to the primary alone under each budget. Is it at least 1.1, and significant?",
        ),
        answer=("BUDGET",),
        worksheet=_build_cpu_budgets_worksheet,
        guide=TeachingNotes(
            difficulty="easy",
            minutes=2,
            hint="A ratio of 1 means no change. For each budget, look at the row with the most nodes.",
            explanation="A replica adds a server process, not a processor. Where all nodes share the same cores they "
            "divide what the primary had alone, and they can gain only if the primary left cores idle. With a CPU "
            "budget for each node, as with a machine for each, every replica brings capacity of its own.",
            solution="For each budget take the row with the most nodes. That budget helped if the lower end of "
            "its interval is above 1.",
        ),
    ),
    RecordedRunExercise(
        name="count-the-nodes",
        task="Each node has a CPU budget of its own. How many times as many requests as the primary alone did the "
        "largest cluster serve? Compute it from the requests per second. The tolerance is 10 %.",
        experiment="cpu-budget",
        check=build_number_check(
            "the largest cluster served {} times as many requests",
            _compute_speedup_bounds,
            "Compare the two arms under the budget `limited`, and ignore their results with shared CPU.",
        ),
        answer=("TIMES",),
        worksheet=_build_limited_cpu_worksheet,
        guide=TeachingNotes(
            difficulty="easy",
            minutes=2,
            hint="Divide the requests per second in the row with the most nodes by those of the primary alone.",
            explanation="If the server's CPU is the limit and reads are spread evenly, n equal nodes serve up to n "
            "times as many requests. They serve fewer as soon as something that they share becomes the limit, such as "
            "the client or the network. Writes do not scale in this way, because every replica has to replay all of "
            "them.",
            solution="Requests per second with the most nodes ÷ requests per second of the primary alone, both "
            "with a budget for each node.",
        ),
    ),
    RecordedRunExercise(
        name="p99-of-a-stall",
        task="Requests arrived at a constant rate, and the server stalled meanwhile. What was the p99 latency of all "
        "of them, in milliseconds? The tolerance is 2 %.",
        experiment="measuring-honestly",
        check=build_number_check(
            "the p99 latency is {} ms",
            _compute_overall_p99_bounds,
            "The overall p99 is not the mean of per-interval p99s, and latency counts from when a request was due.",
        ),
        answer=("MS",),
        worksheet=_build_percentiles_worksheet,
        guide=TeachingNotes(
            difficulty="medium",
            minutes=3,
            hint="A p99 is the latency that one in a hundred of all requests exceeds. Which row is computed "
            "in that way, and counts the requests that were due during the stall?",
            explanation="A percentile belongs to a set of requests, and the mean of the percentiles of its parts is "
            "not the percentile of the whole. A stall affects few intervals, so averaging over intervals dilutes it. A "
            "closed loop hides it in another way: its users send nothing while they wait, so the requests that would "
            "have suffered are never made.",
            solution="Take the load that arrives at a constant rate, put all of its requests together, each timed from "
            "when it was due, and read the 99th percentile of those.",
        ),
    ),
    RecordedRunExercise(
        name="count-the-false-alarms",
        task="A server was compared with itself, many times. How many of these comparisons found a difference?",
        experiment="measuring-honestly",
        check=build_number_check(
            "{} comparisons found a difference",
            _count_false_positives,
            "A comparison finds a difference if zero lies outside its confidence interval.",
        ),
        answer=("COMPARISONS",),
        worksheet=_build_self_comparisons_worksheet,
        guide=TeachingNotes(
            difficulty="easy",
            minutes=2,
            hint="Count the intervals whose two ends have the same sign.",
            explanation="The server was compared with itself, so every difference found is a false positive. A 95 % "
            "confidence interval misses the true value about once in twenty times, so a few are to be expected, and "
            "none in a short series is no surprise. Whoever tries twenty settings and reports the one that differed "
            "has probably found a false positive.",
            solution="Count the comparisons whose interval lies wholly above zero or wholly below it.",
        ),
    ),
)
