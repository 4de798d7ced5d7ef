"""Descriptions of the faults that can be injected into a primary. Imports no server code."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from labkit.clusters.capabilities import Isolatable, Killable

Injection = Literal["kill", "postmaster", "pause", "isolate", "switchover"]
REQUIRED_CAPABILITY: dict[str, type] = {
    "kill": Killable,
    "postmaster": Killable,
    "pause": Killable,
    "isolate": Isolatable,
}
"""The capability that a node needs for each fault. A switchover is a clean stop, which every node supports."""


@dataclass(frozen=True, eq=False)
class PrimaryFault(str):
    """A fault of the primary, optionally while replicas are lagging.

    `does` is the fault to inject. `behind` says how many replicas stop receiving WAL before it: none, `one` or
    `all`. The object is also a string: `name` if given, otherwise a name derived from the other two fields.
    """

    does: Injection
    behind: Literal["", "one", "all"] = ""

    name: str = ""

    def __new__(cls, does: str, behind: str = "", name: str = "") -> PrimaryFault:
        return super().__new__(cls, name or (f"{does}-{behind}-behind" if behind else does))


FAULTS = (
    PrimaryFault("kill"),
    PrimaryFault("postmaster"),
    PrimaryFault("pause"),
    PrimaryFault("isolate"),
    PrimaryFault("switchover"),
    PrimaryFault("kill", "one"),
    PrimaryFault("kill", "all"),
    PrimaryFault("kill", name="server-killed"),
    PrimaryFault("postmaster", name="postmaster-killed"),
    PrimaryFault("pause", name="host-silent"),
)
"""All named faults. The last three are aliases of `kill`, `postmaster` and `pause` that describe the effect.

server-killed: all processes of the server die at once. postmaster-killed: only the postmaster dies, as after `kill -9`
of that process. host-silent: the host neither responds nor refuses connections.
"""
