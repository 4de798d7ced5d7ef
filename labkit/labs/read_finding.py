"""The finding of a lab that moves reads to the replicas: its answer and lines, and bars before and after."""

import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from labkit._internal.names import INLINE_SCRIPT_NAME, SEARCH_USERS
from labkit._internal.number_formatting import (
    MIB,
    format_number,
    format_percent,
    format_relative_change,
    join_with_and,
)
from labkit.analysis.frames import compared_loads, disturbed_blocks, metric_series
from labkit.analysis.frames.compared_loads import NO_NODE, ComparedLoad
from labkit.analysis.frames.load_usage import DOCKER_PROXY, list_load_usages
from labkit.analysis.frames.saturation_rules import Saturation, find_saturations
from labkit.analysis.frames.search_hit_ratio import get_hit_ratio
from labkit.analysis.html_charts import Bar, BarChart, Chart
from labkit.analysis.html_charts.markup import TONES, SideBySideCharts, Tone
from labkit.analysis.metric_definitions import NOTABLE_DISK_MIB_PER_S
from labkit.analysis.report.side_by_side_table import format_usage
from labkit.analysis.summaries import read_sentences
from labkit.analysis.summaries.latency_changes import describe_latency_changes
from labkit.analysis.summaries.load_comparison import estimate_change
from labkit.analysis.summaries.read_load_summary import describe_load
from labkit.labs import measured_metrics, read_latency
from labkit.labs.read_moves import NamedRuns, ReadMove, list_moves, name_runs
from labkit.labs.read_verdict import describe_move, list_answer_sentences
from labkit.loadgen.workloads import READ_WORKLOADS

QUOTA_LABEL = "With a CPU quota"
ONE_PAIR_MAY_BE_NOISE = "is one pair of loads, so the difference may be noise."
_PRIMARY_FIGURES = (("node_load", "load average", "", 1), ("memory_bytes", "memory", " MiB", MIB))
_NOTABLE_PROXY_SHARE = 0.2  # of the machine's cores


class Finding(NamedTuple):
    """The one or two sentences that answer a lab's title, and the lines below them by their labels."""

    answer: str
    lines: Mapping[str, str]


NO_VALID_RUN = Finding("No valid run compares the primary alone with the replicas.", {})


def describe_reads(runs: NamedRuns, *, can_limit_cpu: bool = True) -> Finding:
    """Return lab 1's finding: how the replicas differ from the primary alone in the valid runs, and the limits."""
    if not (moves := list_moves(runs)):
        return NO_VALID_RUN
    with_quota = [move for move in moves if read_sentences.get_main_comparison_cpu_limit(move.before.run)]
    main = [move for move in moves if move not in with_quota]
    is_named = _needs_query_names(runs, main or with_quota)
    answer = list_answer_sentences(main, with_quota, is_named=is_named)
    if not main:
        main, with_quota = with_quota, []
    limits = {move.name: limit for move in main if (limit := _find_limit(move))}
    limit_sentences = [read_sentences.describe_generator_limit(limits), read_sentences.describe_each_limit(limits)]
    if limit_sentences[0] and len(answer) == 1:  # The answer has room for two sentences.
        answer.append(limit_sentences.pop(0))
    lines = _describe_moves(main, " ".join(filter(None, limit_sentences)), is_named=is_named)
    lines[QUOTA_LABEL] = " ".join(_describe_quota(move, is_named=len(with_quota) > 1) for move in with_quota)
    lines["Not measured"] = measured_metrics.describe_skipped(main[0].before.run, lacks_quota=not can_limit_cpu)
    return Finding(" ".join(answer), {label: text for label, text in lines.items() if text})


def describe_backend_reads(runs: NamedRuns) -> Finding:
    """Return lab 4's finding on the reads. Its answer says only whether they moved, and it names no limit."""
    if not (moves := list_moves(runs)):
        return NO_VALID_RUN
    is_named = _needs_query_names(runs, moves)
    lines = _describe_moves(moves, "", is_named=is_named)
    lines["Not measured"] = measured_metrics.describe_skipped(moves[0].before.run, lacks_quota=False)
    return Finding(describe_move(moves, is_named=is_named), {label: text for label, text in lines.items() if text})


def _needs_query_names(runs: NamedRuns, moves: Sequence[ReadMove]) -> bool:
    """Return whether a figure without its query's name could pass for that of another, perhaps invalid, run."""
    return len(moves) > 1 or any(run.answer.problems for run in name_runs(runs).values())


def _describe_moves(moves: list[ReadMove], limit: str, *, is_named: bool) -> dict[str, str]:
    """Return the lines on the primary, on throughput with the sentence `limit`, and on latency."""
    rows = [move.compare("requests_per_s") for move in moves]
    throughput = read_sentences.describe_changes("throughput", rows, "per second", is_named=is_named)
    throughput += [_warn_of_noise(moves), limit, _describe_port_forwarding(moves), _describe_missed_searches(moves)]
    return {
        "Primary": " ".join(filter(None, [_describe_primary_resources(moves[0]), _describe_disk_reads(moves)])),
        "Throughput": " ".join(filter(None, throughput)),
        "Latency": read_latency.describe_latency(moves, is_named=is_named),
    }


def _warn_of_noise(moves: Sequence[ReadMove]) -> str:
    """Say that the changes without a confidence interval may be noise; empty if there are none."""
    uncertain = [move for move in moves if move.compare("requests_per_s").low is None]
    if not uncertain:
        return ""
    if len(uncertain) == len(moves) and all(move.is_one_pair for move in moves):
        return f"{'Each' if len(moves) > 1 else 'This'} {ONE_PAIR_MAY_BE_NOISE}"
    return read_sentences.NOISE_WITHOUT_INTERVAL


def explain_latency_changes(runs: NamedRuns) -> list[str]:
    """Split each valid run's main change of latency into the wait and the time on the connection, without advice."""
    texts = {
        move.after.run.id: describe_latency_changes(move.after.run, move.after.arm, move.before.arm, with_advice=False)
        for move in list_moves(runs)
        if move.before.runs == move.after.runs
    }
    return [of_run[0] for of_run in texts.values() if of_run]


def _find_limit(move: ReadMove) -> Saturation | None:
    """Return the limit on the primary alone, or the load generator if that limited the replicas."""
    before, after = (find_saturations(load.run, load.arm).get(move.workload) for load in (move.before, move.after))
    return after if after and after.kind == "generator" else before


def _describe_quota(move: ReadMove, *, is_named: bool) -> str:
    """Describe the replicas' throughput against the primary's, with the quota that each server had."""
    query = "" if move.workload == INLINE_SCRIPT_NAME else move.workload
    start = f"In “{move.name}”, at" if is_named or not query else "At"
    cpus = read_sentences.get_main_comparison_cpu_limit(move.before.run)
    result = read_sentences.describe_quota_change(move.compare("requests_per_s"), query)
    return f"{start} {cpus:g} cores for each server, {result}. {_warn_of_noise([move])}".rstrip()


def _describe_primary_resources(move: ReadMove) -> str:
    """Give the primary's CPU, and its load average and memory if each arm has figures of its own, not estimates."""
    cpu, run = move.read_primary("cpu_percent"), move.before.run
    if not math.isfinite(sum(cpu)):
        return ""
    primary, clauses = compared_loads.find_primary(run) or NO_NODE, [f"CPU went {read_sentences.format_cpu_span(*cpu)}"]
    for metric, name, unit, divisor in _PRIMARY_FIGURES:
        first, second = (figure / divisor for figure in move.read_primary(metric))
        # Without /proc, as on macOS, memory is estimated from resident set sizes, which exaggerate its change.
        is_estimate = metric == "memory_bytes" and metric_series.has_estimated_memory(run)
        is_shared = move.before.is_shared_with_other_arms(primary, metric)
        if math.isfinite(first + second) and not is_estimate and not is_shared:
            clauses.append(f"its {name} from {format_usage(first)} to {format_usage(second)}{unit}")
    return f"With {move.name}, the primary's {join_with_and(clauses)}."


def _describe_disk_reads(moves: list[ReadMove]) -> str:
    """Give the primary's disk reads for each workload with notable ones, or state that its data was cached."""
    rates = [(move.name, *_read_disk_mib_per_s(move)) for move in moves]
    measured = [(workload, first, second) for workload, first, second in rates if math.isfinite(first + second)]
    clauses = [
        f"from {format_usage(first)} to {format_usage(second)} MiB/s with {workload}"
        for workload, first, second in measured
        if max(first, second) >= NOTABLE_DISK_MIB_PER_S
    ]
    if clauses:
        return f"Its disk reads went {join_with_and(clauses)}."
    if len(measured) < len(rates):
        return ""
    return f"Its data was cached: disk reads averaged under {NOTABLE_DISK_MIB_PER_S:g} MiB/s."


def _read_disk_mib_per_s(move: ReadMove) -> tuple[float, float]:
    """Return the primary's disk reads before and after the move; NaN unless the kernel counted them."""
    if not measured_metrics.has_disk_counters(move.before.run):
        return math.nan, math.nan
    before, after = move.read_primary("read_bytes_per_s")
    return before / MIB, after / MIB


def _describe_port_forwarding(moves: list[ReadMove]) -> str:
    """Give the largest share of the machine that docker-proxy used in a load, if that is notable."""
    shares = [
        (usage.server_cores.get(DOCKER_PROXY, 0.0) / usage.cpu.cores, move.name)
        for move in moves
        for load in (move.before, move.after)
        for usage in list_load_usages(load.run)
        if usage.cpu and (usage.workload, usage.arm) == (load.workload, load.arm)
    ]
    share, name = max(shares, default=(0.0, ""))
    if share < _NOTABLE_PROXY_SHARE:
        return ""
    return f"With {name}, port forwarding by Docker's proxy took up to {format_percent(share)} of all cores."


def _describe_missed_searches(moves: list[ReadMove]) -> str:
    """Say how many of the built-in searches found nobody; empty if all found a user, or if the runs differ in that."""
    runs = [move.before.run for move in moves if move.workload == SEARCH_USERS]
    ratios = {get_hit_ratio(run) for run in runs if "hit_ratio" in run.parameters}
    if len(ratios) != 1 or (hits := ratios.pop()) == 1:
        return ""
    searches = f"About {100 * (1 - hits):g} % of the" if hits else "All"
    has_own_queries = any(move.workload not in READ_WORKLOADS for move in moves)
    return f"{searches} {'built-in ' if has_own_queries else ''}searches were for nonexistent names, and found nobody."


def chart_comparisons(runs: NamedRuns) -> Chart:
    """Chart the throughput and latency of each named run's targets."""
    return chart_loads({name: compared_loads.list_loads(run) for name, run in name_runs(runs).items()})


def chart_loads(loads_by_query: Mapping[str, Sequence[ComparedLoad]]) -> Chart:
    """Chart the throughput and latency of each query's loads as bars. The first load of a query is its baseline."""
    throughput, latency = [], []
    for query, loads in loads_by_query.items():
        for load, tone in zip(loads, itertools.cycle(TONES)):
            label, p99 = f"{query}, {load.heading}", f"p99 {format_number(load.request_figures['p99_ms'])}"
            throughput.append(_build_bar(label, tone, loads[0], load, "requests_per_s"))
            latency.append(replace(_build_bar(label, tone, loads[0], load, "p50_ms"), small=p99))
    runs = [run for loads in loads_by_query.values() for load in loads for run in load.runs]
    sizes = set(map(describe_load, runs))
    notes = list(sizes) if len(sizes) == 1 else []  # The subtitle must hold for every bar.
    if any(map(disturbed_blocks, runs)):
        notes.append("disturbed, see warnings")
    setup = "; ".join(filter(None, notes))
    has_intervals = any(bar.low is not None for bar in throughput)
    whiskers = "whiskers: 95 % CI of the change" if has_intervals else "no confidence intervals"
    return SideBySideCharts(
        [BarChart("Reads per second", throughput, setup), BarChart("Median latency, ms", latency, whiskers)]
    )


def _build_bar(label: str, tone: Tone, baseline: ComparedLoad, load: ComparedLoad, metric: str) -> Bar:
    if not load.is_valid:
        return Bar(f"{label} (not valid)", load.request_figures[metric], tone=tone)
    if load is baseline or not baseline.is_valid or not baseline.request_figures[metric] > 0:
        return Bar(label, load.request_figures[metric], tone=tone)
    change = estimate_change(baseline, load, metric)
    bar = Bar(label, change.other, small=format_relative_change(change.relative), tone=tone)
    if change.interval:
        low, high = (change.baseline * (1 + limit) for limit in change.interval)
        return replace(bar, low=low, high=high)
    return bar
