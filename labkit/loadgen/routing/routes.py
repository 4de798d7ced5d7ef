"""Routes, as values: who chooses the replica that a read goes to. Imports no server."""

from __future__ import annotations

from dataclasses import dataclass
from typing import get_args

from labkit._internal import names
from labkit.loadgen.routing.balancers.known import BALANCERS


@dataclass(frozen=True)
class ReadRoute:
    """A way to the replicas.

    `policy`: how the load generator picks one for each request; without, one is chosen for each connection, by
    `balancer` in its `mode`, or by libpq. `watched`: replicas that hang or lag are left out of the choice.
    """

    name: str
    policy: names.Policy | None = None
    watched: bool = False
    balancer: str | None = None
    mode: str = ""

    def __str__(self) -> str:
        return self.name

    @property
    def looks_at_lag(self) -> bool:
        """Whether it can leave out replicas that are too far behind."""
        return self.watched or (self.balancer is not None and BALANCERS[self.balancer].health_checks != "none")


def _direct(policy: names.Policy, *, watched: bool) -> ReadRoute:
    return ReadRoute(names.watched(policy) if watched else policy, policy, watched)


def _behind(balancer: str, mode: str) -> ReadRoute:
    return ReadRoute(f"{balancer}-{mode}", balancer=balancer, mode=mode)


_EVERY = (
    *(_direct(policy, watched=False) for policy in get_args(names.Policy)),
    *(_direct(policy, watched=True) for policy in get_args(names.Policy)),
    ReadRoute(names.LIBPQ),
    *(_behind(name, mode) for name, balancer in BALANCERS.items() for mode in balancer.routes),
)
ROUTES = {route.name: route for route in _EVERY}
"""By the names that runs record."""
BALANCED = tuple(_behind(name, mode) for name, balancer in BALANCERS.items() for mode in balancer.default_routes)
"""The routes through balancers that are tried unless others are asked for."""
