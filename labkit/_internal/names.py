"""The names of arms, workloads and policies, as parameters take and runs record them: once, for both sides. Pure."""

from __future__ import annotations

from typing import Final, Literal

PRIMARY_ONLY: Final = "primary-only"
REPLICAS: Final = "replicas-round-robin"
ALL_NODES: Final = "all-nodes-round-robin"
PRIMARY_ONLY_MORE: Final = "primary-only-more-connections"
REPLICAS_MORE: Final = "replicas-round-robin-more-connections"

GET_USER: Final = "get-user"
GET_USER_BY_NUMBER: Final = "get-user-by-number"
SEARCH_USERS: Final = "search-users"
APPEND_ROWS: Final = "append-rows"
INSERT = "insert"
LOAD_TEST = "load-test"
"""Takes the place of an experiment's name in the runs of `labkit.load_test` and `labkit.background_load`."""
REGISTERS: Final = "registers"

BuiltInScript = Literal["select-only", "simple-update", "tpcb-like"]
"""pgbench's built-in scripts, which need no file."""

Policy = Literal[
    "round-robin",
    "round-robin-locked",
    "random",
    "least-in-flight",
    "two-random-choices",
    "latency-weighted",
]
"""How the node that serves an operation is picked, see `labkit.loadgen.routing.policies`."""

LIBPQ: Final = "libpq"
"""The route on which libpq chooses a host for each connection."""

Condition = Literal["alike", "slowed", "behind"]
"""How the replicas are while routes to them are compared: alike; or one has half of its CPU time, or old data."""

Trouble = Literal["killed", "paused", "behind", "failover", "patroni-failover"]
"""What happens to a replica that reads go to; in a failover the primary is lost, and a replica takes its place:
labkit's own steps promote it, or Patroni does."""

Manager = Literal["labkit", "patroni", "pg_auto_failover", "repmgr", "external"]
"""Who watches a cluster and promotes: labkit's own steps, a program that people run for that, or whatever somebody
else's servers have."""

Phase = Literal["detected", "elected", "promoted"]
"""What a manager's log says of a failover: it noticed, it chose (or won), the new primary takes writes."""

ReadPolicy = Literal[
    "primary-only",
    "round-robin",
    "sticky-replica",
    "primary-after-write",
    "token-skip",
    "token-wait",
    "token-any",
    "wait-for-lsn",
    "remote-apply",
]
"""Where a session reads. primary-only: the control. round-robin: all nodes in turn. sticky-replica: one replica per
session. primary-after-write: the primary for some seconds after an own write, then replicas. The session carries the
LSN of what it wrote and read: token-skip passes over a replica that has not replayed it, token-wait polls until it has,
wait-for-lsn lets the server wait (PostgreSQL 19), token-any is the mistake of dropping the token as soon as any replica
has replayed it. remote-apply: all nodes in turn, and commits wait until replicas have replayed them."""

ReadScenario = Literal["steady", "replica-behind", "replay-held", "replica-dies", "failover"]
"""What happens while sessions read: nothing; a replica receives no WAL; a query on it conflicts with replay; it is
killed and comes back; the primary is killed and a replica is promoted."""

Anomaly = Literal["stale-own-write", "older-than-before", "reply-before-original", "long-fork", "unseen-write"]
"""What readers can see that one copy of the data would never show, see `labkit.results.checkers.consistency`."""


def expectation(anomaly: Anomaly) -> str:
    """The parameter in which a student names the read policies that will show an anomaly: `expect_long_fork`."""
    return f"expect_{anomaly.replace('-', '_')}"


def direct(arm: str) -> str:
    """The arm whose nodes are asked without the service between."""
    return f"{arm}-direct"


def several(arm: str) -> str:
    """The arm whose nodes are asked through several processes of the service."""
    return f"{arm}-several-processes"


def watched(policy: Policy) -> str:
    """The route on which that policy picks among replicas that neither hang nor lag."""
    return f"{policy}-watched"


def pool_of(connections: int) -> str:
    """The arm of a service with so many connections to each node."""
    return f"pool of {connections}"


def some_replicas(count: int) -> str:
    """The arm of the first `count` replicas."""
    return f"{REPLICAS}-{count}"
