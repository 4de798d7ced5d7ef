"""The summary of a load test: its throughput and latency, or how its targets differ."""

import itertools
import re
from collections.abc import Sequence

from labkit._internal.names import API
from labkit._internal.number_formatting import (
    finite_or_none,
    format_duration,
    format_number,
    format_relative_change,
)
from labkit.analysis import frames
from labkit.analysis.formatting import arm_label, capitalize_first, format_arm_with_article, format_row_interval
from labkit.analysis.frames.measured_blocks import read_measured_blocks
from labkit.analysis.frames.node_outages import find_outages
from labkit.analysis.frames.request_stats import is_api_load
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.frames.utilisation_and_validity import omit_response_body
from labkit.analysis.html_charts import ChangeChart, Chart
from labkit.analysis.statistics import compare
from labkit.analysis.summaries import caveats, latency_changes, measures, paired_changes, read_load_summary
from labkit.results.schema import SQLSTATE_DROPPED, ArmComparison
from labkit.results.schema.answer import Answer, FollowUp, KeyFigure
from labkit.results.store import Run

_MAX_OPERATIONS = 3
_RESPONSE_BODIES = FollowUp(
    question="What did the failed requests return?",
    answer="`labkit.frames.errors(run)` has one response body for each status.",
    section="Operations and errors",
)
_PRINTED_RESPONSES = _RESPONSE_BODIES.with_changes(
    answer="The load printed one response for each status, but stored none. A request's `send()` returns another."
)
_HTTP_STATUS = re.compile(r"LK[2-5]\d\d")


def summarize_run(run: Run) -> Answer:
    if compare.comparisons(run):
        return read_load_summary.mark_inconclusive_on_failure(_summarize_target_comparison)(run)
    return _summarize_single_target(run)


def build_summary_chart(run: Run) -> Chart | None:
    """Chart how each target differs from the first, with confidence intervals.

    Return None for a single target: there is nothing to compare, and its results are plotted over time instead.
    """
    summary = summarize_run(run)
    return ChangeChart(summary.rows, summary.sides) if summary.sides[0] else None


def _summarize_single_target(run: Run) -> Answer:
    load = next(iter(iter_rows(frames.headline(run))))
    rate, p99 = f"{format_number(load.requests_per_s)} requests/s", format_duration(load.p99_ms)
    says = f"{rate}, with a median latency of {format_duration(load.p50_ms)} and a p99 of {p99}."
    if load.requests <= load.errors:
        says = _describe_load_without_successes(rate, load.requests) if load.requests_per_s else "No request succeeded."
    if not (load.requests or load.requests_per_s):
        says = "No response arrived during the measurement."
    blocks = read_measured_blocks(run)
    unknown = sum(block.unknown for block in blocks)
    errors_text = f"{caveats.describe_errors(int(load.errors), unknown, load.requests)}." if load.errors else ""
    if load.dropped:
        errors_text += (
            f" {load.dropped:,} of the failed requests were dropped unsent, because `max_in_flight` was reached."
        )
    if timeouts := sum(block.timeouts for block in blocks):
        longest = format_duration(max(block.longest_timeout_ms for block in blocks))
        errors_text += f" {timeouts:,} timed out or hung; their wait of up to {longest} counts as latency."
    if is_api_load(run):
        errors_text = " ".join([errors_text, *_describe_http_failures(run)])
    operations_text = _describe_operations(run, load.arm)
    rows = [
        KeyFigure(label=load.workload, measure=measure, value=finite_or_none(getattr(load, metric)))
        for metric, (measure, _) in paired_changes.METRIC_LABELS_AND_DIRECTIONS.items()
    ]
    if failovers_s := [outage.down_s for outage in find_outages(run) if outage.successor]:
        rows.append(KeyFigure(label=load.workload, measure=measures.FAILOVER_OUTAGE, value=1e3 * max(failovers_s)))
    return Answer(
        question=f"How does {load.workload} perform on {format_arm_with_article(load.arm)}?",
        says=says,
        adds=f"{operations_text} {errors_text}".strip(),
        short=f"{load.workload} on {arm_label(load.arm)}: {rate}, p99 {p99}",
        setup=read_load_summary.describe_load(run),
        rows=tuple(rows),
        next=_point_to_responses(run),
        # After a cluster operation, such as a kill, omit the warnings that assume a steady state.
        doubts=tuple(caveats.warn_about_busy_generator(run) if operations_text else caveats.collect_load_warnings(run)),
    )


def _point_to_responses(run: Run) -> tuple[FollowUp, ...]:
    """Say where the responses to failed requests are. Runs up to 0.14.0 store them."""
    failures = frames.errors(run)
    if any(omit_response_body(text) != text for text in failures["message"]):
        return (_RESPONSE_BODIES,)
    has_response = is_api_load(run) and any(_HTTP_STATUS.fullmatch(code) for code in failures["sqlstate"])
    return (_PRINTED_RESPONSES,) if has_response else ()


def _describe_load_without_successes(rate: str, requests: int) -> str:
    """Describe a load whose only successful responses were to requests from its warm-up."""
    if not requests:
        return f"{rate}, but no request started during the measurement."
    return f"{rate}, but none of the requests that started during the measurement succeeded."


def _describe_http_failures(run: Run) -> list[str]:
    """Return a sentence for each status or kind of failure, with its count."""
    return [
        f"{row.requests:,} × {omit_response_body(row.message).removeprefix(f'{API}: ').rstrip('.') or row.sqlstate}."
        for row in iter_rows(frames.errors(run))
        if row.sqlstate != SQLSTATE_DROPPED
    ]


def _describe_operations(run: Run, arm: str) -> str:
    """List the first operations on the cluster, with their times on the axis of one target; "" if there were none."""
    operations = [f"{row.what} at {row.second:.1f} s" for row in iter_rows(frames.faults(run)) if row.arm == arm]
    if len(operations) > _MAX_OPERATIONS:
        operations[_MAX_OPERATIONS:] = [f"{len(operations) - _MAX_OPERATIONS} more"]
    return f"During the load: {'; '.join(operations)}." if operations else ""


def _summarize_target_comparison(run: Run) -> Answer:
    pairs = compare.comparisons(run)
    # At a fixed rate the throughput equals the offered load, so compare the latency instead.
    metric, noun = ("p99_ms", "p99 latency") if frames.is_open(run) else ("requests_per_s", "throughput")
    rows, main_rows = _collect_rows(run, pairs, metric)
    results = [f"{arms}: {_describe_change(row, noun)}" for arms, row in main_rows]
    verdicts = [f"{arms}: {_state_verdict(row, noun)}" for arms, row in main_rows]
    says, *adds = [f"{capitalize_first(result)}." for result in results] or ["Nothing was compared."]
    latency = [latency_changes.describe_latency_changes(run, pair.arm, pair.against) for pair in pairs]
    adds += [texts[0] for texts in latency if texts]
    return Answer(
        question=f"Do the targets differ in the {noun} of {run.parameters['workload']}?",
        says=says,
        adds=" ".join(filter(None, (*adds, _describe_operations(run, pairs[0].arm)))),
        short=next(iter(verdicts), "nothing compared"),
        setup=read_load_summary.describe_load(run),
        rows=tuple(itertools.chain(rows.pop(metric, ()), *rows.values())),
        sides=(arm_label(pairs[0].against), arm_label(pairs[0].arm) if len(pairs) == 1 else "other"),
        doubts=(*caveats.warn_about_confounded_arms(run), *caveats.collect_load_warnings(run)),
        notes=(
            *(text for texts in latency for text in texts[1:]),
            *read_load_summary.explain_skipped_interleaving(run),
        ),
    )


def _collect_rows(
    run: Run, pairs: Sequence[ArmComparison], main_metric: str
) -> tuple[dict[str, list[KeyFigure]], list[tuple[str, KeyFigure]]]:
    """Return all pairs' summary rows by metric, and each row of `main_metric` with the names of its two arms."""
    rows, main_rows = dict[str, list[KeyFigure]](), list[tuple[str, KeyFigure]]()
    for pair in pairs:
        by_metric = paired_changes.build_throughput_and_latency_rows(run, pair.arm, pair.against)
        label = {"label": arm_label(pair.arm)} if len(pairs) > 1 else {}
        for name, metric_rows in by_metric.items():
            rows.setdefault(name, []).extend(row.with_changes(**label) for row in metric_rows)
        arms = f"{arm_label(pair.arm)} against {arm_label(pair.against)}"
        main_rows += [(arms, row) for row in by_metric[main_metric]]
    return rows, main_rows


def _describe_change(row: KeyFigure, noun: str) -> str:
    if row.low is None:
        unit = "per second" if row.better == "more" else "ms"
        span = paired_changes.format_span(row, unit)
        return f"{noun} went {span}, which may be noise, because there is no confidence interval"
    return f"{noun} {paired_changes.choose_verb_for_change(row)} ({_format_change(row)})"


def _state_verdict(row: KeyFigure, noun: str) -> str:
    """Word a change for `answer.short`, which distinguishes the two verdicts on a change that is not significant."""
    if row.low is None:
        return f"inconclusive, as there is no confidence interval for the {noun}"
    verbs = {"about the same": "was about the same", "inconclusive": "gave an inconclusive result"}
    return f"{noun} {verbs.get(row.verdict, paired_changes.choose_verb_for_change(row))} ({_format_change(row)})"


def _format_change(row: KeyFigure) -> str:
    return f"{format_relative_change(row.change)}, 95 % CI {format_row_interval(row)}"
