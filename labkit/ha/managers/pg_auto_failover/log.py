"""Parsing of failover phases from the log of pg_auto_failover's monitor. No I/O.

The monitor logs its decisions for all nodes with milliseconds; a node's own log has only whole seconds and no date.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from labkit.ha.managers.managed_cluster import FailoverLogEntry, parse_server_messages

_NODE = r'node \d+ "([^"]+)" \([^)]*\)'
_DETECTED = re.compile(rf"Setting goal state of {_NODE} ?(?:at LSN \S+ )?to draining ")
_ELECTED = re.compile(rf"(?:Setting goal state of|and) {_NODE} to (?:prepare_promotion|fast_forward)\b")
_PROMOTED = re.compile(rf'New state is reported by {_NODE}: "(?:wait_primary|single)"')


def parse_monitor_log(lines: Iterable[str]) -> list[FailoverLogEntry]:
    """Return the entries about failovers and switchovers in the monitor's log, in log order.

    `detected` names the old primary; `elected` and `promoted` name the new one. A node that first fetches WAL from
    another node gets only one `elected` entry. `promoted` is the report of `wait_primary`: before that, the node is out
    of recovery but read-only.
    """
    entries: list[FailoverLogEntry] = []
    chosen = ""
    for at_s, text in parse_server_messages(lines):
        if detected := _DETECTED.search(text):
            entries.append(FailoverLogEntry(at_s, detected[1], "detected", text))
            chosen = ""
        if (elected := _ELECTED.search(text)) and elected[1] != chosen:
            entries.append(FailoverLogEntry(at_s, elected[1], "elected", text))
            chosen = elected[1]
        if (promoted := _PROMOTED.search(text)) and promoted[1] == chosen:
            entries.append(FailoverLogEntry(at_s, promoted[1], "promoted", text))
            chosen = ""
    return entries
