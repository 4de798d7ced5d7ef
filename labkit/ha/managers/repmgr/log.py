"""Parsing of failover phases from the logs of repmgrd and PostgreSQL. No I/O.

repmgrd logs whole seconds and PostgreSQL milliseconds, so repmgrd's log is used only for the one event that no server
logs: the moment when repmgrd declared the primary dead.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import get_args

from labkit._internal import names
from labkit.ha.managers.managed_cluster import FailoverLogEntry, parse_server_messages, parse_timestamped_lines

_GAVE_UP = re.compile(r'unable to reconnect to node "([^"]+)" \(ID: \d+\) after \d+ attempts')
_PHASE_BY_MESSAGE: Mapping[str, names.FailoverPhase] = {
    "received promote request": "elected",
    "archive recovery complete": "promoted",
}
_PHASE_ORDER = get_args(names.FailoverPhase)


def parse_logs(
    repmgrd_logs: Iterable[Iterable[str]], server_logs: Mapping[str, Iterable[str]]
) -> list[FailoverLogEntry]:
    """Return the log entries about failovers and switchovers, in time order.

    `server_logs` maps each node to its PostgreSQL log. A `detected` entry names the old primary, once for each repmgrd
    that gave up on it; `elected` and `promoted` name the new primary. `detected` is dated at the end of its logged
    second, or at a promote request within that second, because detection precedes the request.
    """
    entries = [
        FailoverLogEntry(at_s, node, phase, text.strip())
        for node, lines in server_logs.items()
        for at_s, text in parse_server_messages(lines)
        if (phase := _PHASE_BY_MESSAGE.get(text.strip()))
    ]
    elected = sorted(entry.at_s for entry in entries if entry.phase == "elected")
    for lines in repmgrd_logs:
        for second_s, text in parse_timestamped_lines(lines):
            if lost := _GAVE_UP.search(text):
                requests = (at_s for at_s in elected if second_s <= at_s < second_s + 1)
                entries.append(
                    FailoverLogEntry(next(requests, second_s + 1), lost[1], "detected", text.partition("] ")[2])
                )
    return sorted(entries, key=lambda entry: (entry.at_s, _PHASE_ORDER.index(entry.phase)))
