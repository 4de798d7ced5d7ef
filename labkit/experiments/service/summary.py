"""The summary of a service run: the effect of replicas behind an HTTP service, and the breakdown of latency."""

from typing import Any

from labkit._internal.names import multiprocess_arm_name, service_bypass_arm_name
from labkit._internal.number_formatting import (
    format_duration,
    format_min_to_max,
    format_percent,
    format_quantity,
    format_two_significant_digits,
)
from labkit.analysis.formatting import arm_label, capitalize_first
from labkit.analysis.frames import http_service
from labkit.analysis.frames.host_cpu import name_other_programs_in, summarize_cpu_interference
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.html_charts import Bar, BarChart, ChangeChart, Chart, Segment, StackedCharts, Tone
from labkit.analysis.summaries import caveats, paired_changes, read_load_summary
from labkit.experiments.service import mutex_cost, pool_size, request_breakdown
from labkit.experiments.service.findings import PRIMARY, REPLICAS, filter_service_arms, format_process_count
from labkit.results.schema.answer import Answer, Caveat, FollowUp
from labkit.results.store import Run

_RATE = "requests_per_s"
_ARM_LABELS = (arm_label(PRIMARY), arm_label(REPLICAS))
_MIN_IDLE_SHARE = 0.2
"""If less than this share of the connections is idle, the pool may be too small."""
_PART_STYLES: dict[http_service.LatencyPart, tuple[str, Tone]] = {
    "way_in": ("on its way to the service", "grey"),
    "handler": ("in the HTTP framework", "purple"),
    "pool": ("waiting for a connection", "yellow"),
    "query": ("in the query", "blue"),
    "way_out": ("on its way back", "sky"),
}


@read_load_summary.mark_inconclusive_on_failure
def summarize_run(run: Run) -> Answer:
    """Summarize whether replicas raise the throughput of a single-process service. Extra rows cover more processes."""
    rates = paired_changes.build_arm_comparison_rows(run, REPLICAS, PRIMARY, _RATE)
    gain = paired_changes.assess_gain(rates, "requests")
    multi_process = [
        row.model_copy(update={"remark": format_process_count(run)})
        for row in paired_changes.build_arm_comparison_rows(
            run, multiprocess_arm_name(REPLICAS), multiprocess_arm_name(PRIMARY), _RATE
        )
    ]
    p50, p99 = (paired_changes.build_arm_comparison_rows(run, REPLICAS, PRIMARY, name) for name in ("p50_ms", "p99_ms"))
    if len([*rates, *multi_process, *p50, *p99]) > paired_changes.MAX_SUMMARY_ROWS:
        p50 = []
    has_intervals = bool(rates) and all(row.low is not None for row in rates)
    # The summary's second sentence (`adds`) normally says where requests spend most of their time. If replicas changed
    # the throughput of only some workloads, that sentence is needed to describe the unchanged workloads.
    breakdown = (
        _describe_largest_latency_part(run) if has_intervals and gain.outcome not in ("some gain", "some loss") else ""
    )
    return Answer(
        question="Do replicas serve more requests behind an HTTP service?",
        says=f"{capitalize_first(gain.short)}."
        if breakdown and gain.outcome in ("slight gain", "no gain", "nothing")
        else gain.headline,
        adds=breakdown or gain.detail,
        short=f"replicas behind a service: {gain.short}",
        setup=read_load_summary.describe_load(run),
        rows=(*rates, *multi_process, *p50, *p99),
        sides=_ARM_LABELS,
        doubts=(*_warn_of_inconsistent_breakdown(run), *caveats.collect_load_warnings(run)),
        next=(_build_bottleneck_follow_up(run), *_build_pool_wait_follow_up(run), build_pool_size_follow_up(run)),
        notes=(
            *read_load_summary.explain_skipped_interleaving(run),
            *_build_original_report_notes(run),
            *mutex_cost.build_mutex_cost_notes(run),
        ),
    )


def build_summary_chart(run: Run) -> Chart | None:
    """Chart the effect of replicas on throughput, and the latency breakdown if it is known."""
    rates = paired_changes.build_arm_comparison_rows(run, REPLICAS, PRIMARY, _RATE)
    breakdown = build_latency_bar_chart(run)
    change_charts: list[Chart] = [ChangeChart(rates, _ARM_LABELS)] if rates else []
    return StackedCharts([*change_charts, breakdown]) if breakdown else next(iter(change_charts), None)


def build_latency_bar_chart(run: Run) -> BarChart | None:
    """Chart the mean latency of each workload and arm as stacked bars. Return None if the breakdown is unknown."""
    parts = request_breakdown.compute_latency_breakdown(run)
    if parts.empty or _warn_of_inconsistent_breakdown(run):
        return None
    bars = [
        Bar(
            f"{workload}, {arm_label(str(arm))}",
            float(rows["ms"].sum()),
            format_duration(rows["ms"].sum()),
            parts=[_build_bar_segment(row) for row in iter_rows(rows)],
        )
        for (workload, arm), rows in parts.groupby(["workload", "arm"], sort=False)
    ]
    return BarChart("Latency breakdown of a request", bars, hint="mean latency")


def _build_bar_segment(row: Any) -> Segment:
    label, tone = _PART_STYLES[row.part]
    return Segment(label, row.ms, f"{format_duration(row.ms)}, {format_percent(row.share)}", tone)


def _describe_largest_latency_part(run: Run) -> str:
    """Return a sentence such as `A request spends 60 to 70 % of its time in the query.`, or "" if that is unknown."""
    parts = request_breakdown.compute_latency_breakdown(run)
    if parts.empty or _warn_of_inconsistent_breakdown(run):
        return ""
    largest: Any = parts.groupby("part")["share"].mean().idxmax()
    shares = parts.loc[parts["part"] == largest, "share"]
    span = format_min_to_max(shares.tolist(), format_percent)
    return f"A request spends {span.replace(' % to', ' to')} of its time {_PART_STYLES[largest][0]}."


def _warn_of_inconsistent_breakdown(run: Run) -> list[Caveat]:
    parts = request_breakdown.compute_latency_breakdown(run)
    return [
        Caveat(
            phrase=f"No latency breakdown: the parts add up to {format_percent(row.added_up)} of the latency",
            tag="parts unknown",
        )
        for row in iter_rows(parts[(parts["added_up"] - 1).abs() > request_breakdown.PARTS_SUM_TOLERANCE].head(1))
    ]


def _build_bottleneck_follow_up(run: Run) -> FollowUp:
    """Report whether the single service process was the bottleneck, by checking if several processes serve more.

    A comparison with direct database reads cannot answer this. They may be faster simply because PostgreSQL gets the
    CPU time that the service would have used.
    """
    multi_process = paired_changes.build_arm_comparison_rows(run, multiprocess_arm_name(PRIMARY), PRIMARY, _RATE)
    gain = paired_changes.assess_gain(multi_process, "requests")
    if summarize_cpu_interference(run):
        text = f"Unknown: {name_other_programs_in(run)} used the machine."
    elif not multi_process:
        text = f"Unknown: only one process was tested. {_describe_direct_speedup(run)}"
    elif gain.outcome in ("gain", "some gain"):
        word = "Yes" if gain.outcome == "gain" else "In part"
        text = f"{word}: {format_process_count(run)} serve {gain.short}. {_describe_direct_speedup(run)}"
    elif gain.outcome == "slight gain":
        text = f"Hardly. With {format_process_count(run)}: {gain.short}. {_describe_direct_speedup(run)}"
    else:
        text = f"No evidence. With {format_process_count(run)}: {gain.short}. {_describe_direct_speedup(run)}"
    return FollowUp(question="Is one process the limit?", answer=text.strip(), section="Is one process the limit?")


def _describe_direct_speedup(run: Run) -> str:
    rows = paired_changes.build_arm_comparison_rows(run, service_bypass_arm_name(REPLICAS), REPLICAS, _RATE)
    if not rows or any(row.substantial_direction != "better" for row in rows):
        return ""
    times = format_min_to_max((1 + (row.change or 0.0) for row in rows), format_two_significant_digits)
    return f"Without the service, the replicas serve {times} times as many requests."


def _build_pool_wait_follow_up(run: Run) -> list[FollowUp]:
    """Explain why requests wait while connections are idle, so that the reader does not enlarge the pool."""
    parts = request_breakdown.compute_latency_breakdown(run)
    pools = filter_service_arms(http_service.tabulate_pool_stats(run)).dropna(subset=["busy", "size"])
    if parts.empty or pools.empty or _warn_of_inconsistent_breakdown(run):
        return []
    longest = parts.loc[parts.groupby(["workload", "arm"])["share"].idxmax(), "part"]
    idle = 1 - float(pools["busy"].sum() / pools["size"].sum())
    if idle < _MIN_IDLE_SHARE or not (longest == "pool").all():
        return []
    idle_share = format_percent(idle)
    text = f"{idle_share} of the connections are idle: the service is probably too busy to hand them out."
    return [FollowUp(question="Why do requests wait?", answer=text, section="Where does the time go?")]


def build_pool_size_follow_up(run: Run) -> FollowUp:
    """Report how many connections per node are enough, according to the pool size sweep."""
    question, per_s = "How many connections are enough?", pool_size.tabulate_throughput_by_round_and_size(run)
    if len(per_s.columns) < 2:
        return FollowUp(question=question, answer="This run did not vary the pool size.", command="labkit run service")
    sizes = pool_size.find_smallest_sufficient_pool_size(per_s)
    largest = sizes.measured_sizes[-1]
    if sizes.smallest_possible == largest:
        text = f"At least {largest} per node: smaller pools were slower, and larger ones were not tested."
    elif sizes.smallest_confirmed is None:
        rounds = format_quantity(len(per_s), "round")
        text = f"Inconclusive after {rounds}: {sizes.smallest_possible} per node may or may not be enough."
    else:
        min_gain = format_percent(pool_size.MIN_GAIN)
        text = f"{sizes.smallest_confirmed} per node: no pool size up to {largest} adds over {min_gain} throughput."
        compared = [sizes.smallest_confirmed, largest]
        paired = per_s[compared].dropna()
        rates = pool_size.compute_stats_by_pool_size(run).set_index("connections")[_RATE]
        largest_pool_row = paired_changes.build_paired_row(
            "", "requests/s", "more", paired[compared[0]], paired[largest], pooled=rates.loc[compared].tolist()
        )
        if largest_pool_row.substantial_direction == "worse":
            text += f" With {largest} there are {paired_changes.assess_gain([largest_pool_row], 'requests').short}."
        text += (
            f" {sizes.smallest_possible} may be enough." if sizes.smallest_possible < sizes.smallest_confirmed else ""
        )
    return FollowUp(question=question, answer=text, section=question)


def _build_original_report_notes(run: Run) -> list[str]:
    text = read_load_summary.describe_reference_report_gain(run)
    return [f"The original report saw {text}, in one run each."] if text else []
