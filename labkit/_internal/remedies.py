"""Remedies, the suggested fixes that end an error message, and the templates for printing them.

A remedy is stored as an action, called its verb, and the arguments of that action.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

RemedyVerb = str
"""A key of `REMEDY_TEMPLATES`."""
RemedyArgument = str | int | float | bool
DEFAULT_PROVIDER = "embedded"
"""The default provider, which is the backend that creates and runs a cluster's servers."""


class RemedyTemplate(NamedTuple):
    """The template for printing one kind of remedy. Exactly one of `command`, `line` and `words` is set.

    _internal/error_text.py fills in the arguments.

    Attributes:
        command: a labkit command, which takes the arguments as options.
        call: the equivalent Python call, if there is one; otherwise the command is shown as `labkit.command(…)`.
        line: a shell command of another program.
        words: an instruction in plain English.
    """

    command: str = ""
    call: str = ""
    line: str = ""
    words: str = ""


REMEDY_TEMPLATES: Mapping[RemedyVerb, RemedyTemplate] = {
    "up": RemedyTemplate("up", call="labkit.up({arguments})"),
    "down": RemedyTemplate("down", call="labkit.down({arguments})"),
    "recreate": RemedyTemplate("up", call="labkit.up({arguments})"),  # printed as "`down --purge`, then `up`"
    "status": RemedyTemplate("status"),
    "failover": RemedyTemplate("failover"),
    "switchover": RemedyTemplate("switchover"),
    "rejoin": RemedyTemplate("rejoin {node}"),
    "rebuild": RemedyTemplate("replicas rebuild {node}"),
    "clean": RemedyTemplate("replicas clean"),
    "stop_replicas": RemedyTemplate("replicas stop"),
    "run": RemedyTemplate("run {experiment}"),
    "audit": RemedyTemplate("audit {run}"),
    "report": RemedyTemplate("report {run}", call="labkit.report(labkit.open_run({run}))"),
    "begin": RemedyTemplate("exercise {exercise}"),
    "again": RemedyTemplate(words="`{arguments}`"),  # repeat the failed call with these arguments
    # The `install` remedy takes one argument: `packages` (pip packages, separated by spaces), `system` (Debian
    # packages, likewise) or `kernel` (the name of a Jupyter kernel).
    "install": RemedyTemplate(line="{installing}"),
    "open_files": RemedyTemplate(line="ulimit -n {number}"),
    "add_account": RemedyTemplate(line="useradd --system {user}"),
    "list_contexts": RemedyTemplate(line="docker context ls"),
    "use_context": RemedyTemplate(line="docker context use {context}"),
    "set": RemedyTemplate(words="set {variable} to {to}"),
    "sql": RemedyTemplate(words="{statement} on {node}"),  # without `node`, this reads "<statement> on it"
    "do": RemedyTemplate(words="{words}"),
}


@dataclass(frozen=True, init=False)
class Remedy:
    """A suggested fix: `Remedy("rejoin", "makes it a replica", node="pg1", name="lab", provider="embedded")`.

    Attributes:
        verb: the action, a key of `REMEDY_TEMPLATES`.
        effect: what the action achieves, such as `makes it a replica`. It is printed after the action and may be empty.
        arguments: the verb's arguments, by name.
    """

    verb: RemedyVerb
    effect: str = ""
    arguments: Mapping[str, RemedyArgument] = field(default_factory=dict)

    def __init__(self, verb: RemedyVerb, effect: str = "", /, **arguments: RemedyArgument) -> None:
        object.__setattr__(self, "verb", verb)
        object.__setattr__(self, "effect", effect)
        object.__setattr__(self, "arguments", arguments)

    def as_dict(self) -> dict[str, Any]:
        """Return the remedy as a JSON-serializable dict, which `from_dict` reads."""
        return {"verb": self.verb, "effect": self.effect, "arguments": dict(self.arguments)}

    @classmethod
    def from_dict(cls, plain: Mapping[str, Any]) -> Remedy:
        return cls(plain["verb"], plain["effect"], **plain["arguments"])


def make_text_remedy(words: str) -> Remedy:
    """Return a free-text remedy, such as `remove the file`."""
    return Remedy("do", words=words)


def make_env_variable_remedy(variable: str, to: str) -> Remedy:
    """Return the remedy of setting an environment variable; `to` describes the value."""
    return Remedy("set", variable=variable, to=to)
