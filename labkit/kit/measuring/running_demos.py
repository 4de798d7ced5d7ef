"""A registry of the demos and playgrounds that are running in this process.

Every run stops them all before it starts, so that they do not take CPU time from the measurement.
"""

from collections.abc import Callable

_stop_callbacks: list[Callable[[str], object]] = []


def register_stop_callback(stop: Callable[[str], object]) -> None:
    """Register a function that stops a task. `stop_all_tasks` calls it once, with a reason to show to the user."""
    _stop_callbacks.append(stop)


def stop_all_tasks(reason: str = "Stopped, to avoid disturbing the measurement.") -> None:
    """Stop all registered tasks, and return when they have ended."""
    while _stop_callbacks:
        _stop_callbacks.pop()(reason)
