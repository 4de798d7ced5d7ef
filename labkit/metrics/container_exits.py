"""Recording of the containers that exit or run out of memory during a run."""

import contextlib
from collections.abc import Iterable, Iterator, Mapping, Sequence

from labkit.clusters.operation_events import FailedOperation, collect_failed_operations
from labkit.clusters.providers.docker.container import ContainerControl
from labkit.clusters.providers.docker.container_events import ContainerEvent, ContainerEventWatcher
from labkit.results.schema.events import ReadingFailed
from labkit.results.schema.run_record import ContainerExit, OutOfMemoryKill
from labkit.results.store import Run

_MAX_OOM_DELAY_NS = 2_000_000_000  # An earlier OOM kill hit a child process, which the container survived.
_MAX_EXIT_DELAY_NS = 2_000_000_000  # An interrupted operation does not wait for the exit.


@contextlib.contextmanager
def record_container_exits(run: Run, controls: Mapping[str, object]) -> Iterator[None]:
    """Store the exits and OOM kills of the named containers during the with-block in the run.

    Omit exits that a failed operation caused: a run has no event for such an operation, so they would look unplanned.
    """
    containers = {name: control for name, control in controls.items() if isinstance(control, ContainerControl)}
    watcher = ContainerEventWatcher(containers)
    with collect_failed_operations() as failures:
        try:
            yield
        finally:
            events = watcher.stop()
            if watcher.failure:
                _record_failed_watch(run, containers, watcher.failure)
            exits = sorted(_find_exits(events, run.epoch_ns), key=lambda each: each.at_ns)
            for failure in failures:
                exits = [each for each in exits if not _has_caused(failure, each, containers[each.name], run.epoch_ns)]
            if exits:
                run.update(container_exits=[*run.record.container_exits, *exits])
            if kills := list(_find_survived_kills(events, run.epoch_ns)):
                run.update(out_of_memory_kills=[*run.record.out_of_memory_kills, *kills])


def _record_failed_watch(run: Run, names: Iterable[str], reason: str) -> None:
    for name in names:
        run.record_event(ReadingFailed(node=name, figure="Docker events", reason=reason))


def _find_survived_kills(events: Sequence[ContainerEvent], epoch_ns: int) -> Iterator[OutOfMemoryKill]:
    """Yield the OOM kills that belong to no exit of their container."""
    exits = [event for event in events if event.action == "die"]
    for kill in (event for event in events if event.action == "oom"):
        if not any(died.name == kill.name and abs(died.at_ns - kill.at_ns) < _MAX_OOM_DELAY_NS for died in exits):
            yield OutOfMemoryKill(name=kill.name, at_ns=kill.at_ns - epoch_ns)


def _has_caused(operation: FailedOperation, exited: ContainerExit, container: ContainerControl, epoch_ns: int) -> bool:
    """Return whether a container exited during an operation on it, or was stopped during one on its whole cluster."""
    control = operation.node.control
    is_same_cluster = isinstance(control, ContainerControl) and control.cluster == container.cluster
    is_target = exited.name in operation.targets if operation.targets else exited.signalled
    is_in_time = operation.from_ns <= epoch_ns + exited.at_ns <= operation.to_ns + _MAX_EXIT_DELAY_NS
    return is_same_cluster and is_target and is_in_time and not exited.out_of_memory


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
