"""The lifetime of one playground, shared by the web page and the widget: start-up, frame feeds and idle timeout."""

import contextlib
import signal
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from types import FrameType

from labkit.analysis.animation import Frame, frames_to_json
from labkit.course.playground import cluster_control
from labkit.course.playground.engine import PlaygroundEngine
from labkit.course.playground.settings import PlaygroundStartupOptions
from labkit.errors import LabkitError

POLL_INTERVAL_S = 0.025
"""How often a page's connection checks for new frames."""
_MAX_HISTORY_FRAMES = 600
# The timestamp of the frames that show start-up messages. It is negative, so that they sort before the cluster's
# frames.
_STARTUP_TIME_S = -1000.0
IDLE_TIMEOUT_S = 60.0
"""How long a playground keeps running after its last page was closed."""
FIRST_PAGE_TIMEOUT_S = 600.0
"""How long a playground waits for its first page. The user may need to copy the URL or open an SSH tunnel."""
_MAX_CLOCK_STEP_S = 2.0


class IdleTimer:
    """Measures the time since a browser last had the playground open. A system suspend does not count."""

    def __init__(self) -> None:
        self.was_opened = False
        self._idle_s, self._checked_at = 0.0, time.monotonic()

    def reset(self) -> None:
        """Record that a page is open now."""
        self.was_opened, self._idle_s = True, 0.0

    def has_expired(self) -> bool:
        """Return whether the idle timeout has passed without an open page. Call this at least once a second."""
        before, self._checked_at = self._checked_at, time.monotonic()
        self._idle_s += min(self._checked_at - before, _MAX_CLOCK_STEP_S)
        return self._idle_s >= (IDLE_TIMEOUT_S if self.was_opened else FIRST_PAGE_TIMEOUT_S)


class PlaygroundSession:
    """One playground from start-up to shutdown. Call `run` in the main thread; other methods work in any thread.

    `ended` is empty while the playground runs, and then gives the reason why it stopped.
    """

    def __init__(self, options: PlaygroundStartupOptions) -> None:
        self.idle_timer, self.ended = IdleTimer(), ""
        self.engine: PlaygroundEngine | None = None
        self.startup_frames: list[Frame] = []
        self._options = options
        self._report_startup_step("Starting the playground")

    def run(self, on_end: Callable[[], object] = lambda: None) -> None:
        """Run until no page is open, then call `on_end` and delete the servers.

        Raises LabkitError, KeyboardInterrupt.
        """
        with contextlib.ExitStack() as cleanup:
            try:
                self.engine = cleanup.enter_context(self._create_engine())
                while not self.idle_timer.has_expired():
                    if self.engine.failure is not None:
                        raise self.engine.failure
                    time.sleep(0.25)
                self.ended = "Nobody was watching, so the playground has ended."
            except LabkitError as error:
                self.ended = f"The playground {'has failed' if self.engine else 'cannot start'}: {error}"
                raise
            finally:
                self.ended = self.ended or "The playground was stopped."
                on_end()

    def submit_action(self, verb: object, argument: object) -> str:
        """Pass a click to the `PlaygroundEngine`. Return the reason if it is refused, otherwise an empty string."""
        if not isinstance(verb, str) or not isinstance(argument, str):
            return "A click needs a verb and an argument, both strings."
        if self.ended or self.engine is None:
            return self.ended or "The servers are still starting."
        return self.engine.start_action(verb, argument)

    def _create_engine(self) -> PlaygroundEngine:
        settings, report_step = self._options.to_settings(), self._report_startup_step
        if self._options.manager is None:
            return PlaygroundEngine(settings, cluster_control.create_unmanaged_cluster, report_step)
        from labkit.course.playground import patroni  # slow to import, and only needed here

        return PlaygroundEngine(settings, lambda: patroni.create_patroni_cluster(report_step), report_step)

    def _report_startup_step(self, step: str) -> None:
        story, hint = f"{step[:1].upper()}{step[1:]} …", "These are real PostgreSQL servers. You can safely break them."
        self.startup_frames.append(Frame(_STARTUP_TIME_S + len(self.startup_frames), (story,), (hint,)))


class AnimationFrameFeed:
    """Hands one browser page the animation frames that it has not received yet, from number `since` on."""

    def __init__(self, session: PlaygroundSession, since: int = 0) -> None:
        self.since, self._session = since, session
        self.last: Frame | None = None

    def take_new_frames_json(self) -> str:
        """Return the unsent frames as JSON, or an empty string if there are none."""
        if self._session.engine is not None:
            self.since, frames = self._session.engine.get_frames_since(self.since)
        else:
            frames = [frame for frame in self._session.startup_frames[-1:] if frame is not self.last]
        if not frames:
            return ""
        self.last = frames[-1]
        return frames_to_json(downsample_frames(frames))


def downsample_frames(frames: Sequence[Frame]) -> list[Frame]:
    """Shorten a long history of animation frames, as is sent to a reloaded page, by keeping every nth frame.

    Always keep the last frame, frames with an event, and frames in which the status text changes.
    """
    step = 1 + len(frames) // _MAX_HISTORY_FRAMES
    return [
        frame
        for index, frame in enumerate(frames)
        if index % step == 0 or frame is frames[-1] or frame.marks or frame.story != frames[index - 1].story
    ]


@contextlib.contextmanager
def handle_exit_signals() -> Iterator[None]:
    """Treat SIGHUP as SIGTERM, and ignore a second Ctrl-C so that it cannot interrupt the cleanup.

    A signal that is already ignored, as under nohup, or that has a custom handler is left unchanged.
    """

    def on_sighup(number: int, frame: FrameType | None) -> None:
        del number, frame
        signal.raise_signal(signal.SIGTERM)

    def on_sigint(number: int, frame: FrameType | None) -> None:
        del frame
        # Use a no-op handler, because child processes would inherit SIG_IGN.
        signal.signal(number, lambda *_: None)
        raise KeyboardInterrupt

    handlers = ((signal.SIGHUP, signal.SIG_DFL, on_sighup), (signal.SIGINT, signal.default_int_handler, on_sigint))
    with contextlib.ExitStack() as restoring:
        for number, default, handler in handlers:
            if threading.current_thread() is threading.main_thread() and signal.getsignal(number) is default:
                restoring.callback(signal.signal, number, signal.signal(number, handler))
        yield
