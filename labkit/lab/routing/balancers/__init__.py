"""Balancers that people run, started by labkit on loopback in front of a cluster.

`balancer` gives one by name; running_balancer.py says what each can do.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

from labkit import names
from labkit.errors import BadInput, ProviderUnavailable

if TYPE_CHECKING:
    from labkit.lab.routing.balancers.running_balancer import Balancer

_CLASSES: dict[names.Balancer, str] = {
    "haproxy": "HAProxy",
    "envoy": "Envoy",
    "pgbouncer": "PgBouncer",
    "pgpool": "Pgpool",
}
"""Balancer -> its class, in the module of that name. Only the one that is asked for is loaded."""


def balancer(name: str) -> Balancer:
    """The balancer of that name. Raises BadInput naming those that exist."""
    for known, kind in _CLASSES.items():
        if known == name:
            made: Balancer = getattr(importlib.import_module(f"{__name__}.{known}"), kind)()
            return made
    raise BadInput(f"there is no balancer {name!r}; there are: {', '.join(_CLASSES)}")


def installed() -> dict[names.Balancer, str | ProviderUnavailable]:
    """Each balancer -> its version here, or what is missing and helps."""
    looked: dict[names.Balancer, str | ProviderUnavailable] = {}
    for name in _CLASSES:
        try:
            looked[name] = balancer(name).check()
        except ProviderUnavailable as error:
            looked[name] = error
    return looked
