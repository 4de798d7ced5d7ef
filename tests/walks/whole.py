"""Repair a cluster after a walk as an operator would: undo the faults, then follow labkit's advice."""

import contextlib

from labkit.clusters import sql
from labkit.errors import ClusterError
from labkit.failover import progress_journal
from walks.rules import Broken, Judge
from walks.world import World, server

ROUNDS = 8
PATIENCE_S = 3.0


def make_whole(world: World, judge: Judge) -> Broken | None:
    """Repair until all other nodes stream from one primary. Return the first broken rule, or a failure to repair."""
    world.disperse()
    world.writers.write()
    for node in world.cluster._member_nodes:
        if world.hangs(node):
            server(node).resume()
    for _ in range(ROUNDS):
        world.last = None
        if broken := judge.after_step():
            return broken
        world.try_to(lambda: _undo(world))
        if _is_healthy(world):
            return judge.when_whole()
        for words in _advice(world):
            ended = world.labkit(*words)
            if broken := judge.after_step():
                return broken
            if ended.code == 0:
                break
    roles = ", ".join(f"{name} {role or 'does not respond'}" for name, role in world.roles.items())
    return Broken("the cluster can be repaired", f"not within {ROUNDS} rounds: {roles}")


def _advice(world: World) -> list[tuple[str, ...]]:
    """Return the labkit commands to try next, in order, until one succeeds."""
    if world.unfinished():
        return [("failover",), ("failover", "--accept-data-loss"), ("up",)]
    if world.primary() is None:
        return [("up",), ("failover",), ("failover", "--accept-data-loss", "--old", world.leader.name)]
    if detached := _unfinished_rejoins(world) or world.cluster._find_non_replicating_nodes():
        return [("rejoin", name) for name in detached]
    return [("up",), *(("replicas", "rebuild", name) for name in world.left_behind(_others(world), PATIENCE_S))]


def _undo(world: World) -> None:
    """Resume replay and reset recovery_min_apply_delay, also on the primary, whose base backups would inherit it."""
    world.enlarge_others()
    world.remove_recovery_targets()
    for node in (*world.replicas(), *world.primaries()):
        with contextlib.suppress(ClusterError), node.session() as connection:
            sql.alter_system_and_reload(connection, {"recovery_min_apply_delay": None})
            connection.execute("SELECT pg_wal_replay_resume() WHERE pg_is_in_recovery()")


def _is_healthy(world: World) -> bool:
    if world.primary() is None or None in world.roles.values() or _unfinished_rejoins(world):
        return False
    return not world.left_behind(_others(world), PATIENCE_S)


def _unfinished_rejoins(world: World) -> list[str]:
    """Return the nodes with an unfinished rejoin, as `labkit status` reports them."""
    return [name for name in _others(world) if progress_journal.read_rejoin_state(world.cluster, name).begun]


def _others(world: World) -> list[str]:
    return [node.name for node in world.cluster._member_nodes if node is not world.leader]
