"""What the monitor's log says about failovers. Pure.

It decides for all nodes and says so, with milliseconds; a node's own log has whole seconds, and no date.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from labkit.ha.managers.managed_cluster import Said, messages

_NODE = r'node \d+ "([^"]+)" \([^)]*\)'
_DETECTED = re.compile(rf"Setting goal state of {_NODE} ?(?:at LSN \S+ )?to draining ")
_ELECTED = re.compile(rf"(?:Setting goal state of|and) {_NODE} to (?:prepare_promotion|fast_forward)\b")
_PROMOTED = re.compile(rf'New state is reported by {_NODE}: "(?:wait_primary|single)"')


def told(lines: Iterable[str]) -> list[Said]:
    """What lines in their order say of failovers and switchovers.

    `detected` is the old primary's, `elected` and `promoted` the new one's. A node that fetches WAL from another first
    is elected once. A node takes writes when it reports `wait_primary`: it is out of recovery before, and read-only.
    """
    found: list[Said] = []
    chosen = ""
    for at_s, text in messages(lines):
        if noticed := _DETECTED.search(text):
            found.append(Said(at_s, noticed[1], "detected", text))
            chosen = ""
        if (won := _ELECTED.search(text)) and won[1] != chosen:
            found.append(Said(at_s, won[1], "elected", text))
            chosen = won[1]
        if (ready := _PROMOTED.search(text)) and ready[1] == chosen:
            found.append(Said(at_s, ready[1], "promoted", text))
            chosen = ""
    return found
