"""The targets of a load. Keep the imports minimal, because the HTTP service imports this module too."""

from collections.abc import Sequence
from dataclasses import dataclass

from labkit.errors import BadInput


@dataclass(frozen=True)
class Target:
    """A node or an HTTP service that receives load, and the number of connections to open to it.

    For a service, `conninfo` is its http:// URL, and `behind` names the nodes that it queries.
    """

    name: str
    conninfo: str
    connections: int
    behind: tuple[str, ...] = ()


def uses_http(targets: Sequence[Target]) -> bool:
    """Return whether the targets are HTTP services. Raises BadInput if only some are: a load uses one protocol."""
    services = [target.name for target in targets if target.conninfo.startswith("http://")]
    if services and len(services) < len(targets):
        raise BadInput(f"a load must use one protocol, but of its targets only {', '.join(services)} uses HTTP")
    return bool(services)


def compute_even_share(total: int, i: int, n: int) -> int:
    """Divide `total` into n nearly equal integers and return the i-th. For example, 10 in 3 shares is 4, 3 and 3."""
    return (total + n - 1 - i) // n
