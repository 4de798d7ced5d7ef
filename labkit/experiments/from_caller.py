"""Parameters that only the one who starts labkit may give: commands that it runs, and an address that it logs in to.

Files travel: a YAML file, a notebook or a run may be somebody else's. So none of them sets these, and a run, which is
passed on, keeps nothing of them that could be a secret.
"""

from __future__ import annotations

from collections.abc import Mapping

from labkit.errors import BadInput

COMMANDS = ("fault_command", "repair_command")
NAMES = (*COMMANDS, "through")
NOT_RECORDED = "(not recorded)"
"""What a run keeps in place of a command."""


def refuse(values: Mapping[str, object], source: str) -> None:
    """Raises BadInput if `values`, which come from `source`, set one of them."""
    if problems := [
        f"{name}: it is not taken from {source}, which somebody else may have written; give it as -p {name}=… to "
        f"`labkit run`, or as an argument to labkit.run()"
        for name in NAMES
        if values.get(name)
    ]:
        raise BadInput(problems)
