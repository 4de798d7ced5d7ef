"""Lesson 15: the benefit of replicas depends on the query, and EXPLAIN on both servers shows why."""

import functools

from labkit._internal.names import PRIMARY_ONLY, REPLICAS
from labkit._internal.number_formatting import format_number, format_relative_change
from labkit.analysis import frames
from labkit.analysis.formatting import format_row_interval
from labkit.analysis.frames.measured_blocks import find_recorded_arm
from labkit.analysis.summaries import paired_changes
from labkit.analysis.summaries.explain_diagnosis import TimingDiagnosis, list_scan_types
from labkit.course.lessons.read_scaling import build_speedup_chart
from labkit.course.runtime.lesson_spec import Lesson, MeasuredAnswer, Question, is_too_wide_to_grade
from labkit.experiments.read_scaling.findings import diagnose_explained_statements
from labkit.loadgen.workloads.script import builtin_scripts
from labkit.results.store import Run

_SAME, _OTHER = "the same plan", "another plan"
_UNEXPLAINED = MeasuredAnswer(None, "No statement was run with EXPLAIN on both servers.")


def _answer_relative_throughput(run: Run) -> MeasuredAnswer:
    if frames.is_open(run):
        return MeasuredAnswer(None, "At a fixed rate both arms have the same throughput: compare their latencies.")
    row = paired_changes.build_arm_comparison_rows(
        run, find_recorded_arm(run, REPLICAS), PRIMARY_ONLY, "requests_per_s"
    )[0]
    if row.change is None or is_too_wide_to_grade(row):
        return MeasuredAnswer(None, "The rounds vary too much.")
    rates = f"The primary alone served {format_number(row.before)} requests a second, the replicas"
    rates += f" {format_number(row.value)}"
    change = f"{format_relative_change(row.change)} (95 % CI: {format_row_interval(row)} %)"
    return MeasuredAnswer(100 * (1 + row.change), f"{rates}: {change}.")


def _find_slowest_statement(run: Run) -> TimingDiagnosis | None:
    explanations = diagnose_explained_statements(run)
    return max(explanations, key=lambda explanation: min(explanation.measured.primary.took_ms), default=None)


def _compare_plans(run: Run) -> MeasuredAnswer:
    if (explanation := _find_slowest_statement(run)) is None:
        return _UNEXPLAINED
    servers = explanation.measured.primary, explanation.measured.replica
    named = zip(("primary", "replica"), servers, strict=True)
    text = " ".join(
        f"On the {role}: {list_scan_types(server)}, {server.hit + server.read:,} pages." for role, server in named
    )
    if servers[0].plan == servers[1].plan:
        return MeasuredAnswer(_SAME, f"{text} A replica has the primary's tables, indexes and statistics.")
    return MeasuredAnswer(_OTHER, f"{text} Compare the settings of the two servers.")


def _answer_execution_time_ratio(run: Run) -> MeasuredAnswer:
    if (explanation := _find_slowest_statement(run)) is None:
        return _UNEXPLAINED
    return MeasuredAnswer(explanation.ratio if explanation.is_ratio_known else None, str(explanation))


LESSON = Lesson(
    experiment="read-scaling",
    main_parameters={
        "workload": "the query: an example, or a file such as mine.sql",
        "setup": "creates the tables: an example, a SQL file, or empty if the tables exist",
        "vus": "users; each sends its next request as soon as it has a response",
    },
    questions=(
        Question(
            "In the time that the primary serves 100 queries, how many will the replicas serve?",
            _answer_relative_throughput,
            neutral_value=100,
        ),
        Question("Will a replica choose the same query plan as the primary?", _compare_plans, choices=(_SAME, _OTHER)),
        Question(
            "Without other load, how many times as long will the query take on a replica?",
            _answer_execution_time_ratio,
            unit="×",
            neutral_value=1,
        ),
    ),
    quick_s=35,
    defaults={
        "workload": "select-only",
        "arms": f"{PRIMARY_ONLY},{REPLICAS}",
        "vus": 50,
        "connections": 16,
        "duration_s": 6.0,
        "interventions_s": 10.0,
    },
    quick={
        "workload": "example:count-orders",
        "setup": builtin_scripts.EXAMPLE_TABLE,
        "vus": 8,
        "connections": 8,
        "duration_s": 6,
        "rounds": 8,
        "warmup_s": 0.2,
        "repeat_disturbed": 0,
        "interventions_s": 0,
    },
    build_chart=functools.partial(build_speedup_chart, show_linear=False),
    sample="f6a087",
)
