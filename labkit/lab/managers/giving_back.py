"""If a manager cannot take a cluster over, the embedded provider gets it back with the settings that it had."""

from __future__ import annotations

from pathlib import Path

from labkit import files
from labkit.lab.cluster import sql
from labkit.lab.cluster.node import Node
from labkit.lab.managers import record
from labkit.lab.providers.embedded.provider import EmbeddedProvider
from labkit.lab.providers.embedded.server import EmbeddedServer

_SETTINGS = "postgresql.auto.conf"


def keep_settings(node: Node, manager: str) -> None:
    """Save what ALTER SYSTEM has set on a node, before any of it is changed."""
    text = (control_of(node).state.data / _SETTINGS).read_text(encoding="utf-8")
    files.replace(_kept(node, manager), text, mode=0o600)


def finish(name: str, manager: str) -> None:
    """Give the stopped servers their settings and slots again, and forget the manager. They are left stopped."""
    found = EmbeddedProvider().find(name)
    assert found is not None
    for node in found.nodes:
        if (kept := _kept(node, manager)).exists():
            control_of(node).put(_SETTINGS, kept.read_text(encoding="utf-8"))
            kept.unlink()
    record.forget(name)
    primary = next(node for node in found.nodes if control_of(node).is_primary_by_data)
    primary.control.start()
    primary.wait_ready()
    with primary.session() as connection:
        for other in found.without(primary.name).nodes:
            sql.create_slot(connection, other.name)  # a manager has slots of its own, and these are dropped for them
    primary.control.stop()


def control_of(node: Node) -> EmbeddedServer:
    """What starts and stops it."""
    assert isinstance(node.control, EmbeddedServer)
    return node.control


def _kept(node: Node, manager: str) -> Path:
    return control_of(node).state.folder / f"before-{manager}.conf"
