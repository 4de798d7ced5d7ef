"""The turn that nearly every request of a closed load of short reads takes: answered plainly, recorded, the next sent.

It does what the engine's loop does, in one piece. A request that is sent wakes a server, which pushes the interpreter
out of the processor's caches. So all answers that have come are read first, then their connections' next requests are
sent, and no Python function is called in between. Whatever is not that turn is left to the engine.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from labkit.loadgen.generator.connections import IDLE, NodePool, Slot
from labkit.loadgen.generator.records import Recorder
from labkit.loadgen.generator.wire import AFTER_ONE_ROW, MOST_READ, PlainAnswer, cut_short

Events = list[tuple[int, int]]


@dataclass(frozen=True)
class Straight:
    """The engine's parts; `send` and `dispatch` are its own ways to send a request."""

    by_fd: Mapping[int, Slot]
    pools: Sequence[NodePool]
    pick: Callable[[], int]
    requests: Iterator[Any]
    check: Callable[[Any, Any], bool]
    recorder: Recorder
    epoch_ns: int
    send: Callable[[Slot, int, int, Any], None]
    dispatch: Callable[[NodePool, int], None]

    def on(self, wait: Callable[[float, bool], Events]) -> Callable[..., Events]:
        """A poller's `wait` that takes these turns itself, and gives the events that are left."""
        find, pools, pick, requests, recorder = self.by_fd.get, self.pools, self.pick, self.requests, self.recorder
        pack, buffer, size, limit = recorder.pack_into, recorder.buffer, recorder.size, recorder.limit
        read, write, clock, epoch, answer = os.read, os.write, time.monotonic_ns, self.epoch_ns, PlainAnswer()

        def turns(timeout_s: float, exact: bool) -> Events:
            left, due = [], []
            for fd, mask in wait(timeout_s, exact):
                slot = find(fd)
                if slot is None or not slot.direct:
                    left.append((fd, mask))
                    continue
                try:
                    data = read(fd, MOST_READ)
                except OSError:
                    data = b""
                now = clock()
                _, _, script, statement, _, key = request = slot.parameters
                frame = statement.frames.get(len(data))
                if frame and data.startswith(frame + key) and data.endswith(AFTER_ONE_ROW):
                    rows = 1
                elif answer.read(data) and self.check(answer, request):
                    rows = answer.ntuples
                    if rows == 1:
                        statement.frames[len(data)] = answer.frame(key)
                else:
                    slot.unread = data
                    left.append((fd, mask))
                    continue
                start, at = slot.start_ns, recorder.offset
                pack(buffer, at, start - epoch, slot.sent_ns - start, now - start, rows, 0, slot.node, script)
                recorder.offset = at = at + size
                if at == limit:
                    recorder.flush()
                pool, target = slot.pool, pools[pick()]
                target.waiting.append(now)
                if pool.waiting:
                    start, request = pool.waiting.popleft(), next(requests)
                    _, _, slot.script, statement, message, _ = request
                    slot.start_ns, slot.sent_ns, slot.parameters = start, now, request
                    if message and not statement.pause and now <= slot.until_ns:
                        due.append((fd, message, slot))
                    else:
                        self._by_engine(slot)
                else:
                    slot.state, slot.direct = IDLE, False
                    pool.idle.append(slot)
                if target.idle and target.waiting:
                    self.dispatch(target, now)
            for fd, message, slot in due:
                try:
                    if write(fd, message) < len(message):
                        cut_short(fd)
                except OSError:
                    self._by_engine(slot)
            return left

        return turns

    def _by_engine(self, slot: Slot) -> None:
        """Have the engine send the slot's request, or say why it cannot."""
        slot.direct = False
        self.send(slot, slot.start_ns, slot.sent_ns, slot.parameters)
