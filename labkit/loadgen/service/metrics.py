"""The service's Prometheus metrics for connection pools, queries and HTTP requests."""

from bisect import bisect_left
from collections.abc import Callable, Iterator
from itertools import accumulate

from prometheus_client import CollectorRegistry, Counter, Gauge, Metric, disable_created_metrics
from prometheus_client.core import HistogramMetricFamily
from prometheus_client.process_collector import ProcessCollector
from prometheus_client.registry import Collector

BUCKETS_S = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
_BOUNDS_NS = [round(bound * 1e9) for bound in BUCKETS_S]


class DurationHistogram:
    """A histogram of durations with the bucket bounds BUCKETS_S."""

    __slots__ = ("_buckets", "_sum_ns")

    def __init__(self) -> None:
        self._buckets, self._sum_ns = [0] * (len(_BOUNDS_NS) + 1), 0

    def add(self, duration_ns: int) -> None:
        self._buckets[bisect_left(_BOUNDS_NS, duration_ns)] += 1
        self._sum_ns += duration_ns

    def add_to_metric_family(self, family: HistogramMetricFamily, node: str) -> None:
        """Add this histogram to a Prometheus metric family, as cumulative bucket counts."""
        bounds = [*map(str, BUCKETS_S), "+Inf"]
        family.add_metric([node], list(zip(bounds, accumulate(self._buckets), strict=True)), self._sum_ns / 1e9)


class PerNodeHistogram(Collector):
    """A lock-free histogram for each node.

    prometheus_client's own histograms take a lock, and updating two of them cost 5 % of a request's CPU time.
    """

    def __init__(self, name: str, text: str, registry: CollectorRegistry) -> None:
        self._name, self._text = name, text
        self._nodes: dict[str, DurationHistogram] = {}
        registry.register(self)

    def for_node(self, node: str) -> DurationHistogram:
        return self._nodes.setdefault(node, DurationHistogram())

    def collect(self) -> Iterator[Metric]:
        family = HistogramMetricFamily(self._name, self._text, labels=["node"])
        for node, durations in self._nodes.items():
            durations.add_to_metric_family(family, node)
        yield family


class ServiceMetrics:
    """The metrics of one service. Each instance has its own registry, so that several can share a process."""

    def __init__(self) -> None:
        disable_created_metrics()  # drop the unused `_created` series of every counter
        self.registry = CollectorRegistry()
        ProcessCollector(registry=self.registry)
        self._size = self._create_node_gauge("labkit_pool_size", "Open connections to the node.")
        self._in_use = self._create_node_gauge("labkit_pool_in_use", "Connections currently serving a request.")
        self._idle = self._create_node_gauge("labkit_pool_idle", "Idle connections.")
        self._waiting = self._create_node_gauge("labkit_pool_waiting", "Requests waiting for a connection.")
        self.opened = Counter(
            "labkit_pool_opened_total", "Connections opened since the start.", ["node"], registry=self.registry
        )
        self.acquire = PerNodeHistogram(
            "labkit_pool_acquire_seconds", "How long requests waited for a connection.", self.registry
        )
        self.query = PerNodeHistogram("labkit_query_seconds", "How long the node took to serve a query.", self.registry)
        self.requests = Counter(
            "labkit_http_requests_total",
            "HTTP requests served.",
            ["route", "method", "status"],
            registry=self.registry,
        )

    def register_pool(
        self,
        node: str,
        size: Callable[[], int],
        in_use: Callable[[], int],
        idle: Callable[[], int],
        waiting: Callable[[], int],
    ) -> None:
        """Register the callbacks that supply a pool's gauges at each scrape."""
        self._size.labels(node).set_function(size)
        self._in_use.labels(node).set_function(in_use)
        self._idle.labels(node).set_function(idle)
        self._waiting.labels(node).set_function(waiting)

    def _create_node_gauge(self, name: str, text: str) -> Gauge:
        return Gauge(name, text, ["node"], registry=self.registry)
