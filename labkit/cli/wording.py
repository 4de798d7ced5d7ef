"""Formats errors and remedies for the terminal, with each remedy as a shell command."""

from __future__ import annotations

from collections.abc import Sequence

from labkit._internal import wording
from labkit._internal.remedies import Remedy
from labkit.errors import LabkitError


def explain(error: LabkitError) -> str:
    """Format an error for the terminal: its reason, remedies and log excerpt, then any exception notes."""
    return "\n".join([wording.explain(error, wording.in_shell), *map(wording.printable, error.notes)])


def suggest(remedies: Sequence[Remedy]) -> str:
    """Format remedies for the terminal as one sentence."""
    return wording.suggest(remedies, wording.in_shell)
