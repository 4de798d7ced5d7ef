"""A node's own configuration in its data directory, which pg_rewind and a base backup replace with the primary's."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Mapping

from labkit._internal.progress import print_notice
from labkit.clusters.capabilities import SupportsOfflineFileAccess
from labkit.clusters.node import Node
from labkit.errors import ClusterError

_AUTO_CONF, _IDENT_CONF = "postgresql.auto.conf", "pg_ident.conf"
_MAX_FILE_BYTES = 2**24
_ASSIGNMENT = re.compile(r"^[ \t]*([A-Za-z_][\w.$]*).*", re.MULTILINE)
# The rejoin sets where the node streams from, and synchronous replication. A recovery target would end streaming.
_SET_BY_REJOIN = re.compile(r"primary_(conninfo|slot_name)|synchronous_(standby_names|commit)|recovery_target\w*")
_AT_LEAST_AS_ON_PRIMARY = re.compile(
    "max_(connections|worker_processes|wal_senders|prepared_transactions|locks_per_transaction)"
)


def read_files(node: Node) -> dict[str, str]:
    """Return pg_ident.conf and the node's ALTER SYSTEM settings by file name, leaving out a file that is unreadable."""
    if not isinstance(node.control, SupportsOfflineFileAccess):
        return {}
    found = {}
    for name in (_AUTO_CONF, _IDENT_CONF):
        with contextlib.suppress(ClusterError, UnicodeDecodeError):
            if (text := _read_file(node, name)) and "\0" not in text:
                found[name] = "".join(_parse_own_settings(text).values()) if name == _AUTO_CONF else text
    return found


def restore_files(node: Node, primary: Node, saved: Mapping[str, str], deadline_s: float = 120.0) -> None:
    """Give a running replica the files that `read_files` saved, and restart it if they differ from its current ones.

    The saved settings override those copied from `primary`, except that a limit such as max_connections is never lower
    than the primary's. If the server does not start with them, they are dropped with a notice: they may be the reason
    for the rebuild. Raises ClusterError, WaitTimeout.
    """
    copied = {name: _read_file(node, name) for name in saved}
    wanted = dict(saved)
    missing = _list_missing_settings(saved.get(_AUTO_CONF, ""), copied.get(_AUTO_CONF, ""), primary)
    if _AUTO_CONF in saved:
        wanted[_AUTO_CONF] = copied[_AUTO_CONF] + "".join(missing.values())
    if wanted == copied:
        return
    try:
        _restart_with_files(node, wanted, deadline_s)
    except ClusterError:
        if not missing or node.control.running():
            raise
        _restart_with_files(node, {_AUTO_CONF: copied[_AUTO_CONF]}, deadline_s)
        print_notice(f"{node.name} does not start with its ALTER SYSTEM settings; dropped {', '.join(missing)}")
    with node.session() as connection:
        node.wait_following(primary, connection, deadline_s)


def _parse_own_settings(auto_conf: str) -> dict[str, str]:
    """Return the last line for each setting in postgresql.auto.conf, except for the settings that the rejoin sets."""
    lines = {match[1].lower(): f"{match[0]}\n" for match in _ASSIGNMENT.finditer(auto_conf)}
    return {name: line for name, line in lines.items() if not _SET_BY_REJOIN.fullmatch(name)}


def _list_missing_settings(saved: str, copied: str, primary: Node) -> dict[str, str]:
    """Return the lines of `saved` that `copied` lacks, except for limits that are too low for a replica."""
    present = _parse_own_settings(copied)
    missing = {name: line for name, line in _parse_own_settings(saved).items() if present.get(name) != line}
    if limits := list(filter(_AT_LEAST_AS_ON_PRIMARY.fullmatch, missing)):
        for name, required in primary.settings(limits).items():
            if not (value := re.search(r"\d+", missing[name])) or int(value[0]) < int(required):
                del missing[name]
    return missing


def _read_file(node: Node, name: str) -> str:
    assert isinstance(node.control, SupportsOfflineFileAccess)
    return node.control.read_file(name, 0, _MAX_FILE_BYTES).decode()


def _restart_with_files(node: Node, texts: Mapping[str, str], deadline_s: float) -> None:
    node.control.stop("fast")
    assert isinstance(node.control, SupportsOfflineFileAccess)
    for name, text in texts.items():
        node.control.write_file(name, text)
    node.control.start()
    node.wait_ready(deadline_s)
