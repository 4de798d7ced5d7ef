"""Lesson 02: a replica adds read throughput only if it adds CPU."""

import math

from labkit._internal.names import PRIMARY_ONLY, REPLICAS
from labkit._internal.number_formatting import format_number, format_percent, format_quantity
from labkit.analysis.frames import search_hit_ratio
from labkit.analysis.frames.host_cpu import pooled_cpu_usage
from labkit.analysis.frames.measured_blocks import find_recorded_arm, list_result_blocks
from labkit.analysis.summaries import paired_changes
from labkit.course.runtime.lesson_spec import Lesson, MeasuredAnswer, Question, is_too_wide_to_grade
from labkit.results.schema import LoadBlock
from labkit.results.schema.answer import KeyFigure
from labkit.results.store import Run

_SHARED, _LIMITED = "when they share it", "when each has a budget"


def _select_load_blocks(run: Run, budget: str, arm: str) -> list[LoadBlock]:
    """Return the measurement periods (blocks) of the first workload with this CPU budget and arm.

    Raises IndexError if there are none.
    """
    key = budget, find_recorded_arm(run, arm)
    blocks = [block for block in list_result_blocks(run) if (block.budget, block.arm) == key]
    first = blocks[0].workload
    return [block for block in blocks if block.workload == first]


def _read_throughput_change(run: Run, budget: str) -> KeyFigure:
    workload = _select_load_blocks(run, budget, REPLICAS)[0].workload
    rows = paired_changes.build_arm_comparison_rows(
        run, find_recorded_arm(run, REPLICAS), PRIMARY_ONLY, "requests_per_s"
    )
    return next(row for row in rows if row.label == search_hit_ratio.workload_label(run, workload))


def _describe_speedup(row: KeyFigure, if_gain: str, if_no_gain: str) -> MeasuredAnswer:
    if row.change is None or row.low is None or row.high is None:
        return MeasuredAnswer(None, paired_changes.explain_no_interval(len(row.rounds)))
    between = f"between {format_number(1 + row.low, 2, math.floor)} and {format_number(1 + row.high, 2, math.ceil)}"
    if is_too_wide_to_grade(row):
        return MeasuredAnswer(
            None, f"The measurements vary too much: the replicas served anywhere {between} times as much."
        )
    rates = f"From {format_number(row.before)} to {format_number(row.value)} reads a second"
    if row.substantial_direction == "nothing":
        rates += f": {row.verdict}"
    explanation = if_gain if row.substantial_direction == "better" else if_no_gain
    return MeasuredAnswer(1 + row.change, f"{rates}; the true factor is probably {between}. {explanation}")


def _answer_limited_cpu_speedup(run: Run) -> MeasuredAnswer:
    block = _select_load_blocks(run, "limited", REPLICAS)[0]
    cpus = block.node_cpus or 0.0
    budgets = f"In cores, the budget was {cpus:g} for the primary alone, and {cpus * len(block.nodes):g} for"
    budgets += f" {format_quantity(len(block.nodes), 'replica')}."
    return _describe_speedup(
        _read_throughput_change(run, "limited"), budgets, f"{budgets} Extra CPU helps only if CPU is the limit."
    )


def _answer_shared_cpu_speedup(run: Run) -> MeasuredAnswer:
    gain = "The primary alone could have used every core too, so this gain did not come from more CPU."
    return _describe_speedup(
        _read_throughput_change(run, "shared"), gain, "The replicas share the same cores, so they add no CPU."
    )


def _answer_which_budget_leaves_cpu_idle(run: Run) -> MeasuredAnswer:
    shared, limited = (
        pooled_cpu_usage(run, _select_load_blocks(run, budget, PRIMARY_ONLY)) for budget in ("shared", "limited")
    )
    if shared is None or limited is None:
        return MeasuredAnswer(None, "The run did not record the machine's CPU use.")
    idle = [format_percent(cpu.idle / cpu.cores) for cpu in (shared, limited)]
    text = f"With the primary alone, {idle[0]} of the CPU was idle without a budget, and {idle[1]} under a budget."
    if abs(limited.idle - shared.idle) < 0.05 * shared.cores:
        return MeasuredAnswer(None, f"{text} The difference is too close to call.")
    if limited.idle < shared.idle:
        return MeasuredAnswer(_SHARED, text)
    return MeasuredAnswer(_LIMITED, f"{text} A replica can use the CPU that the primary's budget leaves idle.")


LESSON = Lesson(
    experiment="cpu-budget",
    main_parameters={
        "node_cpus": "the budget: how much of one core each server may use",
        "replicas": "number of replicas",
        "vus": "users; each sends its next request as soon as it has a response",
    },
    questions=(
        Question(
            "Each server has its own CPU budget. How many times as many reads will the replicas serve as the primary?",
            _answer_limited_cpu_speedup,
            unit="times",
            neutral_value=1,
        ),
        Question(
            "And how many times as many when all servers share the machine's CPU?",
            _answer_shared_cpu_speedup,
            unit="times",
        ),
        Question(
            "When will more of the machine's CPU be idle?",
            _answer_which_budget_leaves_cpu_idle,
            choices=(_SHARED, _LIMITED),
        ),
    ),
    quick_s=45,
    quick={
        "users": 20_000,
        "arms": f"{PRIMARY_ONLY},{REPLICAS}",
        "vus": 200,
        "connections": 16,
        "duration_s": 4,
        "rounds": 1,
        "comparison": "turns",
        "warmup_s": 0.2,
        "repeat_disturbed": 0,
        "interventions_s": 0,
    },
)
