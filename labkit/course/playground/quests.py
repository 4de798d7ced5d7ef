"""The quests, or guided tasks, of the playground: their goals, completion checks and hints. Does no I/O."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from labkit.analysis.animation import Quest, bold_span
from labkit.course.playground import narration
from labkit.course.playground.cluster_state import ClusterState
from labkit.course.playground.narration import SuggestedStep
from labkit.course.playground.settings import SWITCHES

_FAR_BEHIND_ORDERS = 300
_FRESH_READS_S = 2.0
_SWITCH_LABELS = {switch.name: switch.values for switch in SWITCHES}


@dataclass
class QuestHistory:
    """The facts about earlier cluster states that the quests depend on."""

    was_broken: bool = False
    was_behind: bool = False
    is_safe: bool = False
    """True if replication is synchronous and all earlier, asynchronous orders have reached a replica."""
    stale_at_s: float | None = None

    def update(self, now: ClusterState) -> None:
        self.was_broken |= any(server.state in ("dead", "frozen") or server.cut for server in now.posts)
        self.was_behind |= any(
            server.unreachable_reason and not server.astray and server.lacks >= _FAR_BEHIND_ORDERS
            for server in now.replicas
        )
        self.is_safe = now.is_synchronous and (
            self.is_safe or any(not server.lacks for server in now.streaming_replicas)
        )
        # Nearby replicas are nearly always up to date, but only guaranteed fresh reads complete the quest.
        if (
            now.readers.stale_share != 0
            or not now.writers.per_s
            or not _guarantees_fresh_reads(now)
            or self.stale_at_s is None
        ):
            self.stale_at_s = now.time_s


def _guarantees_fresh_reads(now: ClusterState) -> bool:
    """Return whether readers are guaranteed to see every acknowledged order.

    A commit waits for at most one replica, so reads from two replicas have no such guarantee.
    """
    if now.switches["readers"] == "primary":
        return True
    only = len(now.streaming_replicas) == 1 and now.readers.ask == (now.streaming_replicas[0].name,)
    return only and now.is_synchronous and now.switches["stored"] == "visible"


@dataclass(frozen=True)
class QuestSpec:
    """The definition of a quest. `move` returns the next step, or None if the cluster must be repaired first."""

    words: str
    explanation: str
    notebook: str
    is_done: Callable[[ClusterState, QuestHistory], bool]
    move: Callable[[ClusterState, QuestHistory], SuggestedStep | None]


def _suggest_setting_change(now: ClusterState, name: str, value: str, lead: str) -> SuggestedStep | None:
    """Suggest changing the UI setting `name` to `value`. Return None if it already has that value."""
    if now.switches[name] == value:
        return None
    return SuggestedStep((lead, bold_span(_SWITCH_LABELS[name][value]), "."), (name, value))


def _suggest_network_delay(now: ClusterState) -> SuggestedStep | None:
    return _suggest_setting_change(now, "distance", "continent", "Add network delay: put the replicas in ")


def _suggest_power_failure(now: ClusterState, question: str) -> SuggestedStep:
    return SuggestedStep((question.format(now.primary.name), bold_span("Pull its plug.")), ("unplug", now.primary.name))


def _suggest_partition(name: str, why: str) -> SuggestedStep:
    return SuggestedStep((why, bold_span(f"Cut {name} off.")), ("cut", name))


def _suggest_step_to_lose_order(now: ClusterState, _: QuestHistory) -> SuggestedStep | None:
    if not now.is_healthy:
        return None
    async_step = _suggest_setting_change(now, "confirm", "primary", "Take a risk: have orders acknowledged by ")
    return async_step or _suggest_network_delay(now) or _suggest_power_failure(now, "What if {} dies right now? ")


def _suggest_step_to_lossless_failover(now: ClusterState, history: QuestHistory) -> SuggestedStep | None:
    if now.reachable_primaries and not now.is_split_brain and not now.is_synchronous:
        lost = now.news and now.reckoning and now.reckoning.lost
        lead = "Could that be prevented? " if lost else "Make every order safe. "
        return _suggest_setting_change(now, "confirm", "any", f"{lead}Below, have orders acknowledged by ")
    if not now.is_healthy:
        return None
    if not history.is_safe:
        return SuggestedStep(("Earlier orders are still on their way to a replica.",))
    return _suggest_network_delay(now) or _suggest_power_failure(now, "Orders take longer now. What if {} dies? ")


def _failover_lost_nothing(now: ClusterState, _: QuestHistory) -> bool:
    audit = now.reckoning
    if audit is None or audit.after != "promotion" or not audit.old_died:
        return False
    return audit.lost == 0 and audit.switches["distance"] == "continent" and audit.switches["confirm"] != "primary"


def _suggest_step_to_block_commits(now: ClusterState, _: QuestHistory) -> SuggestedStep | None:
    if now.is_split_brain or not now.reachable_primaries:
        return None
    if not now.is_synchronous:
        return _suggest_setting_change(
            now, "confirm", "any", "Make orders wait for a replica. Below, have them acknowledged by "
        )
    if reached := [server for server in now.replicas if server.is_reachable]:
        last = len(reached) == 1
        return _suggest_partition(
            reached[0].name, "What if the last replica is unreachable? " if last else "Orders need one replica. "
        )
    return SuggestedStep(("No replica is left. Watch the customers.",))


def _suggest_step_to_split_brain(now: ClusterState, _: QuestHistory) -> SuggestedStep | None:
    async_step = _suggest_setting_change(now, "confirm", "primary", "For two primaries, have orders acknowledged by ")
    if now.is_split_brain:
        out = [server for server in now.primaries if server.state != "up"]
        return async_step or (
            narration.suggest_recovery(out[0], "What happens when the server comes back? ")
            if out
            else SuggestedStep(("Watch the two primaries diverge.",))
        )
    if now.promotion_candidates and now.primary.leads and now.primary.state == "up":
        why = f"The replicas think that {now.primary.name} is dead. What if it is not fenced? "
        return SuggestedStep(
            (why, bold_span("Take over without fencing.")), ("promote_unfenced", now.promotion_candidates[0].name)
        )
    if now.is_healthy:
        return async_step or _suggest_partition(now.primary.name, "What if the primary only seems dead? ")
    return None


def _suggest_step_to_replica_lag(now: ClusterState, history: QuestHistory) -> SuggestedStep | None:
    if history.was_behind:
        return None
    if now.is_healthy:
        return _suggest_partition(now.replicas[-1].name, "What happens to a disconnected replica? ")
    away = [server for server in now.replicas if server.unreachable_reason and not server.astray]
    return (
        SuggestedStep((f"Watch {away[0].name} fall behind.",))
        if away and now.streaming_replicas and now.writers.per_s
        else None
    )


def _suggest_step_to_stale_read(now: ClusterState, _: QuestHistory) -> SuggestedStep | None:
    readers_step = _suggest_setting_change(now, "readers", "copies", "Offload the primary: have readers query ")
    if any(server.cut and server.state == "up" for server in now.replicas) and now.writers.per_s:
        return readers_step or SuggestedStep(("Watch the readers.",))
    return (
        readers_step or _suggest_partition(now.replicas[-1].name, "A replica serves reads even if it lags. ")
        if now.is_healthy
        else None
    )


def _saw_stale_read(now: ClusterState, _: QuestHistory) -> bool:
    asked = [now.server(name) for name in now.readers.ask]
    behind = [server for server in asked if server.lacks >= _FAR_BEHIND_ORDERS]
    return bool(now.readers.stale_share) and any(server.cut or now.primary.cut for server in behind)


def _suggest_step_to_fresh_reads(now: ClusterState, _: QuestHistory) -> SuggestedStep | None:
    if now.is_split_brain or not now.reachable_primaries or not now.writers.per_s:
        return None
    return _suggest_setting_change(
        now, "readers", "primary", "Which server always has the newest order? Query "
    ) or SuggestedStep(("Watch the readers.",))


QUEST_SPECS = {
    "lose": QuestSpec(
        "Lose an order",
        "These orders were acknowledged, but had not reached the server that is now primary, so they are gone. "
        "By default replication is asynchronous (synchronous_standby_names = ''). Even with synchronous "
        "replication, the replica that takes over must be one that has the order.",
        "11_failover.ipynb",
        lambda now, _: bool(now.reckoning and now.reckoning.lost),
        _suggest_step_to_lose_order,
    ),
    "keep": QuestSpec(
        "Kill the primary and lose nothing, across a continent",
        "With synchronous_standby_names set, each order was acknowledged only after a replica had it, so the replica "
        "with the most WAL had them all. The cost is a round trip to a replica for every order.",
        "12_durability_matrix.ipynb",
        _failover_lost_nothing,
        _suggest_step_to_lossless_failover,
    ),
    "wait": QuestSpec(
        "Make every customer wait",
        "A synchronous commit waits for a replica with no timeout. With synchronous_standby_names = 'ANY 1 (…)', "
        "one of two replicas may fail unnoticed; when both are unreachable, every commit blocks.",
        "10_quorum_commit.ipynb",
        lambda now, _: now.all_commits_blocked,
        _suggest_step_to_block_commits,
    ),
    "split": QuestSpec(
        "Have two primaries",
        "This is split brain: the old primary did not know that it was replaced, so each acknowledged orders that the "
        "other never got. PostgreSQL cannot merge them, so a failover first fences the old primary to keep it down.",
        "14_who_should_promote.ipynb",
        lambda now, _: sum(server.alone > 0 and server.state == "up" for server in now.primaries) > 1,
        _suggest_step_to_split_brain,
    ),
    "mend": QuestSpec(
        "Bring everything back",
        "A reconnected replica catches up from the WAL that the primary has kept for it. "
        "A replaced primary first needs pg_rewind, which discards the orders that only it had.",
        "11_failover.ipynb",
        lambda now, history: history.was_broken and now.is_healthy,
        lambda now, _: (
            SuggestedStep(("Break something first: ", bold_span("kill a replica.")), ("kill", now.replicas[-1].name))
            if now.is_healthy
            else None
        ),
    ),
    "behind": QuestSpec(
        "Leave a replica behind, and let it catch up",
        "The primary went on without the replica, and kept the WAL for it in a replication slot. "
        "When the replica was back, it resumed streaming from where it had stopped.",
        "06_streaming_replication.ipynb",
        lambda now, history: history.was_behind and now.is_healthy,
        _suggest_step_to_replica_lag,
    ),
    "past": QuestSpec(
        "Show a reader the past",
        "This is a stale read: a replica serves the data that it has replayed, with no warning that it lags. "
        "A customer who has just ordered may be told that there is no such order.",
        "07_what_users_see.ipynb",
        _saw_stale_read,
        _suggest_step_to_stale_read,
    ),
    "fresh": QuestSpec(
        "Let every reader see the newest order",
        "Only the primary is sure to have every acknowledged order. "
        "A replica, however near, guarantees that only if the commit waited for this very replica with "
        "synchronous_commit = remote_apply.",
        "07_what_users_see.ipynb",
        lambda now, history: history.stale_at_s is not None and now.time_s - history.stale_at_s >= _FRESH_READS_S,
        _suggest_step_to_fresh_reads,
    ),
}


class QuestBoard:
    """The selected quests and their progress. The split-brain quest is omitted under an HA manager."""

    def __init__(self, names: Sequence[str], *, managed: bool) -> None:
        self._names = [name for name in names if not (managed and name == "split")]
        self._done: set[str] = set()
        self._history = QuestHistory()
        self.shown = self._build_quests()

    def update(self, now: ClusterState) -> None:
        """Mark the quests that this cluster state completes."""
        self._history.update(now)
        if done := {name for name in self._open_quests if QUEST_SPECS[name].is_done(now, self._history)}:
            self._done |= done
            self.shown = self._build_quests()

    def next_step(self, now: ClusterState) -> SuggestedStep:
        """Return the next step towards the first open quest, or towards repairing the cluster."""
        if now.reachable_primaries and not now.is_split_brain and now.reckoning and now.reckoning.lost is None:
            return SuggestedStep(("The audit is looking up every acknowledged order on the primary.",))
        if now.returning or now.full:
            return narration.suggest_repair_step(now)
        if self._open_quests and (step := QUEST_SPECS[self._open_quests[0]].move(now, self._history)):
            return step
        if not now.is_healthy:
            return narration.suggest_repair_step(now)
        return SuggestedStep(("Every quest is done. " * bool(self._names) + "Try any button, or drag the time bar.",))

    @property
    def is_safe(self) -> bool:
        return self._history.is_safe

    @property
    def _open_quests(self) -> list[str]:
        return [name for name in self._names if name not in self._done]

    def _build_quests(self) -> tuple[Quest, ...]:
        goals = {name: QUEST_SPECS[name] for name in self._names}
        return tuple(
            Quest(name, goal.words, name in self._done, goal.explanation, f"Lesson {goal.notebook[:2]}", goal.notebook)
            for name, goal in goals.items()
        )
