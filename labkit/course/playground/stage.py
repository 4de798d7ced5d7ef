"""The stage: a cluster of its own under load, ten frames a second of it, and the verbs that change it.

with LiveStage() as stage:
    stage.act("unplug", "pg1")
    since, frames = stage.frames(0, wait_s=1.0)
"""

from __future__ import annotations

import contextlib
import itertools
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Self

import psycopg

from labkit._internal import interrupts
from labkit._internal.progress import log
from labkit.analysis.animation import Doing, Frame, Happening, bad
from labkit.clusters.node import Node, role_or_none
from labkit.course.playground import framing, verbs
from labkit.course.playground.customers import Customers
from labkit.course.playground.machines import Supply, plain
from labkit.course.playground.onlooker import Errand, Onlooker
from labkit.course.playground.quests import QuestBoard
from labkit.course.playground.settings import DELAY_MS, SWITCHES, Settings, replication
from labkit.course.playground.situation import Situation
from labkit.errors import ClusterError, LabkitError

FRAME_S = 0.1
KEPT_FRAMES = 3000
"""Five minutes, as many as the picture shows."""
_LONGEST_STEP_S = 1.0  # the time that a laptop slept does not count
_REFUSAL_S = 5.0
_SEEN_S = 2.0
_TRIM_S = 30.0
_FIRST_FRAME_S = 30.0
_ENDING_S = 10.0
_SWITCHES = {each.name: each for each in SWITCHES}
_BRING_BACK = ("start", "thaw", "promote", "promote_unfenced", "rejoin")
"""Verbs after which a server may have other settings than the switches say."""


class LiveStage:
    """A context manager, to be entered once. `waiting` is told what the start waits for.

    Entering raises ClusterError, LoadError, ProviderUnavailable. `frames` and `act` may be called from any thread.

    Attributes:
        situation: that of the newest frame.
        failure: what has ended the watching, if anything has; the last frame says so.
    """

    situation: Situation

    def __init__(
        self, settings: Settings | None = None, machines: Supply = plain, waiting: Callable[[str], object] = log.info
    ) -> None:
        self._settings, self._supply, self._waiting = settings or Settings(), machines, waiting
        self._switches: Mapping[str, str] = dict(self._settings.switches)
        self.failure: Exception | None = None
        self._changed = threading.Condition()
        self._frames: deque[Frame] = deque(maxlen=KEPT_FRAMES)
        self._made = 0
        self._wake, self._closing = threading.Event(), threading.Event()
        self._errand: Errand | None = None
        self._errand_is_over = self._holds_writers = False
        self._untold: frozenset[str] = frozenset()
        """Primaries that were away when a switch changed: they would confirm orders as it stood before."""
        self._over_s: float | None = None
        self._leased_s = 0.0
        self._worker: threading.Thread | None = None
        self._refusal: tuple[float, Doing] | None = None
        self._marks: list[Happening] = []
        self._ending = contextlib.ExitStack()

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as ending:
            self._waiting("creating three servers")
            self.machines = machines = ending.enter_context(self._supply())
            self._waiting("opening the shop")
            self._customers = ending.enter_context(
                contextlib.closing(Customers(machines.cluster, machines.links.folder))
            )
            self._apply(self._switches, self._customers.to[0])
            self._onlooker = ending.enter_context(contextlib.closing(Onlooker(machines, self._customers)))
            self._quests = QuestBoard(self._settings.quests, managed=bool(machines.manager))
            self._watcher = threading.Thread(target=self._watch, name="labkit-stage", daemon=True)
            self._watcher.start()
            ending.callback(self._stop)
            if not self.frames(0, _FIRST_FRAME_S)[1] or self.failure:
                raise self.failure or ClusterError(f"the servers did not answer within {_FIRST_FRAME_S:g} s")
            self._ending = ending.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        with interrupts.shielded():
            self._ending.close()

    def frames(self, since: int = 0, wait_s: float = 0.0) -> tuple[int, list[Frame]]:
        """The number to ask with next time, and the frames from number `since` on, as far as they are kept."""
        with self._changed:
            self._changed.wait_for(lambda: self._made > since or self._closing.is_set(), wait_s)
            newest = itertools.islice(reversed(self._frames), max(0, self._made - since))
            return self._made, list(newest)[::-1]

    def act(self, verb: str, target: str) -> str:
        """Begin a verb on a server, or set a switch to a value. Returns at once: nothing, or why it is refused."""
        with self._changed:
            if refusal := self._why_not(verb, target):
                if self._errand is None and self._made:
                    self._refusal = self.situation.time_s, Doing(refusal, refused=True)
                return refusal
            self._errand, self._refusal = Errand(verb, target, self.situation.time_s), None
            self._holds_writers = verb.startswith("promote")
            self._worker = threading.Thread(
                target=self._work, args=(self._errand, self.situation), name="labkit-verb", daemon=True
            )
            self._worker.start()
        self._wake.set()
        return ""

    # --- verbs ------------------------------------------------------------------------------------------------------

    def _why_not(self, verb: str, target: str) -> str:
        if self._closing.is_set() or self.failure or not self._made:
            return "The playground does not run."
        if verb not in verbs.DEEDS and verb not in _SWITCHES:
            return "There is no such button."
        known = _SWITCHES[verb].values if verb in _SWITCHES else [each.name for each in self.situation.posts]
        if target not in known:
            return f"That takes one of {', '.join(known)}."
        if self._errand is not None:
            return f"One thing at a time. {_doing(self._errand).words}."
        if verb in _SWITCHES:
            return verbs.switch_refusal(self.situation, verb)
        return verbs.refusal(self.situation, verb, target)

    def _work(self, errand: Errand, now: Situation) -> None:
        failed = None
        try:
            if errand.verb in _SWITCHES:
                self._set(errand.verb, errand.target, now)
            else:
                self._do(errand, now)
        except (LabkitError, psycopg.Error, OSError) as error:
            log.info("%s %s: %s", errand.verb, errand.target, error)
            reason = error.reason if isinstance(error, LabkitError) else str(error)
            failed = Doing(f"That did not work: {reason.strip().splitlines()[0]}.", refused=True)
        finally:
            with self._changed:
                self._errand_is_over, self._holds_writers = True, False
                self._refusal = (self.situation.time_s, failed) if failed else None
            self._wake.set()

    def _set(self, switch: str, value: str, now: Situation) -> None:
        wanted = {**self._switches, switch: value}
        if switch == "distance":
            self.machines.spread(DELAY_MS[value], now.primary.name)
        elif switch != "readers":
            self._confirm(wanted)
            if not now.manager and replication(wanted) != replication(self._switches):
                self._untold |= {each.name for each in now.primaries if each.state in ("dead", "frozen")}
        self._switches = wanted
        words = _SWITCHES[switch]
        self._mark(Happening(now.time_s, "switch", f"{words.label.capitalize()} {words.values[value]}"))

    def _do(self, errand: Errand, now: Situation) -> None:
        machines, deed = self.machines, verbs.DEEDS[errand.verb]
        node, primary = machines.cluster.node(errand.target), now.primary.name

        def promoted(new: Node) -> None:
            nonlocal primary
            primary = new.name
            self._confirm(self._switches)  # the failover lowers it where no copy follows
            # And again if the copy then fails to follow. Until it does, no order could be confirmed anyway.
            self._holds_writers = now.waits_for_copy
            self._wake.set()

        self._mark(Happening(now.time_s, deed.sign, deed.done.format(node.name)))
        try:
            if deed.name.startswith("promote"):
                old = machines.cluster.node(primary)
                machines.promote(node, old, fence=deed.name == "promote", on_promoted=promoted)
            elif deed.name == "rejoin":
                primary = next(each.name for each in now.serving if each.name != node.name)
                machines.spread(DELAY_MS[self._switches["distance"]], primary)
                machines.rejoin(node)
            else:
                getattr(machines, deed.name)(node)
        finally:
            if deed.name in _BRING_BACK and not self._closing.is_set():
                try:
                    self._apply(self._switches, primary)
                finally:
                    self._untold -= {node.name}

    def _apply(self, switches: Mapping[str, str], primary: str) -> None:
        self.machines.spread(DELAY_MS[switches["distance"]], primary)
        self._confirm(switches)

    def _confirm(self, switches: Mapping[str, str]) -> None:
        primaries = [node for node in self.machines.cluster.nodes if self._answers_as_primary(node)]
        self.machines.confirm(replication(switches), primaries)

    def _answers_as_primary(self, node: Node) -> bool:
        return self.machines.process(node)[0] == "up" and role_or_none(node) == "primary"

    def _mark(self, mark: Happening) -> None:
        with self._changed:
            self._marks.append(mark)

    # --- frames -----------------------------------------------------------------------------------------------------

    def _watch(self) -> None:
        time_s, trimmed_s, before = 0.0, 0.0, time.monotonic()
        try:
            while not self._closing.is_set():
                self._wake.clear()
                began = time.monotonic()
                time_s, before = time_s + min(max(began - before, 0.002), _LONGEST_STEP_S), began
                self._make_frame(time_s)
                if time_s - trimmed_s > _TRIM_S:
                    trimmed_s = time_s
                    self.machines.trim_logs()
                self._wake.wait(began + FRAME_S - time.monotonic())
        except Exception as error:  # the page must say so, and `failure` has it
            if not self._closing.is_set():
                self.failure = error
                log.error("the playground has stopped", exc_info=not isinstance(error, LabkitError))
                with self._changed:
                    self._add(Frame(time_s, (bad("The playground has stopped."),), (str(error).partition("\n")[0],)))

    def _make_frame(self, time_s: float) -> None:
        with self._changed:  # a verb is over for the page only when a look has begun after its end
            errand, is_over, switches = self._errand, self._errand_is_over, self._switches
        now = self._onlooker.look(time_s, switches, errand, routes=not self._holds_writers, shuns=self._untold)
        lease = self.machines.lease()
        if lease is None or lease.holder:
            self._leased_s = time_s
        now = replace(now, vacant_s=time_s - self._leased_s)
        if not self._made and not now.is_whole:
            return
        if is_over:
            self._over_s = self._over_s or time_s
            is_over = self._onlooker.has_seen_all(self._over_s) or time_s - self._over_s > _SEEN_S
        self._quests.note(now)
        frame = replace(
            framing.frame(now, self._quests.move(now), is_safe=self._quests.is_safe),
            quests=self._quests.shown,
            lease=lease,
        )
        with self._changed:
            if is_over:
                self._errand, self._errand_is_over, self._over_s = None, False, None
            if self._refusal and time_s - self._refusal[0] > _REFUSAL_S:
                self._refusal = None
            marks, self._marks = (*self._marks, *self._takeover(now)), []
            self.situation = now
            doing = _doing(self._errand) if self._errand else self._refusal[1] if self._refusal else None
            self._add(replace(frame, marks=marks, doing=doing))

    def _takeover(self, now: Situation) -> list[Happening]:
        """The mark of a manager's promotion, which no click has left."""
        if now.manager and self._made and now.serving and now.primary.name != self.situation.primary.name:
            return [Happening(now.time_s, "crown", f"{now.manager} promoted {now.primary.name}")]
        return []

    def _add(self, frame: Frame) -> None:
        self._frames.append(frame)
        self._made += 1
        self._changed.notify_all()

    def _stop(self) -> None:
        with self._changed:
            self._closing.set()
            self._changed.notify_all()
        self._wake.set()
        self._watcher.join(_ENDING_S)
        give_up = time.monotonic() + _ENDING_S
        self.machines.end()
        # Again and again: a verb may be about to start a server, which must not outlive its folder.
        while self._worker and self._worker.is_alive() and time.monotonic() < give_up:
            self._worker.join(0.05)
            self.machines.end()


def _doing(errand: Errand) -> Doing:
    if errand.verb in _SWITCHES:
        return Doing("Setting the switch")
    return Doing(verbs.DEEDS[errand.verb].under_way.format(errand.target), errand.target)
