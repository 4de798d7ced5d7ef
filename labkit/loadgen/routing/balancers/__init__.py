"""Balancers that people run, started by labkit on loopback in front of a cluster.

Each is declared in one file of known/, in the terms of declared.py; runner.py starts any of them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from labkit.errors import BadInput
from labkit.loadgen.routing.balancers.known import BALANCERS

if TYPE_CHECKING:
    from labkit.loadgen.routing.balancers.runner import Balancer


def balancer(name: str) -> Balancer:
    """The balancer of that name. Raises BadInput naming those that exist."""
    # Parameters import this package for the names of routes, and must not wait for psycopg.
    from labkit.loadgen.routing.balancers.runner import Balancer

    if name not in BALANCERS:
        raise BadInput(f"there is no balancer {name!r}; there are: {', '.join(BALANCERS)}")
    return Balancer(BALANCERS[name])
