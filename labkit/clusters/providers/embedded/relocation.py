"""Embedded clusters whose folder was moved or copied: relocating them, stopping them, or refusing.

A copy has the original's passwords, system identifier, ports and pid files. Until it is relocated, a connection to one
of its ports would reach the original. So no `Cluster` object is handed out before `relocate_if_moved` has returned.
"""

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
from labkit._internal.notices import print_notice
from labkit._internal.number_formatting import join_with_and
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers import startup_checks
from labkit.clusters.providers.embedded import creation, fallback_data, state, stored_locations
from labkit.clusters.providers.embedded.network import OnDemandRelays
from labkit.clusters.providers.embedded.server import STOP_DEADLINE_S, get_embedded_server
from labkit.clusters.providers.embedded.state import ClusterState, NodeState
from labkit.clusters.providers.interface import ClusterSpec, ClusterWasMoved
from labkit.clusters.settings import reconfiguration
from labkit.clusters.system import (
    background_agents,
    binaries,
    fallback_folders,
    local_ports,
    processes,
    server_account,
    server_account_files,
)
from labkit.clusters.system.server_account import ServerAccount
from labkit.errors import ClusterError, WaitTimeout

_NEW_PORTS_FILE = "new_ports.json"
"""The ports that an unfinished relocation has chosen. Some of the servers' files may name them already."""
_LOCK_DEADLINE_S = 120.0
_MANAGER_OBSTACLE = "its HA manager has stored the old paths and ports"
ClusterBuilder = Callable[[ClusterState, Sequence[NodeState]], Cluster]


def relocate_if_moved(name: str, build_cluster: ClusterBuilder, *, may_stop_servers: bool) -> ClusterState | None:
    """Return a cluster's state. If its folder was moved or copied, first make its files refer only to each other.

    Servers that were moved while they ran still use the old paths, so they must be stopped. Data below /var/tmp is
    copied only with `may_stop_servers` too, that is, for a start. An incomplete cluster is returned as it is.
    Raises ClusterWasMoved, ClusterError.
    """
    recorded = state.read_cluster_state(paths.clusters_folder(), name)
    if not _needs_relocation(recorded):
        return recorded
    with _lock(name), local_ports.hold_chosen_ports():
        recorded = state.read_cluster_state(paths.clusters_folder(), name)  # another process may have relocated it
        if recorded is None or not _needs_relocation(recorded):
            return recorded
        account = server_account.choose_server_account()
        if _has_left_data_behind(recorded):
            return _claim_or_copy_data(recorded, account, build_cluster, may_copy=may_stop_servers)
        _check_relocatable(recorded, account)
        if not may_stop_servers and _find_own_postmasters(recorded):
            raise ClusterWasMoved(
                f"cluster {name} was moved from {_get_previous_folder(recorded)} while its servers ran",
                remedy=Remedy("up", "restarts them here, with their data", name=name),
            )
        try:
            recorded = _choose_binaries(recorded, account)
        except ClusterError as error:
            if may_stop_servers:  # a start fails with the same error as for a cluster that was not moved
                raise
            # `status` and `down` need no binaries, and carry on after ClusterWasMoved.
            reason = f"cluster {name} was moved or copied from {_get_previous_folder(recorded)}, and cannot run here"
            cause = f"{error.node}: {error.reason}" if error.node else error.reason
            raise ClusterWasMoved(f"{reason}: {cause}", remedy=error.remedies) from error
        _stop_own_processes(recorded)
        with interrupts.defer_interrupts():
            relocated = _relocate(recorded, account, build_cluster)
            _record_relocation(relocated)
        print_notice(
            f"Cluster {name} was moved or copied from {_get_previous_folder(recorded)}. It now uses the files in "
            f"this folder, and listens on {_format_ports(relocated)}.",
            stderr=True,
        )
        return relocated


def take_down(recorded: ClusterState, *, purge: bool) -> None:
    """Stop the processes that run in a moved or copied cluster's folder. With `purge`, delete that folder alone.

    Raises ClusterWasMoved if the servers may be running for another folder, unless `purge` is set.
    """
    folder = _get_folder(recorded)
    with _lock(recorded.name):
        if _has_left_data_behind(recorded):
            _take_down_left_data(recorded, purge=purge)
        elif not recorded.servers.exists():
            if not purge:
                raise _make_foreign_data_error(recorded)
            _print_forgotten(recorded)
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


def _get_folder(recorded: ClusterState) -> Path:
    return state.get_cluster_folder(paths.clusters_folder(), recorded.name)


def _get_previous_servers(recorded: ClusterState) -> Path:
    assert recorded.previous_servers is not None
    return recorded.previous_servers


def _get_previous_folder(recorded: ClusterState) -> Path:
    return _get_previous_servers(recorded).parent


def _has_original(recorded: ClusterState) -> bool:
    """Return whether a cluster or its data still exists in the previous place, which makes this one a copy."""
    if fallback_folders.is_fallback_folder(previous := _get_previous_servers(recorded)):
        return os.path.exists(previous)  # noqa: PTH110
    return os.path.exists(_get_previous_folder(recorded) / "cluster.json")  # noqa: PTH110  False if not permitted


# --- data below /var/tmp ------------------------------------------------------------------------------------------


def _has_left_data_behind(recorded: ClusterState) -> bool:
    is_fallback = fallback_folders.is_fallback_folder(_get_previous_servers(recorded))
    return is_fallback and not fallback_data.holds_data(recorded.servers)


def _replace_servers(recorded: ClusterState, servers: Path) -> ClusterState:
    nodes = [replace(node, folder=servers / node.name) for node in recorded.nodes]
    return replace(recorded, servers=servers, nodes=nodes)


def _claim_or_copy_data(
    recorded: ClusterState, account: ServerAccount, build_cluster: ClusterBuilder, *, may_copy: bool
) -> ClusterState:
    """Use the data in place if a link leads from the cluster's old path to its folder. Otherwise copy the data."""
    source = _replace_servers(recorded, _get_previous_servers(recorded))
    if linked := fallback_data.find_linked_creating_folder(source.servers, _get_folder(recorded)):
        with contextlib.suppress(OSError):  # on a full disk, the next call finds the link again
            fallback_data.record_creating_folder(linked)
        return replace(source, previous_servers=None)
    if obstacle := _find_obstacle_to_copy(source):
        raise _make_foreign_data_error(recorded, obstacle)
    if not may_copy:  # `status` and `down` must need no disk space
        remedy = Remedy("up", "gives this folder its own copy", name=recorded.name)
        raise ClusterWasMoved(_describe_foreign_data(recorded), remedy=remedy)
    try:
        return _copy_and_relocate(_choose_binaries(source, account), account, build_cluster)
    except OSError as error:
        reason = f"the data of cluster {recorded.name} cannot be copied, and remains in {source.servers}: {error}"
        raise ClusterError(reason) from error


def _find_obstacle_to_copy(source: ClusterState) -> str:
    """Return why the data below /var/tmp cannot become an independent cluster, or "" if it can."""
    if not fallback_data.holds_data(source.servers):
        return "it is gone or unreadable"
    if processes.find_processes_in_folder(source.servers):
        return "its servers are running"
    if (_get_folder(source) / "manager.json").exists():
        return _MANAGER_OBSTACLE
    if shared := [str(path) for path in _list_link_targets(source) if not path.is_relative_to(source.servers)]:
        return f"the copy would share {join_with_and(shared)} with it"
    return ""


def _copy_and_relocate(source: ClusterState, account: ServerAccount, build_cluster: ClusterBuilder) -> ClusterState:
    """Give the cluster its own data. cluster.json names the old data until the copy is complete."""
    target, creating_folder = fallback_data.choose_unused_folder(_get_folder(source))
    with contextlib.ExitStack() as uninterrupted:
        with fallback_data.copy_stopped_servers(source.name, source.servers, target, sync=source.uses_fsync):
            uninterrupted.enter_context(interrupts.defer_interrupts())
            relocated = _relocate(_replace_servers(source, target), account, build_cluster)
            if fallback_folders.is_fallback_folder(target):
                fallback_data.record_creating_folder(creating_folder)
        _record_relocation(relocated)
        print_notice(
            f"Cluster {source.name} was moved or copied. It now has its own copy of the data in {target}, and listens "
            f"on {_format_ports(relocated)}. The old data remains in {source.servers}; delete it only if no other "
            "folder needs it.",
            stderr=True,
        )
    return relocated


def _take_down_left_data(recorded: ClusterState, *, purge: bool) -> None:
    """Stop or purge the servers below /var/tmp only if a link shows that they are this cluster's."""
    folder, source = _get_folder(recorded), _replace_servers(recorded, _get_previous_servers(recorded))
    if os.geteuid() == 0:  # only root keeps servers below /var/tmp
        fallback_data.delete_unfinished_copy(fallback_data.choose_unused_folder(folder)[0])
    if fallback_data.find_linked_creating_folder(source.servers, folder):
        _stop_own_processes(source)
        if purge:
            server_account_files.kill_processes_and_delete_folder(source.servers)
    elif purge:
        _print_forgotten(recorded)
    elif processes.find_processes_in_folder(source.servers):
        raise _make_foreign_data_error(recorded)


# --- refusing -----------------------------------------------------------------------------------------------------


def _check_relocatable(recorded: ClusterState, account: ServerAccount) -> None:
    if not recorded.servers.exists():
        raise _make_foreign_data_error(recorded)
    folder, obstacles = recorded.servers.parent, []
    if (folder / "manager.json").exists():
        obstacles.append(_MANAGER_OBSTACLE)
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
    own = recorded.servers.parent.resolve(), _get_previous_folder(recorded).resolve()
    return [target for target in _list_link_targets(recorded) if not any(map(target.is_relative_to, own))]


def _list_link_targets(recorded: ClusterState) -> list[Path]:
    candidates = [recorded.servers]
    for node in recorded.nodes:
        data = node.data_directory
        candidates += [node.folder, data, data / "pg_wal", *data.glob("pg_tblspc/*")]
    return [path.resolve() for path in candidates if path.is_symlink()]


def _describe_foreign_data(recorded: ClusterState) -> str:
    folder, previous = _get_folder(recorded), _get_previous_servers(recorded)
    description = f"{folder} was moved or copied without the data of cluster {recorded.name}. That data, in {previous},"
    creator = state.read_creating_folder(folder)
    if creator and fallback_data.is_named_after(previous, creator):
        return f"{description} belongs to {os.path.normpath(creator)}"
    return f"{description} may belong to another folder"


def _print_forgotten(recorded: ClusterState) -> None:
    print_notice(f"{_describe_foreign_data(recorded)}. This folder forgets the cluster.", stderr=True)


def _make_foreign_data_error(recorded: ClusterState, obstacle_to_copy: str = "") -> ClusterWasMoved:
    reason = _describe_foreign_data(recorded)
    if obstacle_to_copy:
        reason += f", and cannot be copied: {obstacle_to_copy}"
    remedies = [
        make_text_remedy("use the cluster from the folder that created it, or move this folder back there"),
        Remedy("down", "only forgets the cluster here", name=recorded.name, purge=True),
    ]
    return ClusterWasMoved(reason, remedy=remedies)


# --- stopping -----------------------------------------------------------------------------------------------------


def _list_own_folders(recorded: ClusterState) -> list[Path]:
    """Return the real folders in which only this cluster's processes can work."""
    is_linked = recorded.servers == recorded.previous_servers  # below /var/tmp, beside other clusters' servers
    folders = [(recorded.servers if is_linked else _get_folder(recorded)).resolve()]
    # Without an original, no other cluster can have the same links.
    if recorded.servers.exists() and (is_linked or not _has_original(recorded)):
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


def _choose_binaries(recorded: ClusterState, account: ServerAccount) -> ClusterState:
    """Return the state with this installation's PostgreSQL. Raises ClusterError if that cannot run the data."""
    postgres = server_account.ensure_accessible_binaries(binaries.find_binaries(recorded.extension), account)
    creation.check_matches_spec(recorded, ClusterSpec(recorded.name, len(recorded.nodes)), postgres)
    return replace(recorded, binaries=postgres.folder, version=postgres.version)


def _relocate(recorded: ClusterState, account: ServerAccount, build_cluster: ClusterBuilder) -> ClusterState:
    """Update every stored path and port, except those in cluster.json. Return the new state."""
    assert recorded.previous_servers is not None
    folder, old_ports = _get_folder(recorded), [node.port for node in recorded.nodes]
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
    return relocated


def _record_relocation(relocated: ClusterState) -> None:
    """Write cluster.json. This is the last step, so that the next call repeats a relocation that was killed."""
    state.write_cluster_state(paths.clusters_folder(), relocated)
    (_get_folder(relocated) / _NEW_PORTS_FILE).unlink()


def _format_ports(recorded: ClusterState) -> str:
    return ", ".join(str(node.port) for node in recorded.nodes)


def _choose_ports(recorded: ClusterState) -> list[int]:
    """Return new ports, because a copy accepts the original's passwords. Keep the user's own ports after a move.

    Ports that labkit chose always change: a copy looks like a move once the original has been renamed too.
    """
    file, old_ports = _get_folder(recorded) / _NEW_PORTS_FILE, [node.port for node in recorded.nodes]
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
