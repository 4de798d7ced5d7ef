"""What servers were before a manager took them over, and how they become that again, wherever it was cut off."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path
from typing import Any

from labkit._internal import files
from labkit.clusters import sql
from labkit.clusters.node import Node
from labkit.clusters.providers.embedded.provider import READY_DEADLINE_S, EmbeddedProvider
from labkit.clusters.providers.embedded.server import EmbeddedServer, server_of
from labkit.clusters.system import processes
from labkit.ha.managers import record

_SETTINGS, _SLOTS = "postgresql.auto.conf", "pg_replslot"


def keep_settings(node: Node, manager: str) -> None:
    """Save a node's role, its slots and what ALTER SYSTEM has set on it, before any of them is changed."""
    server = server_of(node)
    was = {"primary": server.is_primary_by_data, "slots": server.names(_SLOTS)}
    files.replace(_kept(node, manager, "json"), json.dumps(was), mode=0o600)
    files.replace(_kept(node, manager, "conf"), (server.state.data / _SETTINGS).read_text(encoding="utf-8"), mode=0o600)


def restore(name: str, manager: str) -> None:
    """Give the stopped servers a primary, their settings and slots again, and forget the manager. They stay stopped.

    What was saved is deleted last, so that the next `up` does it again if this is cut off.
    """
    found = EmbeddedProvider().find(name)
    assert found is not None
    for node in found.nodes:
        processes.end_within(server_of(node).state.data)  # a server that was only just starting has no pid file yet
        if (kept := _kept(node, manager, "conf")).exists():
            server_of(node).put(_SETTINGS, kept.read_text(encoding="utf-8"))
    primary = max(
        found.nodes, key=lambda node: (*_progress(server_of(node)), _was(node, manager).get("primary", False))
    )
    server_of(primary).remove("standby.signal")  # Patroni starts even the primary as a standby, and then promotes it
    primary.control.start()
    primary.wait_ready(READY_DEADLINE_S)
    names, replaced = {node.name for node in found.nodes}, not _was(primary, manager).get("primary", True)
    for other in found.without(primary.name).nodes:
        with primary.session() as connection:
            sql.create_slot(connection, other.name)  # a manager has slots of its own, and these are dropped for them
        _drop_slots(other, names if replaced else names - set(_was(other, manager).get("slots", names)))
        if replaced and not server_of(other).is_primary_by_data:
            _follow(other, primary)
    primary.control.stop()
    for node in found.nodes:
        for kind in ("conf", "json"):
            _kept(node, manager, kind).unlink(missing_ok=True)
    record.forget(name)


def newest_timeline(server: EmbeddedServer) -> int:
    """The highest timeline of which a server has WAL; 0 if it has none."""
    return max((int(file[:8], 16) for file in server.names("pg_wal") if re.fullmatch("[0-9A-F]{24}", file)), default=0)


def _progress(server: EmbeddedServer) -> tuple[int, bool, int]:
    """Greatest for the stopped server that took writes last: the manager may have promoted another meanwhile.

    A replica's latest checkpoint is one that its primary has made, so it is never the later one.
    """
    if not server.state.has_data:
        return 0, False, 0
    told = server.program("pg_controldata", "-D", server.data)
    at = re.search(r"Latest checkpoint location:\s+(\w+)/(\w+)", told)
    assert at is not None
    return newest_timeline(server), server.is_primary_by_data, int(at[1], 16) << 32 | int(at[2], 16)


def _drop_slots(stopped: Node, names: set[str]) -> None:
    """Those that nobody streams through would hold WAL for ever: Patroni gives every node one for each other."""
    for name in names:
        if (slot := server_of(stopped).state.data / _SLOTS / name).exists():
            shutil.rmtree(slot)


def _follow(replica: Node, primary: Node) -> None:
    """Have a stopped replica follow another primary than its settings name."""
    replica.control.start()
    replica.wait_ready(READY_DEADLINE_S)
    replica.configure(replica.following(primary))
    replica.control.stop()


def _was(node: Node, manager: str) -> dict[str, Any]:
    """Role and slots as they were saved; empty if the taking over did not get so far."""
    kept = _kept(node, manager, "json")
    return dict(json.loads(kept.read_text(encoding="utf-8"))) if kept.exists() else {}


def _kept(node: Node, manager: str, kind: str) -> Path:
    return server_of(node).state.folder / f"before-{manager}.{kind}"
