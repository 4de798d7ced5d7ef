"""Synchronous replication settings that are still to be applied to nodes that were unreachable during a change.

Each pending setting is stored as a file in the cluster's folder, so purging the cluster removes it.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Collection
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

from labkit._internal import files
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters.providers.provider_metadata import PROVIDER_DECLARATIONS

if TYPE_CHECKING:
    from labkit.clusters.cluster import Cluster


def record_pending_setting(cluster: Cluster, wanted: SyncReplicationSetting, applied_on: Collection[str]) -> None:
    """Save `wanted` as the pending setting of every node, except those in `applied_on`, which already have it."""
    if not PROVIDER_DECLARATIONS[cluster.provider].owns_servers:
        return
    for node in cluster.nodes:
        if node.name in applied_on:
            clear_pending_setting(cluster, node.name)
        else:
            file = _pending_setting_path(cluster, node.name)
            file.parent.mkdir(parents=True, exist_ok=True)
            files.write_atomically(file, json.dumps(asdict(wanted)), durable=False)


def read_pending_setting(cluster: Cluster, node: str) -> SyncReplicationSetting | None:
    """Return the synchronous replication setting that is pending for `node`; None if there is none."""
    with contextlib.suppress(OSError, ValueError, TypeError):
        return SyncReplicationSetting(**json.loads(_pending_setting_path(cluster, node).read_text(encoding="utf-8")))
    return None


def clear_pending_setting(cluster: Cluster, node: str) -> None:
    _pending_setting_path(cluster, node).unlink(missing_ok=True)


def _pending_setting_path(cluster: Cluster, node: str) -> Path:
    return PROVIDER_DECLARATIONS[cluster.provider].root() / cluster.name / f"missed-{node}.json"
