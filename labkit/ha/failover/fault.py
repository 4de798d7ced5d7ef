"""How a primary is lost, as a value: what is done to it, and which replicas are held back. Imports no server."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from labkit.clusters.powers import Isolatable, Killable

Injection = Literal["kill", "postmaster", "pause", "isolate", "switchover"]
NEEDS: dict[str, type] = {"kill": Killable, "postmaster": Killable, "pause": Killable, "isolate": Isolatable}
"""What is done to a primary -> the power that its node needs. A switchover is a clean stop, which any node can do."""


@dataclass(frozen=True, eq=False)
class PrimaryFault(str):
    """`does` is done to the primary, after no replica, `one` or `all` of them have received nothing for some time.

    It can also be used as text: `name`, or else what is done.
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
"""`kill`, `postmaster` and `pause` are also written as what has happened then: all of the server has died at one
moment, its postmaster alone has (`kill -9` of one process), or nothing of the host answers and nothing is refused."""
