"""`LoadEngine`'s fast path for closed-loop loads of short reads: read a response, record it, send the next request.

This module is a copy of `LoadEngine`'s event loop with every call inlined. Errors, long results and all other events
are left to the regular loop.

Sending a request wakes a backend, which evicts the Python interpreter from the CPU caches, so Python code runs slowly
right after a send. The fast path therefore reads all available responses first, and then sends the next requests with
no Python function call in between.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from labkit.loadgen.generator.connections import IDLE, ConnectionSlot, NodeConnectionPool
from labkit.loadgen.generator.records import RequestRecorder
from labkit.loadgen.generator.wire_protocol import (
    MAX_READ_BYTES,
    ONE_ROW_SUFFIX,
    SimpleResponseParser,
    abort_connection,
)

Events = list[tuple[int, int]]


@dataclass(frozen=True)
class InlinedReadLoop:
    """An inlined copy of the load generator's event loop for short reads. It leaves all other cases to that loop."""

    by_fd: Mapping[int, ConnectionSlot]
    pools: Sequence[NodeConnectionPool]
    pick: Callable[[], int]
    requests: Iterator[Any]
    check: Callable[[Any, Any], bool]
    recorder: RequestRecorder
    epoch_ns: int
    send: Callable[[ConnectionSlot, int, int, Any], None]
    send_queued: Callable[[NodeConnectionPool, int], None]

    def wrap_poller_wait(self, wait: Callable[[float, bool], Events]) -> Callable[..., Events]:
        """Wrap a poller's `wait` so that it handles short, successful responses, and returns only the other events."""
        find, pools, pick, requests, recorder = self.by_fd.get, self.pools, self.pick, self.requests, self.recorder
        pack, buffer, size, limit = recorder.pack_into, recorder.buffer, recorder.record_size, recorder.limit
        read, write, clock = os.read, os.write, time.monotonic_ns
        epoch, response = self.epoch_ns, SimpleResponseParser()

        def wait_and_handle_simple_responses(timeout_s: float, exact: bool) -> Events:
            unhandled, to_send = [], []
            for fd, mask in wait(timeout_s, exact):
                slot = find(fd)
                if slot is None or not slot.is_bypassing_libpq:
                    unhandled.append((fd, mask))
                    continue
                try:
                    data = read(fd, MAX_READ_BYTES)
                except OSError:
                    data = b""
                now = clock()
                _, _, script, statement, _, key = request = slot.parameters
                prefix = statement.row_prefixes.get(len(data))
                if prefix and data.startswith(prefix + key) and data.endswith(ONE_ROW_SUFFIX):
                    rows = 1
                elif response.try_parse(data) and self.check(response, request):
                    rows = response.ntuples
                    if rows == 1:
                        statement.row_prefixes[len(data)] = response.get_row_prefix(key)
                else:
                    slot.unread = data
                    unhandled.append((fd, mask))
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
                    if message and not statement.libpq_countdown and now <= slot.expires_ns:
                        to_send.append((fd, message, slot))
                    else:
                        self._send_via_engine(slot)
                else:
                    slot.state, slot.is_bypassing_libpq = IDLE, False
                    pool.idle.append(slot)
                if target.idle and target.waiting:
                    self.send_queued(target, now)
            for fd, message, slot in to_send:
                try:
                    if write(fd, message) < len(message):
                        abort_connection(fd)
                except OSError:
                    self._send_via_engine(slot)
            return unhandled

        return wait_and_handle_simple_responses

    def _send_via_engine(self, slot: ConnectionSlot) -> None:
        """Pass a connection's request to the regular event loop, which sends it or records the failure."""
        slot.is_bypassing_libpq = False
        self.send(slot, slot.start_ns, slot.sent_ns, slot.parameters)
