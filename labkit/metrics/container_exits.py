"""Recording of the containers that exit during a run."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence

from labkit.clusters.providers.docker.container import ContainerControl
from labkit.clusters.providers.docker.container_events import ContainerEvent, ContainerEventWatcher
from labkit.results.schema.run_record import ContainerExit
from labkit.results.store import Run

_MAX_OOM_DELAY_NS = 2_000_000_000  # An earlier OOM kill hit a child process, which the container survived.


@contextlib.contextmanager
def record_container_exits(run: Run, controls: Mapping[str, object]) -> Iterator[None]:
    """Store the exits of the named containers during the with-block in the run."""
    containers = {name: control for name, control in controls.items() if isinstance(control, ContainerControl)}
    watcher = ContainerEventWatcher(containers)
    try:
        yield
    finally:
        if exits := sorted(_find_exits(watcher.stop(), run.epoch_ns), key=lambda each: each.at_ns):
            run.update(container_exits=[*run.record.container_exits, *exits])


def _find_exits(events: Sequence[ContainerEvent], epoch_ns: int) -> Iterator[ContainerExit]:
    since_start: dict[str, list[ContainerEvent]] = {}
    for event in events:
        if event.action == "start":
            yield from _build_exit(since_start.pop(event.name, []), epoch_ns, restarted=True)
        else:
            since_start.setdefault(event.name, []).append(event)
    for remaining in since_start.values():
        yield from _build_exit(remaining, epoch_ns, restarted=False)


def _build_exit(events: Sequence[ContainerEvent], epoch_ns: int, *, restarted: bool) -> Iterator[ContainerExit]:
    """Yield the exit, if any, among a container's events between two starts. `oom` and `kill` may follow `die`."""
    latest = {event.action: event for event in events}
    if died := latest.get("die"):
        yield ContainerExit(
            name=died.name,
            at_ns=died.at_ns - epoch_ns,
            exit_code=died.exit_code,
            out_of_memory="oom" in latest and died.at_ns - latest["oom"].at_ns < _MAX_OOM_DELAY_NS,
            signalled="kill" in latest,
            restarted=restarted,
        )
