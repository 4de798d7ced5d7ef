"""Saves the settings that `synchronous()` changes on a Compose project, and restores them, also in another process."""

from __future__ import annotations

import time

from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.compose.records import StackRecords
from labkit.clusters.providers.compose.replication import get_control

_NAMES = ["synchronous_standby_names", "synchronous_commit"]
_QUERY = """SELECT lower(name), setting FROM pg_file_settings
WHERE lower(name) = ANY(%s) AND sourcefile LIKE '%%/postgresql.auto.conf' ORDER BY seqno"""


def save_replication_settings(stack: Cluster) -> None:
    """Record the settings of each running node that has no pending record. Call this again after `undo_failover`."""
    records = StackRecords.of(get_control(stack.nodes[0]))
    saved_at, pending = records.read_settings()
    current = {name: _read_auto_conf(stack.node(name)) for name, role in stack.roles().items() if role}
    records.write_settings(saved_at or time.time(), current | pending)


def restore_replication_settings(stack: Cluster) -> bool:
    """Restore the recorded settings on the running nodes, and return whether none remain to be restored.

    After a failover this is left to the undo: the promoted node's commits might wait for standbys that it lacks.
    """
    records = StackRecords.of(get_control(stack.nodes[0]))
    (saved_at, pending), failover = records.read_settings(), records.read_failover()
    roles = stack.roles() if pending else {}
    if "primary" in roles.values() and not (failover and failover.promoted_at > saved_at):
        for node in [node for node in stack.nodes if node.name in pending and roles[node.name]]:
            if changes := dict(pending.pop(node.name).items() - _read_auto_conf(node).items()):
                node.configure(changes)
        records.write_settings(saved_at, pending)
    return not pending


def _read_auto_conf(node: Node) -> dict[str, str | None]:
    with node.own_session() as connection:
        return dict.fromkeys(_NAMES) | dict(connection.execute(_QUERY, [_NAMES]))
