"""The summary of a routing run: balancers against client-side round-robin, in normal operation and in failures."""

from collections.abc import Sequence

import pandas as pd

from labkit._internal.number_formatting import (
    format_min_to_max,
    format_names_or_count,
    format_number,
    format_percent,
    format_quantity,
    format_two_significant_digits,
)
from labkit.analysis.formatting import format_row_interval
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.html_charts import Axis, ChangeChart, Chart, Plot, Series, Tone
from labkit.analysis.statistics import compare
from labkit.analysis.summaries import caveats, paired_changes, read_load_summary
from labkit.experiments.routing.failure_stats import (
    is_write_trial,
    sum_disrupted_seconds_per_route,
    summarize_failure_trials,
    tabulate_cpu_and_disruption_per_route,
)
from labkit.experiments.routing.route_costs import cost_per_route, is_balancer
from labkit.experiments.service import mutex_cost
from labkit.results.checkers.arm_comparisons import ROUND_ROBIN
from labkit.results.schema.answer import Answer, Caveat, FollowUp, KeyFigure
from labkit.results.store import Run

_STEADY_STATE_SECTION = "What does each route cost in normal operation?"
_FAILURE_SECTION = "How does each route handle failures?"
_CONDITION_PHRASES = {"alike": "Without faults", "slowed": "With one slow replica", "behind": "With one replica behind"}


def summarize_run(run: Run) -> Answer:
    """Compare each load balancer (or, if none ran, each route) with client-side round-robin on the first workload."""
    route_stats = cost_per_route(run)
    condition = "alike" if (route_stats["condition"] == "alike").any() else str(route_stats["condition"].iloc[0])
    workloads = route_stats.loc[route_stats["condition"] == condition, "workload"].unique()
    rows = sorted(_compare_routes_with_round_robin(run, condition), key=lambda row: not is_balancer(row.label))
    balancers = [row for row in rows if is_balancer(row.label)]
    compared, disrupted_s = balancers or rows, sum_disrupted_seconds_per_route(run)
    load = f" ({workloads[0].rpartition(', ')[0]})" if len(workloads) > 1 else ""
    subject = _name_compared_routes(compared, are_balancers=bool(balancers))
    throughput_text = _describe_throughput(compared)
    # If the routes' results differ, `throughput_text` already names the routes. Otherwise append their names.
    route_names = format_names_or_count([row.label for row in compared], "route")
    route_suffix = "" if " with " in throughput_text else f" with {route_names}"
    summary = Answer(
        question=f"Does {'a balancer' if balancers else 'another route'} do better than client-side {ROUND_ROBIN}?",
        says=f"{_CONDITION_PHRASES[condition]}{load}: {throughput_text}{route_suffix}."
        if rows
        else "Nothing was compared.",
        adds=_describe_disruption(run, compared) if rows else f"List {ROUND_ROBIN} and another route in `routes`.",
        short=f"{subject} against {ROUND_ROBIN}: {throughput_text}" if rows else "nothing compared",
        setup=read_load_summary.describe_load(run),
        rows=tuple(_add_disruption_remark(row, disrupted_s) for row in rows[: paired_changes.MAX_SUMMARY_ROWS]),
        sides=(ROUND_ROBIN, "this route"),
        doubts=(*_warn_of_missing_ci(compared), *caveats.warn_about_busy_generator(run), *_warn_of_few_trials(run)),
        next=(
            *_build_slow_replica_follow_up(run),
            *_build_disruption_follow_up(run),
            *_build_stale_reads_follow_up(run),
        )
        or (read_load_summary.build_margin_of_error_question(rows, _STEADY_STATE_SECTION),),
        notes=(*mutex_cost.build_mutex_cost_notes(run), *caveats.describe_skipped_cases(run)),
    )
    return paired_changes.mention_omitted_labels(summary, len({row.label for row in rows}), "routes")


def _name_compared_routes(compared: Sequence[KeyFigure], *, are_balancers: bool) -> str:
    if len(compared) == 1:
        return compared[0].label
    return "balancers" if are_balancers else "other routes"


def build_summary_chart(run: Run) -> Chart | None:
    """Plot each route's CPU per request against the seconds for which failures disrupted its reads.

    If either is unknown, chart each route's change in requests/s against round-robin instead.
    """
    tradeoffs = tabulate_cpu_and_disruption_per_route(run).dropna()
    if tradeoffs.empty:
        summary = summarize_run(run)
        return ChangeChart(summary.rows, summary.sides, hint=summary.rows_note) if summary.rows else None
    via_balancer = tradeoffs["route"].map(is_balancer).astype(bool)
    kinds: list[tuple[str, Tone, pd.DataFrame]] = [
        ("client-side routing", "blue", tradeoffs[~via_balancer]),
        ("load balancer", "red", tradeoffs[via_balancer]),
    ]
    dots = [
        Series(name, list(rows["cpu_us"]), list(rows["bad_s"]), tone, "dots", labels=list(rows["route"]))
        for name, tone, rows in kinds
        if len(rows)
    ]
    min_cpu, max_cpu = float(tradeoffs["cpu_us"].min()), float(tradeoffs["cpu_us"].max())
    margin = max(max_cpu - min_cpu, max_cpu / 10) / 10
    cpu = Axis("CPU per request in normal operation", "µs", low=max(0.0, min_cpu - margin), high=max_cpu + margin)
    hint = "sum of the means per failure type; lower left is better"
    return Plot("Seconds in which reads failed or hung", dots, cpu, Axis(unit="s"), hint=hint, height=15)


def _compare_routes_with_round_robin(run: Run, condition: str) -> list[KeyFigure]:
    """Compare each route with round-robin in the same rounds, under the first workload."""
    route_stats = cost_per_route(run)
    first_workload = route_stats.loc[route_stats["condition"] == condition, "workload"].head(1)
    others = route_stats[route_stats["workload"].isin(first_workload) & (route_stats["route"] != ROUND_ROBIN)]
    return [
        paired_changes.build_change_row(row.route, "requests/s", "more", changes["requests_per_s"])
        for row in iter_rows(others)
        if (changes := compare.compare_arm_pair(run, row.workload, row.route, ROUND_ROBIN))
    ]


def _describe_throughput(rows: Sequence[KeyFigure]) -> str:
    """Describe the significant changes in throughput of at least 10 %, such as `16 % fewer reads`."""
    groups = [
        group for shows in ("better", "worse") if (group := [row for row in rows if row.substantial_direction == shows])
    ]
    if not groups or len(groups[0]) == len(rows):
        return paired_changes.assess_gain(rows).short
    return ", ".join(
        f"{paired_changes.assess_gain(group).short} with {format_names_or_count([row.label for row in group], 'route')}"
        for group in groups
    )


def _describe_disruption(run: Run, rows: Sequence[KeyFigure]) -> str:
    disrupted_s = sum_disrupted_seconds_per_route(run)
    durations = [disrupted_s[row.label] for row in rows if row.label in disrupted_s]
    if not durations or ROUND_ROBIN not in disrupted_s:
        return "No failure was injected."
    span = format_min_to_max(durations, format_two_significant_digits)
    baseline = _format_seconds(disrupted_s[ROUND_ROBIN])
    return f"{_describe_failure_count(run)}, reads failed or hung for {span} s instead of {baseline}."


def _describe_failure_count(run: Run) -> str:
    """Return a phrase such as `In one failure`, to precede "reads failed or hung for 2 s".

    To get that duration, the trials of each kind of failure are averaged, and the averages are added up.
    """
    summary = summarize_failure_trials(run)
    reads = summary[~summary["trouble"].map(is_write_trial)]
    kinds, min_trials, max_trials = reads["trouble"].nunique(), reads["trials"].min(), reads["trials"].max()
    if kinds > 1:
        return f"Summed over {kinds} failures"
    if max_trials == 1:
        return "In one failure"
    return f"On average over {min_trials}{' or more' if max_trials > min_trials else ''} failures"


def _add_disruption_remark(row: KeyFigure, disrupted_s: dict[str, float]) -> KeyFigure:
    if row.label not in disrupted_s:
        return row
    return row.model_copy(update={"remark": f"{_format_seconds(disrupted_s[row.label])} disrupted"})


def _format_seconds(seconds: float) -> str:
    return f"{format_number(seconds, 2)} s"


def _warn_of_missing_ci(rows: Sequence[KeyFigure]) -> list[Caveat]:
    return [caveats.warn_about_too_few_rounds(len(row.rounds)) for row in rows if row.low is None][:1]


def _warn_of_few_trials(run: Run) -> list[Caveat]:
    if (summary := summarize_failure_trials(run)).empty:
        return []
    trials = format_quantity(int(summary["trials"].min()), "trial")
    return [Caveat(phrase=f"Disruption times come from {trials} per failure, and have no CI", tag=trials)]


def _build_slow_replica_follow_up(run: Run) -> list[FollowUp]:
    if not (rows := _compare_routes_with_round_robin(run, "slowed")):
        return []
    text = f"No route was shown to serve at least 10 % more reads than {ROUND_ROBIN}."
    if better := [row for row in rows if row.substantial_direction == "better"]:
        best = max(better, key=lambda row: row.change or 0.0)
        gain = paired_changes.assess_gain([best]).short
        text = f"{best.label} serves {gain} than {ROUND_ROBIN} ({format_row_interval(best)} %)."
    return [FollowUp(question="What if one replica is slow?", answer=text, section=_STEADY_STATE_SECTION)]


def _build_disruption_follow_up(run: Run) -> list[FollowUp]:
    if len(disrupted_s := sum_disrupted_seconds_per_route(run)) < 2:
        return []
    extremes = _describe_best_and_worst_routes(
        {route: (value, _format_seconds(value)) for route, value in disrupted_s.items()}
    )
    text = f"{_describe_failure_count(run)}, reads failed or hung for {extremes}."
    return [FollowUp(question="Which route was disrupted least?", answer=text, section=_FAILURE_SECTION)]


def _build_stale_reads_follow_up(run: Run) -> list[FollowUp]:
    summary = summarize_failure_trials(run)
    behind = summary[(summary["trouble"] == "behind") & summary["misled"].notna()]
    if behind.empty:
        return []
    shares = _describe_best_and_worst_routes(
        {row.route: (row.misled, format_percent(row.misled)) for row in iter_rows(behind)}
    )
    text = f"The share of reads that went to a lagging replica: {shares}."
    return [FollowUp(question="How many reads are stale?", answer=text, section=_FAILURE_SECTION)]


def _describe_best_and_worst_routes(figures: dict[str, tuple[float, str]]) -> str:
    """Name the routes with the lowest and the highest value, such as `0.1 s with libpq, 2 s with round-robin`.

    `figures` maps each route to (value, formatted value). Routes with the same formatted value are named together.
    """
    extremes = dict.fromkeys(pick(figures.values())[1] for pick in (min, max))
    return ", ".join(
        f"{extreme} with {format_names_or_count([r for r, (_, text) in figures.items() if text == extreme], 'route')}"
        for extreme in extremes
    )
