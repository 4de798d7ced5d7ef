"""A background watcher that routes a running load only to replicas that respond and do not lag too far behind."""

import contextlib
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from labkit.clusters.node import Node
from labkit.loadgen.generator import target_selection
from labkit.loadgen.routing.node_polling import POLL_INTERVAL_S, NodePoller, NodeStatus

_UNRESPONSIVE_S = 0.5


def select_eligible_replicas(
    statuses: Mapping[str, NodeStatus],
    replicas: Sequence[str],
    now_s: float,
    silent_s: float,
    max_lag_bytes: int | None,
) -> list[str]:
    """Return the replicas that responded recently and are within `max_lag_bytes` of the highest known LSN.

    If all of them lag too far, ignore the lag. If no replica has responded recently, return every replica, because one
    may have recovered since. A diverged replica counts as further behind than all others.
    """
    responsive = [
        name
        for name in replicas
        if (status := statuses.get(name)) is not None and status.is_replica and now_s - status.at_s <= silent_s
    ]
    if max_lag_bytes is not None:
        responsive = [name for name in responsive if not statuses[name].has_diverged] or responsive
    highest_lsn = max((status.lsn for status in statuses.values() if not status.has_diverged), default=0)
    caught_up = [
        name for name in responsive if max_lag_bytes is None or highest_lsn - statuses[name].lsn <= max_lag_bytes
    ]
    return caught_up or responsive or list(replicas)


@contextlib.contextmanager
def watch_replicas(
    nodes: Sequence[Node], replicas: Sequence[Node], path: Path, max_lag_bytes: int | None
) -> Iterator[None]:
    """During the with-block, keep the file `path` updated with the replicas that may receive requests.

    A replica gets no requests while it has not responded for half a second, or lags by more than `max_lag_bytes`. With
    `max_lag_bytes=None`, lag is ignored.
    """
    names, stop_event = [node.name for node in replicas], threading.Event()
    path.parent.mkdir(parents=True, exist_ok=True)
    target_selection.write_route_file(path, *names)
    poller = NodePoller({node.name: node._own_conninfo("app", application_name="labkit-watch") for node in nodes})

    def keep_route_file_updated() -> None:
        current = names
        while not stop_event.wait(POLL_INTERVAL_S / 2):
            eligible = select_eligible_replicas(
                poller.last_status.copy(), names, time.monotonic(), _UNRESPONSIVE_S, max_lag_bytes
            )
            if eligible != current:
                target_selection.write_route_file(path, *eligible)
                current = eligible

    thread = threading.Thread(target=keep_route_file_updated, name="labkit-watch", daemon=True)
    thread.start()
    try:
        yield
    finally:
        poller.stop()
        stop_event.set()
        thread.join()
        path.unlink(missing_ok=True)
