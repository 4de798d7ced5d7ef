"""`Cluster.wait_streaming`: the wait until every replica streams from its upstream."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING

from labkit._internal.notices import log
from labkit.clusters import sql
from labkit.clusters.node import Node
from labkit.clusters.replication import disconnection, replay_blockers, topology
from labkit.clusters.replication.replica_diagnosis import explain_delayed_streaming, is_node_replay_paused
from labkit.clusters.replication.replication_password import explain_password_on_timeout
from labkit.clusters.waiting import becomes_true_within, wait_until
from labkit.errors import ClusterError, WaitTimeout

if TYPE_CHECKING:
    from labkit.clusters.cluster import Cluster


def wait_streaming(cluster: Cluster, deadline_s: float, *, skip_delayed: bool, fail_on_exit: bool) -> None:
    """Wait until each replica's upstream has sent it the primary's current WAL. See `Cluster.wait_streaming`."""
    primary = cluster.primary()
    with primary._own_session() as connection:
        flushed_lsn = sql.read_wal_position(connection).flushed or 0
        direct = sql.list_streaming_replicas(connection, flushed_lsn)
    replicas = [node for node in cluster._member_nodes if node is not primary]
    awaited = [node for node in replicas if node._application_name not in direct]
    upstreams = {node.name: found for node in awaited if (found := topology.read_upstream(node, replicas))}
    must_run = cluster._member_nodes if fail_on_exit else []
    skipped: list[Node] = []
    for node in sorted(awaited, key=lambda node: len(topology.list_upstream_chain(node, upstreams))):
        upstream = upstreams.get(node.name, primary)
        if upstream in skipped or not _wait_for_stream(
            cluster, node, upstream, flushed_lsn, deadline_s, skip_delayed, must_run
        ):
            skipped.append(node)


def _wait_for_stream(
    cluster: Cluster,
    node: Node,
    upstream: Node,
    lsn: int,
    deadline_s: float,
    skip_delayed: bool,
    must_run: Collection[Node],
) -> bool:
    """Wait until `upstream` has sent `node` the WAL up to `lsn`. Return False if `node` is skipped."""

    def is_streaming() -> bool:
        _check_running(must_run)
        with upstream._own_session() as connection:
            return node._application_name in sql.list_streaming_replicas(connection, lsn)

    if disconnection.is_disconnected(node):
        if not skip_delayed:
            raise ClusterError(disconnection.describe_disconnected(node))
        log.warning("%s", disconnection.describe_disconnected(node))
        return False
    grace_s = min(deadline_s, 2.0)  # time for a just reloaded primary_conninfo to take effect
    with contextlib.suppress(ClusterError):  # an upstream that is down, such as an old primary, is reported below
        if becomes_true_within(is_streaming, grace_s):
            return True
    if detached := cluster._find_non_replicating_nodes().get(node.name):
        raise detached

    def read_outcome() -> str | None:
        if is_streaming():
            return "streaming"
        if skip_delayed and (cause := explain_delayed_streaming(node, deadline_s - grace_s)):
            log.warning("%s does not stream or acknowledge commits yet: %s", node.name, cause)
            return "skipped"
        return None

    try:
        with explain_password_on_timeout(node, upstream):
            outcome = wait_until(read_outcome, deadline_s - grace_s, f"streaming from {upstream.name}", node)
            return outcome != "skipped"
    except WaitTimeout as error:
        if cause := explain_delayed_streaming(node, 0):
            error.reason += f": {cause}"
        if node.control.running() and is_node_replay_paused(node):
            with node._own_session() as replica:
                low_settings = replay_blockers.find_settings_lower_than_pg_control(node.control, replica)
            error.reason += f": {replay_blockers.describe_replay_pause(low_settings)}"
            resume = replay_blockers.make_resume_remedy(low_settings, "lets it follow")
            error.remedies = (resume, *error.remedies)
        raise


def _check_running(nodes: Iterable[Node]) -> None:
    for node in nodes:
        if not node.control.running():
            raise ClusterError("the server is not running", node=node.name)
