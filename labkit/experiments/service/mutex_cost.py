"""Checks whether a mutex in a round-robin balancer can explain the throughput loss in the reference report.

That report is the 2023 homework report that labkit reproduces. It found replicas slower than the primary alone, and
blamed the mutex that its code takes to pick a replica for each request.
"""

import math
from dataclasses import dataclass

import pandas as pd

from labkit._internal import names
from labkit._internal.names import Policy
from labkit._internal.number_formatting import (
    finite_or_none,
    format_number,
    format_percent,
    format_quantity,
    format_value_interval,
)
from labkit.analysis import frames
from labkit.analysis.formatting import TextTable, build_placeholder_table
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.statistics import compare, intervals
from labkit.experiments.service.queueing import bound_added_service_time_s
from labkit.experiments.service.request_breakdown import format_change_with_ci
from labkit.results.schema.events import NodeSelectionTiming
from labkit.results.store import Run

LOCKED_POLICY: Policy = "round-robin-locked"


@dataclass(frozen=True)
class ReferenceReportRates:
    """The requests/s of the `get-user` workload in the 2023 report that labkit reproduces.

    `before_per_s` was measured on the primary, and `after_per_s` on replicas behind a balancer that uses a mutex.
    """

    before_per_s: float
    after_per_s: float

    @property
    def throughput_loss_fraction(self) -> float:
        """The share of throughput that was lost when the reads moved from the primary to the replicas."""
        return 1 - self.after_per_s / self.before_per_s

    @property
    def implied_overhead_ns(self) -> float:
        """The minimum time that the balancer's mutex must add to each request to explain the drop in throughput."""
        return 1e9 * bound_added_service_time_s(self.before_per_s, self.after_per_s)


def read_reference_report_rates() -> ReferenceReportRates:
    """Return the get-user requests/s of the 2023 report that labkit reproduces. Raises RunUnreadable if missing."""
    rates = frames.reference().set_index(["workload", "arm"])["requests_per_s"]
    before, after = (float(rates[names.GET_USER, arm]) for arm in compare.ARMS)
    return ReferenceReportRates(before, after)


def tabulate_replica_selection_cost(run: Run) -> pd.DataFrame:
    """Return each routing policy's time to pick a replica (median, 95 % CI).

    The table also shows how many times slower a pick would have to be to explain the throughput drop in the 2023 report
    that labkit reproduces.
    """
    needed_ns = read_reference_report_rates().implied_overhead_ns
    rows: dict[str, dict[str, str]] = {}
    for cost in run._events_of(NodeSelectionTiming):
        median, low, high = map(float, intervals.median_with_interval(cost.pick_ns))
        by = "alone" if cost.threads == 1 else f"by {format_quantity(cost.threads, 'thread')} at once"
        cells = rows.setdefault(cost.policy, {})
        cells[f"a pick {by}, ns"] = f"{format_number(median)} ({format_value_interval(low, high)})"
        cells[f"needed, times a pick {by}"] = format_number(needed_ns / median)
    if not rows:
        return build_placeholder_table("timed picks", "none")
    if any(pair.arm in rows for pair in compare.comparisons(run)):
        for row in iter_rows(compare.arms(run, ["requests_per_s"])):
            if row.arm in rows:
                rows[row.arm][f"requests/s against {row.against}"] = format_change_with_ci(row)
    return TextTable(pd.DataFrame.from_dict(rows, orient="index").fillna(""))


def estimate_max_mutex_cost_ns(run: Run) -> float | None:
    """Return the upper confidence limit of the time to pick a replica under a mutex, or None if it was not timed."""
    locked = [cost.pick_ns for cost in run._events_of(NodeSelectionTiming) if cost.policy == LOCKED_POLICY]
    return max(
        (finite_or_none(float(intervals.median_with_interval(ns)[2])) or max(ns) for ns in locked),
        default=None,
    )


def build_mutex_cost_notes(run: Run) -> list[str]:
    """Return a note on how much of the reference report's throughput drop the balancer's mutex can explain.

    The reference report is the 2023 report that labkit reproduces. Return [] if the run did not time the mutex.
    """
    if (slowest_ns := estimate_max_mutex_cost_ns(run)) is None:
        return []
    original = read_reference_report_rates()
    explained = slowest_ns / original.implied_overhead_ns
    verb = f"explains at most {format_percent(explained, math.ceil)} of" if explained < 1 else "may explain"
    return [
        f"A mutex {verb} the original report's loss of "
        f"{format_percent(original.throughput_loss_fraction)}: that loss would need "
        f"{format_number(original.implied_overhead_ns / 1e3, 2)} µs per request, "
        f"and picking a replica takes up to {format_number(slowest_ns / 1e3, 2, math.ceil)} µs."
    ]
