"""Extra: load balancers (HAProxy, Envoy, PgBouncer, Pgpool-II) that labkit runs on loopback in front of a cluster.

Each module in supported/ declares one balancer with the types in spec.py. runner.py starts any of them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from labkit.errors import BadInput
from labkit.loadgen.routing.balancers.supported import BALANCERS

if TYPE_CHECKING:
    from labkit.loadgen.routing.balancers.runner import Balancer


def balancer(name: str) -> Balancer:
    """Return the balancer with this name. Raises BadInput, which lists the valid names."""
    # Imported late: parameter modules import this package for the route names, and psycopg is slow to import.
    from labkit.loadgen.routing.balancers.runner import Balancer

    if name not in BALANCERS:
        raise BadInput(f"there is no balancer {name!r}; there are: {', '.join(BALANCERS)}")
    return Balancer(BALANCERS[name])
