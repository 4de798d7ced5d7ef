"""The writers of the playground: the lab's load, and what its ledger says of it while it runs."""

from __future__ import annotations

import statistics
import time
from collections import deque
from collections.abc import Sequence
from pathlib import Path

from labkit.clusters.cluster import Cluster
from labkit.course.playground.orders import Orders
from labkit.loadgen.generator import route, writing
from labkit.loadgen.generator.arrivals import Closed
from labkit.loadgen.generator.endless import ENDLESS_S, EndlessLoad
from labkit.loadgen.generator.spec import LoadSpec, Target
from labkit.results.ledger import INTENT, OK, LedgerEntry, LedgerTail

WRITERS = 10
_THINK_S = 0.048  # so ten writers never exceed 210 orders a second
_LEDGER_ORDERS = 100_000  # 5 MB
_LATELY_NS = 1_000_000_000
_NOBODY = "nobody"


class Customers:
    """Ten writers, who wait for an answer as long as it takes. Raises ClusterError, LoadError, WaitTimeout."""

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        writing.prepare(cluster, Orders())
        self.to: tuple[str, ...] = ()
        self.confirmed = 0
        self._route, ledger = folder / "customers.route", folder / "customers.ledger"
        self._sent_ns: dict[int, int] = {}
        self._lately: deque[tuple[int, int]] = deque()
        """When an order was confirmed, and how long that took."""
        self.send_to([cluster.primary().name])
        options = {"options": writing.WARNINGS, "client_encoding": "UTF8"}
        targets = [Target(node.name, node.own_conninfo("app", **options), WRITERS) for node in cluster.nodes]
        spec = LoadSpec(
            Orders(),
            (*targets, Target(_NOBODY, "", 0)),
            Closed(WRITERS, _THINK_S),
            duration_s=ENDLESS_S,
            warmup_s=0.0,
            timeout_s=ENDLESS_S,
            seed=0,
            part=folder,
            ledger=ledger,
            ledger_transactions=_LEDGER_ORDERS,
            policy="least-in-flight",  # a primary whose commits hang does not draw all writers away from another
            route=self._route,
        )
        self._tail, self._load = LedgerTail(ledger), EndlessLoad(spec)

    def send_to(self, servers: Sequence[str]) -> None:
        """They give up what they have under way elsewhere. Without a server they pause."""
        if tuple(servers) != self.to:
            route.point(self._route, *(servers or [_NOBODY]))
            self.to = tuple(servers)

    def answered(self) -> list[LedgerEntry]:
        """The orders that have ended since the last call, well or not. Raises LoadError."""
        self._load.check()
        ended = []
        for entry in self._tail.fresh():
            if entry.kind == INTENT:
                self._sent_ns[entry.key] = entry.t_ns
                continue
            ended.append(entry)
            sent_ns = self._sent_ns.pop(entry.key)
            if entry.kind == OK:
                self.confirmed += 1
                self._lately.append((entry.t_ns, entry.t_ns - sent_ns))
        since = time.monotonic_ns() - _LATELY_NS
        while self._lately and self._lately[0][0] < since:
            self._lately.popleft()
        return ended

    @property
    def per_s(self) -> int:
        """The orders that were confirmed in the last second."""
        return len(self._lately)

    @property
    def latency_ms(self) -> float | None:
        """The median of those."""
        return statistics.median(took for _, took in self._lately) / 1e6 if self._lately else None

    @property
    def waiting(self) -> int:
        """The writers who have had no answer for a second."""
        since = time.monotonic_ns() - _LATELY_NS
        return sum(sent_ns < since for sent_ns in self._sent_ns.values())

    def close(self) -> None:
        self._load.stop()
        self._tail.close()
