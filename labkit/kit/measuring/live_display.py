"""The live view of a run, connected to the sampler's CPU counters and to the operations on the cluster."""

import contextlib
import functools
import math
import statistics
import threading
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence

from labkit._internal.operation_fields import OperationFields
from labkit._internal.progress import Progress, has_progress_bar
from labkit.clusters import operation_events
from labkit.clusters.cluster import Cluster
from labkit.kit.measuring.live_chart import ClusterActivity, describe_status
from labkit.kit.measuring.live_view import create_live_view
from labkit.loadgen.generator.live_history import LiveHistory
from labkit.metrics.sampler import Sampler
from labkit.results.store import Run

_MIN_BUSY_CPU_PERCENT, _MAX_BUSY_CONTAINERS = 1.0, 5  # as in a run's plots
_MAX_OPERATIONS = 100
_POLL_INTERVAL_S = 0.25


def validate_live(live: object) -> list[str]:
    """Return the problems of the argument `live`."""
    return [] if isinstance(live, bool) else [f"live: {live!r:.60} is not True or False"]


@contextlib.contextmanager
def open_live_view(run: Run, cluster: Cluster, sampler: Sampler, bar: Progress | None) -> Iterator[LiveHistory | None]:
    """Yield a history whose updates appear in JupyterLab as a chart, or else on `bar`; None if nobody is watching."""
    operations = deque[tuple[float, str]](maxlen=_MAX_OPERATIONS)
    nodes = [node.name for node in cluster.nodes]
    read_activity = functools.partial(read_cluster_activity, sampler, nodes, run.record.containers, operations)
    view = create_live_view(read_activity)
    if view is None:
        if bar and has_progress_bar():
            yield LiveHistory(run.path, lambda history: bar.show_status(describe_status(history)))
        else:
            yield None
        return

    def add_operation(operation: OperationFields, at_ns: int) -> None:
        operations.append((at_ns / 1e9, operation.describe()))

    with contextlib.closing(view), operation_events.listen_for_operations(cluster.nodes, add_operation):
        view.reserve_output()
        yield LiveHistory(run.path, view.redraw)


@contextlib.contextmanager
def chart_without_load(run: Run, cluster: Cluster, sampler: Sampler) -> Iterator[None]:
    """Show the live chart of a recording. A thread redraws the chart, because no load does."""
    stopped = threading.Event()

    def redraw_until_stopped(history: LiveHistory) -> None:
        while not stopped.wait(_POLL_INTERVAL_S):
            history.update()

    with open_live_view(run, cluster, sampler, None) as history, contextlib.ExitStack() as stack:
        if history is not None:
            thread = threading.Thread(
                target=redraw_until_stopped, args=[history], name="labkit-live-chart", daemon=True
            )
            thread.start()
            stack.callback(thread.join)
            stack.callback(stopped.set)
        yield


def read_cluster_activity(
    sampler: Sampler,
    nodes: Sequence[str],
    containers: Sequence[str],
    operations: Iterable[tuple[float, str]],
    window_s: float,
) -> ClusterActivity:
    """Return the recent CPU use of the nodes, the busiest containers, and any container that an operation names."""
    marks, now = list(operations), time.monotonic()  # Copy, because another thread appends operations.
    cpu = {name: sampler.compute_recent_cpu_percent(name, now - window_s) for name in (*nodes, *containers)}
    means = {name: statistics.fmean([v for v in cpu[name].values() if not math.isnan(v)] or [0]) for name in containers}
    busy = sorted((name for name in containers if means[name] >= _MIN_BUSY_CPU_PERCENT), key=means.__getitem__)
    shown = {*nodes, *busy[-_MAX_BUSY_CONTAINERS:], *(word for _, operation in marks for word in operation.split()[1:])}
    return ClusterActivity(now, {name: series for name, series in cpu.items() if series and name in shown}, marks)
