"""The parts of a failover that depend on who configured the servers, as they are for labkit's own servers."""

import contextlib
from collections.abc import Iterable, Sequence

from labkit._internal.remedies import Remedy
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.replication import promotion
from labkit.failover import rules, surviving_replicas
from labkit.failover.old_primary import OldPrimary


class ProviderSteps:
    """The delegate of `FailoverSteps`. `sessions` is that failover's dict of open connections, by node name."""

    def __init__(self, cluster: Cluster, sessions: dict[str, sql.Connection]) -> None:
        self._cluster, self._sessions = cluster, sessions

    def prepare_nodes(self, resources: contextlib.ExitStack) -> None:
        """Check the nodes before the first step. `resources` is closed when the failover ends."""

    def prepare_survey(self, old_primary: OldPrimary) -> None:
        """Add what the provider knows about the old primary's synchronous replication setting."""

    def stop_wal_receivers(
        self, old: Node, survivors: Sequence[Node], deadline_s: float, upstreams: dict[str, str]
    ) -> None:
        """Stop the replicas from receiving more WAL, by clearing their primary_conninfo."""
        surviving_replicas.stop_wal_receivers(old, survivors, self._sessions, deadline_s, upstreams)

    def reattach_replicas(self, old: Node, upstreams: dict[str, str]) -> None:
        """Undo `stop_wal_receivers`."""
        surviving_replicas.reattach_to_old_primary(old, self._cluster, self._sessions, upstreams)

    def find_preflight_problems(self, new: Node) -> tuple[list[str], list[Remedy]]:
        """Return the problems of the candidate's own configuration that prevent its promotion, and their remedies."""
        problems = promotion.find_preflight_problems(self._sessions[new.name])
        return [f"{new.name}: {problem}" for problem in problems], []

    def prepare_promotion(self, old: Node, new: Node, *, is_resumed: bool) -> None:
        """Record what the provider needs to know about the promotion of `new`, before it is requested."""

    def admit_replicas(self, old: Node, new: Node, replica_names: Iterable[str]) -> None:
        """Make the new primary accept replication connections from these replicas."""

    def name_standbys(self, node_names: list[str]) -> list[str]:
        """Return the entries of synchronous_standby_names for these nodes."""
        return node_names

    def describe_weakened_sync(self, new: Node, before: SyncReplicationSetting, after: SyncReplicationSetting) -> str:  # noqa: ARG002
        """Return a warning if commits on `new` wait for fewer replicas than before the failover, otherwise ""."""
        return rules.describe_weakened_sync(before, after)

    def warn_about_restarts(self, old: Node, new: Node) -> None:
        """Warn if starting a node again would undo the failover."""
