"""Looks after replicas while a load runs: reads go to those that answer, and are not too far behind."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from labkit.clusters.node import Node
from labkit.loadgen.generator import route
from labkit.loadgen.routing.asking import INTERVAL_S, Positions, Seen

_SILENT_S = 0.5


def fit(
    seen: Mapping[str, Seen], replicas: Sequence[str], now_s: float, silent_s: float, max_lag_bytes: int | None
) -> list[str]:
    """Which replicas may serve reads: those that answered lately and are not too far behind the newest data known.

    If all are too far behind, those that answer; if none answers, all of them: a replica that is asked may fail, or may
    have recovered.
    """
    answering = [
        name
        for name in replicas
        if (last := seen.get(name)) is not None and last.is_replica and now_s - last.at_s <= silent_s
    ]
    newest = max((last.lsn for last in seen.values()), default=0)
    near = [name for name in answering if max_lag_bytes is None or newest - seen[name].lsn <= max_lag_bytes]
    return near or answering or list(replicas)


@contextlib.contextmanager
def watching(nodes: Sequence[Node], replicas: Sequence[Node], path: Path, max_lag_bytes: int | None) -> Iterator[None]:
    """Keep the file of a load's route up to date while the with-block runs.

    A replica that has not answered for half a second, or is more than `max_lag_bytes` behind (None: lag does not
    count), gets no requests until it is fit again.
    """
    names, ending = [node.name for node in replicas], threading.Event()
    path.parent.mkdir(parents=True, exist_ok=True)
    route.point(path, *names)
    positions = Positions({node.name: node.own_conninfo("app", application_name="labkit-watch") for node in nodes})

    def watch() -> None:
        serving = names
        while not ending.wait(INTERVAL_S / 2):
            found = fit(positions.seen.copy(), names, time.monotonic(), _SILENT_S, max_lag_bytes)
            if found != serving:
                route.point(path, *found)
                serving = found

    thread = threading.Thread(target=watch, name="labkit-watch", daemon=True)
    thread.start()
    try:
        yield
    finally:
        positions.stop()
        ending.set()
        thread.join()
        path.unlink(missing_ok=True)
