"""Detection of throughput changes that reflect the offered load rather than capacity.

Imported runs need this, because they do not record their offered load.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from labkit.analysis.statistics import batch_means
from labkit.analysis.summaries import measures
from labkit.results.schema import ImportedBlock
from labkit.results.schema.answer import Caveat, KeyFigure

DIFFERENT_LOADS_WARNING = Caveat(
    phrase="The offered loads seem to differ: throughput does not show which is faster", tag="other loads"
)
_LARGE_CHANGE = 0.1


@dataclass(frozen=True)
class ClientBoundThroughputRows:
    """The throughput rows of a comparison that reflect how fast the clients sent, not how fast the server was."""

    client_limited: tuple[KeyFigure, ...] = ()
    """All rows in which the clients, not the server, set the throughput. The comparison's conclusion ignores them."""
    different_rates: tuple[KeyFigure, ...] = ()
    """The rows of `client_limited` in which the baseline's and candidate's clients clearly sent at different rates."""


def find_client_bound_throughput_rows(
    rows: Sequence[KeyFigure], blocks: Sequence[ImportedBlock]
) -> ClientBoundThroughputRows:
    """Find the throughput changes between two imported runs that are caused by the clients, not by the server.

    `rows` holds the changes in requests/s, mean latency and p99. By Little's law, the throughput of closed-loop clients
    can rise only by the factor by which mean latency falls. A larger change must come from a fixed request rate, a
    different mix of requests, or more clients.

    Very small changes are returned too, because a single slow request can cause them. Throughput is requests ÷
    duration, and a round lasts until its last request ends. A slower last request therefore lowers the computed
    throughput slightly.
    """
    rates = _select_measure(rows, "requests/s")
    unexplained = _select_unexplained_by_latency(rates, _select_measure(rows, measures.MEAN))
    different_rates = tuple(row for row in unexplained if abs(row.change or 0) > _LARGE_CHANGE)
    edge_effect = _estimate_edge_effect(_select_measure(rows, measures.P99), blocks)
    if all(block.paced for block in blocks):
        return ClientBoundThroughputRows(tuple(rates), different_rates)
    significant = [row for row in rates if row.significant_direction != "nothing"]
    small_changes = [row for row in significant if abs(row.change or 0) < edge_effect]
    return ClientBoundThroughputRows((*unexplained, *small_changes), different_rates)


def _select_measure(rows: Sequence[KeyFigure], measure: str) -> list[KeyFigure]:
    return [row for row in rows if row.measure == measure]


def _select_unexplained_by_latency(rates: Sequence[KeyFigure], means: Sequence[KeyFigure]) -> list[KeyFigure]:
    """Select the changes of throughput whose whole confidence interval is beyond what the mean latencies explain.

    The latencies of all workloads count, because a slow workload delays the others if they share clients.
    """
    min_ratio = max_ratio = 1.0  # of the candidate's throughput to the baseline's
    for mean in means:
        if mean.high is not None:
            min_ratio = min(min_ratio, 1 / (1 + mean.high))
        if mean.low is not None and mean.low > -1:
            max_ratio = max(max_ratio, 1 / (1 + mean.low))
    return [row for row in rates if 1 + (row.low or 0) > max_ratio or 1 + (row.high or 0) < min_ratio]


def _estimate_edge_effect(p99_rows: Sequence[KeyFigure], blocks: Sequence[ImportedBlock]) -> float:
    """Return the relative change of throughput that a slow last request can cause, up to `_LARGE_CHANGE`."""
    slow_request_ms = 0.0
    for row in p99_rows:
        slow_request_ms = max(slow_request_ms, row.before or 0, row.value or 0)
    shortest_recording_ms = min(map(_compute_recording_ms, blocks))
    return min(_LARGE_CHANGE, slow_request_ms / shortest_recording_ms)


def _compute_recording_ms(block: ImportedBlock) -> float:
    """Return the duration of the recording that a block is, or that it was cut from."""
    segments = batch_means.SEGMENTS if block.cut else 1
    return 1000 * block.measured_s * segments
