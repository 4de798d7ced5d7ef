"""The watcher's log: a line for each thing that it does, written and read here. Pure.

2026-12-17T17:20:42.123456Z pg1 detected: server closed the connection unexpectedly; connection refused
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC, datetime
from typing import Literal, get_args

from labkit._internal import names
from labkit.ha.managers.managed_cluster import Said, dated
from labkit.results import steps

Deed = names.Phase | Literal["watched", "fenced", "refused", "failed", "returned", "started"]
_LINE = re.compile(rf"(\S+) ({'|'.join(get_args(names.Phase))}): (.*)")


def line(at_s: float, node: str, deed: Deed, text: str) -> str:
    """What the watcher did, or found, at a wall-clock time; `text` may have several lines."""
    at = datetime.fromtimestamp(at_s, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
    return f"{at} {node} {deed}: {'; '.join(part.strip() for part in text.splitlines())}"


def of_step(at_s: float, kind: str, details: Mapping[str, object]) -> str | None:
    """The line for a step of a failover; None if it has none."""
    if kind == steps.DECIDE.name:
        node = str(details["chosen"]).partition(",")[0]
        loss = details.get("loss")
        return line(at_s, node, "elected", f"it is promoted; lost: {loss}" if loss else "it is promoted")
    if kind == steps.FENCE.name and details.get("loss"):
        return line(at_s, "-", "fenced", f"lost by now: {details['loss']}")
    if kind == steps.PROMOTE.name:
        return line(at_s, str(details["node"]), "promoted", "it takes writes")
    return None


def read(lines: Iterable[str]) -> Iterator[Said]:
    """The lines of the log that report a failover."""
    for at_s, text in dated(lines):
        if found := _LINE.match(text):
            yield Said(at_s, *found.groups())  # type: ignore[arg-type]
