"""What the logs of repmgrd, and of the servers that it promotes, say about failovers. Pure.

repmgrd logs whole seconds, PostgreSQL milliseconds. So repmgrd's log is used only for what no server knows: when it
took the primary for dead.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from datetime import UTC, datetime
from typing import get_args

from labkit import names
from labkit.lab.managers.managed_cluster import Said

_WATCHER = re.compile(r"\[(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d)\] \[[A-Z]+\] (.*)")
_SERVER = re.compile(r"(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d+) UTC \[\d+\] .*?LOG:  (.*)")
_GAVE_UP = re.compile(r'unable to reconnect to node "([^"]+)" \(ID: \d+\) after \d+ attempts')
_STEPS: Mapping[str, names.Phase] = {"received promote request": "elected", "archive recovery complete": "promoted"}
_ORDER = get_args(names.Phase)


def told(watchers: Iterable[Iterable[str]], servers: Mapping[str, Iterable[str]]) -> list[Said]:
    """What the lines say of failovers and switchovers, in order of time.

    `watchers`: the log of each repmgrd, `servers`: node -> the log of its server. `detected` is the old primary's, once
    for each node that gave it up; `elected` and `promoted` are the new one's. `detected` has the end of its second, or
    the moment within it when a node was told to take over, which follows from it.
    """
    found = [said for node, lines in servers.items() for said in _promoted(node, lines)]
    elected = sorted(said.at_s for said in found if said.phase == "elected")
    for lines in watchers:
        for said in _detected(lines):
            follows = (at_s for at_s in elected if said.at_s - 1 <= at_s < said.at_s)
            found.append(replace(said, at_s=next(follows, said.at_s)))
    return sorted(found, key=lambda said: (said.at_s, _ORDER.index(said.phase)))


def _detected(lines: Iterable[str]) -> Iterable[Said]:
    for line in lines:
        if (parts := _WATCHER.match(line)) and (lost := _GAVE_UP.search(parts[2])):
            yield Said(_seconds(parts[1], "%Y-%m-%d %H:%M:%S") + 1, lost[1], "detected", parts[2])


def _promoted(node: str, lines: Iterable[str]) -> Iterable[Said]:
    for line in lines:
        if (parts := _SERVER.match(line)) and (phase := _STEPS.get(parts[2].strip())):
            yield Said(_seconds(parts[1], "%Y-%m-%d %H:%M:%S.%f"), node, phase, parts[2].strip())


def _seconds(text: str, form: str) -> float:
    return datetime.strptime(text, form).replace(tzinfo=UTC).timestamp()
