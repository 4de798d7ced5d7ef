"""Lesson 05: once a resource is saturated, more users only add latency."""

import math

import pandas as pd

from labkit._internal.names import PRIMARY_ONLY
from labkit._internal.number_formatting import format_duration, format_number, format_percent, format_quantity
from labkit.analysis.formatting import arm_label
from labkit.analysis.html_charts import Annotation, Axis, Chart, Plot, Series, SideBySideCharts
from labkit.analysis.html_charts.markup import assign_arm_colours
from labkit.course.runtime.lesson_spec import Lesson, MeasuredAnswer, Question
from labkit.experiments.concurrency_sweep import findings
from labkit.experiments.concurrency_sweep.summary import PLATEAU_SHARE
from labkit.results.store import Run


def _read_first_arm_results(run: Run) -> pd.DataFrame:
    """Return the results of the first arm (configuration under test), indexed by the number of users."""
    levels = findings.compute_stats_by_user_count(run)
    first_arm: pd.DataFrame = levels[levels["arm"] == levels["arm"].iloc[0]].set_index("vus")
    if len(first_arm) < 2 or not (first_arm["requests_per_s"] > 0).all():
        raise LookupError("levels")
    return first_arm


def _find_users_at_plateau(levels: pd.DataFrame) -> int:
    rates = levels["requests_per_s"]
    return int(rates.index[rates >= PLATEAU_SHARE * rates.max()].min())


def _answer_users_at_plateau(run: Run) -> MeasuredAnswer:
    levels = _read_first_arm_results(run)
    rates, plateau, max_users = levels["requests_per_s"], _find_users_at_plateau(levels), int(levels.index.max())
    if plateau == max_users:
        return MeasuredAnswer(
            None, f"No plateau was found up to {format_quantity(max_users, 'user')}, the most that were tried."
        )
    served = [f"{format_number(float(rates.loc[users]))} requests a second" for users in (plateau, max_users)]
    return MeasuredAnswer(
        plateau,
        f"The plateau began at {format_quantity(plateau, 'user')}, with {served[0]}. "
        f"{max_users:,} users got {served[1]}.",
    )


def _answer_latency_growth(run: Run) -> MeasuredAnswer:
    levels = _read_first_arm_results(run)
    fewer_users, max_users = map(int, levels.index[-2:])
    if _find_users_at_plateau(levels) > fewer_users:
        return MeasuredAnswer(None, "Too few concurrency levels were measured on the plateau.")
    before, after = map(float, levels["mean_ms"].iloc[-2:])
    text = (
        f"From {fewer_users:,} to {max_users:,} users the mean latency went from {format_duration(before)} "
        f"to {format_duration(after)}."
    )
    law = "Little's law: users = throughput × latency. If throughput stays flat, latency grows with the users."
    return MeasuredAnswer((after / before) ** (1 / math.log2(max_users / fewer_users)), f"{text} {law}")


def _answer_throughput_at_max_users(run: Run) -> MeasuredAnswer:
    rates = _read_first_arm_results(run)["requests_per_s"]
    max_users, connections = int(rates.index.max()), run.parameter("connections", int)
    best = int(rates.index[int(rates.argmax())])
    text = f"Peak throughput was {format_number(float(rates.max()))} a second, with {format_quantity(best, 'user')}."
    if max_users > connections:
        text += f" Of {max_users:,} users, no more than {connections} are in the database at once: the others queue."
    return MeasuredAnswer(100 * float(rates.iloc[-1] / rates.max()), text)


def _build_chart(run: Run) -> Chart:
    levels, users = findings.compute_stats_with_intervals(run), Axis("users", log=True)
    tones, rates, times = assign_arm_colours(levels["arm"]), [], []
    for arm, tone in tones.items():
        rows, name = levels[levels["arm"] == arm], arm_label(arm)
        x, low, high = (rows[column].tolist() for column in ("vus", "low", "high"))
        rates.append(Series(name, x, rows["requests_per_s"].tolist(), tone, "line and dots", low, high))
        times.append(Series(name, x, rows["mean_ms"].tolist(), tone, "line and dots"))
    plateau = _find_users_at_plateau(_read_first_arm_results(run))
    marks = [Annotation(f"{format_percent(PLATEAU_SHARE)} of the best", x=plateau)]
    throughput = Plot("Requests per second", rates, users, Axis(unit="requests/s"), marks, "with 95 % CI")
    latency = Plot("Latency, ms", times, users, Axis(unit="ms", log=True), marks, "mean; logarithmic")
    return SideBySideCharts([throughput, latency])


LESSON = Lesson(
    experiment="concurrency-sweep",
    main_parameters={
        "levels": "numbers of users to try",
        "connections": "database connections that the users share",
        "arms": "where reads go: primary-only, replicas-round-robin, or both",
    },
    questions=(
        Question(
            "How many users does it take to get 90 % of the best throughput?", _answer_users_at_plateau, unit="users"
        ),
        Question(
            "Beyond that point, double the users. By what factor does latency rise?", _answer_latency_growth, unit="×"
        ),
        Question(
            "With the most users, how much of the best throughput is left?", _answer_throughput_at_max_users, unit="%"
        ),
    ),
    quick_s=25,
    quick={
        "users": 20_000,
        "arms": PRIMARY_ONLY,
        "levels": "1,2,4,16,64,250,1000",
        "step_s": 0.6,
        "warmup_s": 0.2,
        "repeat_disturbed": 0,
        "interventions_s": 0,
    },
    build_chart=_build_chart,
)
