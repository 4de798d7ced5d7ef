"""The playground's write load: orders in a shop, and the customers who place them.

An order's text is derived from its key, so the page can describe an order that was lost.
"""

import contextlib
import itertools
import statistics
import time
import zlib
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from labkit.clusters.cluster import Cluster
from labkit.errors import LoadError
from labkit.experiments.shared.threaded_loads import ENDLESS_DURATION_S, start_unrecorded_load
from labkit.loadgen.generator import target_selection, write_load
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.spec import LoadSpec, Target
from labkit.loadgen.workloads.append_rows import AppendRowsWorkload
from labkit.loadgen.workloads.base import Parameters, Rng
from labkit.results.client_write_log import INTENT, OK, WriteLogEntry, WriteLogTail

TABLE = "orders"
_NAMES = "Ada Bo Chen Dara Emil Fatma Goran Hana Ivo Jamila Kofi Lena Mateo Nia Omar Priya Rui Sami Tove Yuki".split()  # noqa: SIM905
_GOODS = (
    ("a winter coat", 120),
    ("a bicycle", 290),
    ("new glasses", 90),
    ("a piano lesson", 35),
    ("a ticket to Oslo", 75),
    ("a birthday cake", 22),
    ("running shoes", 70),
    ("a tent", 110),
    ("a cookbook", 18),
    ("a desk lamp", 28),
    ("a guitar", 180),
    ("red roses", 15),
    ("a chess set", 30),
)
WRITERS = 10
# Each writer pauses this long between orders, which limits the ten writers to 210 orders a second.
_THINK_S = 0.048
# The writers' log of orders and their outcomes starts afresh after this many orders, when it has grown to 5 MB.
_WRITE_LOG_ORDERS = 100_000
_WINDOW_NS = 1_000_000_000
_PAUSE_TARGET = "nobody"


def describe_order(key: int) -> str:
    """Return the order's text, such as "Nia bought a winter coat for €147"."""
    rest, name = divmod(zlib.crc32(key.to_bytes(8, "big")), len(_NAMES))
    rest, good = divmod(rest, len(_GOODS))
    product, min_price = _GOODS[good]
    return f"{_NAMES[name]} bought {product} for €{min_price + rest % (min_price // 2)}"


@dataclass(frozen=True)
class OrderWorkload(AppendRowsWorkload):
    """A workload that inserts one order per transaction."""

    table: str = TABLE

    @property
    def create_table_statements(self) -> list[str]:
        return [*super().create_table_statements, f"CREATE INDEX ON {self.table} (key)"]

    def generate_requests(self, rng: Rng) -> Iterator[Parameters]:
        del rng
        for key in itertools.count(self.first_key):
            yield [key.to_bytes(8, "big"), describe_order(key).encode()]


class OrderWriters:
    """Runs ten clients that insert orders without a timeout, and computes live statistics from their log.

    Raises ClusterError, LoadError, WaitTimeout.
    """

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        write_load.recreate_append_table(cluster, OrderWorkload())
        self.targets: tuple[str, ...] = ()
        self.acknowledged = 0
        self._route, write_log = folder / "customers.route", folder / "customers.ledger"
        self._sent_ns: dict[int, int] = {}
        self._recent: deque[tuple[int, int]] = deque()
        """The acknowledgement time and the latency of each order of the last second, in nanoseconds."""
        self.route_to_servers([cluster.primary().name])
        options = {"options": write_load.SHOW_WARNINGS_OPTION, "client_encoding": "UTF8"}
        targets = [Target(node.name, node._own_conninfo("app", **options), WRITERS) for node in cluster.nodes]
        spec = LoadSpec(
            OrderWorkload(),
            (*targets, Target(_PAUSE_TARGET, "", 0)),
            ClosedLoop(WRITERS, _THINK_S),
            duration_s=ENDLESS_DURATION_S,
            warmup_s=0.0,
            timeout_s=ENDLESS_DURATION_S,
            seed=0,
            part=folder / "customers.parquet",
            write_log=write_log,
            write_log_transactions=_WRITE_LOG_ORDERS,
            # In a split brain, commits may hang on one of the two primaries. `least-in-flight` then sends new orders to
            # the other primary, so that some writers keep working.
            policy="least-in-flight",
            route=self._route,
        )
        self._tail, self._load = WriteLogTail(write_log), start_unrecorded_load(spec)

    def route_to_servers(self, servers: Sequence[str]) -> None:
        """Route the writers to `servers`, abandoning orders in flight elsewhere. An empty list pauses them."""
        if tuple(servers) != self.targets:
            target_selection.write_route_file(self._route, *(servers or [_PAUSE_TARGET]))
            self.targets = tuple(servers)

    def take_finished_orders(self) -> list[WriteLogEntry]:
        """Return the orders that have finished since the last call, with any outcome. Raises LoadError."""
        self._load.raise_if_failed()
        finished = []
        for entry in self._tail.read_new():
            if entry.kind == INTENT:
                self._sent_ns[entry.key] = entry.t_ns
                continue
            finished.append(entry)
            sent_ns = self._sent_ns.pop(entry.key)
            if entry.kind == OK:
                self.acknowledged += 1
                self._recent.append((entry.t_ns, entry.t_ns - sent_ns))
        since = time.monotonic_ns() - _WINDOW_NS
        while self._recent and self._recent[0][0] < since:
            self._recent.popleft()
        return finished

    @property
    def orders_per_s(self) -> int:
        """The number of orders acknowledged in the last second."""
        return len(self._recent)

    @property
    def latency_ms(self) -> float | None:
        """The median latency of the orders acknowledged in the last second."""
        return statistics.median(latency_ns for _, latency_ns in self._recent) / 1e6 if self._recent else None

    @property
    def blocked_writers(self) -> int:
        """The number of writers that have been waiting for a response for over a second."""
        since = time.monotonic_ns() - _WINDOW_NS
        return sum(sent_ns < since for sent_ns in self._sent_ns.values())

    def close(self) -> None:
        with contextlib.suppress(LoadError, OSError):  # the servers must be stopped in any case
            self._load.stop()
        self._tail.close()
