"""Members of earlier releases that have no direct successor, and how to compute each."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


def _event(run: Any) -> Callable[..., None]:
    def event(kind: str, **details: Any) -> None:
        """Append an event to the run's events.jsonl, with the current time."""
        from labkit.results.schema import Event

        run.record_event(Event(kind=kind, **details))

    return event


def _format_for_terminal(error: Any) -> str:
    from labkit.cli import error_text

    return error_text.format_error(error)


def _astray(cluster: Any) -> Callable[[], dict[str, str]]:
    def astray() -> dict[str, str]:
        """Return the nodes that do not follow the primary, with a remedy for each."""
        return {name: _format_for_terminal(error) for name, error in cluster.find_non_replicating_nodes().items()}

    return astray


def _can_blackhole_sockets(_: Any) -> bool:
    from labkit.clusters.relays import relay

    return relay.can_blackhole_sockets()


def _list_quick_cell_values(lesson: Any) -> dict[str, Any]:
    preset = lesson.interactive_parameters()
    return {"quick": True} | {name: preset[name] for name in lesson.main_parameters}


MEMBERS: dict[str, tuple[str, Callable[[Any], Any]]] = {
    "Cluster.astray": ("Cluster.find_non_replicating_nodes", _astray),
    "Cluster.when_stopped": ("Cluster.stopped_error", lambda cluster: _format_for_terminal(cluster.stopped_error)),
    "ConcurrencySweep.user_levels": ("ConcurrencySweep.levels", lambda parameters: list(parameters.levels)),
    "Lesson.legacy_parameter_cell_values": (
        "Lesson.interactive_parameters",
        lambda lesson: lambda: _list_quick_cell_values(lesson),
    ),
    "Relays.silent": ("labkit.clusters.relays.relay.can_blackhole_sockets()", _can_blackhole_sockets),
    "Run.abandoned": ("Run.state == 'cut off'", lambda run: run.state == "cut off"),
    "Run.event": ("Run.record_event(…)", _event),
    "Run.meta": ("Run.record", lambda run: run.record.as_json()),
    "Run.part": (
        "Run.tables.reserve_file_path(…)",
        lambda run: lambda table, name: run.tables.reserve_file_path(table, name),
    ),
    "StepSummary.verb": ("StepSummary.step.name", lambda summary: summary.step.name),
}
"""`Class.old_name` -> the replacement to suggest, and a function that computes the old value from the object."""
