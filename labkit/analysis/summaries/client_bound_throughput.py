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
    rates, means, p99_rows = (
        [r for r in rows if r.measure == name] for name in ("requests/s", measures.MEAN, measures.P99)
    )
    # Compute the lowest and highest throughput ratio B ÷ A that the changes in mean latency can explain. Use the
    # latencies of all workloads, because a slow workload delays the others if they share clients.
    min_ratio = min([1.0, *(1 / (1 + row.high) for row in means if row.high is not None)])
    max_ratio = max([1.0, *(1 / (1 + row.low) for row in means if row.low is not None and row.low > -1)])
    unexplained = [row for row in rates if 1 + (row.low or 0) > max_ratio or 1 + (row.high or 0) < min_ratio]
    shortest_ms = min(1000 * block.measured_s * (batch_means.SEGMENTS if block.cut else 1) for block in blocks)
    edge_effect = min(
        _LARGE_CHANGE, max([0.0, *(ms or 0 for row in p99_rows for ms in (row.before, row.value))]) / shortest_ms
    )
    small_changes = [
        row for row in rates if row.significant_direction != "nothing" and abs(row.change or 0) < edge_effect
    ]
    return ClientBoundThroughputRows(
        tuple(rates if all(block.paced for block in blocks) else unexplained + small_changes),
        tuple(row for row in unexplained if abs(row.change or 0) > _LARGE_CHANGE),
    )
