"""The old primary after a failover: back into the cluster as a replica.

Cut off anywhere, it can be begun again: what would be forgotten by then is noted on disk before anything is changed.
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
from labkit.results.schema import trial_events as happened

Log = Callable[..., None]
_CLEAN = re.compile(r"^Database cluster state:\s+shut down( in recovery)?$", re.MULTILINE)


def rejoin(
    cluster: Cluster,
    old: Node,
    new: Node,
    replication: Replication | None = None,
    deadline_s: float = 120.0,
    log: Log | None = None,
    keep: Path | None = None,
) -> str:
    """Make the old primary a replica of the new one, and restore what commits wait for; how it was done.

    pg_rewind takes back what the old primary alone had (`discarded` says how much). Where it cannot, or the new
    primary no longer has the WAL that is needed then, a base backup replaces everything. `keep` names a folder to be
    made, for a copy of the data as it was. Once the node streams, commits wait as `replication` says, but for no more
    replicas than stream; it returns when these have all earlier commits too.

    Raises ClusterError, WaitTimeout.
    """
    control = _stopped(old, new)
    if _lacks(old, "pg_rewind"):
        check_copy(old, new)
    strays.beside(cluster, new)
    begun = note.returning(cluster, old.name)
    if keep is not None and begun.kept != str(keep):
        if begun.replacing:
            helps = advice("do not ask for a copy")
            raise ClusterError("its old data is gone: a rejoin was cut off", node=old.name, remedy=helps)
        control.copy_to(keep)
    kept = str(keep) if keep else begun.kept
    wanted = replication or missed.by(cluster, old.name) or begun.replication
    begun = replace(begun, replication=wanted, begun=True, kept=kept)
    note.write_return(cluster, old.name, begun)
    with new.session() as connection:
        since = sql.flush_wal(connection)
        sql.create_slot(connection, old.name)
        # pg_rewind reads the timeline from the control file, which a promotion alone does not write at once.
        connection.execute("CHECKPOINT")

    def usable() -> None:
        note.write_return(cluster, old.name, replace(begun, replacing=False, stray=False))

    how = "pg_rewind"
    try:
        if _lacks(old, "pg_rewind"):
            raise ClusterError("these binaries have no pg_rewind", node=old.name)
        if begun.replacing:
            raise ClusterError("it was cut off before, which leaves data that cannot be used", node=old.name)
        if begun.stray and not _numbers_tell(old, new):
            raise ClusterError(f"a timeline's number may mean another history than on {new.name}", node=old.name)
        _stop_cleanly(old, control, deadline_s)
        note.write_return(cluster, old.name, replace(begun, replacing=True))
        _rewind(new, control)
        _follow(old, new, control, deadline_s, usable)
    except ClusterError as error:
        if log is not None:
            log(happened.RewindFailed.named(), reason=str(error))
        new.role()  # raises if it has failed meanwhile: nothing is deleted then
        check_copy(old, new)
        how = "a copy" if _lacks(old, "pg_basebackup") else "pg_basebackup"
        note.write_return(cluster, old.name, replace(begun, replacing=True))
        _copy(new, old, control)
        _follow(old, new, control, deadline_s, usable)
    if begun.replication is not None:
        promise_again(cluster, new, begun.replication, since, old, deadline_s)
    note.remove_return(cluster, old.name)
    failed_over = note.read(cluster)
    if failed_over and failed_over.old == old.name and not cluster.detached_replicas():
        note.remove(cluster)  # it was cut off at its very end: there is nothing left to go on with
    if log is not None:
        log(happened.Rejoined.named(), node=old.name, how=how)
    return how


def check_copy(old: Node, new: Node) -> None:
    """Raises ClusterError if a copy of `new` could not take the place of the data of `old`."""
    if isinstance(old.control, Copyable):
        with new.session() as connection:
            old.control.check_copy(connection)


def source(cluster: Cluster, old: Node) -> Node:
    """The primary that `old` is to follow. Raises ClusterError if there is none, WaitTimeout.

    Where it is down, and `old` would be a primary as well, it is started: nothing else starts one of two primaries.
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
    """How many commits `old` has that `new` never had, which a rejoin throws away; None if that cannot be determined.

    `old` is stopped for that. Raises ClusterError, WaitTimeout.
    """
    _stopped(old, new)
    stray = old.name in strays.beside(cluster, new)
    if note.returning(cluster, old.name).replacing or offline_state.has_standby_signal(old) is None:
        return 0  # its data is gone already
    its = offline_state.history(old)
    if its is None or (stray and not _numbers_tell(old, new)):
        return None
    with new.session() as connection:
        own, flushed = history.of_server(connection), sql.wal_position(connection).flushed
    shared, written, newest = own.shared_until(its), its.timeline, own.timeline
    if shared is None:
        return 0
    if not shared and newest > written:  # both were promoted, each without the other
        return None
    if (end := offline_state.sure_end(old)) is None:
        return None
    known = SurveyedReplica(new.name, received=shared or flushed, timeline=written if shared else newest)
    loss = offline_state.lacking(old, end, known)
    return loss.commits if loss else 0


def promised(cluster: Cluster, old: Node, new: Node) -> Replication:
    """What commits waited for before the failover, which lowered it to the replicas that were left.

    The strictest of what the nodes that answer are set to, of what the files of `old` say, and of what a rejoin that
    was cut off had found there. For a node that has missed a later setting, that one counts. Raises ClusterError,
    BadInput.
    """
    found = []
    for node in (new, *(node for node in cluster.replicas() if node is not old)):
        with node.session() as connection:
            found.append((node is not new and missed.by(cluster, node.name)) or synchronize.current(connection))
    if later := missed.by(cluster, old.name):
        found.append(later)
    else:
        noted = note.returning(cluster, old.name).replication
        found += [each for each in (offline_state.promised(old), noted) if each is not None]
    return replication.strictest(found)  # the new primary's among equals


@logins.shared()
def promise_again(
    cluster: Cluster, new: Node, wanted: Replication, since: int, back: Node | None = None, deadline_s: float = 120.0
) -> None:
    """Have commits wait as `wanted`, for no more replicas than stream from `new` and have what it had at `since`.

    The others keep what is wanted: it is what the next failover, or rejoin, asks them for. `back` is the node that has
    come back. Returns when earlier commits are on as many replicas. Raises ClusterError; WaitTimeout, and commits then
    wait as they did before.
    """
    roles = cluster.roles()
    there = [node for node in cluster.nodes if roles[node.name] is not None]  # one that hangs can be told nothing
    with new.session() as source:
        streaming = sql.followers(source, since) - cluster.cut_from(new)
        counted = [node.name for node in there if node.name in streaming and _confirms(node, wanted, new, source)]
        now = rules.promised_again(wanted, len(counted))
        raises = now.promises > synchronize.current(source).promises
        with _raising(cluster, back if raises else None), synchronize.undone_on_timeout([new]):
            for node in there:
                others = rules.listed([other.name for other in cluster.nodes if other is not node], counted)
                node.configure(synchronize.settings(now if node is new else wanted, others))
            synchronize.wait_kept(new, source, now, deadline_s)


@contextlib.contextmanager
def _raising(cluster: Cluster, back: Node | None) -> Iterator[None]:
    """Note that commits are told to wait for `back`, if there is one. A timeout takes back the setting and the note."""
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
    """Count a replica that follows again by itself, if commits wait for fewer than they are to. Raises as rejoin."""
    with new.session() as connection:
        now = synchronize.current(connection)
    if promised(cluster, back, new).promises > now.promises:
        with promise_kept(cluster, back, new), back.session() as session:
            back.wait_following(new, session)


def _confirms(replica: Node, wanted: Replication, new: Node, source: sql.Connection) -> bool:
    """Whether a replica that streams ends the wait of a commit: at one level it must apply it first."""
    if wanted.level != "remote_apply":
        return True
    with replica.session() as session:
        return followers.held_up(replica, session, new, source) is None


@contextlib.contextmanager
def promise_kept(cluster: Cluster, old: Node, new: Node) -> Iterator[None]:
    """Wraps another way of making `old` a replica: commits wait again as before the failover. Raises as rejoin."""
    before = promised(cluster, old, new)
    note.write_return(cluster, old.name, replace(note.returning(cluster, old.name), replication=before, begun=True))
    with new.session() as connection:
        since = sql.flush_wal(connection)
    yield
    promise_again(cluster, new, before, since, old)
    note.remove_return(cluster, old.name)


def _stopped(old: Node, new: Node) -> Repairable:
    """Its control, when it is stopped. Raises ClusterError, with nothing stopped, if it cannot rejoin; WaitTimeout."""
    if old.name == new.name or new.role() != "primary":
        what = "itself" if old.name == new.name else f"{new.name}, which is not a primary"
        raise ClusterError(
            f"it cannot become a replica of {what}", node=old.name, remedy=advice("promote another node first")
        )
    control = old.control
    if not isinstance(control, Repairable):
        helps = advice("rebuild it by hand")
        raise ClusterError("its provider cannot work on its files", node=old.name, remedy=helps)
    if isinstance(control, Isolatable):
        control.rejoin_network()
    old.control.stop("fast")
    return control


def _lacks(node: Node, program: str) -> bool:
    return isinstance(node.control, Copyable) and not node.control.has(program)


def _numbers_tell(old: Node, new: Node) -> bool:
    """Whether a stray is known by its timeline's number alone: that is all that pg_rewind goes by."""
    with new.session() as connection:
        own, its = history.of_server(connection), offline_state.history(old)
    return its is not None and own.contradicts(its) is False and not own.was_on(its.timeline)


def _stop_cleanly(old: Node, control: Repairable, deadline_s: float) -> None:
    """Only a server that was stopped cleanly can be rewound: one that was killed starts once more, as a replica that
    follows nobody. Raises ClusterError, WaitTimeout."""
    control.put("standby.signal", "")
    if _CLEAN.search(control.program("pg_controldata", f"--pgdata={control.data}")):
        return
    # Told of a later timeline that left its own before the end of its WAL, it would refuse to start.
    alone = "primary_conninfo = ''\nrecovery_target_timeline = 'current'\n"
    control.put("postgresql.auto.conf", alone, append=True)
    old.control.start()
    old.wait_ready(deadline_s)
    old.control.stop("fast")


def _rewind(new: Node, control: Repairable) -> None:
    """Raises ClusterError if the data cannot be rewound; it may be unusable then."""
    source = conninfo_to_dict(new.conninfo("admin")) | {"host": new.upstream[0], "port": new.upstream[1]}
    password = str(source.pop("password"))
    control.program(
        "pg_rewind",
        f"--target-pgdata={control.data}",
        f"--source-server={make_conninfo('', **source)}",
        *_unsynced(new),
        password=password,
    )


def _unsynced(new: Node) -> list[str]:
    """Where the servers do not wait for the disk, their programs need not."""
    return ["--no-sync"] if new.settings(["fsync"])["fsync"] == "off" else []


def _copy(new: Node, old: Node, control: Repairable) -> None:
    old.control.stop("immediate")
    control.clear()
    with new.session() as connection:
        # Having asked for WAL that is gone, the node may have taken its slot back to there, where that is lost.
        sql.create_slot(connection, old.name)
        if isinstance(control, Copyable) and not control.has("pg_basebackup"):
            control.copy_from(connection, old.following(new))
            return
    source = conninfo_to_dict(old.source(new))
    without = {name: value for name, value in source.items() if name not in ("password", "passfile", "dbname")}
    control.program(
        "pg_basebackup",
        f"--pgdata={control.data}",
        f"--dbname={make_conninfo('', **without)}",
        f"--slot={old.name}",
        "--wal-method=stream",
        "--checkpoint=fast",
        "--no-password",
        *_unsynced(new),
        password=str(conninfo_to_dict(new.conninfo("replication"))["password"]),
    )


def _follow(old: Node, new: Node, control: Repairable, deadline_s: float, usable: Callable[[], None]) -> None:
    """Start it as a replica of `new`, until it streams for good; `usable` is called as soon as its data is consistent.

    Raises ClusterError if it never will, WaitTimeout.
    """
    control.put("standby.signal", "")
    settings = old.following(new) | {"recovery_target_timeline": "latest"}
    lines = [f"{name} = '{value.replace(chr(39), chr(39) * 2)}'\n" for name, value in settings.items()]
    control.put("postgresql.auto.conf", "".join(lines), append=True)
    old.control.start()
    old.wait_ready(deadline_s)
    usable()
    with old.session() as connection, new.session() as source:
        lacks = standstill.lower_than(source, connection)
    if lacks:  # where pg_rewind has nothing to take back, it copies no settings either
        with old.session() as connection:
            sql.configure(connection, {name: str(value) for name, value in lacks.items()})
        old.control.stop("fast")
        old.control.start()
        old.wait_ready(deadline_s)
    with old.session() as connection:
        old.wait_following(new, connection, deadline_s)
        # The slots of its former replicas would hold WAL without end.
        for (slot,) in connection.execute("SELECT slot_name FROM pg_replication_slots WHERE NOT active").fetchall():
            sql.drop_slot(connection, slot)
