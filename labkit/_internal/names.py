"""Names of arms, workloads and policies, shared by the code that executes runs and the code that analyses them.

An arm is one of the configurations that an experiment compares.
"""

from typing import Final, Literal

PRIMARY_ONLY: Final = "primary-only"
REPLICAS: Final = "replicas-round-robin"
ALL_NODES: Final = "all-nodes-round-robin"
PRIMARY_ONLY_MORE_CONNECTIONS: Final = "primary-only-more-connections"
REPLICAS_MORE_CONNECTIONS: Final = "replicas-round-robin-more-connections"
API: Final = "api"
"""The only arm of a load on the user's HTTP API, and the node that its requests record."""
EXTERNAL_SUBSCRIBER_PREFIX: Final = "slot "
"""A logical subscriber that is not a node of the cluster is named after its slot, as `slot NAME`."""
DISCONNECTED_PREFIX: Final = "labkit_disconnected_"
"""`Node.disconnect` puts this before a replica's primary_slot_name."""

GET_USER: Final = "get-user"
GET_USER_BY_NUMBER: Final = "get-user-by-number"
SEARCH_USERS: Final = "search-users"
APPEND_ROWS: Final = "append-rows"
INSERT = "insert"
INLINE_SCRIPT_NAME = "script"
"""The workload name of every script that is given as text.

Runs are compared by workload name, so a fixed name lets the user compare two versions of a script.
"""
REGISTER_TABLE = "labkit_registers"
"""The table that the sessions of the read-consistency experiment write."""
LOAD_TEST = "load-test"
"""The experiment name recorded for runs of `labkit.load_test` and `labkit.background_load`."""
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
"""A load-balancing policy; see `labkit.loadgen.routing.policies`."""

LIBPQ: Final = "libpq"
"""The routing method in which libpq chooses a host for each connection."""

ReplicaCondition = Literal["alike", "slowed", "behind"]
"""The state of the replicas while routing methods are compared.

alike: all are identical. slowed: one replica gets half its CPU time. behind: one replica lags.
"""

CONDITION_SUFFIXES: Final = {"alike": ", replicas alike", "slowed": ", one slowed", "behind": ", one behind"}
"""What a routing run appends to a workload's name for each ReplicaCondition. Stored runs contain these texts."""

RouteFault = Literal["killed", "paused", "behind", "failover", "patroni-failover"]
"""A fault injected while reads are routed to replicas; see ROUTE_FAULTS in faults.py."""

Manager = Literal["labkit", "patroni", "pg_auto_failover", "repmgr", "external"]
"""The HA manager that performs a cluster's failovers.

`labkit` is labkit's built-in failover. `external` is any manager of servers that labkit did not create.
"""

FailoverPhase = Literal["detected", "elected", "promoted"]
"""A failover phase in a manager's log: failure detected, candidate elected, new primary accepting writes."""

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
"""The rule that decides which node a session reads from.

primary-only: always the primary; the baseline for the other policies.
round-robin: all nodes.
sticky-replica: one replica per session.
primary-after-write: the primary for some seconds after the session's own write, then replicas.
remote-apply: round-robin over all nodes, and commits wait until replicas have replayed them.

In the other policies each session keeps a token, the highest LSN that it has written or read:
token-skip: skip a replica that has not replayed the LSN.
token-wait: poll until the replica has replayed the LSN.
wait-for-lsn: have the replica itself wait for the LSN (PostgreSQL 19).
token-any: drop the token as soon as any replica has replayed the LSN (a deliberately faulty policy).
"""

ReadScenario = Literal["steady", "replica-behind", "replay-held", "replica-dies", "failover"]
"""The fault that is injected while sessions read; see READ_SCENARIOS in faults.py."""

Anomaly = Literal["stale-own-write", "older-than-before", "reply-before-original", "long-fork", "unseen-write"]
"""A read anomaly that a single server would never show; see `labkit.experiments.read_consistency.checker`."""


def anomaly_prediction_parameter_name(anomaly: Anomaly) -> str:
    """Return the name of the parameter in which a student predicts an anomaly, such as `expect_long_fork`.

    The student sets it to the read policies that they expect to show the anomaly.
    """
    return f"expect_{anomaly.replace('-', '_')}"


def shorten_arm_name(name: str) -> str:
    """Return the name of an arm, or of a block on it, without `round-robin`. It is the same under every policy."""
    return name.replace(REPLICAS, "replicas").replace(ALL_NODES, "all-nodes")


def name_arm_under_policy(arm: str, policy: Policy) -> str:
    """Return the name that a run records for one of labkit's arms. It says `round-robin` only if that policy runs."""
    return arm if policy == "round-robin" else shorten_arm_name(arm)


def service_bypass_arm_name(arm: str) -> str:
    """Return the name of the arm that queries the nodes directly, bypassing the HTTP service."""
    return f"{arm}-direct"


def multiprocess_arm_name(arm: str) -> str:
    """Return the name of the arm that runs the HTTP service in several processes."""
    return f"{arm}-several-processes"


def health_checked_route_name(policy: Policy) -> str:
    """Return the name of the routing method that applies `policy` and skips hanging and lagging replicas."""
    return f"{policy}-watched"


def pool_size_arm_name(connections: int) -> str:
    """Return the name of the arm whose service has this many connections to each node."""
    return f"pool of {connections}"


def replica_count_arm_name(count: int) -> str:
    """Return the name of the arm that reads from the first `count` replicas."""
    return f"{REPLICAS}-{count}"


def format_budget_suffix(cpus: float | None) -> str:
    """Return what a run appends to a workload's name if it compares CPU budgets. Stored runs contain this text."""
    return ", CPU shared" if cpus is None else f", {cpus:g} CPU each"


def remove_budget_suffix(workload: str, cpus: float | None) -> str:
    """Return the plain name of a stored workload that ran with this CPU quota per node."""
    return workload.removesuffix(format_budget_suffix(cpus))


def remove_condition_suffix(workload: str, condition: str) -> str:
    """Return the plain name of a stored workload that ran under this ReplicaCondition."""
    return workload.removesuffix(CONDITION_SUFFIXES.get(condition, ""))


FailIf = Literal["never", "invalid", "disturbed"]
"""Which runs fail a job."""
