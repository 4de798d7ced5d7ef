"""Warnings about logical replication slots, which a failover does not carry over to the new primary."""

from __future__ import annotations

import contextlib

from labkit._internal.progress import log
from labkit._internal.units import all_of
from labkit.clusters.node import Node
from labkit.clusters.powers import Repairable
from labkit.errors import ClusterError
from labkit.ha.failover import offline_state

# In a slot's state file (ReplicationSlotOnDisk in slot.c), the database OID follows a 16-byte header and the slot name.
# It is non-zero only for logical slots.
_DATABASE_OFFSET = 16 + 64


def of_node(node: Node) -> list[str]:
    """Return the names of a node's logical slots, from its files: the server may be down."""
    control = node.control
    if isinstance(control, Repairable):
        with contextlib.suppress(ClusterError):
            others = [name for name in offline_state.slots(node) if not name.removeprefix("pg").isdigit()]
            return sorted(n for n in others if any(control.read(f"pg_replslot/{n}/state", _DATABASE_OFFSET, 4)))
    return []


def warn_if_lost(slots: list[str], old: Node, new: Node) -> list[str]:
    """Warn about the old primary's logical `slots` that the new primary lacks, and return their names."""
    lost = sorted(set(slots) - set(of_node(new))) if slots else []
    if lost:
        log.warning(
            "%s does not have the logical replication slots of %s: %s. Create them there; their consumers miss the "
            "changes that they had not read by then",
            *(new.name, old.name, all_of(lost)),
        )
    return lost
