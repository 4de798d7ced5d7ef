"""What can still be read from the files of a server that is down, or does not answer."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterable
from functools import partial

from labkit._internal.lsn import parse_lsn
from labkit._internal.replication import Replication
from labkit.clusters import wal
from labkit.clusters.history import History, of_files
from labkit.clusters.node import Node
from labkit.clusters.powers import Repairable
from labkit.clusters.wal import PAGE, header_bytes, is_segment
from labkit.errors import BadInput, ClusterError
from labkit.ha.failover.rules import Loss, SurveyedReplica
from labkit.ha.failover.sync_history import time_in

_REDO = re.compile(r"^Latest checkpoint's REDO location:\s+([0-9A-F]+/[0-9A-F]+)$", re.MULTILINE)
_SEGMENT = re.compile(r"^Bytes per WAL segment:\s+(\d+)$", re.MULTILINE)
_TIMELINE = re.compile(r"^Latest checkpoint's TimeLineID:\s+(\d+)$", re.MULTILINE)
# pg_waldump reads until it finds no valid record: that is how WAL ends. It names the start of the last valid one.
_LAST = re.compile(r"error in WAL record at ([0-9A-F]+/[0-9A-F]+)")
_RECORD = re.compile(r"len \(rec/tot\):\s*\d+/\s*(\d+), tx:\s*\d+, lsn: ([0-9A-F]+/[0-9A-F]+),.* desc: (\w+)(.*)")
# A primary writes whole pages, filled with zeros: its WAL never ends in one of these ways (xlogreader.c).
_DAMAGED = re.compile(r"data checksum|prev-link|resource manager ID|contrecord (?:length|flag)|too long")
_COMMITS = ("COMMIT", "COMMIT_PREPARED", "PREPARE")
_STARTUP_FAILED = re.compile(r"LOG:  startup process \(PID \d+\) exited with exit code 1")
_LOG_LINES = 2000
PROMOTE = "promote"
"""The file by which pg_ctl and pg_promote ask a server to promote."""


def last_lsn(node: Node) -> int | None:
    """Where the last record of its WAL ends, or ended at this moment if the server hangs; None if its files cannot be
    read."""
    return _read_to_end(node)[0]


def sure_end(node: Node) -> int | None:
    """Where a primary's WAL ends; None also if its WAL is damaged, and continues past the place where reading stops."""
    end, goes_on = _read_to_end(node)
    if not goes_on:
        return end
    again = last_lsn(node)
    return None if again == end else again  # else it is still being written


def _read_to_end(node: Node) -> tuple[int | None, bool]:
    """Where reading its WAL stops, and whether there is more behind that."""
    control = node.control
    if not isinstance(control, Repairable):
        return None, False
    with contextlib.suppress(ClusterError):
        found = control.program("pg_controldata", f"--pgdata={control.data}")
        redo, timeline, segment = (pattern.search(found) for pattern in (_REDO, _TIMELINE, _SEGMENT))
        if redo and timeline and segment:
            size = int(segment[1])
            if written := segments(control.names("pg_wal"), int(timeline[1]), size):
                newest, first, end = written
                # A promoted server writes its new timeline into the control file only with the checkpoint that follows.
                start = parse_lsn(redo[1]) if newest == int(timeline[1]) else first
                return _stop(partial(wal.dump, control, size, newest), start, end, size)
    return None, False


def _stop(dump: Callable[..., str], start: int, end: int, segment_bytes: int) -> tuple[int | None, bool]:
    try:
        dump((start, end), "--quiet")
    except ClusterError as error:
        said = str(error)
    else:
        return end, False
    last = _LAST.search(said)
    if last is None or (record := _RECORD.search(dump((parse_lsn(last[1]), end), "--limit=1"))) is None:
        return None, False
    stop = record_end(parse_lsn(last[1]), int(record[1]), segment_bytes)
    if _DAMAGED.search(said):
        return stop, True
    # Zeros look like the end of WAL. They may reach over the header of the next page.
    for page in range(stop // PAGE + 1, min(stop // PAGE + 3, end // PAGE)):
        with contextlib.suppress(ClusterError):
            return stop, bool(dump((page * PAGE, end), "--limit=1"))
    return stop, False


def record_end(start: int, length: int, segment_bytes: int) -> int:
    """Where a WAL record ends that begins at `start`: the headers of the pages that it runs across come on top, and
    records are aligned to 8 bytes (xlogreader.c, XLogDecodeNextRecord)."""
    at, left = start, length
    while left > (room := PAGE - at % PAGE):
        at, left = at + room, left - room
        at += header_bytes(at, segment_bytes)
    return -(-(at + left) // 8) * 8


def lacking(node: Node, end: int | None, survivor: SurveyedReplica) -> Loss | None:
    """What a lost primary has, up to `end` of its WAL, and a survivor has not; None if that is nothing, or if its files
    cannot be read."""
    control, has = node.control, survivor.has
    if survivor.stray:
        return Loss(0, node=node.name)
    if end is None or not isinstance(control, Repairable) or (own := history(node)) is None:
        return None
    newest = own.timeline
    if survivor.timeline is not None and survivor.timeline < newest:
        has = min([has, *(fork.at for number, fork in own.forks.items() if number > survivor.timeline)])
        if not own.was_on(survivor.timeline):
            return Loss(0, node=node.name)
    if has >= end:
        return None
    try:
        size = _segment_bytes(control)
        # From the start of a segment: the record may have begun before that the survivor has a part of.
        text = wal.dump(control, size, newest, ((has - 1) // size * size, end), "--rmgr=Transaction")
    except ClusterError:
        return Loss(end - has, node=node.name)
    commits = [record for record in _RECORD.finditer(text) if record[3] in _COMMITS]
    times = [time_in(each[4]) for each in commits if record_end(parse_lsn(each[2]), int(each[1]), size) > has]
    oldest = None if None in times else min(filter(None, times), default=None)
    return Loss(end - has, len(times), node.name, oldest)


def history(node: Node) -> History | None:
    """None if its files cannot be read."""
    control = node.control
    if isinstance(control, Repairable):
        with contextlib.suppress(ClusterError, ValueError):
            return of_files(control.names("pg_wal"), control.read)
    return None


def slots(node: Node) -> list[str]:
    """The names of its replication slots, as far as its files can be read."""
    control = node.control
    if isinstance(control, Repairable):
        with contextlib.suppress(ClusterError):
            return control.names("pg_replslot")
    return []


def timeline(node: Node) -> int | None:
    """The newest timeline of which it has WAL; None if its files cannot be read."""
    control = node.control
    if isinstance(control, Repairable):
        with contextlib.suppress(ClusterError):
            return max((int(name[:8], 16) for name in control.names("pg_wal") if is_segment(name)), default=None)
    return None


def has_standby_signal(node: Node) -> bool | None:
    """Whether it is a replica, or would be one if it were started; None if its files cannot be read."""
    control = node.control
    if isinstance(control, Repairable):
        with contextlib.suppress(ClusterError):
            return "standby.signal" in control.names(".")
    return None


def is_told_to_promote(node: Node) -> bool:
    """Whether a replica has a request to promote that it has yet to take, or has taken one and not ended it."""
    control = node.control
    if isinstance(control, Repairable):
        with contextlib.suppress(ClusterError):
            if PROMOTE in control.names("."):
                return True
    return control.running() and has_begun_promotion(node)


def has_begun_promotion(node: Node) -> bool:
    """Whether its server has taken a request to promote since it started.

    Only the log shows it: the request's file is deleted at once, and standby.signal when all WAL is replayed.
    """
    with contextlib.suppress(ClusterError):
        since_start = node.control.log_tail(_LOG_LINES).rpartition("LOG:  starting PostgreSQL")[2]
        return "LOG:  received promote request" in since_start
    return False


def promotion_crashed(node: Node) -> bool:
    """Return whether a server has ended because its startup process failed during a promotion.

    It has accepted no write, though it may have deleted standby.signal: the history file is written after that.
    """
    if node.control.running():
        return False
    _, request, since = node.control.log_tail(_LOG_LINES).rpartition("LOG:  received promote request")
    return bool(request and _STARTUP_FAILED.search(since)) and "ready to accept connections" not in since


def waldump(control: Repairable, timeline: int, start: int, end: int, *options: str) -> str:
    """What pg_waldump says of the WAL from one LSN to another. Raises ClusterError."""
    return wal.dump(control, _segment_bytes(control), timeline, (start, end), *options)


def _segment_bytes(control: Repairable) -> int:
    size = _SEGMENT.search(control.program("pg_controldata", f"--pgdata={control.data}"))
    assert size is not None
    return int(size[1])


def segments(names: Iterable[str], timeline: int, segment_bytes: int) -> tuple[int, int, int] | None:
    """The newest timeline, where its first WAL segment begins and its last one ends; None if there is none, or if it
    is older than `timeline`, that of the control file.

    `names` are those of pg_wal. A segment's name is its timeline and its number, the latter in two parts: which 4 GiB,
    and which segment of these (PostgreSQL's XLogFileName); each has eight hexadecimal digits.
    """
    there = [name for name in names if is_segment(name)]
    newest = max((int(name[:8], 16) for name in there), default=0)
    if newest < max(1, timeline):
        return None
    numbers = [
        int(name[8:16], 16) * (2**32 // segment_bytes) + int(name[16:], 16)
        for name in there
        if int(name[:8], 16) == newest
    ]
    return newest, min(numbers) * segment_bytes, (max(numbers) + 1) * segment_bytes


def promised(node: Node) -> Replication | None:
    """What its commits waited for, as its files set it; None if they cannot be read."""
    control = node.control
    if not isinstance(control, Repairable):
        return None
    try:
        names, level = control.setting("synchronous_standby_names"), control.setting("synchronous_commit")
        return Replication.from_setting(names, level)
    except (ClusterError, BadInput):
        return None
