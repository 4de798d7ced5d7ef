"""Whether a change in throughput tells what a side can do, or only what was sent to it. Imports do not record that."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from labkit.analysis.statistics import pieces
from labkit.results.schema import ImportedBlock
from labkit.results.schema.answer import Doubt, Row

OTHER_LOADS = Doubt(
    phrase="The sides seem to have had different loads: throughput does not tell which is faster", tag="other loads"
)
_LARGE = 0.1


@dataclass(frozen=True)
class Offered:
    """Rows of throughput."""

    undeciding: tuple[Row, ...] = ()
    other_loads: tuple[Row, ...] = ()  # those of them that show that the sides were sent different amounts


def among(rows: Sequence[Row], blocks: Sequence[ImportedBlock]) -> Offered:
    """`rows`: requests/s, mean and p99 of one side against another.

    Clients that wait for their answers get more done only as far as the mean latency falls (Little's law). What goes
    beyond that comes from a rate, a share of the traffic, or more clients. And at any rate, a round lasts longer by the
    latency of its last requests.
    """
    rates, means, tails = ([r for r in rows if r.measure == name] for name in ("requests/s", "mean, ms", "p99, ms"))
    # Of all workloads: the same clients may send them, and then a slow one holds up the others.
    least = min([1.0, *(1 / (1 + row.high) for row in means if row.high is not None)])
    most = max([1.0, *(1 / (1 + row.low) for row in means if row.low is not None and row.low > -1)])
    beyond = [row for row in rates if 1 + (row.low or 0) > most or 1 + (row.high or 0) < least]
    shortest_ms = min(1000 * block.measured_s * (pieces.PIECES if block.cut else 1) for block in blocks)
    edge = min(_LARGE, max([0.0, *(ms or 0 for row in tails for ms in (row.before, row.value))]) / shortest_ms)
    slight = [row for row in rates if row.shows != "nothing" and abs(row.change or 0) < edge]
    return Offered(
        tuple(rates if all(block.paced for block in blocks) else beyond + slight),
        tuple(row for row in beyond if abs(row.change or 0) > _LARGE),
    )
