"""The mapping from an event's `kind` to its class, built from the table of failover steps and the schema."""

from typing import Any

from labkit.results import failover_steps
from labkit.results.schema import Event, events, trial_events

_DECLARED_TYPES = {
    event_class.default_kind(): event_class
    for event_class in vars(events).values()
    if isinstance(event_class, type)
    and issubclass(event_class, Event)
    and not event_class.model_fields["kind"].is_required()
}
"""The event classes of schema/events.py that have a fixed `kind`, keyed by that kind."""


def map_kinds_to_event_classes() -> dict[str, type[Event]]:
    """Return the class of every known event kind."""
    failures = {step.failure_event_kind: trial_events.StepFailed for step in failover_steps.TRIAL}
    step_events = {event.default_kind(): event for event in failover_steps.list_event_classes() if not event.time_field}
    return {**_DECLARED_TYPES, **failures, **step_events}


def get_event_class(kind: str) -> type[Event]:
    """Return the class for an event kind. An unknown kind gets the base class Event, which keeps all fields."""
    return map_kinds_to_event_classes().get(kind, Event)


def build_event(kind: str, **details: Any) -> Event:
    """Build an event whose kind is known only at run time.

    Raises pydantic.ValidationError, and TypeError for a field that the event's class does not declare.
    """
    event_type = get_event_class(kind)
    event = event_type.model_validate({"kind": kind, **details})
    if event.model_extra and event_type not in (Event, trial_events.StepFailed):
        raise TypeError(f"an event of kind {kind} has no {', '.join(event.model_extra)}; see {event_type.__name__}")
    return event
