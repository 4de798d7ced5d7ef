"""Descriptions of the faults that can be injected into a primary. No I/O."""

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
"""Fault -> the interface that the node's `control` must implement. A switchover needs none: it is a clean stop."""


@dataclass(frozen=True, eq=False)
class PrimaryFault(str):
    """A fault of the primary, optionally while replicas are lagging.

    The object is also a string: the fault's name, such as `kill` or `kill-one-behind`.

    Attributes:
        does: the fault to inject.
        behind: how many replicas stop receiving WAL before the fault: none (""), `one` or `all`.
        name: an alias to use as the string, instead of the name that is built from `does` and `behind`.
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
