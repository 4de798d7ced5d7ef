"""Reading a node's log from its file or its container, and `Node.log`."""

from __future__ import annotations

import contextlib
import re
import warnings
from collections import deque
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Protocol, runtime_checkable

from labkit._internal.log_entries import LogEntry, parse_entries
from labkit._internal.log_translations import LOG_REDIRECTED
from labkit._internal.remedies import make_text_remedy
from labkit._internal.secret_masking import mask_known_secrets
from labkit.clusters.waiting import NodeWithLog
from labkit.errors import BadInput, ClusterError

if TYPE_CHECKING:
    import pandas as pd

MAX_ENTRIES = 100_000
_MAX_CONTAINER_LINES = 500_000
NO_LOG_ACCESS = "the log of an attached server is on its own machine, and labkit only has an SQL connection to it"
_REDIRECTED = re.compile("|".join(map(re.escape, LOG_REDIRECTED)))


@runtime_checkable
class SupportsTimestampedLog(Protocol):
    """A node whose log Docker keeps, with a timestamp for each line."""

    def read_timestamped_log(self, lines: int, since_s: float | None = None) -> list[tuple[float, str]]:
        """Return the last lines, unmasked, with Unix times on the engine's clock. Raises ClusterError."""
        ...

    def read_clock_offset_s(self) -> float: ...


@runtime_checkable
class HasKnownSecrets(Protocol):
    """A node with passwords that the user chose, which its entrypoint or its clients may write to the log."""

    def list_secrets(self) -> set[str]: ...


def mask_node_secrets(node: NodeWithLog | None, messages: Sequence[str]) -> Sequence[str]:
    """Mask the node's known secrets in messages from its log. Raises ClusterError."""
    if not (messages and node and isinstance(node.control, HasKnownSecrets)):
        return messages
    joined = "\0".join(message.replace("\0", "") for message in messages)  # one call is much faster than many
    return mask_known_secrets(joined, node.control.list_secrets(), "********").split("\0")


def read_raw_tail(node: NodeWithLog, lines: int = 20, since_s: float | None = None) -> str:
    """Return the unmasked end of a log, for parsing; "" if it is unreadable. `since_s` applies only to a container."""
    if not isinstance(node.control, SupportsTimestampedLog):
        return node.control.log_tail(lines)
    with contextlib.suppress(ClusterError):  # for example, under the logging driver "none"
        since_s = since_s and since_s + node.control.read_clock_offset_s()
        return "\n".join(line for _, line in node.control.read_timestamped_log(lines, since_s))
    return ""


def find_log_file(node: NodeWithLog) -> Path | None:
    """Return the log file of an embedded server; None for any other node."""
    if isinstance(node.control, SupportsTimestampedLog):
        return None
    file = node.control.describe_location().get("log")
    return Path(str(file)) if file else None


def explain_redirected_log(node: NodeWithLog) -> str:
    """Explain that the server has stopped logging to stderr, if the end of its log says so; otherwise return ""."""
    if not _REDIRECTED.search(read_raw_tail(node, 4)):
        return ""
    return "labkit reads only stderr, but logging_collector or log_destination sends the log elsewhere"


def tabulate_log(node: NodeWithLog, pattern: str | re.Pattern[str] | None) -> pd.DataFrame:
    """Return the frame of `Node.log`."""
    import pandas as pd  # imported late, because it is slow to load

    from labkit._internal.full_text_frame import LogFrame

    try:
        regex = pattern if isinstance(pattern, re.Pattern) else re.compile("" if pattern is None else pattern, re.M)
    except (re.error, TypeError) as error:
        raise BadInput(f"pattern: {pattern!r:.60} is not a regular expression: {error}") from None
    entries, match_count = deque[LogEntry](maxlen=MAX_ENTRIES), 0
    for entry in parse_entries(_read_lines(node)):
        labels = {"", f"{entry.level}:  ", f"{entry.logged_level}:  "}
        if (message := entry.message) and any(regex.search(label + message) for label in labels):
            entries.append(entry)
            match_count += 1
    if match_count > len(entries):
        warnings.warn(f"{node.name}: showing the last {len(entries):,} of {match_count:,} log entries", stacklevel=3)
    if reason := explain_redirected_log(node):
        warnings.warn(f"{node.name}: {reason}", stacklevel=3)
    messages = mask_node_secrets(node, [entry.message for entry in entries])
    rows = [(entry.parse_time(), node.name, entry.level, text) for entry, text in zip(entries, messages, strict=True)]
    frame = pd.DataFrame(rows, columns=["time", "node", "level", "message"])
    return LogFrame(frame.astype({"time": "datetime64[ms]", "node": str, "level": str, "message": str}))


def _read_lines(node: NodeWithLog) -> Iterator[str]:
    if isinstance(node.control, SupportsTimestampedLog):
        lines = node.control.read_timestamped_log(_MAX_CONTAINER_LINES)
        if len(lines) >= _MAX_CONTAINER_LINES:
            warnings.warn(f"{node.name}: only the last {len(lines):,} lines of the log were read", stacklevel=6)
        yield from (line for _, line in lines)
    elif (file := find_log_file(node)) is None:
        raise ClusterError(NO_LOG_ACCESS, node=node.name, remedy=make_text_remedy("read the log on that machine"))
    elif file.exists():
        with file.open(encoding="utf-8", errors="replace", newline="\n") as opened:
            yield from (line.removesuffix("\n") for line in opened)
