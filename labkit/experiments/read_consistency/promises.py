"""Which anomalies each read policy rules out, and which it does not. docs/consistency.md says why. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Set
from typing import get_args

from labkit._internal.names import PRIMARY_ONLY, Anomaly, ReadPolicy
from labkit._internal.replication import Replication
from labkit.results.schema import ConsistencyBlock

ANOMALIES: tuple[Anomaly, ...] = get_args(Anomaly)
POLICIES: tuple[ReadPolicy, ...] = get_args(ReadPolicy)
DEFAULT_POLICIES = tuple(policy for policy in POLICIES if policy != "wait-for-lsn")
"""Those that every supported PostgreSQL can serve."""

WORDS: Mapping[Anomaly, str] = {
    "stale-own-write": "own write missed",
    "older-than-before": "older than before",
    "reply-before-original": "reply without original",
    "long-fork": "commits in opposite orders",
    "unseen-write": "old write missed",
}
"""What tables and figures call them."""

_OF_A_SESSION: Set[Anomaly] = {"stale-own-write", "older-than-before", "reply-before-original"}
_PROMISES: Mapping[ReadPolicy, Set[Anomaly]] = {
    PRIMARY_ONLY: frozenset(ANOMALIES),
    "round-robin": frozenset(),
    # As long as its replica lives. Replicas show commits in the same order, and nobody reads from the primary.
    "sticky-replica": {"older-than-before", "reply-before-original", "long-fork"},
    "primary-after-write": frozenset(),  # it guesses how far replicas lag, and nothing holds them to it
    "token-skip": _OF_A_SESSION,
    "token-wait": _OF_A_SESSION,
    "wait-for-lsn": _OF_A_SESSION,
    "token-any": frozenset(),
    "remote-apply": frozenset(),  # of replicas that no commit waits for
}
_WHEN_ALL_APPLY: Set[Anomaly] = {"stale-own-write", "unseen-write"}


def ruled_out(block: ConsistencyBlock) -> Set[Anomaly]:
    """The anomalies that the policy of a block rules out in its scenario; none where commits may be lost."""
    kept = all(Replication.parse(block.mode, level).promises for level in block.levels)
    if block.scenario == "failover" and not kept:
        return frozenset()
    if block.policy == "sticky-replica" and block.scenario != "steady":
        return frozenset()
    if block.policy == "remote-apply":
        applied = Replication.parse(block.mode, "remote_apply").promises == len(block.nodes) - 1
        return _WHEN_ALL_APPLY if applied else frozenset()
    if block.on_primary:  # which may still hide a commit that a replica has shown
        return {each for each in _PROMISES[block.policy] if not depends_on_replicas(block.policy, each)}
    return _PROMISES[block.policy]


def depends_on_replicas(policy: ReadPolicy, anomaly: Anomaly) -> bool:
    """Whether the policy allows the anomaly once a read falls back to the primary, and only then."""
    return _PROMISES[policy] is _OF_A_SESSION and anomaly in _OF_A_SESSION - {"stale-own-write"}
