"""What the logs of repmgrd, and of the servers that it promotes, say about failovers. Pure.

repmgrd logs whole seconds, PostgreSQL milliseconds. So repmgrd's log is used only for what no server knows: when it
took the primary for dead.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import get_args

from labkit._internal import names
from labkit.ha.managers.managed_cluster import Said, dated, messages

_GAVE_UP = re.compile(r'unable to reconnect to node "([^"]+)" \(ID: \d+\) after \d+ attempts')
_STEPS: Mapping[str, names.Phase] = {"received promote request": "elected", "archive recovery complete": "promoted"}
_ORDER = get_args(names.Phase)


def told(watchers: Iterable[Iterable[str]], servers: Mapping[str, Iterable[str]]) -> list[Said]:
    """What the lines say of failovers and switchovers, in order of time.

    `watchers`: the log of each repmgrd, `servers`: node -> the log of its server. `detected` is the old primary's, once
    for each node that gave it up; `elected` and `promoted` are the new one's. `detected` has the end of its second, or
    the moment within it when a node was told to take over, which follows from it.
    """
    found = [
        Said(at_s, node, phase, text.strip())
        for node, lines in servers.items()
        for at_s, text in messages(lines)
        if (phase := _STEPS.get(text.strip()))
    ]
    elected = sorted(said.at_s for said in found if said.phase == "elected")
    for lines in watchers:
        for second_s, text in dated(lines):
            if lost := _GAVE_UP.search(text):
                follows = (at_s for at_s in elected if second_s <= at_s < second_s + 1)
                found.append(Said(next(follows, second_s + 1), lost[1], "detected", text.partition("] ")[2]))
    return sorted(found, key=lambda said: (said.at_s, _ORDER.index(said.phase)))
