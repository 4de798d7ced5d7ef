"""Faults for managed clusters: their names, their targets, and the components that they need. No I/O."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal, get_args

from labkit._internal import names
from labkit.errors import BadInput
from labkit.ha.managers.manager_metadata import MANAGER_DECLARATIONS, Component


@dataclass(frozen=True)
class FaultType:
    """A type of fault. `ManagedCluster.inject_fault` performs the actions in its fields, and `heal` undoes them.

    Attributes:
        description: one sentence that explains the fault to the user.
        server, agent, store, links: what the fault does to PostgreSQL, to the manager's process on the node, to the
            DCS, and to the network. Empty if it leaves that component alone.
        to: the role of the node that the fault targets. If the fault targets no node, the role of the node to observe.
        unit: the unit of the fault's size, such as `ms` for a delay; empty if the fault has no size.
        default_amount, max_amount: the size if the user gives none, and the largest allowed size, in `unit`.
    """

    description: str
    server: Literal["", "kill", "pause"] = ""
    agent: Literal["", "kill", "pause"] = ""
    store: Literal["", "kill"] = ""
    links: Literal["", "cut", "slow", "lossy"] = ""
    to: Literal["primary", "replica"] = "primary"
    unit: str = ""
    default_amount: float = 0
    max_amount: float = 0

    @property
    def leaves_postgres_running(self) -> bool:
        """Whether PostgreSQL keeps running during the fault, so that a failover would be a false positive."""
        return not self.server

    @property
    def required_components(self) -> list[Component]:
        """The components that a manager must have for this fault to be injected.

        A fault such as `node-killed` hits both the server and the manager's agent. It does not require an agent: under
        a manager that has none, it hits only the server.
        """
        return [part for part in get_args(Component) if getattr(self, part) and not (part == "agent" and self.server)]


FAULT_TYPES: Mapping[str, FaultType] = {
    "postgres-killed": FaultType("PostgreSQL on the primary is killed; its HA agent stays up", server="kill"),
    "node-killed": FaultType(
        "PostgreSQL and the HA agent on the primary are killed together; the host stays up and refuses connections",
        server="kill",
        agent="kill",
    ),
    "host-silent": FaultType(
        "the primary's host stops responding to clients and other nodes; connections hang instead of being refused",
        server="pause",
        agent="pause",
        links="cut",
    ),
    "agent-killed": FaultType("the primary's HA agent is killed; PostgreSQL keeps running", agent="kill"),
    "agent-paused": FaultType(
        "the primary's HA agent is paused for the given time; PostgreSQL keeps running",
        agent="pause",
        unit="s",
        default_amount=30,
        max_amount=3600,
    ),
    "store-gone": FaultType("every member of the manager's DCS is killed", store="kill"),
    "primary-cut-off": FaultType(
        "the primary is partitioned from the replicas and the DCS; clients can still reach it", links="cut"
    ),
    "replica-cut-off": FaultType(
        "a replica is partitioned from the other nodes and the DCS", links="cut", to="replica"
    ),
    "slow-link": FaultType(
        "the primary's traffic to and from the replicas and the DCS is delayed by the given time",
        links="slow",
        unit="ms",
        default_amount=200,
        max_amount=60_000,
    ),
    "lossy-link": FaultType(
        "the given share of the connections between the primary, the replicas and the DCS breaks every second",
        links="lossy",
        unit="%",
        default_amount=20,
        max_amount=100,
    ),
}
_FAULT_PATTERN = re.compile(r"([a-z-]+?)(?:-(\d+(?:\.\d+)?)(s|ms|%))?")


@dataclass(frozen=True)
class ManagedFault:
    """A fault type and its size (`amount`), such as a duration or a delay, written like `agent-paused-30s`.

    Some faults, like `node-killed`, have no size.
    """

    name: str
    amount: float = 0

    @property
    def kind(self) -> FaultType:
        return FAULT_TYPES[self.name]

    def __str__(self) -> str:
        return f"{self.name}-{self.amount:g}{self.kind.unit}" if self.kind.unit else self.name

    @classmethod
    def parse(cls, text: str) -> ManagedFault:
        """Parse `slow-link-200ms`, or `slow-link` for the default amount. Raises BadInput."""
        match = _FAULT_PATTERN.fullmatch(text.strip())
        if match is None or match[1] not in FAULT_TYPES:
            raise BadInput(f"{text!r} is not among {', '.join(FAULT_TYPES)}")
        name, kind, amount = match[1], FAULT_TYPES[match[1]], float(match[2] or 0)
        if match[3] and match[3] != kind.unit:
            hint = f"its amount is in {kind.unit}" if kind.unit else "it has no amount"
            raise BadInput(f"{text!r} is not possible: {hint}")
        if match[2] and not 0 < amount <= kind.max_amount:
            raise BadInput(f"{text!r} is out of range, it must be above 0 and at most {kind.max_amount:g}{kind.unit}")
        return cls(name, amount or kind.default_amount)

    def why_unsupported(self, manager: names.Manager) -> str | None:
        """Return why this fault cannot be injected under that manager; None if it can."""
        unsupported = MANAGER_DECLARATIONS[manager].missing_components
        return next((unsupported[part] for part in self.kind.required_components if part in unsupported), None)
