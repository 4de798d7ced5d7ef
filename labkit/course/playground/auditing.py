"""The audit in the playground: every confirmed order is looked up on the primary, and the missing ones are told."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from labkit.analysis.animation import Listing, Tone
from labkit.clusters.node import Node
from labkit.course.playground import orders
from labkit.ha.failover import readback
from labkit.ha.failover.answering import within
from labkit.results.checkers import audit
from labkit.results.ledger import Keys

LISTED = 40
_PATIENCE_S = 10.0


@dataclass(frozen=True)
class Tally:
    """`recovered` are there although their customers got no answer."""

    present: Keys
    lost: Keys
    recovered: Keys


def look_up(primary: Node, confirmed: Keys, failed: Keys, unanswered: Keys) -> Tally:
    """Raises ClusterError, WaitTimeout."""
    with primary.session(connect_timeout=2) as connection, within(_PATIENCE_S, {primary.name: connection}):
        present, _ = readback.rows(connection, orders.TABLE)
    classes = audit.sort_out(confirmed, failed, unanswered, present)
    return Tally(present, classes["lost"], classes["recovered"])


def listing(title: str, number: int, keys: Sequence[int], tone: Tone = "bad") -> Listing:
    return Listing(title, number, tuple(orders.told(key) for key in keys[:LISTED]), tone)


def prune(primary: Node, floor: int) -> None:
    """Delete the orders below a key. Raises ClusterError, WaitTimeout."""
    with primary.session(connect_timeout=2) as connection, within(_PATIENCE_S, {primary.name: connection}):
        connection.execute("SET synchronous_commit = local")
        connection.execute(f"DELETE FROM {orders.TABLE} WHERE key < %s", (floor,))
