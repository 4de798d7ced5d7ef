"""How errors and remedies read in a shell: lines that can be typed."""

from __future__ import annotations

from collections.abc import Sequence

from labkit._internal import wording
from labkit._internal.remedies import Remedy
from labkit.errors import LabkitError


def explain(error: LabkitError) -> str:
    """An error for the terminal: the reason, lines that help, the log; below them what was added on its way."""
    return "\n".join([wording.explain(error, wording.in_shell), *map(wording.printable, error.notes)])


def suggest(remedies: Sequence[Remedy]) -> str:
    """Remedies for the terminal, one sentence."""
    return wording.suggest(remedies, wording.in_shell)
