"""Where the time of a request over HTTP went, as far as the service says so: rows of the table `timings`."""

from __future__ import annotations

import re
from pathlib import Path

from labkit.loadgen.generator.packed_rows import PackedRows
from labkit.results.parts import PartWriter

_COLUMNS = ("start_ns", "latency_ns", "wait_ns", "way_in_ns", "handler_ns", "pool_ns", "query_ns", "way_out_ns")
_DURATION = re.compile(rb"([\w-]+)\s*;\s*dur=([\d.]+)")


class Timings:
    """Records requests whose answers say when the service began, when it ended, and what it did meanwhile.

    Headers: `X-Monotonic-Ns: BEGAN ENDED` on the clock that this process has too, and `Server-Timing` with `pool`, the
    wait for a connection to the database, and `query`, in ms. An answer without them, or from a machine with another
    clock, has no row.
    """

    def __init__(self, part: Path, block: int, epoch_ns: int) -> None:
        self._writer = PartWriter(part, "timings")
        self._rows, self._epoch_ns = PackedRows(self._writer, block, dict.fromkeys(_COLUMNS, "i8")), epoch_ns

    def note(self, headers: dict[bytes, bytes], start: int, sent: int, now: int) -> None:
        """One request that a user wanted at `start`, that left at `sent`, and whose answer was read at `now`."""
        moments = headers.get(b"x-monotonic-ns", b"").split()
        if len(moments) != 2 or not all(moment.isdigit() for moment in moments):
            return
        began, ended = map(int, moments)
        if not sent <= began <= ended <= now:
            return
        parts = {name: int(float(ms) * 1e6) for name, ms in _DURATION.findall(headers.get(b"server-timing", b""))}
        pool, query = parts.get(b"pool", 0), parts.get(b"query", 0)
        on_its_way = sent - start, began - sent, ended - began - pool - query, pool, query, now - ended
        self._rows.add(start - self._epoch_ns, now - start, *on_its_way)

    def close(self) -> None:
        self._rows.flush()
        self._writer.close()
