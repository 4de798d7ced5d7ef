"""Rollback of a failed or interrupted attempt to put an existing cluster under an HA manager (an *adoption*).

The servers' state is saved before the adoption, so that it can be restored.
"""

import json
import re
import shutil
from pathlib import Path
from typing import Any

from labkit._internal import files
from labkit._internal.lsn import parse_lsn
from labkit.clusters import sql
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded.provider import READY_DEADLINE_S, EmbeddedProvider
from labkit.clusters.providers.embedded.server import EmbeddedServer, get_embedded_server
from labkit.clusters.replication.wal import is_segment_file_name
from labkit.clusters.system import processes
from labkit.managers import manager_record

_AUTO_CONF, _SLOT_FOLDER = "postgresql.auto.conf", "pg_replslot"


def save_node_state(node: Node, manager: str) -> None:
    """Save a node's role, replication slots and postgresql.auto.conf before an HA manager takes over the node."""
    server = get_embedded_server(node)
    saved = {"primary": server.starts_as_primary, "slots": server.list_files(_SLOT_FOLDER)}
    files.write_atomically(_get_saved_state_path(node, manager, "json"), json.dumps(saved), mode=0o600)
    auto_conf = (server.state.data_directory / _AUTO_CONF).read_text(encoding="utf-8")
    files.write_atomically(_get_saved_state_path(node, manager, "conf"), auto_conf, mode=0o600)


def restore_cluster(name: str, manager: str) -> None:
    """Return a stopped cluster to its state before an HA manager took control of it.

    This restores the settings and slots, and deletes manager.json. The node that most recently accepted writes becomes
    the primary. The servers are left stopped. The saved state is deleted last, so that the next `up` can repeat an
    interrupted restore.
    """
    cluster = EmbeddedProvider().find(name)
    assert cluster is not None
    for node in cluster.nodes:
        # Find the processes by folder: a server that was only just starting has no pid file yet.
        processes.kill_processes_in_folder(get_embedded_server(node).state.data_directory)
        if (saved := _get_saved_state_path(node, manager, "conf")).exists():
            get_embedded_server(node).write_file(_AUTO_CONF, saved.read_text(encoding="utf-8"))
    primary = max(
        cluster.nodes,
        key=lambda node: (
            *_rank_by_latest_write(get_embedded_server(node)),
            _read_saved_node_state(node, manager).get("primary", False),
        ),
    )
    # The primary may have a standby.signal file, because Patroni starts it as a standby and then promotes it.
    get_embedded_server(primary).remove_file("standby.signal")
    primary.control.start()
    primary._wait_ready(READY_DEADLINE_S)
    names = {node.name for node in cluster.nodes}
    primary_changed = not _read_saved_node_state(primary, manager).get("primary", True)
    for other in cluster._without(primary.name).nodes:
        with primary._own_session() as connection:
            sql.create_slot(connection, other.name)  # the HA manager had replaced labkit's slots with its own
        _drop_slots(
            other, names if primary_changed else names - set(_read_saved_node_state(other, manager).get("slots", names))
        )
        if primary_changed and not get_embedded_server(other).starts_as_primary:
            _repoint_stopped_replica(other, primary)
    primary.control.stop()
    for node in cluster.nodes:
        for suffix in ("conf", "json"):
            _get_saved_state_path(node, manager, suffix).unlink(missing_ok=True)
    manager_record.delete(name)


def read_newest_timeline(server: EmbeddedServer) -> int:
    """Return the highest timeline in a server's pg_wal; 0 if it has no WAL."""
    return max((int(file[:8], 16) for file in server.list_files("pg_wal") if is_segment_file_name(file)), default=0)


def _rank_by_latest_write(server: EmbeddedServer) -> tuple[int, bool, int]:
    """Return a sort key that is highest for the stopped server that accepted writes last.

    That need not be the original primary, because the manager may have promoted another node. The key is the timeline,
    then whether the server starts as a primary, then the LSN of its latest checkpoint. A replica's checkpoints come
    from its primary, so they are never later than the primary's.
    """
    if not server.state.has_data:
        return 0, False, 0
    control_data = server.run_program("pg_controldata", "-D", server.data_directory_path)
    lsn = re.search(r"Latest checkpoint location:\s+(\w+/\w+)", control_data)
    assert lsn is not None
    return read_newest_timeline(server), server.starts_as_primary, parse_lsn(lsn[1])


def _drop_slots(stopped: Node, names: set[str]) -> None:
    """Delete slots of a stopped node. Patroni creates one for every other node, and unused slots retain WAL forever."""
    for name in names:
        if (slot := get_embedded_server(stopped).state.data_directory / _SLOT_FOLDER / name).exists():
            shutil.rmtree(slot)


def _repoint_stopped_replica(replica: Node, primary: Node) -> None:
    """Start a stopped replica, point it at a new primary, and stop it again."""
    replica.control.start()
    replica._wait_ready(READY_DEADLINE_S)
    replica.configure(replica._build_replication_settings(primary))
    replica.control.stop()


def _read_saved_node_state(node: Node, manager: str) -> dict[str, Any]:
    """Return the role and slots that the node had before an HA manager took over; empty if they were not saved."""
    file = _get_saved_state_path(node, manager, "json")
    return dict(json.loads(file.read_text(encoding="utf-8"))) if file.exists() else {}


def _get_saved_state_path(node: Node, manager: str, suffix: str) -> Path:
    return get_embedded_server(node).state.folder / f"before-{manager}.{suffix}"
