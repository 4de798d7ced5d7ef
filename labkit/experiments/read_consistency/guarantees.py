"""The anomalies that each read policy rules out. docs/consistency.md gives the reasons. This module does no I/O."""

from collections.abc import Mapping, Set
from typing import get_args

from labkit._internal.names import PRIMARY_ONLY, Anomaly, ReadPolicy
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.results.schema import ConsistencyBlock

ANOMALIES: tuple[Anomaly, ...] = get_args(Anomaly)
POLICIES: tuple[ReadPolicy, ...] = get_args(ReadPolicy)
DEFAULT_POLICIES = tuple(policy for policy in POLICIES if policy != "wait-for-lsn")
"""The policies that work on every supported PostgreSQL version."""

ANOMALY_LABELS: Mapping[Anomaly, str] = {
    "stale-own-write": "own write missed",
    "older-than-before": "older than before",
    "reply-before-original": "reply without original",
    "long-fork": "commits in opposite orders",
    "unseen-write": "old write missed",
}
"""The label of each anomaly in tables and plots."""

_SESSION_ANOMALIES: Set[Anomaly] = {"stale-own-write", "older-than-before", "reply-before-original"}
_RULED_OUT_BY_POLICY: Mapping[ReadPolicy, Set[Anomaly]] = {
    PRIMARY_ONLY: frozenset(ANOMALIES),
    "round-robin": frozenset(),
    # A session stays on one replica while that replica is up. A replica applies commits in WAL order, so the session
    # never sees them out of order or goes back in time.
    "sticky-replica": {"older-than-before", "reply-before-original", "long-fork"},
    "primary-after-write": frozenset(),  # This policy assumes a maximum replica lag, which nothing enforces.
    "token-skip": _SESSION_ANOMALIES,
    "token-wait": _SESSION_ANOMALIES,
    "wait-for-lsn": _SESSION_ANOMALIES,
    "token-any": frozenset(),
    "remote-apply": frozenset(),  # Depends on how many replicas are synchronous: see `list_ruled_out_anomalies`.
}
_RULED_OUT_BY_REMOTE_APPLY: Set[Anomaly] = {"stale-own-write", "unseen-write"}


def list_ruled_out_anomalies(block: ConsistencyBlock) -> Set[Anomaly]:
    """Return the anomalies that the block's read policy guarantees to prevent, given its fault and commit settings.

    A failover that may lose commits voids all guarantees.
    """
    commits_survive = all(SyncReplicationSetting.parse(block.mode, level).guaranteed_replicas for level in block.levels)
    if block.scenario == "failover" and not commits_survive:
        return frozenset()
    if block.policy == "sticky-replica" and block.scenario != "steady":
        return frozenset()
    if block.policy == "remote-apply":
        all_apply = SyncReplicationSetting.parse(block.mode, "remote_apply").guaranteed_replicas == len(block.nodes) - 1
        return _RULED_OUT_BY_REMOTE_APPLY if all_apply else frozenset()
    ruled_out = _RULED_OUT_BY_POLICY[block.policy]
    if block.on_primary:  # Some reads went to the primary, where a commit may become visible later than on a replica.
        return {anomaly for anomaly in ruled_out if not is_anomaly_allowed_after_fallback(block.policy, anomaly)}
    return ruled_out


def is_anomaly_allowed_after_fallback(policy: ReadPolicy, anomaly: Anomaly) -> bool:
    """Return whether the policy prevents this anomaly only as long as no read falls back to the primary."""
    return _RULED_OUT_BY_POLICY[policy] is _SESSION_ANOMALIES and anomaly in _SESSION_ANOMALIES - {"stale-own-write"}
