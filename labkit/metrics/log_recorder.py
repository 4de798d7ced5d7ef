"""Recording of what the servers log during a run.

Docker timestamps each line of a container's log. A log file is polled instead, so the time of each entry is known to
within one poll, whatever log_line_prefix and log_timezone are. A timestamp in the prefix then refines that time.
"""

import contextlib
import datetime as dt
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from labkit._internal.log_entries import LogEntry, parse_entries
from labkit._internal.log_values import omit_values_from_entry
from labkit._internal.number_formatting import MIB
from labkit.clusters.cluster import Cluster
from labkit.clusters.logs import node_log, server_log
from labkit.clusters.node import Node
from labkit.errors import LabkitError
from labkit.results import json_files, layout
from labkit.results.store import Run

MAX_BYTES_PER_NODE = 4 * MIB
_MAX_CONTAINER_LINES = 20_000
_POLL_INTERVAL_S = 0.25


class _Chunk(NamedTuple):
    """The lines that were written to a log between two polls, at `from_ns` and `to_ns` on the run's clock."""

    content: bytes
    from_ns: int
    to_ns: int
    unix_s: float  # the wall-clock time at `to_ns`

    def locate_entry(self, entry: LogEntry) -> int:
        """Return the time of an entry on the run's clock."""
        if (logged_at := entry.parse_time()) is None:
            return (self.from_ns + self.to_ns) // 2
        age_s = self.unix_s - logged_at.replace(tzinfo=dt.UTC).timestamp()
        age_s -= server_log.round_to_zone_offset(age_s)
        return min(max(self.to_ns - round(age_s * 1e9), self.from_ns), self.to_ns)


class _FileFollower:
    """A reader of the lines appended to a log file. Of a large log, it keeps the beginning and the end."""

    def __init__(self, file: Path, run: Run, *, is_new: bool) -> None:
        self._file, self._run, self._polled_ns = file, run, run.now_ns()
        self._offset = 0 if is_new or not file.exists() else file.stat().st_size
        self._head, self._tail = list[_Chunk](), deque[_Chunk]()
        self._head_bytes = self._tail_bytes = self.omitted_bytes = 0

    def poll(self) -> None:
        """Read the complete lines that were appended since the last poll. Raises OSError."""
        from_ns, self._polled_ns, limit = self._polled_ns, self._run.now_ns(), MAX_BYTES_PER_NODE // 2
        if (size := self._file.stat().st_size) == self._offset:
            return
        with self._file.open("rb") as opened:
            opened.seek(self._offset if self._offset <= size else 0)  # The file may have been truncated.
            if content := self._read_lines(opened, limit - self._head_bytes):
                self._head.append(_Chunk(content, from_ns, self._run.now_ns(), time.time()))
                self._head_bytes += len(content)
            self._offset = opened.tell()
            if size - self._offset > limit - self._head_bytes:
                self._head_bytes = limit
                if size - self._offset > limit:
                    opened.seek(size - limit)
                    opened.readline(limit)
                    self.omitted_bytes += opened.tell() - self._offset
                if content := self._read_lines(opened, limit):
                    self._tail.append(_Chunk(content, from_ns, self._run.now_ns(), time.time()))
                    self._tail_bytes += len(content)
                self._offset = opened.tell()
        while self._tail_bytes > limit:
            dropped = len(self._tail.popleft().content)
            self._tail_bytes, self.omitted_bytes = self._tail_bytes - dropped, self.omitted_bytes + dropped

    @staticmethod
    def _read_lines(opened: BinaryIO, limit: int) -> bytes:
        """Read up to `limit` bytes, and leave an incomplete last line unread."""
        lines, newline, rest = opened.read(limit).rpartition(b"\n")
        opened.seek(-len(rest), os.SEEK_CUR)
        return lines + newline

    def iter_entries(self) -> Iterator[tuple[int, LogEntry]]:
        """Yield each entry with its time on the run's clock."""
        parts = [self._head, list(self._tail)] if self.omitted_bytes else [[*self._head, *self._tail]]
        for chunks in parts:
            lines = [(chunk, line) for chunk in chunks for line in chunk.content.split(b"\n")[:-1]]
            entries = list(parse_entries(line.decode(errors="replace") for _, line in lines))
            if chunks is self._head:
                del entries[-1:]  # The cut may have removed the CONTEXT that identifies the text of RAISE.
            for entry in entries:
                # Skip the rest of an entry whose start is missing: it may hold a password that is not recognizable.
                if not entry.raw_lines[0].startswith("\t"):
                    yield lines[entry.line_number][0].locate_entry(entry), entry


@contextlib.contextmanager
def record_server_logs(run: Run, cluster: Cluster, mask: Callable[[str], str] = str) -> Iterator[None]:
    """Store the nodes' log entries of the with-block in the run, without users' data. `mask` removes other secrets."""
    since_s, stopped = time.time(), threading.Event()
    followers: dict[str, _FileFollower | None] = {}

    def poll_files(*, is_new: bool = True) -> None:
        for node in list(cluster.nodes):  # A node may be added or removed during the run.
            with contextlib.suppress(LabkitError, OSError):
                if node.name not in followers:
                    file = node_log.find_log_file(node)
                    followers[node.name] = _FileFollower(file, run, is_new=is_new) if file else None
                if follower := followers[node.name]:
                    follower.poll()

    def poll_until_stopped() -> None:
        while not stopped.wait(_POLL_INTERVAL_S):
            poll_files()

    poll_files(is_new=False)
    thread = threading.Thread(target=poll_until_stopped, name="labkit-log-recorder", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()
        poll_files()
        nodes, records = {node.name: node for node in cluster.nodes}, list[dict[str, Any]]()
        is_terse = has_terse_logs(run)
        for name in nodes | followers:
            entries, problem = _collect_entries(run, nodes.get(name), followers.get(name), since_s)
            try:
                texts = node_log.mask_node_secrets(
                    nodes.get(name), [omit_values_from_entry(each, is_terse=is_terse) for _, each in entries]
                )
            except LabkitError as error:
                texts, problem = [], f"the log could not be read: {error.reason}"
            records += [{"node": name, "problem": problem}] if problem else []
            # Mask all messages in one call, which is slow if the workload has many secrets.
            messages = mask("\0".join(text.replace("\0", "") for text in texts)).split("\0")
            records += [
                {"t_ns": t_ns, "node": name, "level": entry.level, "message": message}
                for (t_ns, entry), message in zip(entries, messages, strict=False)
                if message
            ]
        with contextlib.suppress(OSError):  # A full disk must not hide the error that the load reports.
            json_files.append_json_lines(run.path / layout.SERVER_LOG, records)


def has_terse_logs(run: Run) -> bool:
    """Return whether any node had log_error_verbosity = terse when the run began."""
    return any(node.settings.get("log_error_verbosity") == "terse" for node in run.record.nodes)


def _collect_entries(
    run: Run, node: Node | None, follower: _FileFollower | None, since_s: float
) -> tuple[list[tuple[int, LogEntry]], str]:
    """Return a node's entries with their times on the run's clock, and the reason if some are missing."""
    entries, problem = list[tuple[int, LogEntry]](), ""
    try:
        if follower:
            entries = list(follower.iter_entries())
            if follower.omitted_bytes:
                problem = f"the log was truncated: {follower.omitted_bytes:,} bytes from its middle are not stored"
        elif node and isinstance(node.control, node_log.SupportsTimestampedLog):
            offset_s = node.control.read_clock_offset_s()
            lines = node.control.read_timestamped_log(_MAX_CONTAINER_LINES, since_s + offset_s)
            first, size = len(lines), 0
            while first and (size := size + len(lines[first - 1][1])) <= MAX_BYTES_PER_NODE:
                first -= 1
            if first or len(lines) >= _MAX_CONTAINER_LINES:
                problem = f"the log was truncated: only its last {len(lines) - first:,} lines are stored"
            epoch_unix_ns = time.time_ns() - run.now_ns() + round(offset_s * 1e9)
            entries = [
                (round(lines[first + entry.line_number][0] * 1e9) - epoch_unix_ns, entry)
                for entry in parse_entries(line for _, line in lines[first:])
                if not entry.raw_lines[0].startswith("\t")
            ]
        elif node:
            return [], node_log.NO_LOG_ACCESS
        return entries, problem or (node_log.explain_redirected_log(node) if node else "")
    except (LabkitError, OSError) as error:
        return entries, f"the log could not be read: {error.reason if isinstance(error, LabkitError) else error}"
