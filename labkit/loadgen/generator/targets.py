"""The targets of a load, and their connections. Imports next to nothing, as the service imports it too."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from labkit.errors import BadInput


@dataclass(frozen=True)
class Target:
    """A node to load, over so many connections; or a service, whose `conninfo` is its address, http://…

    `behind` are the names of the nodes that a service asks.
    """

    name: str
    conninfo: str
    connections: int
    behind: tuple[str, ...] = ()


def over_http(targets: Sequence[Target]) -> bool:
    """Whether these speak HTTP. Raises BadInput if only some of them do: a load speaks one protocol."""
    services = [target.name for target in targets if target.conninfo.startswith("http://")]
    if services and len(services) < len(targets):
        raise BadInput(f"a load speaks one protocol, and of its targets only {', '.join(services)} speaks HTTP")
    return bool(services)


def share(total: int, i: int, n: int) -> int:
    """What the i-th of n gets of a total, as evenly as whole numbers can be: the first get the rest.

    One for every number below the total whose remainder after a division by n is i, so the shares add up.
    """
    return (total + n - 1 - i) // n
