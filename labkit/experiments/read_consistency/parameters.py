"""Parameters of read-consistency."""

from collections.abc import Iterator, Mapping
from typing import Literal

from labkit._internal.names import PRIMARY_ONLY, ReadPolicy, ReadScenario
from labkit._internal.sync_replication_setting import SyncCommitLevel
from labkit.clusters.capabilities import Killable, SupportsOfflineFileAccess
from labkit.clusters.providers.provider_metadata import PROVIDER_DECLARATIONS, SupportsServerControl
from labkit.experiments.experiment_declaration import Experiment
from labkit.experiments.read_consistency.guarantees import DEFAULT_POLICIES
from labkit.kit.parameters.base import DefaultAdjustment, param, param_with_new_default
from labkit.kit.parameters.load_parameters import OBSERVER_CONNECTIONS, SCRIPTS_HELP, ScriptParameters
from labkit.kit.parameters.parameter_types import OneOrMore, Parsed, ZeroOrMore, join_list
from labkit.kit.parameters.server_parameters import SyncMode, find_sync_mode_problems
from labkit.results.schema import ConsistencyBlock

PredictedPolicies = ZeroOrMore[ReadPolicy]
_REQUIRED_CAPABILITY: dict[ReadScenario, type] = {
    "replica-behind": SupportsServerControl,
    "replay-held": SupportsServerControl,
    "replica-dies": Killable,
    "failover": SupportsOfflineFileAccess,
}
CONTROL_POLICY: ReadPolicy = PRIMARY_ONLY
"""The control policy. Reading only from the primary causes no anomalies, so any that it shows is a false positive."""


class ReadConsistency(ScriptParameters):
    """The anomalies that users see when they read from replicas, and the cost of each read policy."""

    experiment = "read-consistency"

    cluster: str = param_with_new_default(ScriptParameters, "cluster", "consistency")
    policies: OneOrMore[ReadPolicy] = param(
        join_list(DEFAULT_POLICIES),
        f"read routing policies to compare; {CONTROL_POLICY} is the control and must be in the list",
        shapes_load=False,
    )
    workload: str = param(
        "",
        f"queries that run with every read, to measure each policy's cost with them: {SCRIPTS_HELP}",
        shapes_load=False,
    )
    scenarios: OneOrMore[ReadScenario] = param(
        "steady,replica-behind", "fault scenarios to run while the sessions read", shapes_load=False
    )
    mode: Parsed[SyncMode] = param("ANY 1", "which replicas commits wait for; the remote-apply policy waits for all")
    levels: OneOrMore[SyncCommitLevel] = param("on", "synchronous_commit levels, assigned to the writers round-robin")
    sessions: int = param(16, "concurrent sessions, each with one request in flight", low=2, high=1000)
    think_s: float = param(0.0, "think time before each read and write, in seconds", low=0, high=600)
    registers: int = param(8, "number of shared rows that all sessions read; each has one writer", low=2, high=256)
    reloads: int = param(3, "number of times a session reads back each of its writes", low=1, high=1000)
    after_write_s: float = param(
        0.02, "primary-after-write: seconds that a session reads from the primary after a write", low=0, high=3600
    )
    wait_s: float = param(
        0.1, "token-wait, wait-for-lsn: seconds to wait for a replica before reading from the primary", low=0, high=60
    )
    poll_s: float = param(0.001, "token-wait: seconds between two polls; 0 polls continuously", low=0, high=1)
    apply_reads: Literal["all-nodes", "own-replica"] = param(
        "all-nodes", "remote-apply: whether a session reads from all nodes, or only from its own replica"
    )
    delay_s: float = param(
        0.0, "seconds by which every replica delays replay (recovery_min_apply_delay)", low=0, high=5
    )
    observers: bool = param(
        True, "look for long forks (commits seen in opposite orders), with extra readers that use CPU"
    )
    bound_ms: float = param(
        300.0, "an acknowledged write that a read misses after this many ms counts as unseen", low=1, high=3_600_000
    )
    rounds: int = param(
        3, "number of rounds; each runs all policies, in alternating order", low=1, high=1000, shapes_load=False
    )
    block_s: float = param(1.2, "seconds to measure each policy in each round", low=0.5, high=86_400, shapes_load=False)
    warmup_s: float = param(
        0.2, "seconds at the start of every block that are not counted", low=0, high=600, shapes_load=False
    )
    timeout_s: float = param(10.0, "timeout for one statement or one run of a script, in seconds", low=0.1, high=600)
    seed: int = param(20230604, "seed of every random choice", low=0, high=2**31 - 1, shapes_load=False)
    expect_stale_own_write: PredictedPolicies = param(
        "", "your guess: policies under which a session misses a write of its own", shapes_load=False
    )
    expect_older_than_before: PredictedPolicies = param(
        "",
        "your guess: policies under which a session reads an older version than it has already read",
        shapes_load=False,
    )
    expect_reply_before_original: PredictedPolicies = param(
        "", "your guess: policies under which a session sees a reply but not the original", shapes_load=False
    )
    expect_long_fork: PredictedPolicies = param(
        "", "your guess: policies under which two readers see two commits in opposite orders", shapes_load=False
    )
    expect_unseen_write: PredictedPolicies = param(
        "", "your guess: policies under which a read misses a write that is older than bound_ms", shapes_load=False
    )

    def adjust_defaults(self) -> Iterator[DefaultAdjustment]:
        yield from super().adjust_defaults()
        if self.registers > self.sessions:
            yield "registers", self.sessions, "because each register needs a session that writes it"
            yield "sessions", self.registers, "because each register needs a session that writes it"
        if self.delay_s >= self.block_s:
            yield "block_s", 10 * self.delay_s, "because block_s must exceed delay_s"
        if self.think_s >= self.block_s:
            yield "block_s", 10 * self.think_s, "because block_s must exceed think_s"
        if self.think_s >= self.after_write_s and "primary-after-write" in self.policies:
            yield "after_write_s", 2 * self.think_s, "because after_write_s must exceed think_s"

    def find_conflicts(self) -> list[str]:
        problems = super().find_conflicts()
        if not self.replicas:
            hint = "" if PROVIDER_DECLARATIONS[self.provider].owns_servers else ", and list them in LABKIT_ATTACH"
            problems.append(f"replicas: with 0, all reads go to the primary; use at least 1{hint}")
        elif PROVIDER_DECLARATIONS[self.provider].owns_servers:
            problems += find_sync_mode_problems("mode", [self.mode], self.replicas)
            if "remote-apply" in self.policies and not self.mode.guaranteed_replicas:
                problems.append(
                    f"mode: with {self.mode} no commit waits for a replica, not even at remote_apply; specify another "
                    "mode, or leave remote-apply out of policies"
                )
        if self.think_s >= self.block_s:
            problems.append(
                f"think_s: with {self.think_s:g} s of think time, no read fits in block_s, {self.block_s:g} s"
            )
        if self.think_s >= self.after_write_s and "primary-after-write" in self.policies and self.think_s:
            problems.append(
                f"after_write_s: {self.after_write_s:g} s expire during the think time of {self.think_s:g} s, so "
                "primary-after-write would never read from the primary; raise it, or omit that policy"
            )
        if self.delay_s and "failover" in self.scenarios:
            problems.append("delay_s: a failover would change which nodes are delayed; omit delay_s or that scenario")
        if self.delay_s >= self.block_s:
            problems.append(
                f"delay_s: replicas delayed by {self.delay_s:g} s replay nothing within block_s, {self.block_s:g} s"
            )
        if CONTROL_POLICY not in self.policies:
            problems.append(f"policies: {CONTROL_POLICY} is the control of every run; add it to the list")
        if self.registers > self.sessions:
            problems.append(
                f"registers: {self.registers} registers need a session each, but sessions is {self.sessions}; "
                f"use at most {self.sessions}"
            )
        return problems

    @property
    def rate_description(self) -> str:
        """A description of the load on the servers, for messages."""
        pauses = f" and {self.think_s:g} s of think time before each" if self.think_s else ""
        observers = f" and up to {max(OBSERVER_CONNECTIONS, 1 + self.replicas)} observers" if self.observers else ""
        clients = f"{self.sessions} sessions{observers}"
        return f"as many requests as the servers can serve to {clients}, each with one request at a time{pauses}"

    @property
    def session_count(self) -> int:
        return self.sessions

    @property
    def session_connections_per_node(self) -> int:
        """The maximum number of connections per node.

        Each session opens one connection for its test rows, and a second one if it runs the user's scripts. The count
        also includes the observers, which are extra readers that look for long forks.
        """
        return self.sessions * (2 if self.script_mix else 1) + OBSERVER_CONNECTIONS

    def required_capabilities(self) -> Mapping[type, str]:
        delayed: dict[type, str] = {SupportsServerControl: f"delay_s: {self.delay_s:g}"} if self.delay_s else {}
        return delayed | {
            _REQUIRED_CAPABILITY[scenario]: f"scenarios: {scenario}"
            for scenario in reversed(self.scenarios)
            if scenario in _REQUIRED_CAPABILITY
        }


EXPERIMENT = Experiment(
    ReadConsistency,
    question="What do my users see when they read from replicas?",
    notebook="07_what_users_see.ipynb",
    duration="two minutes",
    key_parameters=("policies", "scenarios", "mode", "levels", "sessions", "rounds"),
    blocks=ConsistencyBlock,
)
