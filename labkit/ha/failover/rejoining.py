"""Turning the old primary into a replica after a failover, with pg_rewind or a base backup.

An interrupted rejoin can be restarted: the state that it needs is written to the journal before anything is changed.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from labkit._internal import replication
from labkit._internal.remedies import advice
from labkit._internal.replication import Replication
from labkit.clusters import history, logins, missed, sql, standstill, synchronize
from labkit.clusters.cluster import Cluster
from labkit.clusters.copyable import Copyable
from labkit.clusters.node import Node
from labkit.clusters.powers import Isolatable, Repairable
from labkit.errors import ClusterError, WaitTimeout
from labkit.ha.failover import followers, note, offline_state, rules, strays
from labkit.ha.failover.rules import SurveyedReplica
from labkit.results.schema import trial_events

Log = Callable[..., None]
_CLEAN_SHUTDOWN = re.compile(r"^Database cluster state:\s+shut down( in recovery)?$", re.MULTILINE)


def rejoin(
    cluster: Cluster,
    old: Node,
    new: Node,
    replication: Replication | None = None,
    deadline_s: float = 120.0,
    log: Log | None = None,
    keep: Path | None = None,
) -> str:
    """Make `old` a replica of `new`, restore synchronous replication, and return the method that was used.

    pg_rewind discards the changes that only the old primary had; `count_discarded_commits` counts them. If pg_rewind
    fails, or the new primary no longer has the WAL that the node needs afterwards, a base backup replaces all data.
    `keep` names a new folder for a copy of the old data directory.

    Once the node streams, synchronous replication is set to `replication`, capped at the number of streaming replicas.
    The function returns when these replicas also have all earlier commits.

    Raises ClusterError, WaitTimeout.
    """
    control = _stop_for_rejoin(old, new)
    if _lacks_program(old, "pg_rewind"):
        check_copy(old, new)
    strays.beside(cluster, new)
    progress = note.returning(cluster, old.name)
    if keep is not None and progress.kept != str(keep):
        if progress.replacing:
            remedy = advice("do not ask for a copy")
            raise ClusterError("its old data is gone: a rejoin was interrupted", node=old.name, remedy=remedy)
        control.copy_to(keep)
    kept = str(keep) if keep else progress.kept
    wanted = replication or missed.by(cluster, old.name) or progress.replication
    progress = replace(progress, replication=wanted, begun=True, kept=kept)
    note.write_return(cluster, old.name, progress)
    with new.session() as connection:
        since = sql.flush_wal(connection)
        sql.create_slot(connection, old.name)
        # pg_rewind reads the timeline from pg_control, which a promotion updates only at the next checkpoint.
        connection.execute("CHECKPOINT")

    def mark_consistent() -> None:
        note.write_return(cluster, old.name, replace(progress, replacing=False, stray=False))

    method = "pg_rewind"
    try:
        if _lacks_program(old, "pg_rewind"):
            raise ClusterError("these binaries have no pg_rewind", node=old.name)
        if progress.replacing:
            raise ClusterError("an earlier rejoin was interrupted, which left the data unusable", node=old.name)
        if progress.stray and not _timeline_shows_divergence(old, new):
            raise ClusterError(f"its timeline ID may stand for a different history on {new.name}", node=old.name)
        _stop_cleanly(old, control, deadline_s)
        note.write_return(cluster, old.name, replace(progress, replacing=True))
        _rewind(new, control)
        _start_following(old, new, control, deadline_s, mark_consistent)
    except ClusterError as error:
        if log is not None:
            log(trial_events.RewindFailed.named(), reason=str(error))
        new.role()  # raises if the new primary has failed meanwhile, before any data is deleted
        check_copy(old, new)
        method = "a copy" if _lacks_program(old, "pg_basebackup") else "pg_basebackup"
        note.write_return(cluster, old.name, replace(progress, replacing=True))
        _copy(new, old, control)
        _start_following(old, new, control, deadline_s, mark_consistent)
    if progress.replication is not None:
        promise_again(cluster, new, progress.replication, since, old, deadline_s)
    note.remove_return(cluster, old.name)
    failover = note.read(cluster)
    if failover and failover.old == old.name and not cluster.detached_replicas():
        note.remove(cluster)  # the failover was interrupted at its very end, so nothing is left to resume
    if log is not None:
        log(trial_events.Rejoined.named(), node=old.name, how=method)
    return method


def check_copy(old: Node, new: Node) -> None:
    """Raise ClusterError if the data directory of `old` cannot be replaced with a copy of `new`."""
    if isinstance(old.control, Copyable):
        with new.session() as connection:
            old.control.check_copy(connection)


def source(cluster: Cluster, old: Node) -> Node:
    """Return the primary that `old` should follow. Raises WaitTimeout, and ClusterError if there is none.

    If that primary is down and `old` has no standby.signal either, the primary is started here. No other command starts
    one of two primaries.
    """
    try:
        return cluster.source_for(old.name)
    except ClusterError:
        others = [node for node in cluster.nodes if node is not old and offline_state.has_standby_signal(node) is False]
        if offline_state.has_standby_signal(old) or len(others) != 1 or others[0].control.running():
            raise
        others[0].control.start()
        others[0].wait_ready()
        return others[0]


def discarded(cluster: Cluster, old: Node, new: Node) -> int | None:
    """Stop `old`, and count its commits that `new` never had, which a rejoin discards.

    Returns None if the number cannot be determined. Raises ClusterError, WaitTimeout.
    """
    _stop_for_rejoin(old, new)
    has_diverged = old.name in strays.beside(cluster, new)
    if note.returning(cluster, old.name).replacing or offline_state.has_standby_signal(old) is None:
        return 0  # its data is gone already
    old_history = offline_state.history(old)
    if old_history is None or (has_diverged and not _timeline_shows_divergence(old, new)):
        return None
    with new.session() as connection:
        new_history, flushed = history.of_server(connection), sql.wal_position(connection).flushed
    shared, old_timeline, new_timeline = (
        new_history.shared_until(old_history),
        old_history.timeline,
        new_history.timeline,
    )
    if shared is None:
        return 0
    if not shared and new_timeline > old_timeline:  # the two nodes were promoted independently
        return None
    if (end := offline_state.sure_end(old)) is None:
        return None
    new_position = SurveyedReplica(
        new.name, received=shared or flushed, timeline=old_timeline if shared else new_timeline
    )
    loss = offline_state.lacking(old, end, new_position)
    return loss.commits if loss else 0


def promised(cluster: Cluster, old: Node, new: Node) -> Replication:
    """Return the synchronous replication setting from before the failover lowered it.

    This is the strictest of the settings on the responsive nodes, in the files of `old`, and in the journal of an
    interrupted rejoin. If a node was down during a later change, that later setting replaces its own. Raises
    ClusterError, BadInput.
    """
    settings = []
    for node in (new, *(node for node in cluster.replicas() if node is not old)):
        with node.session() as connection:
            settings.append((node is not new and missed.by(cluster, node.name)) or synchronize.current(connection))
    if later := missed.by(cluster, old.name):
        settings.append(later)
    else:
        recorded = note.returning(cluster, old.name).replication
        settings += [setting for setting in (offline_state.promised(old), recorded) if setting is not None]
    return replication.strictest(settings)  # the new primary's setting wins a tie


@logins.shared()
def promise_again(
    cluster: Cluster, new: Node, wanted: Replication, since: int, back: Node | None = None, deadline_s: float = 120.0
) -> None:
    """Set synchronous replication on `new` to `wanted`, capped at the replicas that stream and have reached `since`.

    The other nodes get `wanted` itself, because the next failover or rejoin reads it from them. `back` is the node that
    has rejoined. Returns when earlier commits are on as many replicas as the setting requires.

    Raises ClusterError, and WaitTimeout after restoring the previous setting.
    """
    roles = cluster.roles()
    responsive = [node for node in cluster.nodes if roles[node.name] is not None]  # a hung node cannot be configured
    with new.session() as source:
        streaming = sql.followers(source, since) - cluster.cut_from(new)
        counted = [
            node.name for node in responsive if node.name in streaming and _can_acknowledge(node, wanted, new, source)
        ]
        capped = rules.promised_again(wanted, len(counted))
        is_stricter = capped.promises > synchronize.current(source).promises
        with _recording_raise(cluster, back if is_stricter else None), synchronize.undone_on_timeout([new]):
            for node in responsive:
                others = rules.listed([other.name for other in cluster.nodes if other is not node], counted)
                node.configure(synchronize.settings(capped if node is new else wanted, others))
            synchronize.wait_kept(new, source, capped, deadline_s)


@contextlib.contextmanager
def _recording_raise(cluster: Cluster, back: Node | None) -> Iterator[None]:
    """Record in the journal that commits now wait for `back`, if given. A timeout restores the previous entry."""
    if back is None:
        yield
        return
    before = note.returning(cluster, back.name)
    note.write_return(cluster, back.name, replace(before, raising=True))
    try:
        yield
    except WaitTimeout:
        note.write_return(cluster, back.name, before)
        raise


def raise_promise(cluster: Cluster, back: Node, new: Node) -> None:
    """Restore a lowered synchronous replication setting after `back` has resumed streaming by itself.

    Raises ClusterError, WaitTimeout.
    """
    with new.session() as connection:
        now = synchronize.current(connection)
    if promised(cluster, back, new).promises > now.promises:
        with promise_kept(cluster, back, new), back.session() as session:
            back.wait_following(new, session)


def _can_acknowledge(replica: Node, wanted: Replication, new: Node, source: sql.Connection) -> bool:
    """Return whether a streaming replica can acknowledge commits. With remote_apply, its replay must not stall."""
    if wanted.level != "remote_apply":
        return True
    with replica.session() as session:
        return followers.held_up(replica, session, new, source) is None


@contextlib.contextmanager
def promise_kept(cluster: Cluster, old: Node, new: Node) -> Iterator[None]:
    """Restore synchronous replication after the with-block, in which the caller makes `old` a replica.

    Raises ClusterError, WaitTimeout.
    """
    before = promised(cluster, old, new)
    note.write_return(cluster, old.name, replace(note.returning(cluster, old.name), replication=before, begun=True))
    with new.session() as connection:
        since = sql.flush_wal(connection)
    yield
    promise_again(cluster, new, before, since, old)
    note.remove_return(cluster, old.name)


def _stop_for_rejoin(old: Node, new: Node) -> Repairable:
    """Stop `old` and return its control.

    Raises WaitTimeout. Raises ClusterError, without stopping the node, if it cannot rejoin.
    """
    if old.name == new.name or new.role() != "primary":
        what = "itself" if old.name == new.name else f"{new.name}, which is not a primary"
        raise ClusterError(
            f"it cannot become a replica of {what}", node=old.name, remedy=advice("promote another node first")
        )
    control = old.control
    if not isinstance(control, Repairable):
        remedy = advice("rebuild it by hand")
        raise ClusterError("its provider cannot access its files", node=old.name, remedy=remedy)
    if isinstance(control, Isolatable):
        control.rejoin_network()
    old.control.stop("fast")
    return control


def _lacks_program(node: Node, program: str) -> bool:
    return isinstance(node.control, Copyable) and not node.control.has(program)


def _timeline_shows_divergence(old: Node, new: Node) -> bool:
    """Return whether the timeline ID alone shows that `old` has diverged, which is all that pg_rewind checks."""
    with new.session() as connection:
        new_history, old_history = history.of_server(connection), offline_state.history(old)
    return (
        old_history is not None
        and new_history.contradicts(old_history) is False
        and not new_history.was_on(old_history.timeline)
    )


def _stop_cleanly(old: Node, control: Repairable, deadline_s: float) -> None:
    """Bring the data directory into a cleanly shut down state, which pg_rewind requires.

    A server that was killed is started once more, as a replica without a primary. Raises ClusterError, WaitTimeout.
    """
    control.put("standby.signal", "")
    if _CLEAN_SHUTDOWN.search(control.program("pg_controldata", f"--pgdata={control.data}")):
        return
    # Pin the timeline: PostgreSQL will not start if a newer timeline forked before this node's end of WAL.
    standalone = "primary_conninfo = ''\nrecovery_target_timeline = 'current'\n"
    control.put("postgresql.auto.conf", standalone, append=True)
    old.control.start()
    old.wait_ready(deadline_s)
    old.control.stop("fast")


def _rewind(new: Node, control: Repairable) -> None:
    """Run pg_rewind against `new`. Raises ClusterError if it fails, which may leave the data unusable."""
    source = conninfo_to_dict(new.conninfo("admin")) | {"host": new.upstream[0], "port": new.upstream[1]}
    password = str(source.pop("password"))
    control.program(
        "pg_rewind",
        f"--target-pgdata={control.data}",
        f"--source-server={make_conninfo('', **source)}",
        *_no_sync_option(new),
        password=password,
    )


def _no_sync_option(new: Node) -> list[str]:
    """Return the --no-sync option for pg_rewind and pg_basebackup if the primary runs with fsync = off."""
    return ["--no-sync"] if new.settings(["fsync"])["fsync"] == "off" else []


def _copy(new: Node, old: Node, control: Repairable) -> None:
    """Replace the data directory of `old` with a base backup of `new`."""
    old.control.stop("immediate")
    control.clear()
    with new.session() as connection:
        # If the node requested WAL that was already removed, its slot may have moved back to that LSN and be lost.
        sql.create_slot(connection, old.name)
        if isinstance(control, Copyable) and not control.has("pg_basebackup"):
            control.copy_from(connection, old.following(new))
            return
    source = conninfo_to_dict(old.source(new))
    parameters = {name: value for name, value in source.items() if name not in ("password", "passfile", "dbname")}
    control.program(
        "pg_basebackup",
        f"--pgdata={control.data}",
        f"--dbname={make_conninfo('', **parameters)}",
        f"--slot={old.name}",
        "--wal-method=stream",
        "--checkpoint=fast",
        "--no-password",
        *_no_sync_option(new),
        password=str(conninfo_to_dict(new.conninfo("replication"))["password"]),
    )


def _start_following(
    old: Node, new: Node, control: Repairable, deadline_s: float, on_consistent: Callable[[], None]
) -> None:
    """Start `old` as a replica of `new`, and wait until it streams steadily.

    `on_consistent` is called as soon as its data is consistent. Raises WaitTimeout, and ClusterError if the node can
    never follow.
    """
    control.put("standby.signal", "")
    settings = old.following(new) | {"recovery_target_timeline": "latest"}
    lines = [f"{name} = '{value.replace(chr(39), chr(39) * 2)}'\n" for name, value in settings.items()]
    control.put("postgresql.auto.conf", "".join(lines), append=True)
    old.control.start()
    old.wait_ready(deadline_s)
    on_consistent()
    with old.session() as connection, new.session() as source:
        too_low = standstill.lower_than(source, connection)
    if too_low:  # if pg_rewind has nothing to rewind, it does not copy the configuration either
        with old.session() as connection:
            sql.configure(connection, {name: str(value) for name, value in too_low.items()})
        old.control.stop("fast")
        old.control.start()
        old.wait_ready(deadline_s)
    with old.session() as connection:
        old.wait_following(new, connection, deadline_s)
        # The slots of its former replicas would retain WAL forever.
        for (slot,) in connection.execute("SELECT slot_name FROM pg_replication_slots WHERE NOT active").fetchall():
            sql.drop_slot(connection, slot)
