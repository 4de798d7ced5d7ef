"""The quests: what each asks for, the next step towards it, and when it is done. Pure."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from labkit.analysis.animation import Quest, strong
from labkit.course.playground import story
from labkit.course.playground.settings import SWITCHES
from labkit.course.playground.situation import Situation
from labkit.course.playground.story import Move

_FAR_BEHIND = 300
_STEADY_S = 2.0
_WORDS = {each.name: each.values for each in SWITCHES}


@dataclass
class Recollection:
    """What quests must know of earlier moments."""

    was_broken: bool = False
    was_behind: bool = False
    is_safe: bool = False
    """Commits wait for a copy, and the orders from before that have arrived on one."""
    stale_at_s: float | None = None

    def note(self, now: Situation) -> None:
        self.was_broken |= any(each.state in ("dead", "frozen") or each.cut for each in now.posts)
        self.was_behind |= any(each.trouble and not each.astray and each.lacks >= _FAR_BEHIND for each in now.copies)
        self.is_safe = now.waits_for_copy and (self.is_safe or any(not each.lacks for each in now.following))
        # Copies in the same room are nearly always in time: that is luck, and no quest.
        if now.readers.stale_share != 0 or not now.writers.per_s or not _is_assured(now) or self.stale_at_s is None:
            self.stale_at_s = now.time_s


def _is_assured(now: Situation) -> bool:
    """Whether readers are sure to see every confirmed order. A commit waits for one copy at most, never for both."""
    if now.switches["readers"] == "primary":
        return True
    only = len(now.following) == 1 and now.readers.ask == (now.following[0].name,)
    return only and now.waits_for_copy and now.switches["stored"] == "visible"


@dataclass(frozen=True)
class Goal:
    """A quest. `move` gives None where the cluster must be repaired first."""

    words: str
    explanation: str
    notebook: str
    is_done: Callable[[Situation, Recollection], bool]
    move: Callable[[Situation, Recollection], Move | None]


def _switch(now: Situation, name: str, value: str, lead: str) -> Move | None:
    if now.switches[name] == value:
        return None
    return Move((lead, strong(_WORDS[name][value]), "."), (name, value))


def _far(now: Situation) -> Move | None:
    return _switch(now, "distance", "continent", "Make the wires long: put the copies in ")


def _unplug(now: Situation, question: str) -> Move:
    return Move((question.format(now.primary.name), strong("Pull its plug.")), ("unplug", now.primary.name))


def _cut(name: str, why: str) -> Move:
    return Move((why, strong(f"Cut {name} off.")), ("cut", name))


def _lose(now: Situation, _: Recollection) -> Move | None:
    if not now.is_whole:
        return None
    alone = _switch(now, "confirm", "primary", "Take a risk: have orders confirmed by ")
    return alone or _far(now) or _unplug(now, "What if {} dies right now? ")


def _keep(now: Situation, memory: Recollection) -> Move | None:
    if now.serving and not now.is_split and not now.waits_for_copy:
        lost = now.news and now.reckoning and now.reckoning.lost
        lead = "Could that be prevented? " if lost else "Make every order safe. "
        return _switch(now, "confirm", "any", f"{lead}Below, have orders confirmed by ")
    if not now.is_whole:
        return None
    if not memory.is_safe:
        return Move(("The orders from before are still on their way.",))
    return _far(now) or _unplug(now, "Orders take longer now. What if {} dies? ")


def _kept(now: Situation, _: Recollection) -> bool:
    found = now.reckoning
    if found is None or found.after != "promotion" or not found.old_died:
        return False
    return found.lost == 0 and found.switches["distance"] == "continent" and found.switches["confirm"] != "primary"


def _wait(now: Situation, _: Recollection) -> Move | None:
    if now.is_split or not now.serving:
        return None
    if not now.waits_for_copy:
        return _switch(now, "confirm", "any", "Make orders wait for a copy. Below, have them confirmed by ")
    if reached := [each for each in now.copies if each.reached]:
        last = len(reached) == 1
        return _cut(reached[0].name, "What if the last copy is away? " if last else "Orders need one copy. ")
    return Move(("No copy is left. Watch the customers.",))


def _split(now: Situation, _: Recollection) -> Move | None:
    alone = _switch(now, "confirm", "primary", "For two primaries, have orders confirmed by ")
    if now.is_split:
        out = [each for each in now.primaries if each.state != "up"]
        return alone or (story.revive(out[0], "What will it do? ") if out else Move(("Watch the two drift apart.",)))
    if now.candidates and now.primary.leads and now.primary.state == "up":
        why = f"The copies think that {now.primary.name} is dead. What if nobody stops it? "
        return Move((why, strong("Take over with no fence.")), ("promote_unfenced", now.candidates[0].name))
    if now.is_whole:
        return alone or _cut(now.primary.name, "What if the primary only seems dead? ")
    return None


def _behind(now: Situation, memory: Recollection) -> Move | None:
    if memory.was_behind:
        return None
    if now.is_whole:
        return _cut(now.copies[-1].name, "What happens to a copy that is away? ")
    away = [each for each in now.copies if each.trouble and not each.astray]
    return Move((f"Watch {away[0].name} fall behind.",)) if away and now.following and now.writers.per_s else None


def _past(now: Situation, _: Recollection) -> Move | None:
    asks = _switch(now, "readers", "copies", "Spare the primary: have readers ask ")
    if any(each.cut and each.state == "up" for each in now.copies) and now.writers.per_s:
        return asks or Move(("Watch the readers.",))
    return asks or _cut(now.copies[-1].name, "A copy answers even if it is behind. ") if now.is_whole else None


def _saw_past(now: Situation, _: Recollection) -> bool:
    asked = [now.post(name) for name in now.readers.ask]
    behind = [each for each in asked if each.lacks >= _FAR_BEHIND]
    return bool(now.readers.stale_share) and any(each.cut or now.primary.cut for each in behind)


def _fresh(now: Situation, _: Recollection) -> Move | None:
    if now.is_split or not now.serving or not now.writers.per_s:
        return None
    return _switch(now, "readers", "primary", "Who always has the newest order? Ask ") or Move(("Watch the readers.",))


GOALS = {
    "lose": Goal(
        "Lose an order",
        "These orders had not reached the server that went on, so they are gone, although the customers were told "
        "yes. By default a commit waits for no copy, which is called asynchronous; if it waits for one, a copy that "
        "has it must take over.",
        "11_failover.ipynb",
        lambda now, _: bool(now.reckoning and now.reckoning.lost),
        _lose,
    ),
    "keep": Goal(
        "Kill the primary and lose nothing, across a continent",
        "Each order was confirmed only after a copy had it, so the copy with the most WAL had them all. "
        "The price is a round trip to that copy for every order.",
        "12_durability_matrix.ipynb",
        _kept,
        _keep,
    ),
    "wait": Goal(
        "Make every customer wait",
        "A commit that needs a copy waits for it without a time limit. "
        "With any one of two copies, one may fail unnoticed; when both are away, the shop stands still.",
        "10_quorum_commit.ipynb",
        lambda now, _: now.all_wait,
        _wait,
    ),
    "split": Goal(
        "Have two primaries",
        "Nothing tells an old primary that it was replaced, so both confirmed orders that the other never got. "
        "PostgreSQL cannot merge them, so a failover first fences the old primary: it stops it, and keeps it down.",
        "14_who_should_promote.ipynb",
        lambda now, _: sum(each.alone > 0 and each.state == "up" for each in now.primaries) > 1,
        _split,
    ),
    "mend": Goal(
        "Bring everything back",
        "A copy that was away catches up from the WAL that the primary has kept for it. "
        "A replaced primary is rewound first, which throws away what only it had.",
        "11_failover.ipynb",
        lambda now, memory: memory.was_broken and now.is_whole,
        lambda now, _: (
            Move(("Break something first: ", strong("kill a copy.")), ("kill", now.copies[-1].name))
            if now.is_whole
            else None
        ),
    ),
    "behind": Goal(
        "Leave a copy behind, and let it catch up",
        "The primary went on without the copy, and kept the WAL for it in a replication slot. "
        "When the copy was back, it asked for the WAL from where it had stopped.",
        "06_streaming_replication.ipynb",
        lambda now, memory: memory.was_behind and now.is_whole,
        _behind,
    ),
    "past": Goal(
        "Show a reader the past",
        "A copy answers with what it has, and does not say that it is behind. "
        "A customer who has just ordered may be told that there is no such order.",
        "07_what_users_see.ipynb",
        _saw_past,
        _past,
    ),
    "fresh": Goal(
        "Let every reader see the newest order",
        "Only the primary is sure to have every confirmed order. "
        "A copy, however near, is sure to show one only if the commit waited until it was visible on that very copy.",
        "07_what_users_see.ipynb",
        lambda now, memory: memory.stale_at_s is not None and now.time_s - memory.stale_at_s >= _STEADY_S,
        _fresh,
    ),
}


class QuestBoard:
    """The quests that are shown, and which are done. That of two primaries is left out under a manager."""

    def __init__(self, names: Sequence[str], *, managed: bool) -> None:
        self._names = [name for name in names if not (managed and name == "split")]
        self._done: set[str] = set()
        self._memory = Recollection()
        self.shown = self._shown()

    def note(self, now: Situation) -> None:
        self._memory.note(now)
        if done := {name for name in self._open if GOALS[name].is_done(now, self._memory)}:
            self._done |= done
            self.shown = self._shown()

    def move(self, now: Situation) -> Move:
        """Towards the first open quest."""
        if now.serving and not now.is_split and now.reckoning and now.reckoning.lost is None:
            return Move(("The audit compares what customers were told with what is there.",))
        if now.returning or now.full:
            return story.repair(now)
        if self._open and (found := GOALS[self._open[0]].move(now, self._memory)):
            return found
        if not now.is_whole:
            return story.repair(now)
        return Move(("Every quest is done. " * bool(self._names) + "Try any button, or drag the strip of time.",))

    @property
    def is_safe(self) -> bool:
        return self._memory.is_safe

    @property
    def _open(self) -> list[str]:
        return [name for name in self._names if name not in self._done]

    def _shown(self) -> tuple[Quest, ...]:
        goals = {name: GOALS[name] for name in self._names}
        return tuple(
            Quest(name, goal.words, name in self._done, goal.explanation, f"Lesson {goal.notebook[:2]}", goal.notebook)
            for name, goal in goals.items()
        )
