"""The service's configuration, which is passed to its process as JSON."""

import json
from dataclasses import asdict, dataclass, field

from labkit._internal import names

NO_AUTH_WARNING = (
    "The service asks for no password: while it runs, every user of this machine can read the users table through it."
)


@dataclass(frozen=True)
class BackendNode:
    """A database server behind the service. `conninfo` is a libpq string that may hold a password, so repr omits it."""

    name: str
    conninfo: str = field(repr=False)
    connections: int


@dataclass(frozen=True)
class ServiceSpec:
    """The configuration of a service and its nodes.

    Attributes:
        nodes: the nodes that serve reads, each with its own pool.
        policy: how the node for a request is picked; see `labkit.loadgen.routing.policies`.
        host: the address to listen on.
        port: the port to listen on. 0 selects a free one.
        acquire_timeout_s: how long a request waits for a connection before it is rejected with 503.
        query_timeout_s: how long a request waits for the server's response.
        max_waiting: how many requests may wait for a connection to one node. Further ones are rejected immediately.
        max_lag_bytes: how far a node may lag behind the most advanced node, in bytes of WAL. A node that lags more gets
            no reads while another node is within the limit. None disables the lag check.
        max_clients: the limit on HTTP connections. Further ones are rejected.
        client_timeout_s: how long a client may take to send a request's headers, and to read a response.
    """

    nodes: tuple[BackendNode, ...]
    policy: names.Policy = "round-robin"
    host: str = "127.0.0.1"
    port: int = 0
    acquire_timeout_s: float = 5.0
    query_timeout_s: float = 10.0
    max_waiting: int = 5_000
    max_lag_bytes: int | None = None
    max_clients: int = 10_000
    client_timeout_s: float = 30.0

    def as_json(self) -> str:
        """Serialise the spec as a single line of JSON."""
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> ServiceSpec:
        """Parse a spec from JSON. Raises ValueError or TypeError if the text is not a valid spec."""
        fields = json.loads(text)
        return cls(**(fields | {"nodes": tuple(BackendNode(**node) for node in fields["nodes"])}))
