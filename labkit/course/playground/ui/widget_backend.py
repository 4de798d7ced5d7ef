"""The process behind the notebook widget: `python -m labkit.course.playground.ui.widget_backend`.

The playground has its own process, because inside the kernel a busy cell would stall it. Standard input carries the
options and then the widget's messages, one line of JSON each; standard output carries messages to the widget. The
playground stops when standard input closes, so it ends even if the kernel is killed. No port is opened for the page.
"""

import contextlib
import json
import os
import queue
import signal
import threading
import time
from collections.abc import Mapping
from typing import BinaryIO

from labkit._internal import interrupts
from labkit.analysis.animation import frames_to_json
from labkit.course.playground.settings import PlaygroundStartupOptions
from labkit.course.playground.ui.session import (
    POLL_INTERVAL_S,
    AnimationFrameFeed,
    PlaygroundSession,
    handle_exit_signals,
)
from labkit.errors import LabkitError

_Message = Mapping[str, object]
# Send the widget a message at least this often, even during start-up, or it assumes that the kernel has died.
_KEEPALIVE_S = 2.0


def main() -> None:
    # Use duplicate descriptors: at exit, Python waits for any thread that is using sys.stdin or sys.stdout.
    incoming, outgoing = os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # send other output to stderr, so that it cannot corrupt the messages
    if not (line := incoming.readline()):
        return
    session, messages = PlaygroundSession(PlaygroundStartupOptions(**json.loads(line))), queue.SimpleQueue[_Message]()
    writer = threading.Thread(target=_write_messages, args=(session, messages, outgoing), daemon=True)
    with (
        contextlib.suppress(KeyboardInterrupt, LabkitError),
        interrupts.raise_on_sigterm(then_end=False),
        handle_exit_signals(),
    ):
        writer.start()
        threading.Thread(target=_read_messages, args=(session, incoming, messages), daemon=True).start()
        session.run()
    writer.join(1.0)


def _read_messages(session: PlaygroundSession, incoming: BinaryIO, messages: queue.SimpleQueue[_Message]) -> None:
    for line in incoming:
        messages.put(json.loads(line))
    if not session.ended:
        os.kill(os.getpid(), signal.SIGTERM)


def _write_messages(session: PlaygroundSession, messages: queue.SimpleQueue[_Message], outgoing: BinaryIO) -> None:
    def send_to_widget(**message: object) -> None:
        outgoing.write(f"{json.dumps(message)}\n".encode())
        outgoing.flush()

    feed, sent_at = AnimationFrameFeed(session), time.monotonic()
    with contextlib.suppress(BrokenPipeError):
        while not session.ended:
            with contextlib.suppress(queue.Empty):
                message = messages.get(timeout=POLL_INTERVAL_S)
                session.idle_timer.reset()
                if message.get("kind") == "act":
                    refusal = session.submit_action(message.get("verb"), message.get("argument"))
                    send_to_widget(kind="answer", click=message.get("click"), refusal=refusal)
                elif message.get("kind") == "watch":
                    history = AnimationFrameFeed(session).take_new_frames_json()
                    send_to_widget(kind="frames", view=message.get("view"), frames=history or "[]")
            if (frames := feed.take_new_frames_json()) or time.monotonic() - sent_at > _KEEPALIVE_S:
                send_to_widget(kind="frames", frames=frames or "[]")
                sent_at = time.monotonic()
        last_frame = frames_to_json([feed.last] if feed.last and feed.last.servers else [])
        send_to_widget(kind="ended", words=session.ended, still=last_frame)


if __name__ == "__main__":
    main()
