"""Saves the replication settings and CPU limits of a Compose project, and restores them, also in another process."""

import contextlib
import time
from collections.abc import Iterator, Sequence

from labkit._internal import interrupts
from labkit._internal.notices import print_notice
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.compose.managers import find_manager
from labkit.clusters.providers.compose.records import StackRecords
from labkit.clusters.providers.compose.replication import get_control
from labkit.clusters.replication import disconnection
from labkit.errors import ClusterError

_NAMES = ["synchronous_standby_names", "synchronous_commit"]
_SETTINGS_PENDING = (
    "The changed replication settings are still in place. After a failover, `stack.undo_failover(discard_writes=True)` "
    "restores yours; without one, the next `stack.keep_settings()` does, as in lab 4."
)
_QUERY = """SELECT lower(name), setting FROM pg_file_settings
WHERE lower(name) = ANY(%s) AND sourcefile LIKE '%%/postgresql.auto.conf' ORDER BY seqno"""


@interrupts.restoring_block
def keep_replication_settings(stack: Cluster) -> Iterator[None]:
    """Restore the replication settings after the with-block. See `ComposeCluster.keep_settings`."""
    connected = [node for node in stack.nodes if not disconnection.is_disconnected(node)]
    save_replication_settings(stack)
    records = StackRecords.of(get_control(stack.nodes[0]))
    saved_at, saved = records.read_settings()
    try:
        yield
    finally:
        records.write_settings(saved_at, saved)  # An undo within the block has deleted the record.
        with contextlib.ExitStack() as steps:  # in reverse order, each even if another fails
            steps.callback(_restore_or_warn, stack)
            for node in filter(disconnection.is_disconnected, connected):
                steps.callback(node.reconnect)


def _restore_or_warn(stack: Cluster) -> None:
    if restore_replication_settings(stack):
        return
    records = StackRecords.of(get_control(stack.nodes[0]))
    saved_at, pending = records.read_settings()
    running = [name for name, role in stack.roles().items() if role and name in pending]
    unchanged = [name for name in running if read_auto_conf(stack.node(name)) == pending[name]]
    # A record of an unchanged node would later revert what its owner sets meanwhile.
    records.write_settings(saved_at, {name: values for name, values in pending.items() if name not in unchanged})
    has_changes = not running or running != unchanged
    if has_changes and not find_manager(stack.nodes):  # A manager keeps its own settings.
        print_notice(_SETTINGS_PENDING)


def save_replication_settings(stack: Cluster) -> None:
    """Record the settings of each running node that has no pending record."""
    records = StackRecords.of(get_control(stack.nodes[0]))
    saved_at, pending = records.read_settings()
    current = {name: read_auto_conf(stack.node(name)) for name, role in stack.roles().items() if role}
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
            if changes := dict(pending.pop(node.name).items() - read_auto_conf(node).items()):
                node.configure(changes)
        records.write_settings(saved_at, pending)
    return not pending


def read_auto_conf(node: Node, names: Sequence[str] = _NAMES) -> dict[str, str | None]:
    """Return the value of each setting in postgresql.auto.conf; None if that file lacks it."""
    with node._own_session() as connection:
        return dict.fromkeys(names) | dict(connection.execute(_QUERY, [list(names)]))


@interrupts.restoring_block
def limit_all_nodes(stack: Cluster, cpus: float) -> Iterator[None]:
    """Give each node the same CPU limit during the with-block. Raises ClusterError, after restoring the limits."""
    controls = [get_control(node) for node in stack.nodes]
    records = StackRecords.of(controls[0])
    # None restores the container's own limit. One that the user has set with `limit_cpu` is set again.
    current = {each.name: each.cpu_limit() if each.is_limited_by_labkit() else None for each in controls}
    records.write_cpu_limits(current | records.read_cpu_limits())
    try:
        for node in stack.nodes:
            node.limit_cpu(cpus)
        yield
    finally:
        with interrupts.defer_interrupts():
            restore_cpu_limits(stack)


def restore_cpu_limits(stack: Cluster) -> None:
    """Undo `limit_all_nodes`. A node that cannot be restored gets a warning, and is left to the next call."""
    records = StackRecords.of(get_control(stack.nodes[0]))
    pending = records.read_cpu_limits()
    for node in [node for node in stack.nodes if node.name in pending]:
        try:
            node.limit_cpu(pending[node.name])
        except ClusterError as error:
            print_notice(f"Warning: {node.name} may still have labkit's CPU quota: {error.reason}.")
        else:
            del pending[node.name]
    records.write_cpu_limits(pending)
