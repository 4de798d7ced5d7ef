"""Turning the old primary into a replica after a failover, with pg_rewind or a base backup.

An interrupted rejoin can be restarted, because its state is saved (progress_journal.py) before anything is changed.
"""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit._internal import sync_replication_setting
from labkit._internal.notices import print_to_stderr
from labkit._internal.remedies import make_text_remedy
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters import sql
from labkit.clusters.base_backup_capability import SupportsBaseBackup
from labkit.clusters.capabilities import Isolatable, SupportsOfflineFileAccess, list_files_or_none
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.queries import connection_reuse
from labkit.clusters.replication import pending_sync_config, replay_blockers, sync_replication, timeline_history
from labkit.errors import ClusterError, WaitTimeout
from labkit.failover import (
    cascades,
    divergence,
    followers,
    offline_state,
    own_configuration,
    progress_journal,
    rules,
    standalone_nodes,
)
from labkit.failover.rules import SurveyedReplica
from labkit.results.schema import trial_events

Log = Callable[..., None]


def rejoin(
    cluster: Cluster,
    old: Node,
    new: Node,
    replication: SyncReplicationSetting | None = None,
    deadline_s: float = 120.0,
    log: Log | None = None,
    keep: Path | None = None,
) -> str:
    """Make `old` a replica of `new`, restore synchronous replication, and return the method that was used.

    pg_rewind discards the changes that only the old primary had; `count_discarded_commits` counts them. If pg_rewind
    fails, or the new primary no longer has the WAL that the node needs afterwards, a base backup replaces all data.
    Either way, the node keeps its own configuration. `keep` names a new folder for a copy of the old data directory.

    Once the node streams, synchronous replication is set to `replication`, capped at the number of streaming replicas.
    The function returns when these replicas also have all earlier commits.

    Raises ClusterError, WaitTimeout.
    """
    control = _stop_for_rejoin(cluster, old, new)
    if _lacks_program(old, "pg_rewind"):
        check_can_rebuild(old, new)
    divergence.refresh_diverged_nodes(cluster, new)
    progress = progress_journal.read_rejoin_state(cluster, old.name)
    if keep is not None and progress.kept != str(keep):
        if progress.replacing:
            remedy = make_text_remedy("rejoin without keeping a copy")
            raise ClusterError("an interrupted rejoin overwrote the old data", node=old.name, remedy=remedy)
        control.copy_data_directory_to(keep)
    copy_path = str(keep) if keep else progress.kept
    sync_setting = replication or pending_sync_config.read_pending_setting(cluster, old.name) or progress.replication
    own_files = _read_own_files(old, progress)
    progress = replace(progress, replication=sync_setting, begun=True, kept=copy_path, own_files=own_files)
    progress_journal.write_rejoin_state(cluster, old.name, progress)
    own_configuration.remove_blocking_settings(old)
    with new._own_session() as connection:
        flushed_lsn = sql.flush_wal(connection)
        sql.create_slot(connection, old.name)
        # pg_rewind reads the timeline from pg_control, which a promotion updates only at the next checkpoint.
        connection.execute("CHECKPOINT")

    def record_data_is_consistent() -> None:
        progress_journal.write_rejoin_state(cluster, old.name, replace(progress, replacing=False, stray=False))

    method = "pg_rewind"
    with _keep_cascade_slots(cluster, old):
        try:
            if _lacks_program(old, "pg_rewind"):
                raise ClusterError("these binaries have no pg_rewind", node=old.name)
            if progress.replacing:
                raise ClusterError("an earlier rejoin was interrupted, which left the data unusable", node=old.name)
            if progress.stray and not _timeline_shows_divergence(old, new):
                raise ClusterError(f"the same timeline ID may denote a different history on {new.name}", node=old.name)
            _stop_cleanly(old, control, deadline_s)
            progress_journal.write_rejoin_state(cluster, old.name, replace(progress, replacing=True))
            _rewind(new, control)
            _start_as_replica(old, new, control, deadline_s, record_data_is_consistent)
        except ClusterError as error:
            if log is not None:
                log(trial_events.RewindFailed.default_kind(), reason=str(error))
            new.role()  # raises if the new primary has failed meanwhile, before any data is deleted
            check_can_rebuild(old, new)
            progress_journal.write_rejoin_state(cluster, old.name, replace(progress, replacing=True))
            method = _replace_with_base_backup(new, old, control)
            _start_as_replica(old, new, control, deadline_s, record_data_is_consistent)
    own_configuration.restore_files(old, new, own_files, deadline_s)
    if progress.replication is not None:
        restore_sync_replication(cluster, new, progress.replication, flushed_lsn, old, deadline_s)
    progress_journal.remove_rejoin_state(cluster, old.name)
    failover = progress_journal.read_failover_progress(cluster)
    if failover and failover.old == old.name and not cluster._find_non_replicating_nodes():
        # An interrupted failover has no work left once the old primary and all replicas follow, so delete its record.
        progress_journal.remove_failover_progress(cluster)
    if log is not None:
        log(trial_events.Rejoined.default_kind(), node=old.name, how=method)
    return method


def check_can_rebuild(old: Node, new: Node) -> None:
    """Raise ClusterError if the data directory of `old` cannot be replaced with a copy of `new`."""
    if isinstance(old.control, SupportsBaseBackup):
        with new._own_session() as connection:
            old.control.check_base_backup(connection)


def find_source_primary(cluster: Cluster, old: Node) -> Node:
    """Return the primary that `old` should follow, starting that primary if necessary.

    A stopped primary is started only if neither it nor `old` has standby.signal. The user cannot simply start the
    cluster in that state, because both nodes would come up as primaries.

    Raises ClusterError if there is no primary, or WaitTimeout if it does not start in time.
    """
    _check_may_rejoin(cluster, old)
    try:
        return cluster._find_rebuild_source(old.name)
    except ClusterError:
        others = [n for n in cluster._member_nodes if n is not old and offline_state.has_standby_signal(n) is False]
        if offline_state.has_standby_signal(old) or len(others) != 1 or others[0].control.running():
            raise
        others[0].control.start()
        others[0]._wait_ready()
        return others[0]


def count_discarded_commits(cluster: Cluster, old: Node, new: Node) -> int | None:
    """Stop `old`, and count its commits that `new` never had, which a rejoin discards.

    Returns None if the number cannot be determined. Raises ClusterError, WaitTimeout.
    """
    _stop_for_rejoin(cluster, old, new)
    has_diverged = old.name in divergence.refresh_diverged_nodes(cluster, new)
    if progress_journal.read_rejoin_state(cluster, old.name).replacing or offline_state.has_standby_signal(old) is None:
        # The node's data directory is overwritten or unreadable, so there are no commits left to discard.
        return 0
    old_history = offline_state.read_timeline_history(old)
    if old_history is None or (has_diverged and not _timeline_shows_divergence(old, new)):
        return None
    with new._own_session() as connection:
        new_history, flushed = (
            timeline_history.read_server_history(connection),
            sql.read_wal_position(connection).flushed,
        )
    fork_lsn = new_history.common_wal_end(old_history)
    old_timeline = old_history.timeline
    new_timeline = new_history.timeline
    if fork_lsn is None:
        return 0
    if not fork_lsn and new_timeline > old_timeline:  # `new` was never on the timeline of `old`
        return None
    if (end := offline_state.read_primary_wal_end(old)) is None:
        return None
    new_position = SurveyedReplica(
        new.name, received=fork_lsn or flushed, timeline=old_timeline if fork_lsn else new_timeline
    )
    loss = offline_state.measure_unreplicated_wal(old, end, new_position)
    return loss.commits if loss else 0


def read_sync_setting_before_failover(cluster: Cluster, old: Node, new: Node) -> SyncReplicationSetting:
    """Return the synchronous replication setting from before the failover lowered it.

    The result is the strictest setting found in three places: on the responsive nodes, in the configuration files of
    `old`, and in the failover journal. If the user changed the setting while a node was down, the user's new value
    (pending_sync_config.py) is used instead of that node's outdated one. Raises ClusterError, BadInput.
    """
    settings = []
    for node in (new, *(node for node in cluster.replicas() if node is not old)):
        with node._own_session() as connection:
            settings.append(
                (node is not new and pending_sync_config.read_pending_setting(cluster, node.name))
                or sync_replication.read_sync_setting(connection)
            )
    if pending_setting := pending_sync_config.read_pending_setting(cluster, old.name):
        settings.append(pending_setting)
    else:
        recorded = progress_journal.read_rejoin_state(cluster, old.name).replication
        settings += [setting for setting in (offline_state.read_sync_setting(old), recorded) if setting is not None]
    return sync_replication_setting.choose_strictest_setting(settings)  # the new primary's setting wins a tie


@connection_reuse.reuse_connections()
def restore_sync_replication(
    cluster: Cluster,
    new: Node,
    wanted: SyncReplicationSetting,
    min_lsn: int,
    rejoined: Node | None = None,
    deadline_s: float = 120.0,
) -> None:
    """Restore the synchronous replication setting `wanted` on the primary `new`, as far as its replicas allow.

    On `new`, the setting is capped at the number of streaming replicas that have reached the LSN `min_lsn`. For
    example, ANY 2 becomes ANY 1 if there is only one. The other nodes get `wanted` unchanged, because the next failover
    or rejoin reads it from them. `rejoined` is the node that has just rejoined.

    The function then waits until earlier commits, too, are on as many replicas as the setting requires.

    Raises ClusterError or WaitTimeout. After a timeout, `new` gets back the setting that it had before this call.
    """
    roles = cluster.roles()
    responsive = [node for node in cluster._member_nodes if roles[node.name]]  # a hung node cannot be configured
    with new._own_session() as source:
        streaming = sql.list_streaming_replicas(source, min_lsn) - cluster._nodes_partitioned_from(new)
        obstacles = {
            node.name: _explain_missing_acknowledgements(node, wanted, new, source)
            for node in responsive
            if node.name in streaming
        }
        sync_candidates = [name for name, obstacle in obstacles.items() if obstacle is None]
        capped = rules.cap_sync_setting(wanted, len(sync_candidates))
        is_stricter = capped.guaranteed_replicas > sync_replication.read_sync_setting(source).guaranteed_replicas
        with (
            _journal_added_sync_standby(cluster, rejoined if is_stricter else None),
            sync_replication.restore_sync_settings_on_timeout([new]),
        ):
            for node in responsive:
                others = rules.order_sync_standby_names(
                    [other.name for other in cluster._member_nodes if other is not node], sync_candidates
                )
                node.configure(sync_replication.build_node_settings(capped if node is new else wanted, others))
            sync_replication.wait_until_enforced(new, source, capped, deadline_s)
    if capped.guaranteed_replicas < wanted.guaranteed_replicas:
        warning = (
            f"warning: replication stays {capped} instead of {wanted}, as too few replicas can acknowledge commits"
        )
        print_to_stderr(
            "\n".join([warning, *(str(obstacle) for obstacle in obstacles.values() if obstacle)]), in_hand_in=True
        )


@contextlib.contextmanager
def _journal_added_sync_standby(cluster: Cluster, rejoined: Node | None) -> Iterator[None]:
    """Record on disk that `rejoined` is becoming a synchronous standby, and may still lack earlier commits.

    The record is undone if the with-block times out.
    """
    if rejoined is None:
        yield
        return
    before = progress_journal.read_rejoin_state(cluster, rejoined.name)
    progress_journal.write_rejoin_state(cluster, rejoined.name, replace(before, raising=True))
    try:
        yield
    except WaitTimeout:
        progress_journal.write_rejoin_state(cluster, rejoined.name, before)
        raise


def restore_sync_if_lowered(cluster: Cluster, rejoined: Node, new: Node) -> None:
    """Restore the synchronous replication setting that a failover lowered, once the node `rejoined` streams again.

    Raises ClusterError, WaitTimeout.
    """
    with new._own_session() as connection:
        current = sync_replication.read_sync_setting(connection)
    if read_sync_setting_before_failover(cluster, rejoined, new).guaranteed_replicas > current.guaranteed_replicas:
        with restore_sync_replication_on_exit(cluster, rejoined, new), rejoined._own_session() as session:
            if upstream := cascades.find_healthy_upstream(cluster, rejoined, new):
                print_to_stderr(
                    f"warning: {rejoined.name} now streams from {new.name} instead of {upstream.name}: "
                    "commits need it as a synchronous standby",
                    in_hand_in=True,
                )
                with new._own_session() as source:
                    rejoined._repoint_without_waiting(new, session, source)
            rejoined._wait_following(new, session)


def _explain_missing_acknowledgements(
    replica: Node, wanted: SyncReplicationSetting, new: Node, source: sql.Connection
) -> ClusterError | None:
    """Return why a streaming replica cannot acknowledge commits, or None. Under remote_apply, replay must not stall."""
    if wanted.level != "remote_apply":
        return None
    with replica._own_session() as session:
        return followers.explain_stalled_replay(replica, session, new, source)


@contextlib.contextmanager
def restore_sync_replication_on_exit(cluster: Cluster, old: Node, new: Node) -> Iterator[None]:
    """Wrap code that makes `old` a replica. On exit, restore the synchronous replication that a failover lowered.

    The node also gets back its own configuration, if a base backup replaced it. Raises ClusterError, WaitTimeout.
    """
    previous_setting = read_sync_setting_before_failover(cluster, old, new)
    progress = progress_journal.read_rejoin_state(cluster, old.name)
    own_files = _read_own_files(old, progress)
    progress = replace(progress, replication=previous_setting, begun=True, own_files=own_files)
    progress_journal.write_rejoin_state(cluster, old.name, progress)
    with new._own_session() as connection:
        flushed_lsn = sql.flush_wal(connection)
    with _keep_cascade_slots(cluster, old):
        yield
    own_configuration.restore_files(old, new, own_files)
    restore_sync_replication(cluster, new, previous_setting, flushed_lsn, old)
    progress_journal.remove_rejoin_state(cluster, old.name)


def _read_own_files(old: Node, progress: progress_journal.RejoinState) -> dict[str, str]:
    """Return the node's configuration files; from the journal if an interrupted rejoin may have replaced them."""
    return own_configuration.read_files(old) if progress.own_files is None else progress.own_files


def _check_may_rejoin(cluster: Cluster, node: Node) -> None:
    standalone_nodes.check_is_member(cluster, node.name, "it cannot rejoin: that would replace all of its data")


@contextlib.contextmanager
def _keep_cascade_slots(cluster: Cluster, node: Node) -> Iterator[None]:
    """Wrap code that replaces the data of `node` and points it at the primary, and repair the slots afterwards.

    The node's downstream replicas get their slots back, and its own slot on a former upstream replica is dropped. The
    replicas of an old primary get no slots, because they have to follow the new one.
    """
    upstream, slot = cascades.read_upstream(cluster, node)
    downstream_slots = cascades.list_downstream_slots(cluster, node) if upstream else {}
    yield
    with node._own_session() as session:
        for name in downstream_slots.keys() - divergence.read_diverged_nodes(cluster):
            sql.create_slot(session, downstream_slots[name])
        if upstream is None or not slot or (upstream, slot) == cascades.read_upstream(cluster, node, session):
            return
    with contextlib.suppress(ClusterError), contextlib.ExitStack() as stack:
        connection = (
            stack.enter_context(upstream._own_session(connect_timeout=2)) if upstream.control.running() else None
        )
        cascades.drop_former_slot(upstream, connection, slot)


def _stop_for_rejoin(cluster: Cluster, old: Node, new: Node) -> SupportsOfflineFileAccess:
    """Stop the old primary, and return `old.control`, the object that reads and writes its data directory.

    Raises ClusterError, without stopping the node, if it cannot rejoin, or WaitTimeout if it does not stop in time.
    """
    _check_may_rejoin(cluster, old)
    if old.name == new.name or new.role() != "primary":
        target = "itself" if old.name == new.name else f"{new.name}, which is not a primary"
        remedy = make_text_remedy("promote another node first")
        raise ClusterError(f"the node cannot become a replica of {target}", node=old.name, remedy=remedy)
    control = old.control
    if not isinstance(control, SupportsOfflineFileAccess):
        remedy = make_text_remedy("rebuild it by hand")
        raise ClusterError("the provider cannot access the node's files", node=old.name, remedy=remedy)
    if isinstance(control, Isolatable):
        control.rejoin_network()
    old.control.stop("fast")
    return control


def _lacks_program(node: Node, program: str) -> bool:
    return isinstance(node.control, SupportsBaseBackup) and not node.control.has_program(program)


def _timeline_shows_divergence(old: Node, new: Node) -> bool:
    """Return whether pg_rewind can detect that `old` has diverged.

    pg_rewind compares only timeline histories, not the WAL itself. So it misses a divergence if two promotions have
    chosen the same timeline ID.
    """
    with new._own_session() as connection:
        new_history = timeline_history.read_server_history(connection)
        old_history = offline_state.read_timeline_history(old)
    return (
        old_history is not None
        and new_history.conflicts_with(old_history) is False
        and not new_history.includes_timeline(old_history.timeline)
    )


def _stop_cleanly(old: Node, control: SupportsOfflineFileAccess, deadline_s: float) -> None:
    """Bring the data directory into a cleanly shut down state, which pg_rewind requires.

    A server that was killed is started once more, as a replica without a primary. Raises ClusterError, WaitTimeout.
    """
    control.write_file("standby.signal", "")
    if offline_state.was_shut_down_cleanly(control):
        return
    # Pin the timeline: PostgreSQL will not start if a newer timeline forked before this node's end of WAL.
    standalone = "primary_conninfo = ''\nrecovery_target_timeline = 'current'\n"
    control.write_file("postgresql.auto.conf", standalone, append=True)
    old.control.start()
    old._wait_ready(deadline_s)
    old.control.stop("fast")


def _rewind(new: Node, control: SupportsOfflineFileAccess) -> None:
    """Run pg_rewind against `new`. Raises ClusterError if it fails, which may leave the data unusable."""
    source = conninfo_to_dict(new.conninfo("admin"))
    source["host"], source["port"] = new._replication_address
    password = str(source.pop("password"))
    control.run_program(
        "pg_rewind",
        f"--target-pgdata={control.data_directory_path}",
        f"--source-server={make_conninfo('', **source)}",
        *_choose_no_sync_option(new),
        password=password,
    )


def _choose_no_sync_option(new: Node) -> list[str]:
    """Return the --no-sync option for pg_rewind and pg_basebackup if the primary runs with fsync = off."""
    return ["--no-sync"] if new.settings(["fsync"])["fsync"] == "off" else []


def _replace_with_base_backup(new: Node, old: Node, control: SupportsOfflineFileAccess) -> str:
    """Replace the data of `old` with a base backup of `new`, and return the method that was used."""
    old.control.stop("immediate")
    control.delete_data_directory()
    with new._own_session() as connection:
        # Recreate the node's slot if it was invalidated. That can happen when the node requests WAL that the primary
        # has already removed, because the request moves the slot back to the removed WAL.
        sql.create_slot(connection, old.name)
        # Any entry that the deletion has left is a mount point, which pg_basebackup refuses.
        if isinstance(control, SupportsBaseBackup) and (
            not control.has_program("pg_basebackup") or list_files_or_none(old.control)
        ):
            control.take_base_backup(connection, old._build_replication_settings(new))
            return "a copy"
    source = conninfo_to_dict(old.source(new))
    parameters = {name: value for name, value in source.items() if name not in ("password", "passfile", "dbname")}
    control.run_program(
        "pg_basebackup",
        f"--pgdata={control.data_directory_path}",
        f"--dbname={make_conninfo('', **parameters)}",
        f"--slot={old.name}",
        "--wal-method=stream",
        "--checkpoint=fast",
        "--no-password",
        *_choose_no_sync_option(new),
        password=str(conninfo_to_dict(new.conninfo("replication"))["password"]),
    )
    return "pg_basebackup"


def _start_as_replica(
    old: Node, new: Node, control: SupportsOfflineFileAccess, deadline_s: float, on_consistent: Callable[[], None]
) -> None:
    """Start `old` as a replica of `new`, and wait until it streams steadily.

    `on_consistent` is called as soon as `old` has reached a consistent state and accepts connections. Raises
    ClusterError if the node can never follow `new`, or WaitTimeout if it takes too long.
    """
    control.write_file("standby.signal", "")
    settings = old._build_replication_settings(new) | {"recovery_target_timeline": "latest"}
    lines = [f"{name} = '{value.replace(chr(39), chr(39) * 2)}'\n" for name, value in settings.items()]
    control.write_file("postgresql.auto.conf", "".join(lines), append=True)
    old.control.start()
    old._wait_ready(deadline_s)
    on_consistent()
    with old._own_session() as connection, new._own_session() as source:
        too_low = replay_blockers.find_settings_lower_than_primary(source, connection)
    # Settings such as max_connections must be at least the primary's. pg_rewind normally copies the primary's
    # configuration, but not if it has nothing to rewind.
    if too_low:
        with old._own_session() as connection:
            sql.alter_system_and_reload(connection, {name: str(value) for name, value in too_low.items()})
        old.control.stop("fast")
        old.control.start()
        old._wait_ready(deadline_s)
    with old._own_session() as connection:
        old._wait_following(new, connection, deadline_s)
        # Drop the slots that the node kept for its replicas when it was primary: they would retain WAL forever.
        for (slot,) in connection.execute("SELECT slot_name FROM pg_replication_slots WHERE NOT active").fetchall():
            sql.drop_slot(connection, slot)
