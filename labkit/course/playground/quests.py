"""The quests, or guided tasks, of the playground: their goals, completion checks and hints. Does no I/O."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from labkit.analysis.animation import PlaygroundQuest, bold_span
from labkit.course.playground import narration
from labkit.course.playground.cluster_state import ClusterState
from labkit.course.playground.narration import SuggestedStep
from labkit.course.playground.settings import SWITCHES

_FAR_BEHIND_ORDERS = 300
_FRESH_READS_S = 2.0
_SWITCH_LABELS = {switch.name: switch.values for switch in SWITCHES}


@dataclass
class QuestHistory:
    """Facts about earlier cluster states, needed to decide whether a quest (a guided task) is complete."""

    was_broken: bool = False
    was_behind: bool = False
    is_safe: bool = False
    """Whether every acknowledged order is on a replica.

    Turning on synchronous replication is not enough. A replica must also have received the orders that were
    acknowledged while replication was still asynchronous.
    """
    stale_at_s: float | None = None

    def update(self, state: ClusterState) -> None:
        self.was_broken |= any(server.state in ("dead", "frozen") or server.is_partitioned for server in state.servers)
        self.was_behind |= any(
            server.unreachable_reason and not server.needs_rejoin and server.lacks >= _FAR_BEHIND_ORDERS
            for server in state.replicas
        )
        self.is_safe = state.is_synchronous and (
            self.is_safe or any(not server.lacks for server in state.streaming_replicas)
        )
        # Count reads as fresh only if the settings guarantee it. Observing no stale read is not enough, because a
        # nearby replica is rarely behind even without a guarantee.
        reads_are_fresh = state.readers.stale_share == 0 and state.writers.per_s and _guarantees_fresh_reads(state)
        if not reads_are_fresh or self.stale_at_s is None:
            self.stale_at_s = state.time_s


def _guarantees_fresh_reads(state: ClusterState) -> bool:
    """Return whether readers are guaranteed to see every acknowledged order.

    In the playground a commit waits for at most one replica, so there is no guarantee if readers query both replicas.
    """
    if state.switches["readers"] == "primary":
        return True
    reads_only_replica = len(state.streaming_replicas) == 1 and state.readers.ask == (state.streaming_replicas[0].name,)
    return reads_only_replica and state.is_synchronous and state.switches["stored"] == "visible"


@dataclass(frozen=True)
class QuestSpec:
    """The definition of a quest. `suggest_step` returns None if the cluster must be repaired first."""

    title: str
    explanation: str
    notebook: str
    is_done: Callable[[ClusterState, QuestHistory], bool]
    suggest_step: Callable[[ClusterState, QuestHistory], SuggestedStep | None]


def _suggest_setting_change(state: ClusterState, name: str, value: str, hint_start: str) -> SuggestedStep | None:
    """Suggest changing the UI setting `name` to `value`. Return None if it already has that value."""
    if state.switches[name] == value:
        return None
    return SuggestedStep((hint_start, bold_span(_SWITCH_LABELS[name][value]), "."), (name, value))


def _suggest_network_delay(state: ClusterState) -> SuggestedStep | None:
    return _suggest_setting_change(state, "distance", "continent", "Add network delay: put the replicas in ")


def _suggest_power_failure(state: ClusterState, question: str) -> SuggestedStep:
    primary = state.primary.name
    return SuggestedStep((question.format(primary), bold_span("Pull its plug.")), ("unplug", primary))


def _suggest_partition(name: str, hint_start: str) -> SuggestedStep:
    return SuggestedStep((hint_start, bold_span(f"Cut {name} off.")), ("cut", name))


def _suggest_step_to_lose_order(state: ClusterState, _: QuestHistory) -> SuggestedStep | None:
    if not state.is_healthy:
        return None
    async_step = _suggest_setting_change(state, "confirm", "primary", "Take a risk: have orders acknowledged by ")
    return async_step or _suggest_network_delay(state) or _suggest_power_failure(state, "What if {} dies right now? ")


def _suggest_step_to_lossless_failover(state: ClusterState, history: QuestHistory) -> SuggestedStep | None:
    if state.reachable_primaries and not state.is_split_brain and not state.is_synchronous:
        lost = state.audit_is_current and state.audit and state.audit.lost
        hint_start = "Could that be prevented? " if lost else "Make every order safe. "
        return _suggest_setting_change(state, "confirm", "any", f"{hint_start}Below, have orders acknowledged by ")
    if not state.is_healthy:
        return None
    if not history.is_safe:
        return SuggestedStep(("Earlier orders are still on their way to a replica.",))
    return _suggest_network_delay(state) or _suggest_power_failure(state, "Orders take longer now. What if {} dies? ")


def _failover_lost_nothing(state: ClusterState, _: QuestHistory) -> bool:
    audit = state.audit
    if audit is None or audit.after != "promotion" or not audit.old_primary_died:
        return False
    return audit.lost == 0 and audit.switches["distance"] == "continent" and audit.switches["confirm"] != "primary"


def _suggest_step_to_block_commits(state: ClusterState, _: QuestHistory) -> SuggestedStep | None:
    if state.is_split_brain or not state.reachable_primaries:
        return None
    if not state.is_synchronous:
        return _suggest_setting_change(
            state, "confirm", "any", "Make orders wait for a replica. Below, have them acknowledged by "
        )
    if reachable := [server for server in state.replicas if server.is_reachable]:
        hint_start = "What if the last replica is unreachable? " if len(reachable) == 1 else "Orders need one replica. "
        return _suggest_partition(reachable[0].name, hint_start)
    return SuggestedStep(("No replica is left. Watch the customers.",))


def _suggest_step_to_split_brain(state: ClusterState, _: QuestHistory) -> SuggestedStep | None:
    async_step = _suggest_setting_change(state, "confirm", "primary", "For two primaries, have orders acknowledged by ")
    if state.is_split_brain:
        stopped = [server for server in state.primaries if server.state != "up"]
        if stopped:
            return async_step or narration.suggest_making_server_reachable(
                stopped[0], "What happens when the server comes back? "
            )
        return async_step or SuggestedStep(("Watch the two primaries diverge.",))
    if state.promotion_candidates and state.primary.has_primary_role and state.primary.state == "up":
        hint_start = f"The replicas think that {state.primary.name} is dead. What if it is not fenced? "
        click = "promote_unfenced", state.promotion_candidates[0].name
        return SuggestedStep((hint_start, bold_span("Take over without fencing.")), click)
    if state.is_healthy:
        return async_step or _suggest_partition(state.primary.name, "What if the primary only seems dead? ")
    return None


def _suggest_step_to_replica_lag(state: ClusterState, history: QuestHistory) -> SuggestedStep | None:
    if history.was_behind:
        return None
    if state.is_healthy:
        return _suggest_partition(state.replicas[-1].name, "What happens to a disconnected replica? ")
    unreachable = [server for server in state.replicas if server.unreachable_reason and not server.needs_rejoin]
    if unreachable and state.streaming_replicas and state.writers.per_s:
        return SuggestedStep((f"Watch {unreachable[0].name} fall behind.",))
    return None


def _suggest_step_to_stale_read(state: ClusterState, _: QuestHistory) -> SuggestedStep | None:
    readers_step = _suggest_setting_change(state, "readers", "copies", "Offload the primary: have readers query ")
    if any(server.is_partitioned and server.state == "up" for server in state.replicas) and state.writers.per_s:
        return readers_step or SuggestedStep(("Watch the readers.",))
    if state.is_healthy:
        return readers_step or _suggest_partition(state.replicas[-1].name, "A replica serves reads even if it lags. ")
    return None


def _saw_stale_read(state: ClusterState, _: QuestHistory) -> bool:
    read_servers = [state.get_server(name) for name in state.readers.ask]
    behind = [server for server in read_servers if server.lacks >= _FAR_BEHIND_ORDERS]
    return bool(state.readers.stale_share) and any(
        server.is_partitioned or state.primary.is_partitioned for server in behind
    )


def _suggest_step_to_fresh_reads(state: ClusterState, _: QuestHistory) -> SuggestedStep | None:
    if state.is_split_brain or not state.reachable_primaries or not state.writers.per_s:
        return None
    step = _suggest_setting_change(state, "readers", "primary", "Which server always has the newest order? Query ")
    return step or SuggestedStep(("Watch the readers.",))


QUEST_SPECS = {
    "lose": QuestSpec(
        "Lose an order",
        "These orders were acknowledged, but had not reached the server that is now primary, so they are gone. "
        "By default replication is asynchronous (synchronous_standby_names = ''). Even with synchronous "
        "replication, the replica that takes over must be one that has the order.",
        "11_failover.ipynb",
        lambda state, _: bool(state.audit and state.audit.lost),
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
        lambda state, _: state.all_commits_blocked,
        _suggest_step_to_block_commits,
    ),
    "split": QuestSpec(
        "Have two primaries",
        "This is split brain: the old primary did not know that it was replaced, so each acknowledged orders that the "
        "other never got. PostgreSQL cannot merge them, so a failover first fences the old primary to keep it down.",
        "14_who_should_promote.ipynb",
        lambda state, _: sum(server.alone > 0 and server.state == "up" for server in state.primaries) > 1,
        _suggest_step_to_split_brain,
    ),
    "mend": QuestSpec(
        "Bring everything back",
        "A reconnected replica catches up from the WAL that the primary has kept for it. "
        "A replaced primary first needs pg_rewind, which discards the orders that only it had.",
        "11_failover.ipynb",
        lambda state, history: history.was_broken and state.is_healthy,
        lambda state, _: (
            SuggestedStep(("Break something first: ", bold_span("kill a replica.")), ("kill", state.replicas[-1].name))
            if state.is_healthy
            else None
        ),
    ),
    "behind": QuestSpec(
        "Leave a replica behind, and let it catch up",
        "The primary went on without the replica, and kept the WAL for it in a replication slot. "
        "When the replica was back, it resumed streaming from where it had stopped.",
        "06_streaming_replication.ipynb",
        lambda state, history: history.was_behind and state.is_healthy,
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
        "A replica, however near, guarantees that only if the commit waited for that replica with "
        "synchronous_commit = remote_apply.",
        "07_what_users_see.ipynb",
        lambda state, history: history.stale_at_s is not None and state.time_s - history.stale_at_s >= _FRESH_READS_S,
        _suggest_step_to_fresh_reads,
    ),
}


class QuestTracker:
    """Tracks which of the selected quests (guided tasks) are complete.

    If an HA manager runs the cluster (`managed`), the quest to cause a split brain is left out.
    """

    def __init__(self, names: Sequence[str], *, managed: bool) -> None:
        self._names = [name for name in names if not (managed and name == "split")]
        self._done: set[str] = set()
        self._history = QuestHistory()
        self.quests = self._build_quests()

    def update(self, state: ClusterState) -> None:
        """Mark the quests that this cluster state completes."""
        self._history.update(state)
        if done := {name for name in self._open_quests if QUEST_SPECS[name].is_done(state, self._history)}:
            self._done |= done
            self.quests = self._build_quests()

    def suggest_next_step(self, state: ClusterState) -> SuggestedStep:
        """Return the next step towards the first open quest, or towards repairing the cluster."""
        if state.reachable_primaries and not state.is_split_brain and state.audit and state.audit.lost is None:
            return SuggestedStep(("The audit is looking up every acknowledged order on the primary.",))
        if state.rejoining or state.is_table_full:
            return narration.suggest_repair_step(state)
        if self._open_quests and (step := QUEST_SPECS[self._open_quests[0]].suggest_step(state, self._history)):
            return step
        if not state.is_healthy:
            return narration.suggest_repair_step(state)
        return SuggestedStep(
            (("Every quest is done. " if self._names else "") + "Try any button, or drag the time bar.",)
        )

    @property
    def are_all_orders_replicated(self) -> bool:
        return self._history.is_safe

    @property
    def _open_quests(self) -> list[str]:
        return [name for name in self._names if name not in self._done]

    def _build_quests(self) -> tuple[PlaygroundQuest, ...]:
        goals = {name: QUEST_SPECS[name] for name in self._names}
        return tuple(
            PlaygroundQuest(
                name, goal.title, name in self._done, goal.explanation, f"Lesson {goal.notebook[:2]}", goal.notebook
            )
            for name, goal in goals.items()
        )
