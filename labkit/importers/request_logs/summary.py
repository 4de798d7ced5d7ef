"""The summary of an imported run: whether the compared variants differ, or one variant's throughput and latency."""

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence

from labkit._internal.number_formatting import (
    finite_or_none,
    format_abs_percent,
    format_duration,
    format_min_to_max,
    format_number,
    format_quantity,
    format_relative_change,
    format_two_significant_digits,
)
from labkit.analysis import frames
from labkit.analysis.formatting import capitalize_first
from labkit.analysis.frames.measured_blocks import group_blocks_by_workload_and_arm
from labkit.analysis.frames.request_stats import compute_request_stats
from labkit.analysis.frames.row_helpers import group_by, iter_rows
from labkit.analysis.html_charts import Bar, BarChart, ChangeChart, Chart
from labkit.analysis.statistics import compare, intervals
from labkit.analysis.summaries import caveats, client_bound_throughput, measures, paired_changes, read_load_summary
from labkit.analysis.summaries.caveats import LOG_WARNING_TAG
from labkit.analysis.thresholds import measurements, parser
from labkit.importers.request_logs.findings import list_imported_blocks, list_unpaired_variants
from labkit.importers.request_logs.parsed_log import DEFAULT_WORKLOAD
from labkit.results.schema import ImportedBlock
from labkit.results.schema.answer import Answer, BetterDirection, Caveat, FollowUp, KeyFigure
from labkit.results.store import Run

_RATE, _MEAN, _P50, _P99 = "requests/s", measures.MEAN, measures.P50, measures.P99
_MIN_NAMED_VARIANTS = 3  # With two variants, there is only one change, and its row need not name the variant.
_MEASURES: dict[str, tuple[str, BetterDirection]] = {
    "requests_per_s": (_RATE, "more"),
    "mean_ms": (_MEAN, "less"),
    "p50_ms": (_P50, "less"),
    "p99_ms": (_P99, "less"),
}
_NOUNS = {_RATE: "throughput", _MEAN: "mean latency", _P50: "median latency", _P99: "p99 latency"}
_STALL_FACTOR = 2
"""The conclusion gives the two p99 latencies if they differ by this factor, even if that is not significant."""
_UNSTEADY_FACTOR = 2
"""A variant is unsteady if the median latencies of its rounds differ by this factor."""
_SummaryTexts = tuple[str, str, str]
"""The texts of a run's summary: its main sentence, a second sentence, and a short form for lists of runs."""


def summarize_run(run: Run) -> Answer:
    """Summarize the run. If several variants are compared, the first is the baseline."""
    if compare.comparisons(run):
        summary = read_load_summary.mark_inconclusive_on_failure(_build_summary)(run)
    else:
        summary = _build_summary(run)
    blocks = list_imported_blocks(run)
    baseline_workloads = {block.workload for block in blocks if block.arm == blocks[0].arm}
    candidates = [block for block in blocks if block.arm != blocks[0].arm] or blocks
    cases = {(block.arm, block.workload) for block in candidates if block.workload in baseline_workloads}
    noun = "comparisons" if _count_variants(run) >= _MIN_NAMED_VARIANTS else "workloads"
    return paired_changes.mention_omitted_labels(summary, len(cases), noun)


def _build_summary(run: Run) -> Answer:
    all_blocks = list_imported_blocks(run)
    baseline, *others = dict.fromkeys(block.arm for block in all_blocks)
    changes = list(_build_change_rows(run)) if others else []
    rows = [row for _, row, _ in changes] if others else list(_build_single_variant_rows(run))
    round_counts = {(row.label, row.measure): rounds for _, row, rounds in changes}
    separated_labels = _list_separated_labels(run)
    sides = group_by(changes, lambda change: change[0]).values()
    offered = [
        client_bound_throughput.find_client_bound_throughput_rows([row for _, row, _ in side], all_blocks)
        for side in sides
    ]
    offered_rate_rows = [row for side in offered for row in side.client_limited]
    different_load_rows = [row for side in offered for row in side.different_rates]
    says, adds, short = (
        _describe_unsteady_variant(run, [row for row in rows if row not in offered_rate_rows])
        or _describe_differences(rows, round_counts, baseline, offered_rate_rows, different_load_rows, separated_labels)
        if others
        else _describe_single_variant(run)
    )
    # The summary has room for only a few rows, so a stall and substantial changes come first. Among the other rows, the
    # median latency comes first and the mean latency last.
    stall = _find_stall_row(rows)
    by_priority = sorted(
        rows,
        key=lambda row: (
            row is not stall,
            row.substantial_direction == "nothing",
            row.measure == _MEAN,
            row.measure != _P50,
        ),
    )
    kept = by_priority[: paired_changes.MAX_SUMMARY_ROWS]
    return Answer(
        question=f"Does {others[0] if len(others) == 1 else 'a side'} differ from {baseline}?"
        if others
        else "How fast were these requests?",
        says=says,
        adds=adds,
        short=short,
        setup=f"{run.parameter('tool', str)}, {_describe_rounds(run)}",
        rows=tuple(row for row in rows if row in kept),
        rows_note=paired_changes.describe_omitted_rows(len(rows)),
        sides=(baseline, others[0] if len(others) == 1 else "other") if others else ("", ""),
        doubts=tuple(_build_summary_warnings(run, different_load_rows)),
        next=(_build_precision_follow_up(all_blocks, is_separated=bool(separated_labels)),),
        notes=tuple(_build_summary_notes(all_blocks)),
    )


def _describe_rounds(run: Run) -> str:
    """Describe the run's rounds, such as `3 rounds` or `6 pieces against 3 rounds, unpaired`."""

    def count_rounds(blocks: Sequence[ImportedBlock]) -> str:
        return format_quantity(len({b.round for b in blocks}), "piece" if all(b.cut for b in blocks) else "round")

    all_blocks, unpaired = list_imported_blocks(run), list_unpaired_variants(run)
    if not unpaired:
        return count_rounds(all_blocks)
    baseline, *others = map(count_rounds, group_by(all_blocks, lambda block: block.arm).values())
    pairing = "unpaired" if len(unpaired) == len(others) else "partly unpaired"
    return f"{' or '.join(dict.fromkeys(others))} against {baseline}, {pairing}"


def build_summary_chart(run: Run) -> Chart | None:
    """Plot the changes with their confidence intervals, or the latency percentiles if nothing is compared."""
    summary = summarize_run(run)
    if any(row.change is not None for row in summary.rows):
        unit = "piece" if all(block.cut for block in list_imported_blocks(run)) else "round"
        return ChangeChart(summary.rows, summary.sides, unit, summary.rows_note)
    all_loads = list(iter_rows(frames.headline(run)))
    loads = all_loads[: paired_changes.MAX_SUMMARY_ROWS]
    bars = [
        Bar(
            f"{_build_load_label(run, load.workload, load.arm)}, {name}",
            finite_or_none(getattr(load, f"{name}_ms")),
        )
        for load in loads
        for name in (("p50", "p90", "p95", "p99") if len(loads) == 1 else ("p50", "p99"))
    ]
    noun = "workloads" if _count_variants(run) == 1 else "loads"
    hint = f"the first {len(loads)} of {len(all_loads):,} {noun}" if len(loads) < len(all_loads) else ""
    return BarChart("Latency, ms", bars, hint)


def _count_variants(run: Run) -> int:
    return len({block.arm for block in list_imported_blocks(run)})


def _build_load_label(run: Run, workload: str, side: str, *, min_sides: int = 2) -> str:
    """Return a label such as "after, login" for a variant (`side`) and a workload.

    With fewer than `min_sides` variants, the label is only the workload. Otherwise it is the variant, followed by the
    workload unless that is DEFAULT_WORKLOAD.
    """
    show_side = _count_variants(run) >= min_sides
    return ", ".join(
        ([side] if show_side else []) + ([workload] if workload != DEFAULT_WORKLOAD or not show_side else [])
    )


def _build_change_rows(run: Run) -> Iterator[tuple[str, KeyFigure, int]]:
    """Yield each variant's change from the baseline, per metric and workload, as (variant, summary row, rounds)."""
    unpaired = list_unpaired_variants(run)
    for metric, (measure, better) in _MEASURES.items():
        for pair in iter_rows(compare.arms(run, [metric])):
            change = compare.compare_arm_pair(run, pair.workload, pair.arm, pair.against)[metric]
            label = _build_load_label(run, pair.workload, pair.arm, min_sides=_MIN_NAMED_VARIANTS)
            subject = pair.arm if _count_variants(run) >= _MIN_NAMED_VARIANTS else pair.workload
            row = paired_changes.build_change_row(label, measure, better, change, subject)
            # A CI from 0.1 to 10 times the baseline is too wide to be useful.
            is_useless = change.relative_low < -0.9 and change.relative_high > 9
            rounds = change.n if pair.arm in unpaired else len(row.rounds)
            yield pair.arm, row.with_changes(low=None, high=None, is_range=False) if is_useless else row, rounds


def _list_separated_labels(run: Run) -> list[str]:
    """List the labels of the comparisons in which one log clearly beats the other throughout."""
    return [
        _build_load_label(run, pair.workload, pair.arm, min_sides=_MIN_NAMED_VARIANTS)
        for pair in iter_rows(compare.arms(run, ["p50_ms"]))
        if compare.compare_arm_pair(run, pair.workload, pair.arm, pair.against)["p50_ms"].is_separated
    ]


def _build_single_variant_rows(run: Run) -> Iterator[KeyFigure]:
    """Yield each metric over all requests, with the same confidence interval that a threshold check would use."""
    limits, _ = parser.parse_thresholds(["requests/s > 1", "mean < 1 ms", "p50 < 1 ms", "p99 < 1 ms"])
    for limit, (measure, _) in zip(limits, _MEASURES.values(), strict=True):
        for workload, _, workload_blocks in group_blocks_by_workload_and_arm(run):
            estimate = measurements.estimate_load_metric(limit, [[block] for block in workload_blocks])
            slowest_ms = max((block.slowest_ms for block in workload_blocks if block.timed_requests), default=math.inf)
            is_useful = (
                not estimate.why and not estimate.is_too_wide and (measure == _RATE or estimate.high <= slowest_ms)
            )
            low, high = map(finite_or_none, (estimate.low, estimate.high)) if is_useful else (None, None)
            yield KeyFigure(label=workload, measure=measure, value=finite_or_none(estimate.value), low=low, high=high)


def _describe_single_variant(run: Run) -> _SummaryTexts:
    loads = frames.headline(run)
    rate = f"{format_number(float(loads['requests_per_s'].sum()))} requests a second"
    if loads["p99_ms"].isna().all():
        return "No request succeeded.", "", "no request succeeded"
    p50, p99 = (format_duration(loads[name].max()) for name in ("p50_ms", "p99_ms"))
    adds = (
        f"Half of the requests took up to {p50}, and 99 % up to {p99}{', in every workload' if len(loads) > 1 else ''}."
    )
    return f"{rate}.", adds, f"{rate}, p99 {p99}"


def _describe_unsteady_variant(run: Run, rows: Sequence[KeyFigure]) -> _SummaryTexts | None:
    """If every row is inconclusive and a variant is unsteady, name it, and give the largest observed change."""
    observed = [row for row in rows if row.change and row.measure in (_RATE, _P50)]
    if not observed or any(row.verdict != "inconclusive" for row in rows):
        return None
    for workload, side, blocks in group_blocks_by_workload_and_arm(run):
        medians = sorted(ms for block in blocks if (ms := compute_request_stats([block])["p50_ms"]) > 0)
        if medians and medians[-1] >= _UNSTEADY_FACTOR * medians[0]:
            change = _describe_change(max(observed, key=lambda row: abs(math.log1p(row.change or 0))))
            span = f"from {format_duration(medians[0])} to {format_duration(medians[-1])}"
            adds = f"The median latency of {_build_load_label(run, workload, side)} ranged {span} between rounds."
            if stall := _find_stall_row(rows):
                adds += f" {_describe_stall(stall, is_uneven=False)}"
            return f"Inconclusive: {change} overall, but the rounds disagree.", adds, "inconclusive"
    return None


def _describe_differences(
    rows: Sequence[KeyFigure],
    round_counts: Mapping[tuple[str, str], int],
    baseline: str,
    offered_rate_rows: Sequence[KeyFigure],
    different_load_rows: Sequence[KeyFigure],
    separated_labels: Sequence[str],
) -> _SummaryTexts:
    """Describe how the variants differ, judged by throughput or median latency, whichever changed more.

    Only these two metrics are tested for significance, because also testing the mean and p99 latency would give too
    many false positives. A large change of p99 is also reported, so that a stall is not hidden.
    `round_counts` holds the sample size of each row, by label and measure.
    """
    if not rows:
        return "Inconclusive.", "The inputs have no workload and round in common.", "nothing compared"
    stall = _find_stall_row(rows)
    stall_text = _describe_stall(stall, _is_uneven(stall, rows, round_counts[stall.label, _P99])) if stall else ""
    with_interval = [row for row in rows if row.low is not None and row not in offered_rate_rows]
    latency_measure = _P50 if any(row.measure == _P50 for row in with_interval) else _MEAN
    tested_rows = [row for row in with_interval if row.measure in (_RATE, latency_measure)]
    if not tested_rows:
        rounds = min(round_counts[row.label, _RATE] for row in rows if row.measure == _RATE)
        if rounds < intervals.MIN_ROUNDS:
            reason = paired_changes.explain_no_interval(rounds)
        else:
            reason = "The rounds vary too much, or not at all: there is no useful confidence interval."
        return "Inconclusive.", f"{reason} {stall_text}".strip(), "inconclusive"
    substantial = sorted(
        (row for row in tested_rows if row.substantial_direction != "nothing"),
        key=lambda row: -abs(math.log1p(row.change or 0)),
    )
    p99_rows = [row for row in with_interval if row.measure == _P99 and row.substantial_direction != "nothing"]
    if not substantial:
        reported = [row for row in tested_rows if row.measure == latency_measure] or tested_rows
        noun = _NOUNS[reported[0].measure]
        says, adds, short = paired_changes.describe_small_change(reported, f" in {noun}", noun)
        *_, verdict = paired_changes.describe_small_change(reported)
        limited_claim = f"{capitalize_first(noun)}: {verdict}."
        if stall and stall not in p99_rows:
            return stall_text, limited_claim, f"p99 {_format_both_latencies(stall)}"
        if other := next(iter([*p99_rows, *different_load_rows]), None):
            short = f"only {_describe_change(other)}" if p99_rows else f"{noun}: {verdict}"
            return limited_claim, stall_text or f"But it has {_describe_change(other)}.", short
        other = next((row for row in with_interval if row.is_slight), None)
        if other and not any(row.is_slight for row in reported):
            label = "" if other.label == DEFAULT_WORKLOAD else f" for {other.label}"
            change = f"{other.verdict} {_NOUNS[other.measure]}{label}"
            return limited_claim, f"But it has {change} ({format_relative_change(other.change)}).", change
        return says, adds, short
    significant = (
        row
        for row in substantial
        if _is_beyond_chance(row, len(tested_rows), round_counts[row.label, row.measure], separated_labels)
    )
    if (best := next(significant, None)) is None:
        change = _describe_change(substantial[0])
        chance = f"That may be chance, as {len(tested_rows)} figures were compared."
        return f"Perhaps: {change}.", f"{chance} {stall_text}".strip(), f"perhaps {change}"
    related = [row for row in (*substantial, *different_load_rows, *p99_rows) if row.label == best.label]
    second = next((row for row in related if row.substantial_direction != "nothing" and row is not best), None)
    also = f"It also has {_describe_change(second, with_label=False)}." if second else ""
    return (
        f"Yes: {_describe_change(best)}.",
        also if second is stall else f"{also} {stall_text}".strip(),
        f"{_describe_change(best)} against {baseline}",
    )


def _find_stall_row(rows: Sequence[KeyFigure]) -> KeyFigure | None:
    """Return the p99 row whose two figures differ most, if they differ by `_STALL_FACTOR` or more.

    A stall in a single round can determine the p99 of all requests without making the change significant.
    """
    factors = [
        (max(row.value / row.before, row.before / row.value), row)
        for row in rows
        if row.measure == _P99 and row.before and row.value
    ]
    factor, row = max(factors, key=lambda pair: pair[0], default=(1.0, None))
    return row if factor >= _STALL_FACTOR else None


def _is_uneven(p99: KeyFigure, rows: Sequence[KeyFigure], rounds: int) -> bool:
    """Return whether the rounds disagree on a p99. If only the p99 lacks a CI, they agree to the log's last digit."""
    is_constant = p99.change is None and any(row.change is not None for row in rows if row.label == p99.label)
    return rounds >= intervals.MIN_ROUNDS and p99.significant_direction == "nothing" and not is_constant


def _describe_stall(row: KeyFigure, is_uneven: bool) -> str:
    """Give both p99 latencies, and state whether the rounds support the difference."""
    label = "" if row.label == DEFAULT_WORKLOAD else f" for {row.label}"
    remark = ", but the rounds disagree: look for a stall" if is_uneven else ""
    return f"The p99 latency{label} was {_format_both_latencies(row)}{remark}."


def _format_both_latencies(row: KeyFigure) -> str:
    return f"{format_duration(row.value)} instead of {format_duration(row.before)}"


def _is_beyond_chance(row: KeyFigure, comparisons: int, rounds: int, separated_labels: Sequence[str]) -> bool:
    """Return whether one log leads throughout, or the change passes a Bonferroni correction for `comparisons` tests."""
    if row.label in separated_labels:
        return True
    estimate = math.log1p(row.change or 0)
    limit_nearer_to_zero = math.log1p((row.low if estimate > 0 else row.high) or 0)
    return abs(estimate) > abs(estimate - limit_nearer_to_zero) * intervals.bonferroni_factor(comparisons, rounds)


def _describe_change(row: KeyFigure, *, with_label: bool = True) -> str:
    """Describe a change, such as `12 % lower throughput` or `6.3 times the median latency for login`."""
    change, noun = row.change or 0.0, _NOUNS[row.measure]
    text = f"{format_abs_percent(change)} % {'higher' if change > 0 else 'lower'} {noun}"
    if change >= 1:
        text = f"{format_two_significant_digits(1 + change)} times the {noun}"
    return f"{text} for {row.label}" if with_label and row.label != DEFAULT_WORKLOAD else text


def _build_summary_warnings(run: Run, different_load_rows: Sequence[KeyFigure]) -> Iterator[Caveat]:
    all_blocks = list_imported_blocks(run)
    yield from _warn_of_uncompared_requests(all_blocks)
    # A lower request rate can mean that a variant was offered less load. Warn of that only if the run is valid, because
    # in an invalid run, failed requests may be the cause instead.
    if different_load_rows and not frames.validity(run):
        yield client_bound_throughput.DIFFERENT_LOADS_WARNING
    for phrase in dict.fromkeys(phrase for block in all_blocks for phrase in block.doubts):
        yield Caveat(phrase=phrase, tag=LOG_WARNING_TAG)
    sides = group_by(all_blocks, lambda block: block.arm).values()
    spans = sorted((min(block.from_ns for block in side), max(block.to_ns for block in side)) for side in sides)
    if any(earlier[1] <= later[0] for earlier, later in itertools.pairwise(spans)):
        phrase = "The tests were not interleaved: drift over time looks like a difference between them"
        yield Caveat(phrase=phrase, tag="not in turns")
    fewest = min(map(len, group_by(all_blocks, lambda block: block.comparison_group_key).values()))
    if any(block.cut for block in all_blocks):
        phrase = "The rounds are pieces of one recording: they do not show the variation between tests"
        yield Caveat(phrase=phrase, tag="pieces")
    elif fewest < intervals.MIN_ROUNDS:
        yield caveats.warn_about_too_few_rounds(fewest)
    yield from caveats.warn_about_failed_requests(run)


def _warn_of_uncompared_requests(all_blocks: Sequence[ImportedBlock]) -> Iterator[Caveat]:
    sides = group_by(all_blocks, lambda block: block.arm).values()
    workloads = [{block.workload for block in side} for side in sides]
    if names := sorted(set().union(*(workloads[0] ^ other for other in workloads[1:]))):
        listed = ", ".join(names[:5]) + (f" and {len(names) - 5} more" if len(names) > 5 else "")
        yield Caveat(phrase=f"Workloads that are not on both sides are not compared: {listed}", tag="not compared")
    # Only runs of earlier releases pair variants whose rounds do not match.
    numbers = [{block.round for block in side} for side in sides if not side[0].unpaired]
    if omitted := set().union(*(numbers[0] ^ other for other in numbers[1:])):
        rounds = format_quantity(len(omitted), "round is", "rounds are")
        yield Caveat(phrase=f"{rounds} not compared: repeat the import to compare all requests", tag="not compared")


def _build_precision_follow_up(all_blocks: Sequence[ImportedBlock], *, is_separated: bool) -> FollowUp:
    text = "Each round counts as one value, so the confidence intervals include the noise between rounds."
    if factors := [block.widened_by for block in all_blocks if block.cut]:
        times = format_min_to_max(factors, format_two_significant_digits)
        text = f"Neighbouring pieces may be correlated, so the confidence intervals were made {times} times as wide."
        if times == "1":
            text = "Neighbouring pieces are not correlated, so the confidence intervals were hardly widened."
        if is_separated:
            text += " One log is far faster throughout, so the pieces' range replaces any interval that included zero."
        text += " Three interleaved tests per side are more reliable."
    elif len({block.round for block in all_blocks}) < intervals.MIN_ROUNDS:
        text = "There are too few requests, or seconds, to split into rounds."
    return FollowUp(question="How sure is this?", answer=text, section="Each round")


def _build_summary_notes(all_blocks: Sequence[ImportedBlock]) -> Iterator[str]:
    yield from dict.fromkeys(remark for block in all_blocks for remark in block.remarks)
    if sampled := [block.one_in for block in all_blocks if block.one_in > 1]:
        one_in = format_min_to_max(sampled, format_two_significant_digits)
        yield f"The log samples one in {one_in} transactions: requests/s is scaled up, but counts are not."
    if not all(block.errors_recorded for block in all_blocks):
        yield "Failures were not recorded: errors are unknown, and all requests count as successful."
