"""Warnings about logical replication slots, which a failover does not carry over to the new primary."""

import contextlib

from labkit._internal.notices import log_notice
from labkit._internal.number_formatting import join_with_and
from labkit.clusters.capabilities import SupportsOfflineFileAccess
from labkit.clusters.node import Node
from labkit.errors import ClusterError
from labkit.failover import offline_state

# In a slot's state file (ReplicationSlotOnDisk in slot.c), the database OID follows a 16-byte header and the slot name.
# It is non-zero only for logical slots.
_DATABASE_OFFSET = 16 + 64


def read_logical_slot_names(node: Node) -> list[str]:
    """Return the names of a node's logical slots, from its files: the server may be down."""
    control = node.control
    if isinstance(control, SupportsOfflineFileAccess):
        with contextlib.suppress(ClusterError):
            user_slots = [name for name in offline_state.read_slot_names(node) if not name.removeprefix("pg").isdigit()]
            return sorted(
                n for n in user_slots if any(control.read_file(f"pg_replslot/{n}/state", _DATABASE_OFFSET, 4))
            )
    return []


def warn_about_lost_slots(slots: list[str], old: Node, new: Node) -> list[str]:
    """Warn about the old primary's logical `slots` that the new primary lacks, and return their names."""
    lost = sorted(set(slots) - set(read_logical_slot_names(new))) if slots else []
    if lost:
        log_notice(
            "%s does not have the logical replication slots of %s: %s. Create them there; their consumers miss the "
            "changes that they had not yet read",
            *(new.name, old.name, join_with_and(lost)),
        )
    return lost
