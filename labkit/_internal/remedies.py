"""What helps after an error, as a value: a verb and its arguments; and how each verb reads, wherever it is shown."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

Verb = str
"""One of `VERBS`."""
Argument = str | int | float | bool
DEFAULT_PROVIDER = "embedded"
"""Where a cluster's provider is not said, it is this one."""


class Form(NamedTuple):
    """How a verb reads. It has one of `command`, `line` and `words`; _internal/wording.py fills in the arguments.

    Attributes:
        command: labkit's, which takes the arguments as its options.
        call: the same in Python, where labkit has a function for it; else `labkit.command` takes the command.
        line: for a shell, of another program.
        words: in plain English.
    """

    command: str = ""
    call: str = ""
    line: str = ""
    words: str = ""


VERBS: Mapping[Verb, Form] = {
    "up": Form("up", call="labkit.up({arguments})"),
    "down": Form("down", call="labkit.down({arguments})"),
    "recreate": Form("up", call="labkit.up({arguments})"),  # after `down` with `purge`
    "status": Form("status"),
    "failover": Form("failover"),
    "switchover": Form("switchover"),
    "rejoin": Form("rejoin {node}"),
    "rebuild": Form("replicas rebuild {node}"),
    "clean": Form("replicas clean"),
    "stop_replicas": Form("replicas stop"),
    "run": Form("run {experiment}"),
    "audit": Form("audit {run}"),
    "report": Form("report {run}", call="labkit.report(labkit.open_run({run}))"),
    "begin": Form("exercise {exercise}"),
    "again": Form(words="`{arguments}`"),  # what was just asked for, with these
    "install": Form(line="{installing}"),  # `packages` of Python or `system`, Debian's, with blanks between; `kernel`
    "open_files": Form(line="ulimit -n {number}"),
    "add_account": Form(line="useradd --system {user}"),
    "list_contexts": Form(line="docker context ls"),
    "use_context": Form(line="docker context use {context}"),
    "set": Form(words="set {variable} to {to}"),
    "sql": Form(words="{statement} on {node}"),  # without `node`: on the one that the error names
    "do": Form(words="{words}"),
}


@dataclass(frozen=True, init=False)
class Remedy:
    """One thing that helps: `Remedy("rejoin", "makes it a replica", node="pg1", name="lab", provider="embedded")`.

    Attributes:
        verb: what to do, one of `VERBS`.
        effect: what comes of it, the end of a sentence that begins with the verb; may be empty.
        arguments: of the verb, by name.
    """

    verb: Verb
    effect: str = ""
    arguments: Mapping[str, Argument] = field(default_factory=dict)

    def __init__(self, verb: Verb, effect: str = "", /, **arguments: Argument) -> None:
        object.__setattr__(self, "verb", verb)
        object.__setattr__(self, "effect", effect)
        object.__setattr__(self, "arguments", arguments)

    def as_dict(self) -> dict[str, Any]:
        """As plain values, which `from_dict` takes."""
        return {"verb": self.verb, "effect": self.effect, "arguments": dict(self.arguments)}

    @classmethod
    def from_dict(cls, plain: Mapping[str, Any]) -> Remedy:
        return cls(plain["verb"], plain["effect"], **plain["arguments"])


def advice(words: str) -> Remedy:
    """A remedy that no verb names, in plain English: `wait for its end`."""
    return Remedy("do", words=words)


def setting(variable: str, to: str) -> Remedy:
    """An environment variable, and in words what to set it to."""
    return Remedy("set", variable=variable, to=to)
