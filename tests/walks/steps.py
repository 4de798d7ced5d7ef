"""The steps of a walk, faults and user commands alike: each has a name, a precondition and an action."""

import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from fixtures.clusters import break_promotion

from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters import fault_injection, sql
from labkit.clusters.node import Node
from walks import commands
from walks.commands import Surprise
from walks.world import SUBSCRIBER, World, server

PROMISES = (
    SyncReplicationSetting("off", 1, "on"),
    SyncReplicationSetting("ANY", 1, "on"),
    SyncReplicationSetting("ANY", 2, "on"),
    SyncReplicationSetting("FIRST", 1, "on"),
    SyncReplicationSetting("ANY", 1, "remote_apply"),
    SyncReplicationSetting("ANY", 1, "local"),
)
"""None has the level `off`: a crash then loses commits that no file has, so labkit cannot report them."""


@dataclass(frozen=True)
class Step:
    """A walk first samples a `kind`, weighted by `often`. A step with `often` = 0 is never sampled."""

    name: str
    may: Callable[[World], bool]
    do: Callable[[World], object]
    kind: str
    often: int = 1


def steps(nodes: int) -> dict[str, Step]:
    """Return all steps for a cluster of this size, by name."""
    names = [f"pg{number}" for number in range(1, nodes + 2)]  # the last node can be added
    every = (*_of_all(nodes), *_of_each(names), *_of_topology(names), *_of_labkit(names))
    return {step.name: step for step in every}


def _of_all(nodes: int) -> Iterator[Step]:
    yield Step("writers rest", lambda w: not w.writers.resting, lambda w: w.writers.rest(), "rest")
    yield Step("writers write", lambda w: w.writers.resting, lambda w: w.writers.write(), "write", 2)
    yield Step("a long statement", _has_primary, lambda w: w.writers.work(w.leader), "work")
    yield Step("WAL is recycled", _has_primary, lambda w: w.recycle(), "recycle")
    yield Step("kill the primary", _can_lose, lambda w: server(w.leader).kill("tree"), "kill the primary", 6)
    yield Step("the primary hangs", _can_lose, lambda w: server(w.leader).pause(), "the primary hangs", 3)
    yield Step("the primary gets more connections", _can_lose, lambda w: w.enlarge(), "enlarge")
    yield Step("a commit is acknowledged by no replica", _has_primary, lambda w: w.commit_alone(), "unblock", 2)
    yield Step("two failovers in a row", _is_healthy, _fail_over_twice, "second failover", 10)
    yield Step("the crowd leaves", lambda w: w.crowded, lambda w: w.disperse(), "disperse", 2)
    for promise in PROMISES:
        if promise.k < nodes:

            def apply(world: World, promise: SyncReplicationSetting = promise) -> None:
                world.promise(promise)

            yield Step(f"commits wait for {promise}, {promise.level}", _has_primary, apply, "promise", 3)


def _of_each(names: Sequence[str]) -> Iterator[Step]:
    def each(
        words: str, may: Callable[[World, Node], bool], do: Callable[[World, Node], object], often: int = 1
    ) -> Iterator[Step]:
        for name in names:
            yield Step(
                words.format(name),
                lambda w, name=name: name in w.roles and may(w, w.cluster.node(name)),  # type: ignore[misc]
                lambda w, name=name: do(w, w.cluster.node(name)),  # type: ignore[misc]
                words,
                often,
            )

    def configured(**settings: str | None) -> Callable[[World, Node], object]:
        return lambda _, node: node.configure(settings)

    def asked(query: bytes) -> Callable[[World, Node], object]:
        def ask(_: World, node: Node) -> None:
            with node.session() as connection:
                sql.query_with_timeout(connection, query, 5.0)

        return ask

    yield from each("kill {}", _others_run, lambda _, node: server(node).kill("tree"), 3)
    yield from each("kill the postmaster of {}", _others_run, lambda _, node: server(node).kill("postmaster"), 2)
    yield from each("stop {}", _others_run, lambda _, node: server(node).stop("fast"), 2)
    yield from each("{} hangs", _others_run, lambda _, node: server(node).pause(), 3)
    yield from each("{} goes on", lambda w, node: w.hangs(node), lambda _, node: server(node).resume(), 3)
    yield from each("start {}", lambda w, node: not w.runs(node), _start, 3)
    yield from each("a crowd takes all connections of {}", _is_primary, lambda w, node: w.crowd(node))
    yield from each("{} replays a minute late", _is_replica, configured(recovery_min_apply_delay="1min"))
    yield from each("{} replays at once", _is_replica, configured(recovery_min_apply_delay=None))
    yield from each("{} pauses its replay", _is_replica, asked(b"SELECT pg_wal_replay_pause()"))
    yield from each("{} resumes its replay", _can_resume, asked(b"SELECT pg_wal_replay_resume()"))
    yield from each("{} receives nothing more", _can_follow, lambda w, node: w.deafen(node), 2)
    yield from each("{} receives again", _can_follow, lambda w, node: w.hear(node))
    yield from each("a reader blocks the replay of {}", _can_follow, lambda w, node: w.block_replay(node), 2)
    yield from each("{} cannot create a WAL segment", _is_replica, _break_segment_creation, 2)
    yield from each("{} is promoted by hand", _can_take_over, _promote_by_hand, 6)
    yield from each("{} takes over without labkit", _can_replace_primary, World.switch_over_by_hand, 3)
    yield from each("{} is promoted behind the other replicas", _can_diverge, _promote_behind, 14)
    yield from each("{} has a recovery target ahead", _can_follow, World.set_recovery_target, 3)
    for zone in ("GMT", "Europe/Moscow", "Asia/Kathmandu", "America/Sao_Paulo"):
        yield from each(f"{{}} logs in {zone}", _is_primary, configured(log_timezone=zone))
    # Never sampled: if the node resumes before a failover has fenced it, the second primary is not labkit's fault.
    yield from each("{} hangs, and is told to promote", _can_take_over, _hang_and_promote, 0)


def _of_topology(names: Sequence[str]) -> Iterator[Step]:
    """Yield the steps that make cascades, and that add and remove the last of `names` and a subscriber."""
    for name, upstream in itertools.permutations(names, 2):
        may, do = partial(_can_cascade, name=name, upstream=upstream), partial(_cascade, name=name, upstream=upstream)
        yield Step(f"{name} follows {upstream}", may, do, "cascade", 10)
    added = names[-1]
    yield Step(f"{added} is built by hand", partial(_can_add, name=added), lambda w: w.add_replica(added), "build", 4)
    yield Step("a subscriber is added", partial(_can_add, name=SUBSCRIBER), World.add_subscriber, "subscribe", 4)
    for words, alone in (("may acknowledge", False), ("alone acknowledges", True)):
        acknowledge = partial(World.let_subscriber_acknowledge, alone=alone)
        yield Step(f"the subscriber {words} commits", _has_subscriber, acknowledge, "synchronous subscriber", 12)
    for name in (added, SUBSCRIBER):
        yield Step(f"{name} is removed", partial(World.has_node, name=name), partial(_remove, name=name), "remove", 3)


def _of_labkit(names: Sequence[str]) -> Iterator[Step]:
    def command(kind: str, often: int, *words: str, may: Callable[[World], bool] = lambda _: True) -> Iterator[Step]:
        yield Step(" ".join(("labkit", *words)), may, lambda w: w.labkit(*words), kind, often)

    def surprised(kind: str, often: int, *words: str, may: Callable[[World], bool]) -> Iterator[Step]:
        line = " ".join(("labkit", *words))
        for at in range(1, commands.MANY + 1):
            for node in ("", *names):
                surprise = Surprise(at, node)
                what = f"{node} is back before" if node else "ended before"
                yield Step(
                    f"{line}, {what} its side effect {at}",
                    lambda w, node=node: may(w) and (not node or _is_down(w, node)),  # type: ignore[misc]
                    lambda w, surprise=surprise: w.labkit(*words, surprise=surprise),  # type: ignore[misc]
                    f"{kind}, {'surprised' if node else 'ended'}",
                    often,
                )

    yield from command("up", 3, "up", may=_has_silent)
    yield from surprised("up", 1, "up", may=_has_silent)
    yield from command("down", 1, "down")
    yield from command("failover", 12, "failover", may=_needs_failover)
    yield from command("failover exactly", 6, "failover", "--max-lag-bytes", "0", may=_needs_failover)
    yield from command("failover at any price", 3, "failover", "--accept-data-loss", may=_needs_failover)
    yield from surprised("failover", 3, "failover", may=_needs_failover)
    for name in names:

        def is_down(world: World, name: str = name) -> bool:
            return _needs_failover(world) and _is_down(world, name)

        def is_out(world: World, name: str = name) -> bool:
            return _has_primary(world) and name in world.roles.keys() - {world.leader.name, *world.following}

        yield from command("failover from", 6, "failover", "--old", name, may=is_down)
        yield from command(
            "failover from, at any price", 3, "failover", "--accept-data-loss", "--old", name, may=is_down
        )
        yield from command("rejoin", 6, "rejoin", name, may=is_out)
        yield from surprised("rejoin", 2, "rejoin", name, may=is_out)
        yield from command("rebuild", 1, "replicas", "rebuild", name, may=is_out)
        yield from surprised("rebuild", 1, "replicas", "rebuild", name, may=is_out)


def _has_primary(world: World) -> bool:
    return world.primary() is not None


def _is_down(world: World, name: str) -> bool:
    return name in world.roles and world.roles[name] is None


def _can_add(world: World, name: str) -> bool:
    return _has_primary(world) and not world.crowded and not world.has_node(name)


def _has_subscriber(world: World) -> bool:
    return _has_primary(world) and world.has_node(SUBSCRIBER)


def _can_cascade(world: World, name: str, upstream: str) -> bool:
    """Return whether both replicas stream, and enough direct standbys would remain for commits to complete."""
    if not _has_primary(world) or not {name, upstream} <= world.following & {node.name for node in world.replicas()}:
        return False
    added = f"pg{world.initial_nodes + 1}"  # synchronous_standby_names may not list it
    return world.asked.mode == "off" or len(world.streaming_from(world.leader) - {name, added}) >= world.asked.k


def _cascade(world: World, name: str, upstream: str) -> None:
    world.cluster.node(name).repoint(world.cluster.node(upstream), 5.0)


def _remove(world: World, name: str) -> None:
    world.cluster.remove_node(name)


def _has_silent(world: World) -> bool:
    return None in world.roles.values()


def _can_lose(world: World) -> bool:
    return _has_primary(world) and _others_run(world, world.leader)


def _needs_failover(world: World) -> bool:
    return world.primary() is None or world.unfinished()


def _others_run(world: World, node: Node) -> bool:
    """Return whether a fault may hit the node: it is running, and another node would remain."""
    others = [role for name, role in world.roles.items() if name != node.name]
    return world.runs(node) and not world.hangs(node) and any(others)


def _is_primary(world: World, node: Node) -> bool:
    return world.primary() is node


def _is_replica(world: World, node: Node) -> bool:
    return world.roles[node.name] == "replica"


def _can_resume(world: World, node: Node) -> bool:
    """At a recovery target, pg_wal_replay_resume() promotes the node, which would not be labkit's fault."""
    return _is_replica(world, node) and not world.has_recovery_targets


def _can_follow(world: World, node: Node) -> bool:
    return _has_primary(world) and _is_replica(world, node)


def _can_take_over(world: World, node: Node) -> bool:
    return (
        _is_replica(world, node) and not world.runs(world.leader) and not world.primaries() and not world.unfinished()
    )


def _can_replace_primary(world: World, node: Node) -> bool:
    """Return whether the cluster is healthy and asynchronous, so that a switchover by hand needs no further step."""
    others = world.roles.keys() - {world.leader.name}
    is_plain = world.asked.mode == "off" and not (world.crowded or world.unfinished() or _has_silent(world))
    return _can_follow(world, node) and is_plain and world.streaming_from(world.leader) == others


def _promote_by_hand(world: World, node: Node) -> None:
    """Promote a replica whatever WAL it lacks. labkit then completes the failover and must report the loss."""
    node.promote(20.0)
    world.labkit("failover", "--accept-data-loss", "--old", world.leader.name)


def _is_healthy(world: World) -> bool:
    others = world.roles.keys() - {world.leader.name}
    is_calm = not (world.crowded or world.unfinished() or _has_silent(world))
    return _has_primary(world) and is_calm and world.following == others


def _can_diverge(world: World, node: Node) -> bool:
    return _is_healthy(world) and _is_replica(world, node) and len(world.replicas()) > 1


def _promote_behind(world: World, node: Node) -> None:
    """Promote a replica that lacks a megabyte of WAL, so that the others diverge with a higher LSN than it has."""
    fault_injection.stop_wal_receiver(node)
    with world.leader.session() as connection:
        connection.execute("SELECT pg_logical_emit_message(false, 'filler', repeat('x', 1000000))")
    world.left_behind(world.streaming_from(world.leader) - {node.name}, 2.0)
    server(world.leader).kill("tree")
    _promote_by_hand(world, node)


def _fail_over_twice(world: World) -> Iterator[None]:
    """Fail over, and then kill the new primary too. The rules are checked at each `yield`."""
    for _ in range(2):
        old = world.leader
        server(old).kill("tree")
        world.labkit("failover")
        yield
        if not _has_primary(world):
            return
        if not world.following:
            world.labkit("rejoin", old.name)
            yield


def _hang_and_promote(_: World, node: Node) -> None:
    server(node).pause()
    server(node).run_program("pg_ctl", "promote", "--no-wait", f"--pgdata={server(node).data_directory_path}")


def _break_segment_creation(_: World, node: Node) -> None:
    """Make the node's promotion crash as on a full disk, until the node is restarted."""
    break_promotion(node)


def _start(_: World, node: Node) -> None:
    node.control.start()
    node._wait_ready(20.0)
