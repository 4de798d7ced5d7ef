"""What a service is told when it starts, as values that travel as JSON."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field

from labkit._internal import names

OPEN_TO_ALL = "The service asks for no password: while it runs, every user of this machine can read the users from it."


@dataclass(frozen=True)
class ServedNode:
    """One database server that requests go to. `conninfo` is libpq's; it may hold a password, so no repr shows it."""

    name: str
    conninfo: str = field(repr=False)
    connections: int


@dataclass(frozen=True)
class ServiceSpec:
    """A service and its nodes.

    Attributes:
        nodes: those that reads go to; each has a pool of its own.
        policy: how a request gets its node; labkit/loadgen/routing/policies.py.
        host: the address to listen on.
        port: 0 takes a free one.
        acquire_timeout_s: how long a request waits for a connection before it is refused with 503.
        query_timeout_s: how long it waits for the answer of a server.
        max_waiting: requests that may wait for a connection to one node; further ones are refused at once.
        max_lag_bytes: WAL by which a node may be behind the newest data that any of them has; one that is further
            behind gets no reads while another is not. None: lag does not count.
        max_clients: connections of HTTP clients; further ones are refused.
        client_timeout_s: how long a client may take to send a request's headers, and to read what it was sent.
    """

    nodes: tuple[ServedNode, ...]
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
        """On one line."""
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> ServiceSpec:
        """Raises ValueError or TypeError if it is no spec."""
        plain = json.loads(text)
        return cls(**(plain | {"nodes": tuple(ServedNode(**node) for node in plain["nodes"])}))
