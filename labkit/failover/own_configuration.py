"""A node's own configuration in its data directory, which pg_rewind and a base backup replace with the primary's."""

import contextlib
import re
from collections.abc import Mapping

from labkit._internal.notices import print_notice, print_to_stderr
from labkit.clusters.capabilities import SupportsOfflineFileAccess
from labkit.clusters.node import Node
from labkit.errors import ClusterError

_AUTO_CONF, _IDENT_CONF = "postgresql.auto.conf", "pg_ident.conf"
_MAX_FILE_BYTES = 2**24
_ASSIGNMENT = re.compile(r"^[ \t]*([A-Za-z_][\w.$]*).*", re.MULTILINE)
# The rejoin sets where the node streams from, and synchronous replication. A recovery target would end streaming.
_SET_BY_REJOIN = re.compile(r"primary_(conninfo|slot_name)|synchronous_(standby_names|commit)|recovery_target\w*")
# Settings that fence a primary, or that have no effect on it and would delay it as a replica.
_DROPPED_FROM_PRIMARY = re.compile(
    r"(default_)?transaction_read_only|recovery_min_apply_delay|listen_addresses|(superuser_)?reserved_connections"
)
_UPSTREAM = re.compile(r"^primary_(conninfo|slot_name) = '[^']", re.MULTILINE)
_PRIMARY_STATE = re.compile(r"^Database cluster state:\s+(in production|shut down)$", re.MULTILINE)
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
                found[name] = text
    if _AUTO_CONF in found:
        found[_AUTO_CONF] = "".join(_parse_own_settings(_omit_blocking_settings(node, found[_AUTO_CONF])).values())
    return found


def remove_blocking_settings(node: Node) -> None:
    """Remove from a stopped node's postgresql.auto.conf the settings that would fence or delay it as a replica.

    The node may have to start before pg_rewind, which also leaves the file in place if there is nothing to rewind.
    """
    assert isinstance(node.control, SupportsOfflineFileAccess)
    with contextlib.suppress(ClusterError, UnicodeDecodeError):
        text = _read_file(node, _AUTO_CONF)
        if (remaining := _omit_blocking_settings(node, text)) != text:
            node.control.write_file(_AUTO_CONF, remaining)


def restore_files(node: Node, primary: Node, saved: Mapping[str, str], deadline_s: float = 120.0) -> None:
    """Give a running replica the files that `read_files` saved, and restart it if they differ from its current ones.

    The saved settings override those copied from `primary`, except that a limit such as max_connections is never lower
    than the primary's. If the server does not accept connections with them, they are dropped with a notice: they may be
    the reason for the rebuild. Raises ClusterError, WaitTimeout.
    """
    copied = {name: _read_file(node, name) for name in saved}
    wanted = dict(saved)
    missing = _list_missing_settings(saved.get(_AUTO_CONF, ""), copied.get(_AUTO_CONF, ""), primary)
    if _AUTO_CONF in saved:
        wanted[_AUTO_CONF] = copied[_AUTO_CONF] + "".join(missing.values())
    if wanted != copied:
        try:
            _restart_with_files(node, wanted, deadline_s)
        except ClusterError:
            if not missing:
                raise
            _restart_with_files(node, {_AUTO_CONF: copied[_AUTO_CONF]}, deadline_s)
            print_notice(
                f"{node.name} does not start with its ALTER SYSTEM settings; dropped {', '.join(missing)}",
                in_hand_in=True,
            )
        with node._own_session() as connection:
            node._wait_following(primary, connection, deadline_s)
    if saved.get(_AUTO_CONF):
        own, current, on_primary = (
            _parse_own_settings(text).items()
            for text in (saved[_AUTO_CONF], _read_file(node, _AUTO_CONF), _read_file(primary, _AUTO_CONF))
        )
        if kept := sorted(name for name, _ in (own & current) - on_primary):
            print_to_stderr(f"{node.name} keeps its own ALTER SYSTEM settings: {', '.join(kept)}")


def _omit_blocking_settings(node: Node, auto_conf: str) -> str:
    """Return `auto_conf` without hot_standby and, for a primary, without the settings that fence or delay it."""

    def omit_if_blocking(line: re.Match[str]) -> str:
        name = line[1].lower()
        is_blocking = name == "hot_standby" or (_DROPPED_FROM_PRIMARY.fullmatch(name) and _was_primary(node, auto_conf))
        return "" if is_blocking else line[0]

    return _ASSIGNMENT.sub(omit_if_blocking, auto_conf)


def _was_primary(node: Node, auto_conf: str) -> bool:
    """Return whether the node has no upstream, or last ran as a primary. Fencing gives a primary standby.signal too."""
    control = node.control
    assert isinstance(control, SupportsOfflineFileAccess)
    if not _UPSTREAM.search(auto_conf):
        return True
    with contextlib.suppress(ClusterError):  # pg_promote() leaves primary_conninfo in place
        return bool(
            _PRIMARY_STATE.search(control.run_program("pg_controldata", f"--pgdata={control.data_directory_path}"))
        )
    return False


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
    node._wait_ready(deadline_s)
