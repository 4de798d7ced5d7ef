"""The specification of a load: picklable data that can be split into shards, whose results are then merged."""

import itertools
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from operator import attrgetter
from pathlib import Path
from typing import Literal

import numpy as np

from labkit._internal.names import Policy
from labkit._internal.remedies import make_text_remedy
from labkit.errors import LoadError
from labkit.loadgen.generator.arrivals import Arrivals, ClosedLoop
from labkit.loadgen.generator.targets import Target as Target
from labkit.loadgen.generator.targets import compute_even_share
from labkit.loadgen.http_api.workload import ApiWorkload
from labkit.loadgen.workloads.base import Workload
from labkit.results import layout
from labkit.results.schema import LoadStats


@dataclass(frozen=True)
class MultiHostClientSpec:
    """Application-style clients: each connection finds a node itself, and may find another when it reconnects.

    This mimics libpq with all hosts in one connection string and load_balance_hosts=random.

    Attributes:
        connections: the total number, across all nodes.
        lifetime_s: a connection is reopened at this age, or up to 10 % earlier, as in a connection pool.
        connect_timeout_s: the timeout per host. The default is psycopg's minimum, so real clients wait at least as
            long.
        target_session_attrs: libpq's option. With `primary` the hosts are tried in order, otherwise at random.
        balancer_conninfo: the connection string of a load balancer, which then chooses the node.
    """

    connections: int
    lifetime_s: float = 5.0
    connect_timeout_s: float = 2.0
    target_session_attrs: Literal["read-write", "prefer-standby", "primary"] = "read-write"
    balancer_conninfo: str = ""
    name: str = "primary"
    """What the clients search for, such as "primary". The error message shows this name if they find no such node."""
    initial_connect_timeout_s: float | None = None
    """The timeout per host before the load starts, if it differs from `connect_timeout_s`."""


@dataclass(frozen=True)
class LoadSpec:
    """Everything that a generator needs to run one load. It is picklable, so it can be sent to another process.

    Attributes:
        targets: the nodes that serve the load, each with its own connections.
        part: the Parquet file for the request records.
        block: the block number stored with each record.
        epoch_ns: the run's epoch on the monotonic clock. Recorded times are relative to it.
        start_ns: the earliest start time, on the monotonic clock.
        stop_file: the load ends early when this file appears.
        live_file: the file for per-second statistics, see `labkit.loadgen.generator.live_stats`.
        write_log: the write log, a file that records each write transaction before it is sent, and then its outcome.
        write_log_transactions: the write log is rotated after this many transactions, or never if None.
        checked_share: for HTTP, the fraction of responses whose JSON is parsed and verified. The others get only a
            quick check of status and body.
        extra_table_file: the Parquet file for an additional table, if any: `timings` (the latency breakdown) for HTTP,
            or `scripts` (the script of each request) for a mix of scripts.
        policy: the routing policy that picks each request's target.
        route: a file that lists the targets to use. Rewrite it to reroute the running load. If None, all are used.
        clients: clients that choose their own nodes. If set, the targets have no connections of their own.
        max_warmup_s: if above `warmup_s`, local workers prolong the warm-up up to this length, until every user has had
            a response.
        first_client_id: the `:client_id` of a script's first connection. Each shard continues the previous one's.
        waits_folder: holds a file for each caller that waits for acknowledged writes, see `acknowledged_writes`.
        is_shard: whether other processes send the rest of the load.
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
    write_log: Path | None = None
    policy: Policy = "round-robin"
    route: Path | None = None
    clients: MultiHostClientSpec | None = None
    checked_share: float = 0.05
    extra_table_file: Path | None = None
    write_log_transactions: int | None = None
    max_warmup_s: float = 0.0
    first_client_id: int = 0
    waits_folder: Path | None = None
    is_shard: bool = False

    @property
    def fails_fast_if_node_down(self) -> bool:
        """Whether a request fails at once, instead of waiting, if its node refuses connections.

        This is false for loads that can move to another node: loads whose `clients` choose their own nodes, and write
        loads that a `route` file can reroute. Their requests wait for the next attempt to connect, so the load resumes
        as soon as a node accepts connections.
        """
        return self.clients is None and not (self.route and self.workload.writes)

    @property
    def total_connections(self) -> int:
        """The number of connections to all targets together."""
        return sum(target.connections for target in self.targets) + (self.clients.connections if self.clients else 0)

    def list_target_labels(self) -> list[str]:
        """List the targets' names for error messages. All backends are the node `api`, so several go by their arms."""
        if isinstance(self.workload, ApiWorkload) and self.workload.arm_name:
            return [self.workload.arm_name]
        return [target.name for target in self.targets]

    def split(self, n: int) -> list[LoadSpec]:
        """Split the load into n shards that add up to it, each with its own seed and output files."""
        if n == 1:
            return [self]
        targets, shards = self._split_connections_and_arrivals(n)
        seeds = np.random.SeedSequence(self.seed).generate_state(n)
        specs = [
            replace(
                self,
                targets=targets[i],
                arrivals=arrivals,
                seed=int(seeds[i]),
                is_shard=True,
                part=layout.shard_path(self.part, i),
                live_file=self.live_file and layout.shard_path(self.live_file, i),
                write_log=self.write_log and layout.shard_path(self.write_log, i),
                clients=self.clients
                and replace(self.clients, connections=compute_even_share(self.clients.connections, i, n)),
                extra_table_file=self.extra_table_file and layout.shard_path(self.extra_table_file, i),
            )
            for i, arrivals in enumerate(shards)
        ]
        first_ids = itertools.accumulate((spec.total_connections for spec in specs), initial=self.first_client_id)
        return [replace(spec, first_client_id=first_id) for spec, first_id in zip(specs, first_ids, strict=False)]

    def _split_connections_and_arrivals(self, n: int) -> tuple[list[tuple[Target, ...]], Sequence[Arrivals]]:
        """Return each shard's targets and arrivals.

        Under round-robin, a shard with 6 connections to one node and 5 to another queues all its users at the second.
        So a queueing load divides each node's connections in the same way, and the users in proportion to the smallest
        pool. Throughput and mean latency are then those of one generator, even if n does not divide the connections.
        """
        arrivals, pools = self.arrivals, [target.connections for target in self.targets]
        has_even_pools = self.clients is None and min(pools, default=0) >= n and max(pools) - min(pools) <= 1
        if not (has_even_pools and isinstance(arrivals, ClosedLoop) and arrivals.fills(self.total_connections)):
            return [self._build_shard_targets(i, n) for i in range(n)], arrivals.split(n)
        per_node = [compute_even_share(min(pools), i, n) for i in range(n)]
        ends = [arrivals.users * end // sum(per_node) for end in itertools.accumulate(per_node, initial=0)]
        users = [end - start for start, end in itertools.pairwise(ends)]
        targets = [
            tuple(replace(target, connections=compute_even_share(target.connections, i, n)) for target in self.targets)
            for i in range(n)
        ]
        return targets, [replace(shard, users=count) for shard, count in zip(arrivals.split(n), users, strict=True)]

    def _build_shard_targets(self, i: int, n: int) -> tuple[Target, ...]:
        """Return the targets with the connection counts for the i-th of n shards.

        All connections are dealt out to the shards like cards, continuing from one target to the next. Any two shards
        therefore differ by at most one connection, both per target and in total.
        """
        ends = itertools.accumulate(target.connections for target in self.targets)
        return tuple(
            replace(
                target, connections=compute_even_share(end, i, n) - compute_even_share(end - target.connections, i, n)
            )
            for target, end in zip(self.targets, ends, strict=True)
        )


def merge_shard_results(shards: Sequence[LoadStats]) -> LoadStats:
    """Merge the results of a load's shards. The measurement window is the overlap of the shards' windows.

    CPU usage and idle time are those of the busiest shard, because one saturated generator invalidates the measurement.
    Raises LoadError if a shard started so late that the overlap is less than 90 % of the window.
    """
    last_to_start, first_to_end = max(shards, key=lambda s: s.warm_until_ns), min(shards, key=lambda s: s.to_ns)
    longest = max(shard.to_ns - shard.warm_until_ns for shard in shards)
    from_ns, interrupted = min(shard.from_ns for shard in shards), any(shard.interrupted for shard in shards)
    if first_to_end.to_ns - last_to_start.warm_until_ns < 0.9 * longest and not interrupted:
        late_s = (last_to_start.from_ns - from_ns) / 1e9
        raise LoadError(
            f"a shard of the load began {late_s:.1f} s after the first one, so they did not run together",
            remedy=make_text_remedy(f"check that there are {len(shards)} free workers, and each reaches the servers"),
        )
    cut_short = [shard.cut_short for shard in shards]
    return LoadStats(
        from_ns=from_ns,
        warm_until_ns=last_to_start.warm_until_ns,
        to_ns=first_to_end.to_ns,
        requests=sum(shard.requests for shard in shards),
        measured=sum(shard.measured for shard in shards),
        dropped=sum(shard.dropped for shard in shards),
        generator_cpu_percent=max(shard.generator_cpu_percent for shard in shards),
        generator_idle_fraction=_find_lowest_idle_fraction(shards),
        write_log_median_ns=max(map(attrgetter("write_log_median_ns"), shards)),
        write_log_fraction=max(map(attrgetter("write_log_fraction"), shards)),
        suspended_ns=max(map(attrgetter("suspended_ns"), shards)),
        prolonged_ns=max(map(attrgetter("prolonged_ns"), shards)),
        pool_busy_fraction=float(np.mean([shard.pool_busy_fraction for shard in shards])),
        late_ns=max(shard.late_ns for shard in shards),
        interrupted=interrupted,
        cut_short=None if None in cut_short else sum(filter(None, cut_short)),
        sqlstates=dict(sum((Counter(shard.sqlstates) for shard in shards), Counter[str]())),
        problems={state: text for shard in reversed(shards) for state, text in shard.problems.items()},
        port_errors=sum(map(attrgetter("port_errors"), shards)),
        closing_responses=sum(map(attrgetter("closing_responses"), shards)),
        resets=sum(map(attrgetter("resets"), shards)),
        clock_bound_ns=max(shard.clock_bound_ns for shard in shards),
        reported=last_to_start.reported,  # Only an external generator sets this field, and it has a single shard.
    )


def _find_lowest_idle_fraction(shards: Sequence[LoadStats]) -> float | None:
    """Return the idle share of the busiest shard; None if that of any shard is unknown."""
    known = [shard.generator_idle_fraction for shard in shards if shard.generator_idle_fraction is not None]
    return min(known) if len(known) == len(shards) else None
