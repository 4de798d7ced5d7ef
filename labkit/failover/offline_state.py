"""The state of a stopped or unresponsive server, read from its data directory and its log.

A primary's log also shows when synchronous replication was in force: the postmaster logs each change of a setting, and
a WAL sender logs when its standby becomes synchronous. The last value of `synchronous_standby_names` does not prove
that every commit waited for a replica. An operator may have cleared the setting for a while, and any standby with a
matching name can acknowledge commits, including one outside the cluster. The log proves something only
if it is complete, which log_completeness.py checks.
"""

import contextlib
import math
import re
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from functools import partial

from labkit._internal.lsn import parse_lsn
from labkit._internal.number_formatting import join_with_and
from labkit._internal.sync_replication_setting import SyncReplicationSetting, list_standby_names
from labkit.clusters.capabilities import SupportsOfflineFileAccess, list_files_or_none
from labkit.clusters.logs import server_log
from labkit.clusters.logs.server_log import STARTUP_MESSAGE, parse_timestamp
from labkit.clusters.node import Node
from labkit.clusters.replication import wal
from labkit.clusters.replication.sync_replication import SYNC_STANDBY_LOG_LINE
from labkit.clusters.replication.timeline_history import TimelineHistory, read_history_from_files
from labkit.clusters.replication.wal import PAGE_BYTES, is_segment_file_name, page_header_size
from labkit.errors import BadInput, ClusterError
from labkit.failover import log_completeness
from labkit.failover.rules import SurveyedReplica, UnreplicatedWal

_REDO = re.compile(r"^Latest checkpoint's REDO location:\s+([0-9A-F]+/[0-9A-F]+)$", re.MULTILINE)
_SEGMENT = re.compile(r"^Bytes per WAL segment:\s+(\d+)$", re.MULTILINE)
_CLEAN_SHUTDOWN = re.compile(r"^Database cluster state:\s+shut down( in recovery)?$", re.MULTILINE)
_TIMELINE = re.compile(r"^Latest checkpoint's TimeLineID:\s+(\d+)$", re.MULTILINE)
# pg_waldump always ends with an error at the first invalid record. The message names the start of the last valid one.
_LAST_VALID_RECORD = re.compile(r"error in WAL record at ([0-9A-F]+/[0-9A-F]+)")
_RECORD = re.compile(r"len \(rec/tot\):\s*\d+/\s*(\d+), tx:\s*\d+, lsn: ([0-9A-F]+/[0-9A-F]+),.* desc: (\w+)(.*)")
# These pg_waldump errors mean that the WAL is damaged (xlogreader.c). They do not occur at the normal end of a
# primary's WAL, because a primary fills the rest of the last page with zeros.
_DAMAGED = re.compile(r"data checksum|prev-link|resource manager ID|contrecord (?:length|flag)|too long")
_COMMITS = ("COMMIT", "COMMIT_PREPARED", "PREPARE")
_STARTUP_FAILED = re.compile(r"startup process \(PID \d+\) exited with exit code 1")
_PROMOTE_MESSAGE = "received promote request"
PROMOTE_FILE = "promote"
"""The signal file with which pg_ctl and pg_promote() ask a server to promote."""

# The log has a setting's name as it is spelled in the file. A value with a line break continues on the next line.
_CHANGED = re.compile(
    r'parameter "(synchronous_standby_names|synchronous_commit)" (?:changed to "(?:(.*)"$)?|(removed))', re.IGNORECASE
)
_LOGICAL_DECODING_MESSAGE = "starting logical decoding for slot"
_PROCESS_ID = re.compile(r"\[(\d+)\]")
_STANDBY_NAMES = "synchronous_standby_names"
_DEFAULTS = {_STANDBY_NAMES: "", "synchronous_commit": "on"}
_UNREADABLE_TIMES = (
    "labkit cannot read from the primary's log when synchronous replication began (that needs %m in log_line_prefix, "
    "and a known log_timezone such as 'UTC'; set them on every node, and restart the nodes)"
)


@dataclass
class SyncReplicationHistory:
    """The periods in which a primary's commits waited for enough replicas, according to its log.

    "Enough" means as many as its last synchronous replication setting requires. Times are Unix times on the primary's
    clock.

    Attributes:
        in_force_since: the time since which the setting has certainly required enough replicas. This is the server's
            last start, or a later change that may have made the setting stricter. Infinite if the log does not reach
            back to the start.
        has_sync_standby: whether the log shows a standby becoming synchronous after `in_force_since`.
        weaker_until: the last time at which commits waited for too few replicas, or for standbys outside the cluster.
            None if the log shows no such time.
        lacks_change_time: whether `weaker_until` is infinite only because a log line has no readable time.
        external_standbys: synchronous standbys since the last start that are not members of the cluster.
        external_until: for each such standby, also before the last start, the last time at which it could acknowledge
            commits. Infinite if it could until the end.
    """

    in_force_since: float = math.inf
    has_sync_standby: bool = False
    weaker_until: float | None = None
    lacks_change_time: bool = False
    external_standbys: set[str] = field(default_factory=set)
    external_until: dict[str, float] = field(default_factory=dict)

    def list_external_standbys_since(self, missing_since: float | None) -> list[str]:
        """Return the standbys outside the cluster that could acknowledge commits at or after `missing_since`."""
        return sorted(name for name, until in self.external_until.items() if (missing_since or 0) <= until)

    def explain_unproven_quorum(self, missing_since: float | None, replayed_until: float | None) -> str:
        """Explain why clients may have seen unreplicated commits acknowledged, or return "" if the log rules it out.

        The log must show that synchronous replication has been in force since before the first unreplicated commit.
        `missing_since` is the earliest possible time of that commit. `replayed_until` is the time up to which a replica
        has replayed all commits.
        """
        if reason := self.find_evidence_of_acknowledged_loss(missing_since):
            return reason
        # A logged change of the setting does not prove that commits waited, because the postmaster logs it before the
        # backends apply it. So also require evidence that a standby was connected after the change.
        had_replica = self.has_sync_standby or (replayed_until or 0) > self.in_force_since
        if had_replica and (missing_since or 0) > self.in_force_since:
            return ""
        return "the primary's log does not show that commits waited for synchronous_standby_names"

    def find_evidence_of_acknowledged_loss(self, missing_since: float | None) -> str:
        """Describe any sign in the log that unreplicated commits were acknowledged; "" if there is none.

        There are two signs: a synchronous standby outside the cluster, and commits that waited for too few replicas at
        or after `missing_since`, the earliest possible time of the first unreplicated commit. A change to a stricter
        setting at an unknown time counts as the second sign, because it may have followed that commit.
        """
        if self.external_standbys:
            return f"{join_with_and(sorted(self.external_standbys))}, outside this cluster, could acknowledge commits"
        if self.lacks_change_time:
            return _UNREADABLE_TIMES
        if self.weaker_until is not None and (missing_since or 0) <= self.weaker_until:
            return "commits may have been made while synchronous_standby_names or synchronous_commit was lower"
        return ""


def parse_sync_history(log: str, nodes: Collection[str], replicas_needed: int) -> SyncReplicationHistory:
    """Extract the history of synchronous replication from a primary's log.

    `nodes` names the cluster's nodes. `replicas_needed` is the number of standbys that a commit waits for under the
    server's last setting.
    """
    parser = _SyncHistoryParser(nodes, replicas_needed)
    for prefix, message in server_log.parse_log_entries(log):
        if message.startswith(STARTUP_MESSAGE):
            parser.record_server_start(prefix)
        elif message.startswith(_LOGICAL_DECODING_MESSAGE):
            parser.record_logical_sender(prefix)
        elif announced := SYNC_STANDBY_LOG_LINE.match(message):
            parser.record_sync_standby(prefix, announced[1])
        elif changed := _CHANGED.match(message):
            parser.record_setting_change(prefix, *_parse_setting_change(changed))
    return parser.finish_history()


class _SyncHistoryParser:
    """The state of `parse_sync_history`, with a method for each kind of log entry. `prefix` is an entry's prefix."""

    def __init__(self, nodes: Collection[str], replicas_needed: int) -> None:
        self._nodes, self._replicas_needed = nodes, replicas_needed
        self._history = SyncReplicationHistory()
        self._has_start = False
        self._standbys_by_setting: dict[str, int] = {}
        """For synchronous_standby_names and synchronous_commit, the number of standbys that a commit waits for,
        judging by the last change of that setting since the server's start."""
        self._logical_senders: set[str] = set()
        """The process IDs of the WAL senders that have started logical decoding."""

    def record_server_start(self, prefix: str) -> None:
        """Begin a new history. Of the earlier one, keep the times until which commits were less protected."""
        earlier, started_at = self._history, _parse_time_or_infinity(prefix)
        weaker_until = earlier.weaker_until
        if earlier.external_standbys or self._waits_for_too_few_standbys():
            weaker_until = started_at
        external_until = {name: min(until, started_at) for name, until in earlier.external_until.items()}
        self._history = SyncReplicationHistory(
            in_force_since=started_at, weaker_until=weaker_until, external_until=external_until
        )
        self._has_start = True
        self._standbys_by_setting = {}
        self._logical_senders = set()

    def record_logical_sender(self, prefix: str) -> None:
        self._logical_senders.add(_find_process_id(prefix))

    def record_sync_standby(self, prefix: str, application_name: str) -> None:
        self._history.has_sync_standby = True
        standby = application_name.lower()  # standby names are case-insensitive
        # A subscriber is outside the cluster even if it uses the name of a member.
        is_subscriber = _find_process_id(prefix) in self._logical_senders
        if standby not in self._nodes or is_subscriber:
            self._history.external_standbys.add(standby)
            self._history.external_until[standby] = math.inf

    def record_setting_change(self, prefix: str, name: str, value: str | None) -> None:
        """Record a new value of synchronous_standby_names or synchronous_commit. None is an unknown value."""
        if self._count_standbys_before_change(name) < self._replicas_needed:
            changed_at = _parse_time_or_infinity(prefix)
            self._history.in_force_since = changed_at
            self._history.weaker_until = changed_at
            self._history.has_sync_standby = False
        if name == _STANDBY_NAMES:
            self._update_external_standbys(prefix, value)
        self._standbys_by_setting[name] = _count_required_standbys(name, value or "", self._replicas_needed)

    def finish_history(self) -> SyncReplicationHistory:
        """Complete the history of synchronous replication settings, once the whole log is read, and return it."""
        history = self._history
        history.lacks_change_time = history.weaker_until == math.inf
        # The configuration files may require more standbys than the last value in the log, if the server never
        # reloaded them. Commits then waited for too few replicas until the primary failed.
        if self._waits_for_too_few_standbys():
            history.weaker_until = math.inf
            history.lacks_change_time = False
        # A log that does not reach back to the server's start proves nothing: a standby outside the cluster may have
        # become synchronous in the missing part.
        if not self._has_start:
            history.in_force_since = math.inf
        return history

    def _waits_for_too_few_standbys(self) -> bool:
        return any(count < self._replicas_needed for count in self._standbys_by_setting.values())

    def _count_standbys_before_change(self, name: str) -> int:
        """Return how many standbys the setting `name` has certainly required until now."""
        if name in self._standbys_by_setting:
            return self._standbys_by_setting[name]
        # The log does not show a setting's value at startup. But if a standby has become synchronous,
        # synchronous_standby_names must have required at least one.
        if name == _STANDBY_NAMES and self._history.has_sync_standby:
            return 1
        return 0

    def _update_external_standbys(self, prefix: str, standby_names: str | None) -> None:
        """Record until when each external standby could acknowledge commits, given a new synchronous_standby_names."""
        external_until = self._history.external_until
        for standby in self._history.external_standbys:
            if _may_list_standby(standby_names, standby):
                external_until[standby] = math.inf
            else:
                external_until[standby] = min(external_until[standby], _parse_time_or_infinity(prefix))


def _parse_setting_change(changed: re.Match[str]) -> tuple[str, str | None]:
    """Return the setting and its new value in a match of _CHANGED. The value is None if it has a line break."""
    name, value, was_removed = changed[1].lower(), changed[2], changed[3]
    if was_removed:
        return name, _DEFAULTS[name]
    return name, value


def _may_list_standby(standby_names: str | None, standby: str) -> bool:
    """Return whether a value of synchronous_standby_names matches `standby`. An unknown value may match any."""
    if standby_names is None:
        return True
    listed = {name.lower() for name in list_standby_names(standby_names)}
    return standby in listed or "*" in listed


def _parse_time_or_infinity(prefix: str) -> float:
    """Return the time in a log line's prefix. Without one, return infinity: the entry may follow any commit."""
    return parse_timestamp(prefix) or math.inf


def _find_process_id(prefix: str) -> str:
    """Return the process ID in a log line's prefix. Without one, return "": any WAL sender may then be logical."""
    return match[1] if (match := _PROCESS_ID.search(prefix)) else ""


def _count_required_standbys(name: str, value: str, replicas_needed: int) -> int:
    """Return how many standbys a commit waits for if the setting `name` has this `value`.

    `name` is synchronous_standby_names or synchronous_commit. For synchronous_commit the result is 0 if the value is
    `off` or `local`, and otherwise `replicas_needed`.
    """
    if name != _STANDBY_NAMES:
        return replicas_needed if log_completeness.waits_for_replicas(value) else 0
    try:
        return SyncReplicationSetting.from_standby_names(value).guaranteed_replicas
    except BadInput:
        return 0


def was_shut_down_cleanly(control: SupportsOfflineFileAccess) -> bool:
    """Return whether pg_controldata shows a clean shutdown, which flushes all WAL. Raises ClusterError."""
    controldata = control.run_program("pg_controldata", f"--pgdata={control.data_directory_path}")
    return bool(_CLEAN_SHUTDOWN.search(controldata))


def read_last_lsn(node: Node) -> int | None:
    """Return the end of the node's last WAL record, or None if its files cannot be read.

    If the server only hangs, it may write more WAL later.
    """
    return _scan_wal_to_end(node)[0]


def read_primary_wal_end(node: Node) -> int | None:
    """Return the end of a primary's WAL, or None if the WAL is unreadable or continues past a damaged record."""
    end, has_more = _scan_wal_to_end(node)
    if not has_more:
        return end
    reread = read_last_lsn(node)
    # If the end LSN has moved between the two reads, the WAL is still being written and is not damaged.
    return None if reread == end else reread


def _scan_wal_to_end(node: Node) -> tuple[int | None, bool]:
    """Return the LSN at which the node's valid WAL ends, and whether more WAL follows, which suggests damage."""
    control = node.control
    if not isinstance(control, SupportsOfflineFileAccess):
        return None, False
    with contextlib.suppress(ClusterError):
        controldata = control.run_program("pg_controldata", f"--pgdata={control.data_directory_path}")
        redo, timeline, segment = (pattern.search(controldata) for pattern in (_REDO, _TIMELINE, _SEGMENT))
        if redo and timeline and segment:
            segment_bytes = int(segment[1])
            if segment_range := find_wal_segment_range(control.list_files("pg_wal"), int(timeline[1]), segment_bytes):
                newest_timeline, first, end = segment_range
                # Scan from the last checkpoint, unless it is on an older timeline: after a promotion, pg_control shows
                # the new timeline only from the next checkpoint on.
                start = parse_lsn(redo[1]) if newest_timeline == int(timeline[1]) else first
                return _find_end_of_valid_wal(
                    partial(wal.run_waldump, control, segment_bytes, newest_timeline), start, end, segment_bytes
                )
    return None, False


def _find_end_of_valid_wal(
    dump: Callable[..., str], start: int, end: int, segment_bytes: int
) -> tuple[int | None, bool]:
    try:
        dump((start, end), "--quiet")
    except ClusterError as error:
        message = str(error)
    else:
        return end, False
    last = _LAST_VALID_RECORD.search(message)
    if last is None or (record := _RECORD.search(dump((parse_lsn(last[1]), end), "--limit=1"))) is None:
        return None, False
    stop = compute_record_end_lsn(parse_lsn(last[1]), int(record[1]), segment_bytes)
    if _DAMAGED.search(message):
        return stop, True
    # A zeroed stretch inside damaged WAL looks like the end of the WAL, so check whether any records follow it. Try two
    # pages, because the damage may extend into the header of the next page.
    for page in range(stop // PAGE_BYTES + 1, min(stop // PAGE_BYTES + 3, end // PAGE_BYTES)):
        with contextlib.suppress(ClusterError):
            return stop, bool(dump((page * PAGE_BYTES, end), "--limit=1"))
    return stop, False


def compute_record_end_lsn(start: int, length: int, segment_bytes: int) -> int:
    """Return the end LSN of the WAL record that begins at `start`.

    This adds the headers of the pages that the record crosses, and aligns to 8 bytes (XLogDecodeNextRecord in
    xlogreader.c).
    """
    lsn, remaining_bytes = start, length
    while remaining_bytes > (room := PAGE_BYTES - lsn % PAGE_BYTES):
        lsn, remaining_bytes = lsn + room, remaining_bytes - room
        lsn += page_header_size(lsn, segment_bytes)
    return -(-(lsn + remaining_bytes) // 8) * 8


def measure_unreplicated_wal(node: Node, end: int | None, survivor: SurveyedReplica) -> UnreplicatedWal | None:
    """Measure the WAL and commits that the failed primary `node` has and `survivor` lacks.

    `end` is the end of the primary's WAL. Returns None if the survivor lacks nothing, or if the primary's files cannot
    be read.
    """
    control, replica_end = node.control, survivor.highest_lsn
    if survivor.stray:
        return UnreplicatedWal(0, node=node.name)
    if (
        end is None
        or not isinstance(control, SupportsOfflineFileAccess)
        or (primary_history := read_timeline_history(node)) is None
    ):
        return None
    newest_timeline = primary_history.timeline
    if survivor.timeline is not None and survivor.timeline < newest_timeline:
        replica_end = min(
            [replica_end, *(fork.lsn for number, fork in primary_history.forks.items() if number > survivor.timeline)]
        )
        if not primary_history.includes_timeline(survivor.timeline):
            return UnreplicatedWal(0, node=node.name)
    if replica_end >= end:
        return None
    try:
        segment_bytes = _read_wal_segment_size(control)
        # Read from the start of the segment: the survivor may have only the first part of a record.
        start = (replica_end - 1) // segment_bytes * segment_bytes
        text = wal.run_waldump(control, segment_bytes, newest_timeline, (start, end), "--rmgr=Transaction")
    except ClusterError:
        return UnreplicatedWal(end - replica_end, node=node.name)
    commits = [record for record in _RECORD.finditer(text) if record[3] in _COMMITS]
    commit_times = [
        parse_timestamp(record[4])
        for record in commits
        if compute_record_end_lsn(parse_lsn(record[2]), int(record[1]), segment_bytes) > replica_end
    ]
    oldest = None if None in commit_times else min(filter(None, commit_times), default=None)
    return UnreplicatedWal(end - replica_end, len(commit_times), node.name, oldest)


def read_timeline_history(node: Node) -> TimelineHistory | None:
    """Return the node's timeline history from pg_wal, or None if its files cannot be read."""
    control = node.control
    if isinstance(control, SupportsOfflineFileAccess):
        with contextlib.suppress(ClusterError, ValueError):
            return read_history_from_files(control.list_files("pg_wal"), control.read_file)
    return None


def read_slot_names(node: Node) -> list[str]:
    """Return the names of the node's replication slots, or an empty list if its files cannot be read."""
    return list_files_or_none(node.control, "pg_replslot") or []


def read_timeline(node: Node) -> int | None:
    """Return the newest timeline in the node's pg_wal, or None if its files cannot be read."""
    names = list_files_or_none(node.control, "pg_wal") or []
    return max((int(name[:8], 16) for name in names if is_segment_file_name(name)), default=None)


def has_standby_signal(node: Node) -> bool | None:
    """Return whether the node has standby.signal, and so runs or would start as a replica; None if unreadable."""
    names = list_files_or_none(node.control)
    return None if names is None else "standby.signal" in names


def has_promote_request(node: Node) -> bool:
    """Return whether an unresponsive replica has a pending promote request, or may be in the middle of a promotion."""
    names = list_files_or_none(node.control) or []
    return PROMOTE_FILE in names or (node.control.running() and has_begun_promotion(node))


def has_begun_promotion(node: Node) -> bool:
    """Return whether an unresponsive server may have received a promote request since it started."""
    return bool(explain_possible_promotion(node))


def explain_possible_promotion(node: Node) -> str:
    """Explain why an unresponsive server may have received a promote request since it started; "" if it has not.

    Only the log shows this: the promote file is deleted at once, and standby.signal only after all WAL is replayed.
    An incomplete log therefore counts as a reason.
    """
    with contextlib.suppress(ClusterError):
        log = log_completeness.read_log_since_start(node)
        if any(message == _PROMOTE_MESSAGE for _, message in server_log.list_entries_since_start(log)):
            return "its log shows a promote request"
        gap = log_completeness.explain_incomplete_log(node, log)
        return f"a promote request cannot be ruled out, because {gap}" if gap else ""
    return "a promote request cannot be ruled out, because its log cannot be read"


def has_crashed_during_promotion(node: Node) -> bool:
    """Return whether a server has exited because its startup process failed during a promotion.

    Such a server has accepted no writes. It may have deleted standby.signal, which happens before it writes the
    timeline history file.
    """
    if node.control.running():
        return False
    log = log_completeness.read_log_since_start(node)
    messages = "\n".join(message for _, message in server_log.list_entries_since_start(log))
    _, request, since = messages.rpartition(_PROMOTE_MESSAGE)
    has_crashed = bool(request and _STARTUP_FAILED.search(since)) and "ready to accept connections" not in since
    return has_crashed and not log_completeness.explain_incomplete_log(node, log)


def run_waldump(control: SupportsOfflineFileAccess, timeline: int, start: int, end: int, *options: str) -> str:
    """Return the output of pg_waldump for the WAL between two LSNs. Raises ClusterError."""
    return wal.run_waldump(control, _read_wal_segment_size(control), timeline, (start, end), *options)


def _read_wal_segment_size(control: SupportsOfflineFileAccess) -> int:
    size = _SEGMENT.search(control.run_program("pg_controldata", f"--pgdata={control.data_directory_path}"))
    assert size is not None
    return int(size[1])


def find_wal_segment_range(names: Iterable[str], timeline: int, segment_bytes: int) -> tuple[int, int, int] | None:
    """Return the newest timeline in pg_wal, and the start and end LSN of that timeline's segment files.

    Returns None if there are no segments, or if all are older than `timeline`, the timeline in pg_control.

    `names` are the file names in pg_wal. A segment's name has three parts of eight hexadecimal digits: the timeline,
    the number of the 4 GiB range, and the segment's number within that range (PostgreSQL's XLogFileName).
    """
    segment_names = [name for name in names if is_segment_file_name(name)]
    newest = max((int(name[:8], 16) for name in segment_names), default=0)
    if newest < max(1, timeline):
        return None
    numbers = [
        int(name[8:16], 16) * (2**32 // segment_bytes) + int(name[16:], 16)
        for name in segment_names
        if int(name[:8], 16) == newest
    ]
    return newest, min(numbers) * segment_bytes, (max(numbers) + 1) * segment_bytes


def read_listed_standbys(node: Node) -> set[str]:
    """Return the lower-case names in the synchronous_standby_names of the node's configuration files, if readable."""
    if isinstance(node.control, SupportsOfflineFileAccess):
        with contextlib.suppress(ClusterError):
            return set(list_standby_names(node.control.read_setting(_STANDBY_NAMES).lower()))
    return set()


def read_sync_setting(node: Node) -> SyncReplicationSetting | None:
    """Return the synchronous replication setting in the node's configuration files, or None if they are unreadable."""
    control = node.control
    if not isinstance(control, SupportsOfflineFileAccess):
        return None
    try:
        names, level = control.read_setting("synchronous_standby_names"), control.read_setting("synchronous_commit")
        return SyncReplicationSetting.from_standby_names(names, level)
    except ClusterError, BadInput:
        return None
