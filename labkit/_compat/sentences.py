"""The functions that `labkit.sentences` had in earlier releases. `run.answer` replaces them."""

from __future__ import annotations

import math
from typing import Any

import pandas as pd

from labkit._internal.number_formatting import format_percent_interval, format_percent_one_decimal, format_quantity
from labkit.analysis import frames
from labkit.analysis.formatting import SentenceList, capitalize_first, format_arm_with_article
from labkit.analysis.frames import block_stats
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.frames.utilisation_and_validity import MAX_GENERATOR_CPU_PERCENT
from labkit.analysis.statistics import compare
from labkit.analysis.statistics.bottleneck import BOTTLENECK_DESCRIPTIONS
from labkit.results.checkers.arm_comparisons import CONNECTIONS
from labkit.results.store import Run

_FEW = 4  # `compared` describes up to this many comparisons; of more, it gives only the number
_METRICS = {
    "mean_ms": "mean latency",
    "p50_ms": "median latency",
    "p90_ms": "p90 latency",
    "p95_ms": "p95 latency",
    "p99_ms": "p99 latency",
    "max_ms": "longest latency",
    "errors": "number of errors",
}


def of_arms(run: Run, row: Any) -> str:
    """Describe the difference between two arms. Name their connection counts if the arms differ only in those."""
    for pair in compare.comparisons(run):
        things = [what.thing for what in pair.differs]
        if (pair.arm, pair.against) == (row.arm, row.against) and things == [CONNECTIONS]:
            (found,) = pair.differs
            return difference(
                row, other=f"{format_arm_with_article(row.arm)} ({found.after} instead of {found.before})"
            )
    return difference(row)


def compared(run: Run) -> SentenceList:
    """Describe each comparison of the run and what differs between its two arms."""
    found = compare.comparisons(run)
    if len(found) > _FEW and all(len(pair.differs) == 1 for pair in found):
        return SentenceList([f"{len(found)} comparisons, in each of which one thing differs: they are listed below."])
    return SentenceList(
        f"Compared: {format_arm_with_article(pair.against)} → {format_arm_with_article(pair.arm)} "
        f"({pair.differences_text or 'nothing differs'})."
        for pair in found
    )


def confounded(run: Run) -> list[str]:
    """Warn about each pair of compared arms that differ in more than one respect, as in runs of labkit 0.1."""
    return [
        f"{len(pair.differs)} things differ between {format_arm_with_article(pair.arm)} and "
        f"{format_arm_with_article(pair.against)} ({pair.differences_text}), "
        "so any of them may be the cause of a difference."
        for pair in compare.comparisons(run)
        if len(pair.differs) > 1
    ]


def difference(row: Any, other: str = "") -> str:
    """Describe one row of `compare.arms`: the direction, the size and the confidence interval of the difference."""
    return _describe_difference(
        row, other or format_arm_with_article(row.arm), format_arm_with_article(row.against), what_of(row), "round"
    )


def what_of(row: Any) -> str:
    """Return a phrase such as "the p99 latency of get-user" for a row of `compare.arms` or `compare.runs`."""
    if row.metric == "requests_per_s":
        return f"{row.workload} requests per second"
    return f"the {_METRICS[row.metric]} of {row.workload}"


def no_interval(n: int, unit: str = "round") -> str:
    """Explain why n rounds give no confidence interval."""
    if n >= compare.MIN_SAMPLES_FOR_INTERVAL:
        return f"in some {unit} there was nothing to compare, or every {unit} gave the same"
    gives = "gives" if n == 1 else "give"
    return (
        f"{format_quantity(n, unit)} {gives} no interval, so nothing can be concluded: at "
        f"least {compare.MIN_SAMPLES_FOR_INTERVAL} are needed"
    )


def _describe_difference(row: Any, other: str, against: str, what: str, unit: str) -> str:
    if math.isnan(row.relative_low):
        return capitalize_first(f"{what}, {other} against {against}: {no_interval(row.n, unit)}.")
    n = f"{format_quantity(row.n, unit)}{' a side' if unit == 'run' else ''}"
    limits = f"95 % interval {format_percent_interval(row.relative_low, row.relative_high)}, {n}"
    if row.relative_low <= 0 <= row.relative_high:
        return (
            f"In {what}, {other} and {against} cannot be told apart "
            f"({format_percent_one_decimal(row.relative)}, {limits})."
        )
    size = format_percent_one_decimal(abs(row.relative), signed=False)
    if row.metric == "requests_per_s":
        more = "more" if row.relative > 0 else "fewer"
        return capitalize_first(f"{other} answered {size} {more} {what} than {against} ({limits}).")
    higher = "higher" if row.relative > 0 else "lower"
    return capitalize_first(f"{what} was {size} {higher} on {other} than on {against} ({limits}).")


def limits(found: pd.DataFrame, where: str = "") -> list[str]:
    """Return sentences that name each arm's bottleneck and the evidence. Arms with the same result share a sentence."""
    alike: dict[tuple[str, str], list[str]] = {}
    for row in iter_rows(found):
        alike.setdefault((row.limit, row.reason), []).append(f"{row.workload} on {format_arm_with_article(row.arm)}")
    return [
        f"What limited {', '.join(cells)}{where}: {BOTTLENECK_DESCRIPTIONS[limit]}; {reason}."
        for (limit, reason), cells in alike.items()
    ]


def piled_up(run: Run) -> list[str]:
    """Warn about fixed-rate loads whose request queue kept growing: their latency depends on the run's length."""
    return [
        f"{capitalize_first(format_arm_with_article(row.arm))} answered "
        f"{row.ended_per_s:,.0f} of the {row.offered_per_s:,.0f} "
        f"{row.workload} requests per second that were due: the others piled up, so their latency depends on how long "
        "the run was."
        for row in iter_rows(frames.piled_up(run))
    ]


def generator_busy(run: Run) -> list[str]:
    """Warn about blocks in which the load generator nearly filled its core, so that it may have been the bottleneck."""
    where = block_stats.list_loads_with_busy_generator(run)
    if not where:
        return []
    named = f"{', '.join(where[:4])} and {len(where) - 4} more" if len(where) > 4 else ", ".join(where)
    return [
        f"The load generator used more than {MAX_GENERATOR_CPU_PERCENT:.0f} % "
        f"of its core ({named}): it may have measured "
        "itself; raise `processes` to see."
    ]
