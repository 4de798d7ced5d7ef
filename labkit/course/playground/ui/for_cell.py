"""The process behind a playground in a notebook: `python -m labkit.course.playground.ui.for_cell`.

The kernel's own would stall it whenever a cell computes. Standard input has the plan and then the widget's messages, a
line of JSON each; standard output has the messages for the widget. The end of that input is the end of the playground,
however the kernel has ended. No port is opened for the page.
"""

from __future__ import annotations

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
from labkit.analysis.animation import to_json
from labkit.course.playground.ui.plan import PlaygroundPlan
from labkit.course.playground.ui.show import LOOK_S, Feed, Show, ended_by_signals
from labkit.errors import LabkitError

_Message = Mapping[str, object]
_SILENT_S = 2.0  # a view takes a longer silence for the end of the kernel, also while the servers start


def main() -> None:
    # Files of their own: at its exit Python waits for a thread that reads or writes the standard ones.
    asked, told = os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # whatever else is printed is no message
    if not (line := asked.readline()):
        return
    show, messages = Show(PlaygroundPlan(**json.loads(line))), queue.SimpleQueue[_Message]()
    telling = threading.Thread(target=_tell, args=(show, messages, told), daemon=True)
    with contextlib.suppress(KeyboardInterrupt, LabkitError), interrupts.sigterm(then_end=False), ended_by_signals():
        telling.start()
        threading.Thread(target=_listen, args=(show, asked, messages), daemon=True).start()
        show.play()
    telling.join(1.0)


def _listen(show: Show, asked: BinaryIO, messages: queue.SimpleQueue[_Message]) -> None:
    for line in asked:
        messages.put(json.loads(line))
    if not show.ended:
        os.kill(os.getpid(), signal.SIGTERM)


def _tell(show: Show, messages: queue.SimpleQueue[_Message], told: BinaryIO) -> None:
    def say(**message: object) -> None:
        told.write(f"{json.dumps(message)}\n".encode())
        told.flush()

    feed, said = Feed(show), time.monotonic()
    with contextlib.suppress(BrokenPipeError):
        while not show.ended:
            with contextlib.suppress(queue.Empty):
                message = messages.get(timeout=LOOK_S)
                show.audience.seen()
                if message.get("kind") == "act":
                    refusal = show.act(message.get("verb"), message.get("argument"))
                    say(kind="answer", click=message.get("click"), refusal=refusal)
                elif message.get("kind") == "watch":
                    say(kind="frames", view=message.get("view"), frames=Feed(show).take() or "[]")
            if (frames := feed.take()) or time.monotonic() - said > _SILENT_S:
                say(kind="frames", frames=frames or "[]")
                said = time.monotonic()
        say(kind="ended", words=show.ended, still=to_json([feed.last] if feed.last and feed.last.servers else []))


if __name__ == "__main__":
    main()
