"""What is done to a managed cluster, as a value: its name, to whom, and what a manager must have for it. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal, get_args

from labkit._internal import names
from labkit.errors import BadInput
from labkit.ha.managers.declared import DECLARED, Part


@dataclass(frozen=True)
class Kind:
    """What a fault is; `ManagedCluster.inject` does what its fields say, and `heal` undoes it.

    Attributes:
        does: what happens, a sentence.
        server, agent, store, links: what is done to each part; empty: nothing.
        to: the node that it is done to, or that is watched meanwhile.
        unit: what its amount is counted in; empty if it has none.
        usual, most: the amount that it has if none is given, and the greatest.
    """

    does: str
    server: Literal["", "kill", "pause"] = ""
    agent: Literal["", "kill", "pause"] = ""
    store: Literal["", "kill"] = ""
    links: Literal["", "cut", "slow", "lossy"] = ""
    to: Literal["primary", "replica"] = "primary"
    unit: str = ""
    usual: float = 0
    most: float = 0

    @property
    def serves(self) -> bool:
        """Whether the old primary could go on serving clients: a failover then is a false one."""
        return not self.server

    @property
    def needs(self) -> list[Part]:
        """What must be there. An agent that only shares its server's fate need not."""
        return [part for part in get_args(Part) if getattr(self, part) and not (part == "agent" and self.server)]


KINDS: Mapping[str, Kind] = {
    "postgres-killed": Kind("the primary's server processes are killed, its agent lives", server="kill"),
    "node-killed": Kind(
        "the primary's server and its agent are killed at the same moment, its host lives and refuses connections",
        server="kill",
        agent="kill",
    ),
    "host-silent": Kind(
        "the primary's host answers nobody any more, neither clients nor the others, and refuses nothing",
        server="pause",
        agent="pause",
        links="cut",
    ),
    "agent-killed": Kind("the primary's agent is killed, its server goes on", agent="kill"),
    "agent-paused": Kind(
        "the primary's agent stands still for so long, its server goes on", agent="pause", unit="s", usual=30, most=3600
    ),
    "store-gone": Kind("every member of the manager's store is killed", store="kill"),
    "primary-cut-off": Kind("the primary is cut off from replicas and store, its clients reach it", links="cut"),
    "replica-cut-off": Kind("a replica is cut off from the others and the store", links="cut", to="replica"),
    "slow-link": Kind(
        "what the primary sends to replicas and store, and they to it, arrives so much later",
        links="slow",
        unit="ms",
        usual=200,
        most=60_000,
    ),
    "lossy-link": Kind(
        "so many of the connections between the primary, replicas and store break in every second",
        links="lossy",
        unit="%",
        usual=20,
        most=100,
    ),
}
_WRITTEN = re.compile(r"([a-z-]+?)(?:-(\d+(?:\.\d+)?)(s|ms|%))?")


@dataclass(frozen=True)
class ManagedFault:
    """One fault; `amount` in the unit of its kind, 0 if that has none. Written `agent-paused-30s`, `node-killed`."""

    name: str
    amount: float = 0

    @property
    def kind(self) -> Kind:
        return KINDS[self.name]

    def __str__(self) -> str:
        return f"{self.name}-{self.amount:g}{self.kind.unit}" if self.kind.unit else self.name

    @classmethod
    def parse(cls, text: str) -> ManagedFault:
        """`slow-link-200ms`, or `slow-link` for its usual amount. Raises BadInput."""
        found = _WRITTEN.fullmatch(text.strip())
        if found is None or found[1] not in KINDS:
            raise BadInput(f"{text!r} is not among {', '.join(KINDS)}")
        name, kind, amount = found[1], KINDS[found[1]], float(found[2] or 0)
        if found[3] and found[3] != kind.unit:
            takes = f"its amount is in {kind.unit}" if kind.unit else "it has no amount"
            raise BadInput(f"{text!r} is not possible: {takes}")
        if found[2] and not 0 < amount <= kind.most:
            raise BadInput(f"{text!r} is out of range, it must be above 0 and at most {kind.most:g}{kind.unit}")
        return cls(name, amount or kind.usual)

    def why_not(self, manager: names.Manager) -> str | None:
        """Why it cannot be done to a cluster of this manager; None if it can."""
        lacks = DECLARED[manager].lacks
        return next((lacks[part] for part in self.kind.needs if part in lacks), None)
