"""Connections that find their node by themselves, as users' clients do.

libpq takes several hosts in one connection string and tries one after the other. In a loop that never waits its own
search is of no use: it knows no connect_timeout there, so a host that hangs would hold it for ever. So each host has an
attempt of its own here, with a deadline, as in psycopg.
"""

from __future__ import annotations

import random
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, SupportsIndex

from psycopg import OperationalError, pq
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit.loadgen.generator.arrivals import Open
from labkit.loadgen.generator.connections import NodePool, Slot
from labkit.loadgen.generator.polling import Poller
from labkit.loadgen.generator.postgres import Hosts
from labkit.loadgen.generator.spec import Clients, LoadSpec
from labkit.loadgen.generator.targets import Target
from labkit.loadgen.generator.through import StartTimes, ThroughSlot
from labkit.loadgen.workloads.script.workload import Scripted

if TYPE_CHECKING:
    from labkit.loadgen.generator.transports import Protocol

_PAUSE_NS = (100_000_000, 900_000_000)
"""Shortest and longest pause of a client that has found no node. They differ at random, so that of ten clients one
looks every twentieth of a second, and logging in to replicas leaves the servers time for more."""

_WARM_AFTER = 8
"""Runs of a script on a connection: PostgreSQL plans a prepared statement anew in the first six."""

_PASSES = {"read-write": ("read-write",), "prefer-standby": ("standby", "any"), "primary": ("primary",)}
"""What is asked of a host in each pass: libpq too looks at all hosts once more where none was a standby."""


def pools(spec: LoadSpec, protocol: Protocol, poller: Poller) -> list[NodePool]:
    """The connections of a load: some to each target, or its clients'. Raises BadInput."""
    if spec.clients is None:
        made = [NodePool(i, t.name, protocol.slots(t), poller, spec.fails_fast) for i, t in enumerate(spec.targets)]
        if isinstance(spec.workload, Scripted) and isinstance(spec.arrivals, Open):
            warming = spec.arrivals.rate * spec.warmup_s / len(made) / len(spec.workload.scripts)
            for pool in made:
                pool.idle = _InTurn(max(1, int(warming / _WARM_AFTER)))
        return made
    hosts: Hosts
    if spec.clients.through and spec.ledger is not None:
        hosts, servers = AnyHost([[spec.clients.through]], spec.clients.lifetime_s), StartTimes(spec.targets)
        writers = [ThroughSlot(hosts, spec.workload, servers) for _ in range(spec.clients.connections)]
        return [ClientPool(spec.clients, writers, poller)]
    if spec.clients.through:
        hosts = ThroughBalancer(spec.clients.through, spec.targets)
    else:
        passes = [
            [make_conninfo(target.conninfo, target_session_attrs=wanted) for target in spec.targets]
            for wanted in _PASSES[spec.clients.session]
        ]
        hosts = AnyHost(passes, spec.clients.lifetime_s, in_order=spec.clients.session == "primary")
    slots = protocol.slots(Target(spec.clients.name, "", spec.clients.connections), hosts)
    return [ClientPool(spec.clients, slots, poller)]


class AnyHost(Hosts):
    """All hosts, in random order or `in_order`, until one serves as it should.

    `passes`: the connection strings for each pass over the hosts; the second is made if the first finds none.
    """

    def __init__(self, passes: Sequence[Sequence[str]], lifetime_s: float, *, in_order: bool = False) -> None:
        self._passes, self._lifetime_ns, self._in_order = passes, int(lifetime_s * 1e9), in_order

    def to_try(self) -> list[tuple[int | None, str]]:
        if self._in_order:
            return [host for hosts in self._passes[::-1] for host in reversed([*enumerate(hosts)])]
        return [host for hosts in self._passes[::-1] for host in random.sample([*enumerate(hosts)], len(hosts))]

    def until_ns(self) -> int:
        return time.monotonic_ns() + int(self._lifetime_ns * random.uniform(0.9, 1.0))


class ThroughBalancer(Hosts):
    """A balancer. Each connection asks once, when it is opened, which node it has reached."""

    question = b"SHOW port"
    """On one machine each server has its own port."""

    def __init__(self, conninfo: str, targets: Sequence[Target]) -> None:
        super().__init__(conninfo)
        self._ports = [conninfo_to_dict(target.conninfo)["port"] for target in targets]

    def node(self, answer: pq.abc.PGresult) -> int:
        port = (answer.get_value(0, 0) or b"").decode()
        if port not in self._ports:
            raise OperationalError(f"it leads to the server at port {port}, which is not asked")
        return self._ports.index(port)


class _LongestFirst(list[Slot]):
    """Idle connections, of which the one that has been idle for longest is used next, as in psycopg's pool.

    Were it the last one, a light load would use one connection, and so one node, whatever the others lead to.
    """

    def pop(self, index: SupportsIndex = 0) -> Slot:
        return super().pop(index)


class _InTurn(list[Slot]):
    """Idle connections, of which so many take turns; the others are for when these are busy.

    pgbench uses all in turn, and one backend that is asked all the time is faster. But each block has new connections:
    more of them than its warm-up can warm would have the first plans of their backends measured.
    """

    def __init__(self, turning: int) -> None:
        super().__init__()
        self._turning = turning

    def pop(self, index: SupportsIndex | None = None) -> Slot:
        return super().pop(max(len(self) - self._turning, 0) if index is None else index)


class ClientPool(NodePool):
    """The connections of clients that do not know of each other: each searches, waits and tries again by itself."""

    def __init__(self, clients: Clients, slots: Sequence[Slot], poller: Poller) -> None:
        super().__init__(0, clients.name, slots, poller)
        self.idle = _LongestFirst()
        # Writers are a client each; one pool of many connections opens them as one with a single host does.
        self._at_once = len(slots) if clients.session == "read-write" and not clients.through else slots[0].at_once
        self.patience_ns = int(clients.connect_timeout_s * 1e9)
        self._again_ns: dict[Slot, int] = {}

    def open_some(self, now: int, by_fd: dict[int, Slot]) -> bool:
        """Let unconnected clients search again once they have waited long enough. True if one failed at once."""
        failed = False
        allowed = self._at_once - sum(1 for _ in self.connecting)
        for slot in [slot for slot in self.down if self._again_ns.get(slot, 0) <= now][: max(0, allowed)]:
            self.down.remove(slot)
            failed |= not self._begin(slot, now, by_fd)
        return failed

    def _failed(self, slot: Slot, problem: str, by_fd: dict[int, Slot]) -> bool:
        self.problem, self.index = problem, slot.node
        self._again_ns[slot] = time.monotonic_ns() + random.randint(*_PAUSE_NS)
        self.close(slot, by_fd)
        return False
