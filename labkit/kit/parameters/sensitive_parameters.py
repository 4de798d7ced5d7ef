"""Parameters that only the caller may set: shell commands that labkit runs, and a database address (`through`).

A YAML file, a notebook or a run may come from someone else, so none of them can set these parameters. Runs are shared
too, so a run stores no part of these values that could be a secret.
"""

from collections.abc import Mapping

from labkit.errors import BadInput

COMMAND_PARAMETERS = ("fault_command", "repair_command")
CALLER_ONLY_PARAMETERS = (*COMMAND_PARAMETERS, "through")
NOT_RECORDED = "(not recorded)"
"""The placeholder that run.json stores instead of a shell command, which may contain secrets."""


def reject_caller_only_parameters(values: Mapping[str, object], source: str) -> None:
    """Raise BadInput if `values` set a caller-only parameter. `source` names their origin in the message."""
    if problems := [
        f"{name}: not taken from {source}, which somebody else may have written; pass it as -p {name}=… to "
        f"`labkit run`, or as an argument to labkit.run()"
        for name in CALLER_ONLY_PARAMETERS
        if values.get(name)
    ]:
        raise BadInput(problems)
