"""The answer of a load test: its throughput and latency, or how its targets differ."""

from __future__ import annotations

from labkit._internal.units import count
from labkit.analysis import frames
from labkit.analysis.answers import changes, digits, doubts, loads
from labkit.analysis.charts import Changes, Chart
from labkit.analysis.frames.rows import each
from labkit.analysis.statistics import compare
from labkit.analysis.words import arm_in_prose, arm_words, capital
from labkit.results.schema.answer import Answer, Row
from labkit.results.store import Run

_MAX_OPERATIONS = 3


def answer(run: Run) -> Answer:
    return loads.if_answered(_comparison_answer)(run) if compare.comparisons(run) else _single_target_answer(run)


def picture(run: Run) -> Chart | None:
    """Plot the changes with their confidence intervals. Return None for a single target, which is plotted over time."""
    run_answer = answer(run)
    return Changes(changes.worth_drawing(run_answer.rows), run_answer.sides) if run_answer.sides[0] else None


def _single_target_answer(run: Run) -> Answer:
    load = next(iter(each(frames.headline(run))))
    rate, p99 = f"{digits.figure(load.requests_per_s)} requests/s", digits.duration(load.p99_ms)
    says = f"{rate}, with a median latency of {digits.duration(load.p50_ms)} and a p99 of {p99}."
    failed = f"{count(int(load.errors), 'request')} of {load.requests:,} failed." if load.errors else ""
    if load.dropped:
        failed += f" {load.dropped:,} of these were dropped unsent, because `max_in_flight` were already waiting."
    operations = [f"{row.what} at {row.second:.1f} s" for row in each(frames.faults(run))]
    more = [f"{len(operations) - _MAX_OPERATIONS} more"] * (len(operations) > _MAX_OPERATIONS)
    during = f"During the load: {'; '.join([*operations[:_MAX_OPERATIONS], *more])}." if operations else ""
    return Answer(
        question=f"How does {load.workload} perform on {arm_in_prose(load.arm)}?",
        says=says if load.requests > load.errors else "No request succeeded.",
        adds=f"{during} {failed}".strip(),
        short=f"{load.workload} on {arm_words(load.arm)}: {rate}, p99 {p99}",
        setup=loads.setup(run),
        rows=tuple(
            Row(label=load.workload, measure=measure, value=digits.known(getattr(load, metric)))
            for metric, (measure, _) in changes.MEASURES.items()
        ),
        # A fault breaks the steady state that the other warnings assume.
        doubts=tuple(doubts.generator_busy(run) if operations else doubts.of_the_load(run)),
    )


def _comparison_answer(run: Run) -> Answer:
    pairs = compare.comparisons(run)
    # At a fixed rate the throughput equals the offered load, so compare the latency instead.
    metric, noun = ("p99_ms", "p99 latency") if frames.is_open(run) else ("requests_per_s", "throughput")
    rows, results = [], []
    for pair in pairs:
        for row in changes.of_arms(run, pair.arm, pair.against, metric):
            rows.append(row.changed(label=arm_words(pair.arm)) if len(pairs) > 1 else row)
            results.append(f"{arm_words(pair.arm)} against {arm_words(pair.against)}: {_describe_change(row, noun)}")
    says, *adds = [f"{capital(result)}." for result in results] or ["Nothing was compared."]
    return Answer(
        question=f"Do the targets differ in the {noun} of {run.parameters['workload']}?",
        says=says,
        adds=" ".join(adds),
        short=results[0] if results else "nothing compared",
        setup=loads.setup(run),
        rows=tuple(rows[: changes.MOST_ROWS]),
        sides=(arm_words(pairs[0].against), arm_words(pairs[0].arm) if len(pairs) == 1 else "other"),
        doubts=(*doubts.confounded(run), *doubts.of_the_load(run)),
        notes=tuple(loads.turns_skipped(run)),
    )


def _describe_change(row: Row, noun: str) -> str:
    if row.low is None:
        return f"inconclusive, as there is no confidence interval for the {noun}"
    change = f"{digits.change(row.change)} {noun} (95 % CI {digits.range_of(row)} %)"
    return change if row.shows != "nothing" else f"{change}, no significant difference"
