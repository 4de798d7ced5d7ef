"""Formatting and parsing of the watcher's log, which has one line per event. No I/O.

2026-12-17T17:20:42.123456Z pg1 detected: server closed the connection unexpectedly; connection refused
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC, datetime
from typing import Literal, get_args

from labkit._internal import names
from labkit.managers.managed_cluster import FailoverLogEntry, parse_timestamped_lines
from labkit.results import failover_steps

EventKind = names.FailoverPhase | Literal["watched", "fenced", "refused", "failed", "returned", "started"]
_LINE = re.compile(rf"(\S+) ({'|'.join(get_args(names.FailoverPhase))}): (.*)")


def format_line(at_s: float, node: str, event: EventKind, text: str) -> str:
    """Format an event at a wall-clock time as one log line. The lines of `text` are joined with semicolons."""
    timestamp = datetime.fromtimestamp(at_s, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
    return f"{timestamp} {node} {event}: {'; '.join(part.strip() for part in text.splitlines())}"


def format_step(at_s: float, kind: str, details: Mapping[str, object]) -> str | None:
    """Format a failover step as a log line; None if that step is not logged."""
    loss, unproven = details.get("loss"), str(details.get("unproven", ""))
    if kind == failover_steps.DECIDE.name:
        node = str(details["chosen"]).partition(",")[0]
        parts = ["it is promoted", f"lost: {loss}" if loss else "", unproven]
        return format_line(at_s, node, "elected", "; ".join(filter(None, parts)))
    if kind == failover_steps.FENCE.name and (loss or unproven):
        parts = [f"lost by now: {loss}" if loss else "", unproven]
        return format_line(at_s, "-", "fenced", "; ".join(filter(None, parts)))
    if kind == failover_steps.PROMOTE.name:
        return format_line(at_s, str(details["node"]), "promoted", "it takes writes")
    return None


def parse_watcher_log(lines: Iterable[str]) -> Iterator[FailoverLogEntry]:
    """Yield the log entries that report a phase of a failover."""
    for at_s, text in parse_timestamped_lines(lines):
        if match := _LINE.match(text):
            yield FailoverLogEntry(at_s, *match.groups())  # type: ignore[arg-type]
