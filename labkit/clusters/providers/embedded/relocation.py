"""Embedded clusters whose folder was moved or copied: relocating them, stopping them, or refusing.

A copy has the original's passwords, system identifier, ports and pid files. Until it is relocated, a connection to one
of its ports would reach the original. So no `Cluster` object is handed out before `relocate_if_moved` has returned.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import psutil

from labkit._internal import files, interrupts, paths
from labkit._internal.number_formatting import join_with_and
from labkit._internal.progress import print_notice
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit.clusters import reconfiguration
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers import startup_checks
from labkit.clusters.providers.embedded import creation, state, stored_locations
from labkit.clusters.providers.embedded.network import OnDemandRelays
from labkit.clusters.providers.embedded.server import STOP_DEADLINE_S, get_embedded_server
from labkit.clusters.providers.embedded.state import ClusterState, NodeState
from labkit.clusters.providers.interface import ClusterSpec, ClusterWasMoved
from labkit.clusters.system import background_agents, binaries, local_ports, processes, server_account
from labkit.clusters.system.server_account import ServerAccount
from labkit.errors import ClusterError, WaitTimeout

_NEW_PORTS_FILE = "new_ports.json"
"""The ports that an unfinished relocation has chosen. Some of the servers' files may name them already."""
_LOCK_DEADLINE_S = 120.0
ClusterBuilder = Callable[[ClusterState, Sequence[NodeState]], Cluster]


def relocate_if_moved(name: str, build_cluster: ClusterBuilder, *, may_stop_servers: bool) -> ClusterState | None:
    """Return a cluster's state. If its folder was moved or copied, first make its files refer only to each other.

    Servers that were moved while they ran still use the old paths, so they must be stopped. An incomplete cluster is
    returned as it is. Raises ClusterWasMoved, ClusterError.
    """
    recorded = state.read_cluster_state(paths.clusters_folder(), name)
    if not _needs_relocation(recorded):
        return recorded
    with _lock(name), local_ports.hold_chosen_ports():
        recorded = state.read_cluster_state(paths.clusters_folder(), name)  # another process may have relocated it
        if recorded is None or not _needs_relocation(recorded):
            return recorded
        account = server_account.choose_server_account()
        _check_relocatable(recorded, account)
        if not may_stop_servers and _find_own_postmasters(recorded):
            raise ClusterWasMoved(
                f"cluster {name} was moved from {_get_previous_folder(recorded)} while its servers ran",
                remedy=Remedy("up", "restarts them here, with their data", name=name),
            )
        try:
            postgres = server_account.ensure_accessible_binaries(binaries.find_binaries(recorded.extension), account)
            creation.check_matches_spec(recorded, ClusterSpec(name, len(recorded.nodes)), postgres)
        except ClusterError as error:
            if may_stop_servers:  # a start fails with the same error as for a cluster that was not moved
                raise
            # `status` and `down` need no binaries, and carry on after ClusterWasMoved.
            reason = f"cluster {name} was moved or copied from {_get_previous_folder(recorded)}, and cannot run here"
            cause = f"{error.node}: {error.reason}" if error.node else error.reason
            raise ClusterWasMoved(f"{reason}: {cause}", remedy=error.remedies) from error
        _stop_own_processes(recorded)
        with interrupts.defer_interrupts():
            return _relocate(
                replace(recorded, binaries=postgres.folder, version=postgres.version), account, build_cluster
            )


def take_down(recorded: ClusterState, *, purge: bool) -> None:
    """Stop the processes that run in a moved or copied cluster's folder. With `purge`, delete that folder alone.

    Raises ClusterWasMoved if the servers' files are elsewhere, unless `purge` is set.
    """
    folder = recorded.servers.parent
    with _lock(recorded.name):
        if not recorded.servers.exists():
            if not purge:
                raise _make_foreign_data_error(recorded)
            print_notice(f"{_describe_foreign_data(recorded)}. This folder forgets the cluster.", stderr=True)
        _stop_own_processes(recorded)
        if purge:
            # Delete cluster.json last. rmtree follows no symbolic link, so it cannot reach the original's files.
            if recorded.servers.is_dir() and not recorded.servers.is_symlink():
                shutil.rmtree(recorded.servers)
            shutil.rmtree(folder)


def _needs_relocation(recorded: ClusterState | None) -> bool:
    return recorded is not None and recorded.previous_servers is not None and recorded.phase != "creating"


def _lock(name: str) -> contextlib.AbstractContextManager[None]:
    """Return a lock other than that of `up` and `down`, because callers of `relocate_if_moved` may hold that one."""
    return startup_checks.lock_cluster(paths.clusters_folder(), f"{name}.relocation", _LOCK_DEADLINE_S)


def _get_previous_folder(recorded: ClusterState) -> Path:
    assert recorded.previous_servers is not None
    return recorded.previous_servers.parent


def _has_original(recorded: ClusterState) -> bool:
    """Return whether a cluster still exists in the previous folder, which makes this one a copy."""
    return os.path.exists(_get_previous_folder(recorded) / "cluster.json")  # noqa: PTH110  False if not permitted


# --- refusing -----------------------------------------------------------------------------------------------------


def _check_relocatable(recorded: ClusterState, account: ServerAccount) -> None:
    if not recorded.servers.exists():
        raise _make_foreign_data_error(recorded)
    folder, obstacles = recorded.servers.parent, []
    if (folder / "manager.json").exists():
        obstacles.append("its HA manager has stored the old paths and ports")
    if not account.can_access(folder):
        obstacles.append(f"user {account.name}, who runs the servers, cannot reach {folder}")
    if shared := _list_shared_folders(recorded):
        obstacles.append(f"it shares {join_with_and([str(path) for path in shared])} with the original")
    if obstacles:
        previous = _get_previous_folder(recorded)
        advice = "use the cluster in the original folder" if _has_original(recorded) else "move the folder back"
        raise ClusterWasMoved(
            f"cluster {recorded.name} was moved or copied from {previous}, and cannot run here: {'; '.join(obstacles)}",
            remedy=[
                make_text_remedy(advice),
                Remedy("down", "deletes only the files in this folder", name=recorded.name, purge=True),
            ],
        )


def _list_shared_folders(recorded: ClusterState) -> list[Path]:
    """Return the folders outside both clusters to which a copy and its original link, such as a tablespace."""
    if not _has_original(recorded):
        return []
    candidates = [recorded.servers]
    for node in recorded.nodes:
        data = node.data_directory
        candidates += [node.folder, data, data / "pg_wal", *data.glob("pg_tblspc/*")]
    own = recorded.servers.parent.resolve(), _get_previous_folder(recorded).resolve()
    targets = [path.resolve() for path in candidates if path.is_symlink()]
    return [target for target in targets if not any(target.is_relative_to(folder) for folder in own)]


def _describe_foreign_data(recorded: ClusterState) -> str:
    folder = recorded.servers.parent
    creator = state.read_creating_folder(folder) or "another folder"
    return (
        f"{folder} was moved or copied without the data of cluster {recorded.name}. That data, in "
        f"{recorded.previous_servers}, belongs to {creator}"
    )


def _make_foreign_data_error(recorded: ClusterState) -> ClusterWasMoved:
    remedies = [
        make_text_remedy("use the cluster from the folder that created it, or move this folder back there"),
        Remedy("down", "only forgets the cluster here", name=recorded.name, purge=True),
    ]
    return ClusterWasMoved(_describe_foreign_data(recorded), remedy=remedies)


# --- stopping -----------------------------------------------------------------------------------------------------


def _list_own_folders(recorded: ClusterState) -> list[Path]:
    """Return the real folders in which only this cluster's processes can work."""
    folders = [recorded.servers.parent.resolve()]
    if recorded.servers.exists() and not _has_original(recorded):  # no other cluster can have the same links
        folders += [node.data_directory.resolve() for node in recorded.nodes if node.data_directory.is_symlink()]
    return folders


def _find_own_postmasters(recorded: ClusterState) -> list[psutil.Process]:
    """Return the postmasters that were moved with the folder, primaries first.

    Their command lines name the old path, as the original's do for a copy. Only the working directory differs.
    """
    folders = _list_own_folders(recorded)
    own = {process.pid: process for folder in folders for process in processes.find_processes_in_folder(folder)}
    nodes = sorted(recorded.nodes, key=lambda node: (node.data_directory / "standby.signal").exists())
    pids = [processes.read_postmaster_pid(node.data_directory) for node in nodes]
    return [own[pid] for pid in pids if pid in own]


def _stop_own_processes(recorded: ClusterState) -> None:
    if not (_has_original(recorded) and recorded.servers.is_symlink()):
        background_agents.kill_all_agents(recorded.servers)
    postmasters = _find_own_postmasters(recorded)
    for postmaster in postmasters:  # a frozen replica would delay the primary's shutdown
        processes.signal_all(processes.list_process_tree(postmaster), signal.SIGCONT)
    for postmaster in postmasters:
        processes.signal_all([postmaster], signal.SIGINT)
        with contextlib.suppress(WaitTimeout):  # the server is killed below; crash recovery restores its commits
            processes.wait_for_exit([postmaster], STOP_DEADLINE_S, f"cluster {recorded.name}")
    for folder in _list_own_folders(recorded):
        processes.kill_processes_in_folder(folder)


# --- relocating ---------------------------------------------------------------------------------------------------


def _relocate(recorded: ClusterState, account: ServerAccount, build_cluster: ClusterBuilder) -> ClusterState:
    """Update every stored path and port. cluster.json is written last, so the next call repeats a killed one."""
    assert recorded.previous_servers is not None
    folder, old_ports = recorded.servers.parent, [node.port for node in recorded.nodes]
    new_ports = _choose_ports(recorded)
    relocated = replace(
        recorded,
        nodes=[replace(node, port=port) for node, port in zip(recorded.nodes, new_ports, strict=True)],
        base_port=recorded.base_port if new_ports == old_ports else 0,
        previous_servers=None,
    )
    _restore_ownership(relocated, account)
    nodes = build_cluster(relocated, relocated.nodes).nodes
    change = stored_locations.LocationChange(
        recorded.previous_servers, relocated.servers, dict(zip(old_ports, nodes, strict=True))
    )
    relocated.settings = {name: change.update_setting(name, value) for name, value in recorded.settings.items()}
    servers = [get_embedded_server(node) for node in nodes]
    stored_locations.update_files(change, servers, account)
    for file in folder.glob("rejoin-*.json"):
        stored_locations.update_saved_configuration(change, file, None)
    for server in [server for server in servers if server.state.has_data]:
        server.remove_file("postmaster.pid")  # it names the original's postmaster, if that ran during the copy
        rollback = server.state.folder / Path(reconfiguration.ROLLBACK_FILE).name
        stored_locations.update_saved_configuration(change, rollback, account)
        server.settings = relocated.settings
        with contextlib.suppress(ClusterError):  # the next start reports rejected settings, with its advice
            server.write_settings()  # postgresql.conf may include files from the configs/ of the old project folder
        for subscription in stored_locations.update_subscriptions(change, server, is_copy=_has_original(recorded)):
            print_notice(
                f"{server.state.name}: subscription {subscription} is disabled in this copy. Its publisher is outside "
                f"cluster {relocated.name}, so it would consume the original's changes. Give it a publisher of its own "
                "with ALTER SUBSCRIPTION … CONNECTION, and then ENABLE it.",
                stderr=True,
            )
    OnDemandRelays(relocated.servers, nodes).remove()
    state.write_cluster_state(paths.clusters_folder(), relocated)
    (folder / _NEW_PORTS_FILE).unlink()
    ports = ", ".join(map(str, new_ports))
    print_notice(
        f"Cluster {relocated.name} was moved or copied from {_get_previous_folder(recorded)}. It now uses the files in "
        f"this folder, and listens on {ports}.",
        stderr=True,
    )
    return relocated


def _choose_ports(recorded: ClusterState) -> list[int]:
    """Return new ports, because a copy accepts the original's passwords. Keep the user's own ports after a move.

    Ports that labkit chose always change: a copy looks like a move once the original has been renamed too.
    """
    file, old_ports = recorded.servers.parent / _NEW_PORTS_FILE, [node.port for node in recorded.nodes]
    with contextlib.suppress(FileNotFoundError):
        plan = json.loads(file.read_text(encoding="utf-8"))
        if plan["old"] == old_ports:
            return [int(port) for port in plan["new"]]
    keeps_ports = recorded.base_port and not _has_original(recorded) and _are_ports_free(recorded.nodes)
    new_ports = old_ports if keeps_ports else local_ports.find_free_ports(len(old_ports), 0, [], old_ports)
    files.write_atomically(file, json.dumps({"old": old_ports, "new": new_ports}))
    return new_ports


def _are_ports_free(nodes: Sequence[NodeState]) -> bool:
    try:
        for node in nodes:
            local_ports.check_port_free(node.name, node.port)
    except ClusterError:
        return False
    return True


def _restore_ownership(recorded: ClusterState, account: ServerAccount) -> None:
    """Give the servers' folders the owner and mode that PostgreSQL requires. `cp -r` under root changes the owner."""
    recorded.servers.chmod(0o711)
    shared = list(recorded.servers.glob(f"{state.SHARED_DIRECTORIES}/*"))
    for folder in [*(node.folder for node in recorded.nodes), *shared]:
        if folder.is_symlink() or not folder.is_dir():
            continue
        for private in (folder, folder / "data"):
            if private.is_dir() and not private.is_symlink():
                private.chmod(0o700)
        if account.switch and folder.stat().st_uid != account.uid:
            # Go from the bottom up: the servers' user can enter the folder only once every file has its owner.
            for parent, _, names in os.walk(folder, topdown=False):
                for name in (*names, os.curdir):
                    os.lchown(Path(parent, name), account.uid, account.gid)
