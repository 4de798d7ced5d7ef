"""Ends what this process has running for play before a measurement, from which it would take the CPU."""

from __future__ import annotations

from collections.abc import Callable

_ends: list[Callable[[str], object]] = []


def ends(end: Callable[[str], object]) -> None:
    """Have `make` call `end`, once, with the reason as a sentence."""
    _ends.append(end)


def make(why: str = "Stopped, so that it does not disturb the measurement.") -> None:
    """Make the process quiet: call all that was given to `ends`. Returns when all of it has ended."""
    while _ends:
        _ends.pop()(why)
