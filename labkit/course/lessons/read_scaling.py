"""Lesson 01: replicas on the primary's machine add no CPU."""

import math

from labkit._internal.names import PRIMARY_ONLY, REPLICAS
from labkit._internal.number_formatting import (
    format_number,
    format_percent,
    format_quantity,
    format_two_significant_digits,
)
from labkit.analysis import frames
from labkit.analysis.formatting import arm_label
from labkit.analysis.frames.host_cpu import name_other_programs, pooled_cpu_usage
from labkit.analysis.frames.measured_blocks import find_recorded_arm, list_result_blocks
from labkit.analysis.html_charts import Bar, BarChart, ChangeChart, Chart, StackedCharts
from labkit.analysis.summaries import paired_changes
from labkit.course.runtime.lesson_spec import Lesson, MeasuredAnswer, Question, is_too_wide_to_grade
from labkit.results.schema.answer import KeyFigure
from labkit.results.store import Run

_WAITING, _WORKING = "waiting for a connection", "being answered"


def _read_throughput_changes(run: Run) -> list[KeyFigure]:
    """Return the comparisons of the replicas' throughput with that of the primary alone.

    Raises LookupError if the run has none, for example because it used a fixed request rate.
    """
    if frames.is_open(run):
        raise LookupError(REPLICAS)
    rows = paired_changes.build_arm_comparison_rows(
        run, find_recorded_arm(run, REPLICAS), PRIMARY_ONLY, "requests_per_s"
    )
    if not rows:
        raise LookupError(REPLICAS)
    return rows


def _answer_replica_speedup(run: Run) -> MeasuredAnswer:
    row = _read_throughput_changes(run)[0]
    if row.change is None or row.low is None or row.high is None:
        return MeasuredAnswer(None, paired_changes.explain_no_interval(len(row.rounds)))
    between = f"between {format_number(1 + row.low, 3, math.floor)} and {format_number(1 + row.high, 3, math.ceil)}"
    if is_too_wide_to_grade(row):
        return MeasuredAnswer(
            None, f"The measurements vary too much: the replicas served anywhere {between} times as much."
        )
    rates = f"The primary alone served {format_number(row.before)} reads a second"
    rates += f", the replicas {format_number(row.value)}"
    if row.substantial_direction == "nothing":
        rates += f": {row.verdict}"
    return MeasuredAnswer(1 + row.change, f"{rates}. The true factor is probably {between}.")


def _answer_largest_latency_part(run: Run) -> MeasuredAnswer:
    share = float(frames.utilisation(run).set_index("arm").loc[[PRIMARY_ONLY], "wait_share"].iloc[0])
    if math.isnan(share):
        return MeasuredAnswer(None, "The wait for a connection was not recorded.")
    users, connections = (int(run.parameters[name] or 0) for name in ("vus", "connections"))
    spent = f"With the primary alone, {format_percent(share)} of a read's time was spent in the queue."
    sharing = (
        f" {format_quantity(users, 'user')} share {format_quantity(connections, 'connection')}, "
        "and each connection carries one read at a time."
    )
    return MeasuredAnswer(_WORKING if share < 0.5 else _WAITING, spent + (sharing if users > connections else ""))


def _answer_idle_cpu_share(run: Run) -> MeasuredAnswer:
    cpu = pooled_cpu_usage(run, [block for block in list_result_blocks(run) if block.arm == PRIMARY_ONLY])
    if cpu is None or not cpu.servers:
        return MeasuredAnswer(None, "The run did not record the servers' CPU use.")
    idle, cores = cpu.idle / cpu.cores, format_quantity(cpu.cores, "core")
    used = f"Of {cores}, the servers used {format_two_significant_digits(sum(cpu.servers.values()))}"
    used += f" and the load generator {format_two_significant_digits(cpu.generator)}."
    if cpu.has_interference:
        others = name_other_programs(cpu, capitalize=True)
        used += f" {others} used {format_two_significant_digits(cpu.external_cores)}."
    if cpu.is_saturated:
        return MeasuredAnswer(100 * idle, f"{used} A replica on this machine adds no cores: it has to share these.")
    return MeasuredAnswer(
        100 * idle, f"{used} The primary could have used the idle CPU, so a replica here has no CPU to add."
    )


def build_speedup_chart(run: Run, *, show_linear: bool = True) -> Chart:
    """Chart the replicas' throughput against the primary's. If `show_linear` is true, add a linear-scaling bar."""
    rows, replicas = _read_throughput_changes(run), sum(node.role != "primary" for node in run.record.nodes)
    axis_max = max(replicas if show_linear else 1, *(1 + (row.high or row.change or 0.0) for row in rows))
    return StackedCharts([_build_bars(row, replicas, axis_max, show_linear) for row in rows])


def _build_throughput_and_latency_chart(run: Run) -> Chart:
    """Chart the replicas' throughput against the primary's, and below it the changes of p50 and p99."""
    rows = paired_changes.build_throughput_and_latency_rows(run, find_recorded_arm(run, REPLICAS), PRIMARY_ONLY)
    latencies = ChangeChart([*rows["p50_ms"], *rows["p99_ms"]], (arm_label(PRIMARY_ONLY), arm_label(REPLICAS)))
    return StackedCharts([build_speedup_chart(run), latencies])


def _build_bars(row: KeyFigure, replicas: int, axis_max: float, show_linear: bool) -> BarChart:
    speedup, low, high = (None if share is None else 1 + share for share in (row.change, row.low, row.high))
    text = "no CI" if speedup is None else f"{format_number(speedup)} ×"
    bars = [
        Bar("the primary alone", 1.0, "1 ×", f"{format_number(row.before)}/s", tone="blue"),
        Bar(format_quantity(replicas, "replica"), speedup, text, paired_changes.format_rate(row), low, high, "red"),
    ]
    if show_linear:
        bars.append(Bar("linear scaling", float(replicas), f"{replicas} ×", tone="grey"))
    return BarChart("Reads per second", bars, hint=row.label, most=axis_max)


LESSON = Lesson(
    experiment="read-scaling",
    main_parameters={
        "vus": "users; each sends its next request as soon as it has a response",
        "connections": "database connections that the users share",
        "replicas": "number of replicas",
    },
    questions=(
        Question(
            "How many times as many reads will the replicas serve as the primary alone?",
            _answer_replica_speedup,
            unit="times",
        ),
        Question(
            "What will a read spend most of its time on?", _answer_largest_latency_part, choices=(_WAITING, _WORKING)
        ),
        Question(
            "While the primary serves reads alone, how much of this machine's CPU will be idle?",
            _answer_idle_cpu_share,
            unit="%",
        ),
    ),
    quick_s=35,
    quick={
        "users": 20_000,
        "workloads": "get-user",
        "arms": f"{PRIMARY_ONLY},{REPLICAS}",
        "vus": 200,
        "connections": 16,
        "duration_s": 8,
        "rounds": 1,
        "comparison": "turns",
        "warmup_s": 0.2,
        "repeat_disturbed": 0,
        "interventions_s": 0,
    },
    build_chart=_build_throughput_and_latency_chart,
    sample="c3a299",
)
