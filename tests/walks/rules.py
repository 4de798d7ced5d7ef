"""Invariants that are checked after every step and after the final repair. The first violation ends a walk."""

import contextlib
import math
import re
import time
from collections.abc import Callable
from dataclasses import dataclass
from unittest import mock

from labkit._internal.notices import log
from labkit.clusters.node import Node
from labkit.clusters.replication import sync_replication
from labkit.errors import ClusterError, WaitTimeout
from labkit.failover.offline_state import has_standby_signal
from walks.world import SOON_S, SUBSCRIBER, World

LATE_S = 0.5
"""A response that was sent before its server was killed may be read this much later."""
_LOST = re.compile(r"^\s*lost: .* with (an unknown number of|[\d,]+) commit", re.MULTILINE)
_DOUBT = re.compile(r"overridden: (?!.*a failover would lose)")


@dataclass(frozen=True)
class Broken:
    rule: str
    what: str


class Judge:
    """Checks the rules, and tracks the current primary, the time of its promotion, and the rows known to be lost."""

    def __init__(self, world: World) -> None:
        self.world = world
        self._since, self._reigning = time.monotonic(), world.leader
        self._checked_primary = world.leader
        self._looked_at = 0
        self._gone: set[int] = set()
        self._stated = 0.0
        self._asked, self._may_be_lower = world.asked, False

    def after_step(self) -> Broken | None:
        """Check the rules in order; each rule assumes that the earlier ones hold."""
        self.world.look()
        if self.world.last is not None:
            self._stated += _stated(self.world.last.output)
        self._see_who_is_counted()
        rules: list[Callable[[], str]] = [self.labkit_does_not_crash, self.one_primary, self.one_acknowledges]
        rules += [self.nothing_is_lost, self.commits_end, self.rejoined_streams, self.standalone_is_untouched]
        return self._first([*rules, self.lag_and_catchup_are_true])

    def when_whole(self) -> Broken | None:
        return self._first([self.promise_is_kept, self.all_have_the_same])

    def _see_who_is_counted(self) -> None:
        """Record that the synchronous setting may stay lower: a replica that streams late does not raise it again.

        See docs/failover.md.
        """
        last, asked = self.world.last, self.world.asked
        if asked is not self._asked:
            self._asked, self._may_be_lower = asked, False
        if last and last.code == 0 and last.command in ("failover", "rejoin", "replicas") and asked.mode != "off":
            self._may_be_lower |= self.world.will_come_back()

    def _first(self, rules: list[Callable[[], str]]) -> Broken | None:
        for rule in rules:
            if what := rule():
                return Broken(rule.__name__.replace("_", " "), what)
        return None

    # --- the rules: each returns its violation, or an empty string --------------------------------------------------

    def labkit_does_not_crash(self) -> str:
        last = self.world.last
        return f"exit {last.code}: {last.said.strip().splitlines()[-1:]}" if last and last.crashed else ""

    def one_primary(self) -> str:
        primaries = [node.name for node in self.world.primaries()]
        return f"{' and '.join(primaries)} are primaries" if len(primaries) > 1 else ""

    def one_acknowledges(self) -> str:
        """The old primary acknowledges no commit once there is a new one."""
        if self.world.leader is not self._reigning:
            self._since, self._reigning = time.monotonic(), self.world.leader
        new = self.world.writers.acknowledged[self._looked_at :]
        self._looked_at += len(new)
        late = [c for c in new if c.node != self._reigning.name and c.answered > self._since + LATE_S]
        if not late:
            return ""
        after_s = late[0].answered - self._since
        return f"{late[0].node} acknowledged a commit {after_s:.1f} s after {self._reigning.name} had become primary"

    def nothing_is_lost(self) -> str:
        """Every acknowledged row is on the primary, unless labkit reported data loss.

        A row that a synchronous subscriber acknowledged is lost only with --accept-data-loss.
        """
        primary, acknowledged = self.world.primary(), list(self.world.writers.acknowledged)
        if primary is None:
            return ""
        try:
            there = _keys(primary)
        except ClusterError:  # the `crowd` fault has used up max_connections
            return ""
        lost = {c.key for c in acknowledged} - there - self._gone
        stated, self._stated = self._stated, 0.0
        self._gone |= lost
        since = self.world.guaranteed_since or math.inf
        if primary is not self._checked_primary:  # a failover may lower the setting
            self._checked_primary, self.world.guaranteed_since = primary, None
        if guaranteed := [c for c in acknowledged if c.key in lost and c.sent > since]:
            return f"{len(guaranteed)} synchronous commits are not on {primary.name}, and nobody accepted their loss"
        if len(lost) <= stated:
            return ""
        said = f"labkit spoke of {stated:.0f}" if stated else "nobody said so"
        return f"{len(lost)} of {len(acknowledged)} acknowledged commits are not on {primary.name}, and {said}"

    def commits_end(self) -> str:
        """Commits complete after a failover or rejoin, whatever the replicas' state, unless labkit warned of a wait."""
        primary, last = self.world.primary(), self.world.last
        if primary is None or last is None or last.code != 0 or self.world.crowded:
            return ""
        if "commits that need it wait" in last.output:
            return ""
        problem = self.world.writers.commit(primary, SOON_S)
        return f"a commit on {primary.name}: {problem}" if problem else ""

    def rejoined_streams(self) -> str:
        """A node that labkit reports as a replica receives new WAL."""
        last, primary = self.world.last, self.world.primary()
        found = re.search(r"^(pg\d) is a replica of ", last.output, re.MULTILINE) if last else None
        if found is None or primary is None or self.world.crowded:
            return ""
        return f"{found[1]} does not stream from {primary.name}" if self.world.left_behind([found[1]]) else ""

    def standalone_is_untouched(self) -> str:
        """No command makes a replica of a standalone node."""
        standalone = [node for node in self.world.cluster.nodes if node.name == SUBSCRIBER]
        return next((f"{node.name} was fenced" for node in standalone if has_standby_signal(node)), "")

    def lag_and_catchup_are_true(self) -> str:
        """A replica that has caught up or has no lag has the primary's rows. One with rows of its own is `diverged`."""
        world, primary = self.world, self.world.primary()
        if primary is None or world.crowded:
            return ""
        cluster = world.cluster
        for node in filter(world.hangs, world.cluster._member_nodes):  # Each query of such a node would take 2 s.
            cluster = cluster._without(node.name)
        with contextlib.suppress(ClusterError):  # A node may still be shutting down.
            before = {node.name: _keys(node) for node in world.replicas()}
            committed = _keys(primary)
            lags = {lag.name: lag for lag in cluster.lag()}
            for node in world.replicas():
                lag = lags[node.name]
                if (lag.lag_bytes or 0) < 0 or (lag.lag_bytes == 0 and committed - _keys(node)):
                    return f"{node.name} is not level with {primary.name}, but has {lag}"
                if lag.state != "diverged" and (before[node.name] - committed) & self._gone:
                    return f"{node.name} has rows that {primary.name} has lost, but has {lag}"
                if lag.state == "diverged" and before[node.name] & self._list_keys_since_promotion():
                    return f"{node.name} has new rows of {primary.name}, but has {lag}"
            with mock.patch.object(log, "warning") as warn:
                cluster.wait_for_catchup(0.3)
            for node in world.replicas():
                if committed - _keys(node) and node.name not in str(warn.call_args_list):
                    return f"wait_for_catchup returned without a warning, but {node.name} lacks rows"
        return ""

    def _list_keys_since_promotion(self) -> set[int]:
        return {c.key for c in list(self.world.writers.acknowledged) if c.sent > self._since}

    def promise_is_kept(self) -> str:
        """Commits wait for as many replicas as were last configured, provided that all of them were eligible.

        If synchronous_commit waits for no replica, this applies to sessions that set a higher level.
        """
        with self.world.leader.session() as connection:
            found = sync_replication.read_sync_setting(connection)
        asked = self.world.asked
        listed = found.mode != "off" or asked.mode == "off"
        if (listed and found.guaranteed_replicas >= asked.guaranteed_replicas) or self._may_be_lower:
            return ""
        return f"commits wait for {found}, {found.level}; they were told to wait for {asked}, {asked.level}"

    def all_have_the_same(self) -> str:
        """Every replica has every row of the primary, and no other."""
        self.world.writers.rest()
        with contextlib.suppress(WaitTimeout):
            self.world.cluster.wait_for_catchup(SOON_S)
        there = _keys(self.world.leader)
        for node in self.world.replicas():
            if differing := there ^ _keys(node):
                return f"{node.name} differs from {self.world.leader.name} in {len(differing)} rows"
        return ""


def _stated(output: str) -> float:
    """Return the number of lost commits that a failover reported, or infinity if that number was unknown."""
    if _DOUBT.search(output):
        return math.inf
    numbers = [number.replace(",", "") for number in _LOST.findall(output)]
    return max((float(number) if number.isdigit() else math.inf for number in numbers), default=0.0)


def _keys(node: Node) -> set[int]:
    with node.session() as connection:
        return {key for (key,) in connection.execute("SELECT key FROM commits").fetchall()}
