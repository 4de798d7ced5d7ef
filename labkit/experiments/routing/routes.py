"""The routes that the routing experiment compares: a client-side policy, libpq or a load balancer.

This module imports no database driver.
"""

from dataclasses import dataclass
from typing import get_args

from labkit._internal import names
from labkit.loadgen.routing.balancers.supported import BALANCERS


@dataclass(frozen=True)
class ReadRoutingMethod:
    """One method of distributing reads among the replicas.

    With `policy`, the load generator picks a replica for each request. Otherwise a replica is chosen for each
    connection, by `balancer` in its `mode` or by libpq. With `watched`, replicas that hang or lag are excluded.
    """

    name: str
    policy: names.Policy | None = None
    watched: bool = False
    balancer: str | None = None
    mode: str = ""

    def __str__(self) -> str:
        return self.name

    @property
    def checks_lag(self) -> bool:
        """Whether the route can exclude replicas that lag too far behind."""
        return self.watched or (self.balancer is not None and BALANCERS[self.balancer].health_checks != "none")


def _make_policy_route(policy: names.Policy, *, watched: bool) -> ReadRoutingMethod:
    return ReadRoutingMethod(names.health_checked_route_name(policy) if watched else policy, policy, watched)


def _make_balancer_route(balancer: str, mode: str) -> ReadRoutingMethod:
    return ReadRoutingMethod(f"{balancer}-{mode}", balancer=balancer, mode=mode)


_ALL_ROUTES = (
    *(_make_policy_route(policy, watched=False) for policy in get_args(names.Policy)),
    *(_make_policy_route(policy, watched=True) for policy in get_args(names.Policy)),
    ReadRoutingMethod(names.LIBPQ),
    *(_make_balancer_route(name, mode) for name, balancer in BALANCERS.items() for mode in balancer.routes),
)
ROUTES = {route.name: route for route in _ALL_ROUTES}
"""All routes, keyed by the name under which runs record them."""
DEFAULT_BALANCER_ROUTES = tuple(
    _make_balancer_route(name, mode) for name, balancer in BALANCERS.items() for mode in balancer.default_routes
)
"""The balancer routes that are measured by default."""
