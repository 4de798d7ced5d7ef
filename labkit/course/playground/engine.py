"""The playground's engine: runs a temporary cluster under load, builds ten frames a second and executes actions.

with PlaygroundEngine() as engine:
    engine.start_action("unplug", "pg1")
    since, frames = engine.get_frames_since(0, wait_s=1.0)
"""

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
from labkit._internal.notices import log
from labkit.analysis.animation import ActionStatus, EventMark, Frame, failure_span
from labkit.clusters.node import Node, query_role_or_none
from labkit.course.playground import actions, frame_builder
from labkit.course.playground.cluster_control import ControlFactory, create_unmanaged_cluster
from labkit.course.playground.cluster_state import ClusterState
from labkit.course.playground.monitor import ClusterMonitor, RunningAction
from labkit.course.playground.quests import QuestTracker
from labkit.course.playground.settings import DELAY_MS, SWITCHES, PlaygroundSettings, derive_sync_replication_setting
from labkit.course.playground.shop_workload import OrderWriters
from labkit.errors import ClusterError, LabkitError

FRAME_INTERVAL_S = 0.1
KEPT_FRAMES = 3000
"""The number of animation frames (cluster snapshots) kept as history: five minutes' worth."""
# The playground's clock advances by at most this much per frame, so it does not jump after a laptop was suspended.
_MAX_CLOCK_STEP_S = 1.0
_SHOW_REFUSAL_S = 5.0
_POLL_AFTER_ACTION_TIMEOUT_S = 2.0
_LOG_TRIM_INTERVAL_S = 30.0
_FIRST_FRAME_TIMEOUT_S = 30.0
_SHUTDOWN_TIMEOUT_S = 10.0
_SWITCHES = {switch.name: switch for switch in SWITCHES}
_RECONFIGURING_ACTIONS = ("start", "thaw", "promote", "promote_unfenced", "rejoin")
"""Actions that may leave a server with outdated settings, so the settings from the UI are reapplied afterwards."""


class PlaygroundEngine:
    """A running playground, as a single-use context manager.

    `on_startup_step` is called with a description of each start-up step, such as "creating three servers".
    `get_frames_since` and `start_action` may be called from any thread.
    `__enter__` raises ClusterError, LoadError, ProviderUnavailable.

    Attributes:
        cluster_state: the state that the newest animation frame shows.
        failure: the exception that stopped the monitoring thread, if any. The last frame reports it.
    """

    cluster_state: ClusterState

    def __init__(
        self,
        settings: PlaygroundSettings | None = None,
        create_cluster: ControlFactory = create_unmanaged_cluster,
        on_startup_step: Callable[[str], object] = log.info,
    ) -> None:
        self._settings = settings or PlaygroundSettings()
        self._create_cluster, self._on_startup_step = create_cluster, on_startup_step
        self._switches: Mapping[str, str] = dict(self._settings.switches)
        self.failure: Exception | None = None
        self._changed = threading.Condition()
        self._frames: deque[Frame] = deque(maxlen=KEPT_FRAMES)
        self._frame_count = 0
        self._wake, self._closing = threading.Event(), threading.Event()
        self._action: RunningAction | None = None
        self._action_is_done = self._pause_writers = False
        self._outdated_primaries: frozenset[str] = frozenset()
        """Primaries that were dead or frozen when the user changed the synchronous replication setting.

        The writers avoid them until the new setting has been applied there.
        """
        self._action_done_s: float | None = None
        self._lease_last_held_s = 0.0
        self._worker: threading.Thread | None = None
        self._refusal: tuple[float, ActionStatus] | None = None
        self._marks: list[EventMark] = []
        self._cleanup = contextlib.ExitStack()

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as cleanup:
            self._on_startup_step("creating three servers")
            self.control = control = cleanup.enter_context(self._create_cluster())
            self._on_startup_step("opening the shop")
            self._writers = OrderWriters(control.cluster, control.links.folder)
            cleanup.callback(self._writers.close)
            self._apply_delay_and_sync_settings(self._switches, self._writers.targets[0])
            self._monitor = cleanup.enter_context(contextlib.closing(ClusterMonitor(control, self._writers)))
            self._quests = QuestTracker(self._settings.quests, managed=bool(control.manager))
            self._monitor_thread = threading.Thread(target=self._monitor_loop, name="labkit-stage", daemon=True)
            self._monitor_thread.start()
            cleanup.callback(self._stop_threads_and_servers)
            if not self.get_frames_since(0, _FIRST_FRAME_TIMEOUT_S)[1] or self.failure:
                raise self.failure or ClusterError(f"the servers did not respond within {_FIRST_FRAME_TIMEOUT_S:g} s")
            self._cleanup = cleanup.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        with interrupts.defer_sigterm():
            self._cleanup.close()

    def get_frames_since(self, since: int = 0, wait_s: float = 0.0) -> tuple[int, list[Frame]]:
        """Return the total number of frames so far, and the stored frames from number `since` on.

        Pass the total as `since` in the next call to get only new frames. If there are none yet, wait up to `wait_s`.
        """
        with self._changed:
            self._changed.wait_for(lambda: self._frame_count > since or self._closing.is_set(), wait_s)
            newest = itertools.islice(reversed(self._frames), max(0, self._frame_count - since))
            return self._frame_count, list(newest)[::-1]

    def start_action(self, verb: str, target: str) -> str:
        """Start an action on a server, or change a UI setting (a switch), in the background.

        Return the reason if the request is refused, otherwise an empty string.
        """
        with self._changed:
            if refusal := self._explain_refusal(verb, target):
                if self._action is None and self._frame_count:
                    self._refusal = self.cluster_state.time_s, ActionStatus(refusal, refused=True)
                return refusal
            self._action, self._refusal = RunningAction(verb, target, self.cluster_state.time_s), None
            self._pause_writers = verb.startswith("promote")
            self._worker = threading.Thread(
                target=self._run_in_worker, args=(self._action, self.cluster_state), name="labkit-verb", daemon=True
            )
            self._worker.start()
        self._wake.set()
        return ""

    # --- actions ----------------------------------------------------------------------------------------------------

    def _explain_refusal(self, verb: str, target: str) -> str:
        if self._closing.is_set() or self.failure or not self._frame_count:
            return "The playground is not running."
        if verb not in actions.ACTIONS and verb not in _SWITCHES:
            return "There is no such button."
        known = _SWITCHES[verb].values if verb in _SWITCHES else [server.name for server in self.cluster_state.servers]
        if target not in known:
            return f"The argument must be one of {', '.join(known)}."
        if self._action is not None:
            return f"One thing at a time. {_describe_running_action(self._action).words}."
        if verb in _SWITCHES:
            return actions.explain_setting_change_refusal(self.cluster_state, verb)
        return actions.explain_action_refusal(self.cluster_state, verb, target)

    def _run_in_worker(self, action: RunningAction, state: ClusterState) -> None:
        failure = None
        try:
            if action.verb in _SWITCHES:
                self._set_switch(action.verb, action.target, state)
            else:
                self._run_action(action, state)
        except (LabkitError, psycopg.Error, OSError) as error:
            log.info("%s %s: %s", action.verb, action.target, error)
            reason = error.reason if isinstance(error, LabkitError) else str(error)
            failure = ActionStatus(f"The action failed: {reason.strip().splitlines()[0]}.", refused=True)
        finally:
            with self._changed:
                self._action_is_done, self._pause_writers = True, False
                self._refusal = (self.cluster_state.time_s, failure) if failure else None
            self._wake.set()

    def _set_switch(self, switch: str, value: str, state: ClusterState) -> None:
        new_switches = {**self._switches, switch: value}
        if switch == "distance":
            self.control.set_replica_delay(DELAY_MS[value], state.primary.name)
        elif switch != "readers":
            self._apply_sync_replication(new_switches)
            old, new = derive_sync_replication_setting(self._switches), derive_sync_replication_setting(new_switches)
            if not state.manager and new != old:
                stopped = {server.name for server in state.primaries if server.state in ("dead", "frozen")}
                self._outdated_primaries |= stopped
        self._switches = new_switches
        spec = _SWITCHES[switch]
        self._add_event_mark(EventMark(state.time_s, "switch", f"{spec.label.capitalize()} {spec.values[value]}"))

    def _run_action(self, action: RunningAction, state: ClusterState) -> None:
        control, spec = self.control, actions.ACTIONS[action.verb]
        node, primary = control.cluster.node(action.target), state.primary.name

        def on_replica_promoted(new: Node) -> None:
            nonlocal primary
            primary = new.name
            # If the new primary has no replica, the failover relaxes synchronous_standby_names so that commits do not
            # hang. Restore the setting that the user chose.
            self._apply_sync_replication(self._switches)
            # The failover relaxes synchronous_standby_names again if the other replica fails to follow the new primary.
            # Orders could then be acknowledged without a replica, so with synchronous replication, pause the writers
            # until the failover ends. The pause costs nothing: their commits would wait for that replica anyway.
            self._pause_writers = state.is_synchronous
            self._wake.set()

        self._add_event_mark(EventMark(state.time_s, spec.icon, spec.event_text.format(node.name)))
        try:
            if spec.name.startswith("promote"):
                old = control.cluster.node(primary)
                control.promote(node, old, fence=spec.name == "promote", on_promoted=on_replica_promoted)
            elif spec.name == "rejoin":
                primary = next(server.name for server in state.reachable_primaries if server.name != node.name)
                control.set_replica_delay(DELAY_MS[self._switches["distance"]], primary)
                control.rejoin(node)
            else:
                getattr(control, spec.name)(node)
        finally:
            if spec.name in _RECONFIGURING_ACTIONS and not self._closing.is_set():
                try:
                    self._apply_delay_and_sync_settings(self._switches, primary)
                finally:
                    self._outdated_primaries -= {node.name}

    def _apply_delay_and_sync_settings(self, switches: Mapping[str, str], primary: str) -> None:
        self.control.set_replica_delay(DELAY_MS[switches["distance"]], primary)
        self._apply_sync_replication(switches)

    def _apply_sync_replication(self, switches: Mapping[str, str]) -> None:
        primaries = [node for node in self.control.cluster.nodes if self._is_running_primary(node)]
        self.control.set_sync_replication(derive_sync_replication_setting(switches), primaries)

    def _is_running_primary(self, node: Node) -> bool:
        return self.control.postmaster_status(node)[0] == "up" and query_role_or_none(node) == "primary"

    def _add_event_mark(self, mark: EventMark) -> None:
        with self._changed:
            self._marks.append(mark)

    # --- frames -----------------------------------------------------------------------------------------------------

    def _monitor_loop(self) -> None:
        time_s, trimmed_s, before = 0.0, 0.0, time.monotonic()
        try:
            while not self._closing.is_set():
                self._wake.clear()
                began = time.monotonic()
                time_s, before = time_s + min(max(began - before, 0.002), _MAX_CLOCK_STEP_S), began
                self._poll_and_append_frame(time_s)
                if time_s - trimmed_s > _LOG_TRIM_INTERVAL_S:
                    trimmed_s = time_s
                    self.control.trim_logs()
                self._wake.wait(began + FRAME_INTERVAL_S - time.monotonic())
        except Exception as error:  # report any error on the page and in `failure`
            if not self._closing.is_set():
                self.failure = error
                log.error("the playground has stopped", exc_info=not isinstance(error, LabkitError))
                reason = str(error).partition("\n")[0]
                with self._changed:
                    self._append_frame(Frame(time_s, (failure_span("The playground has stopped."),), (reason,)))

    def _poll_and_append_frame(self, time_s: float) -> None:
        # Check whether the user's action has finished before polling the servers, not after. Otherwise a frame could
        # show the action as finished together with server states from before it.
        with self._changed:
            action, is_done, switches = self._action, self._action_is_done, self._switches
        state = self._monitor.poll(
            time_s, switches, action, reroute=not self._pause_writers, excluded=self._outdated_primaries
        )
        lease = self.control.read_leader_lease()
        if lease is None or lease.holder:
            self._lease_last_held_s = time_s
        state = replace(state, leaderless_s=time_s - self._lease_last_held_s)
        if not self._frame_count and not state.is_healthy:
            return
        if is_done:
            self._action_done_s = self._action_done_s or time_s
            timed_out = time_s - self._action_done_s > _POLL_AFTER_ACTION_TIMEOUT_S
            is_done = self._monitor.has_polled_all_since(self._action_done_s) or timed_out
        self._quests.update(state)
        frame = frame_builder.build_frame(
            state, self._quests.suggest_next_step(state), is_safe=self._quests.are_all_orders_replicated
        )
        with self._changed:
            if is_done:
                self._action, self._action_is_done, self._action_done_s = None, False, None
            if self._refusal and time_s - self._refusal[0] > _SHOW_REFUSAL_S:
                self._refusal = None
            marks, self._marks = (*self._marks, *self._build_manager_promotion_marks(state)), []
            self.cluster_state = state
            refusal = self._refusal[1] if self._refusal else None
            status = _describe_running_action(self._action) if self._action else refusal
            self._append_frame(replace(frame, quests=self._quests.quests, lease=lease, marks=marks, doing=status))

    def _build_manager_promotion_marks(self, state: ClusterState) -> list[EventMark]:
        """Return an event for the animation's time bar if the HA manager has just promoted a server.

        A promotion by the user is recorded in `_run_action` instead.
        """
        has_new_primary = self._frame_count > 0 and state.primary.name != self.cluster_state.primary.name
        if state.manager and state.reachable_primaries and has_new_primary:
            return [EventMark(state.time_s, "crown", f"{state.manager} promoted {state.primary.name}")]
        return []

    def _append_frame(self, frame: Frame) -> None:
        self._frames.append(frame)
        self._frame_count += 1
        self._changed.notify_all()

    def _stop_threads_and_servers(self) -> None:
        with self._changed:
            self._closing.set()
            self._changed.notify_all()
        self._wake.set()
        self._monitor_thread.join(_SHUTDOWN_TIMEOUT_S)
        deadline = time.monotonic() + _SHUTDOWN_TIMEOUT_S
        self.control.kill_all()
        # Keep killing servers until the user's action has ended. The action may start another server, which must not be
        # running when its data directory is deleted.
        while self._worker and self._worker.is_alive() and time.monotonic() < deadline:
            self._worker.join(0.05)
            self.control.kill_all()


def _describe_running_action(action: RunningAction) -> ActionStatus:
    if action.verb in _SWITCHES:
        return ActionStatus("Applying the setting")
    return ActionStatus(actions.ACTIONS[action.verb].progress_text.format(action.target), action.target)
