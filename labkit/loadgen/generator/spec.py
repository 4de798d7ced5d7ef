"""What a load generator is told: plain data that travels between processes, in shards whose figures are merged."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

import numpy as np

from labkit._internal import deprecation
from labkit._internal.names import Policy
from labkit._internal.remedies import advice
from labkit.errors import LoadError
from labkit.loadgen.generator.arrivals import Arrivals
from labkit.loadgen.generator.targets import Target as Target
from labkit.loadgen.generator.targets import share
from labkit.loadgen.workloads.base import Workload
from labkit.results import layout
from labkit.results.schema import LoadFigures


@dataclass(frozen=True)
class Clients:
    """Users' clients: each connection finds its node by itself, and may find another one each time.

    That is what libpq does with all hosts in one connection string and load_balance_hosts=random.

    Attributes:
        connections: in all, whichever nodes they lead to.
        lifetime_s: a connection is closed and opened again when it is this old, as pools do; up to a tenth earlier.
        connect_timeout_s: for each host; by default the least that psycopg takes, so users' clients wait as long.
        session: what target_session_attrs asks for. With `primary` the hosts are tried in order, else at random.
        through: the connection string of a balancer, which finds the node in their place.
    """

    connections: int
    lifetime_s: float = 5.0
    connect_timeout_s: float = 2.0
    session: Literal["read-write", "prefer-standby", "primary"] = "read-write"
    through: str = ""
    name: str = "primary"
    """The name used in the error message when none of them finds a node."""


@dataclass(frozen=True)
class LoadSpec:
    """All that one generator needs to know; picklable, so that it can run in another process.

    Attributes:
        targets: nodes that serve the load, in turn, each over connections of its own.
        part: the file that the records go to.
        block: the number under which they are recorded.
        epoch_ns: the run's epoch on the monotonic clock; recorded times count from it.
        start_ns: do not begin before this time of the monotonic clock.
        stop_file: the load ends early when this file appears.
        live_file: gets a line about every second, see `labkit.loadgen.generator.live`.
        ledger: for writes: the file that holds each transaction's intent before it is sent, and its outcome after.
        ledger_transactions: after so many the ledger begins again; None: never.
        checked_share: over HTTP: the share of the answers whose JSON is parsed and compared; others are judged by their
            status and their look.
        beside: the file of what is recorded beside `part`, if anything is. Over HTTP: where the time of those requests
            went, the table `timings`. Of several scripts: which of them each request was, the table `scripts`.
        policy: how the target that serves a request is picked.
        route: the file that names the targets that serve; the load follows it. Without it, all serve.
        clients: the load's connections belong to none of the targets, which have none of their own.
    """

    workload: Workload
    targets: tuple[Target, ...]
    arrivals: Arrivals
    duration_s: float
    warmup_s: float
    timeout_s: float
    seed: int
    part: Path
    block: int = 0
    epoch_ns: int = 0
    start_ns: int = 0
    stop_file: Path | None = None
    live_file: Path | None = None
    ledger: Path | None = None
    policy: Policy = "round-robin"
    route: Path | None = None
    clients: Clients | None = None
    checked_share: float = 0.05
    beside: Path | None = None
    ledger_transactions: int | None = None

    @property
    def fails_fast(self) -> bool:
        """Whether a request for a node that refuses connections fails at once.

        The exceptions have no fixed node: `clients` search for one, and writers with a `route` wait to be sent to the
        new primary. Their requests wait for the next attempt to connect, so they resume as soon as a node accepts them.
        """
        return self.clients is None and not (self.route and self.workload.writes)

    @property
    def connections(self) -> int:
        """The number of connections to all targets together."""
        return sum(target.connections for target in self.targets) + (self.clients.connections if self.clients else 0)

    def split(self, n: int) -> list[LoadSpec]:
        """n shards that together are this load, each with random choices and a part of its own."""
        if n == 1:
            return [self]
        shards: Sequence[Arrivals] = self.arrivals.split(n)
        seeds = np.random.SeedSequence(self.seed).generate_state(n)
        return [
            replace(
                self,
                targets=self._targets(i, n),
                arrivals=arrivals,
                seed=int(seeds[i]),
                part=layout.shard(self.part, i),
                live_file=self.live_file and layout.shard(self.live_file, i),
                ledger=self.ledger and layout.shard(self.ledger, i),
                clients=self.clients and replace(self.clients, connections=share(self.clients.connections, i, n)),
                beside=self.beside and layout.shard(self.beside, i),
            )
            for i, arrivals in enumerate(shards)
        ]

    def _targets(self, i: int, n: int) -> tuple[Target, ...]:
        """The targets with the connections that the i-th of n shards opens.

        All connections, one target's after the other's, go to the shards in turn: each shard has as many of each
        target, and as many in all, as the others have, or one more.
        """
        ends = itertools.accumulate(target.connections for target in self.targets)
        return tuple(
            replace(target, connections=share(end, i, n) - share(end - target.connections, i, n))
            for target, end in zip(self.targets, ends, strict=True)
        )


def merge(shards: Sequence[LoadFigures]) -> LoadFigures:
    """One load's result from those of its shards; its measured part is that in which all of them were measuring.

    Its CPU is that of the busiest, since a generator at its limit spoils the whole. Raises LoadError if a shard
    began so late that less than nine tenths of the time are common to all.
    """
    first, last = max(shards, key=lambda s: s.warm_until_ns), min(shards, key=lambda s: s.to_ns)
    longest = max(shard.to_ns - shard.warm_until_ns for shard in shards)
    if last.to_ns - first.warm_until_ns < 0.9 * longest and not any(shard.interrupted for shard in shards):
        late_s = (first.from_ns - min(shard.from_ns for shard in shards)) / 1e9
        raise LoadError(
            f"a shard of the load began {late_s:.1f} s after the first one, so they did not run together",
            remedy=advice(f"check that there are {len(shards)} free workers, and each reaches the servers"),
        )
    return LoadFigures(
        from_ns=min(shard.from_ns for shard in shards),
        warm_until_ns=first.warm_until_ns,
        to_ns=last.to_ns,
        requests=sum(shard.requests for shard in shards),
        measured=sum(shard.measured for shard in shards),
        dropped=sum(shard.dropped for shard in shards),
        generator_cpu_percent=max(shard.generator_cpu_percent for shard in shards),
        pool_busy_fraction=float(np.mean([shard.pool_busy_fraction for shard in shards])),
        late_ns=max(shard.late_ns for shard in shards),
        interrupted=any(shard.interrupted for shard in shards),
        sqlstates=dict(sum((Counter(shard.sqlstates) for shard in shards), Counter[str]())),
        problems={state: text for shard in reversed(shards) for state, text in shard.problems.items()},
        clock_bound_ns=max(shard.clock_bound_ns for shard in shards),
        reported=first.reported,  # only of a load that one program generates alone
    )


deprecation.names(__name__)
