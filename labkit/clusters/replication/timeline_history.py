"""Reading and comparing the timeline histories of servers, including different timelines that share an ID.

A promoted server takes the next ID after the timelines it knows. If it missed a failover, that ID is already in use:
two different timelines then share an ID, and may even begin at the same LSN. Neither streaming replication nor
pg_rewind detects this. labkit does, because the first record of a timeline contains the time of its promotion.
"""

import functools
import itertools
import struct
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from labkit._internal.lsn import COMMIT_ORDER_TOLERANCE_S, parse_lsn
from labkit.clusters import sql
from labkit.clusters.replication import wal

FileReader = Callable[[str, int, int], bytes]
"""A function that reads a file of the data directory, given its name, an offset and a length; b"" if it is missing."""

_MAX_HISTORY_BYTES = 1_000_000
_SEGMENT_HEADER = struct.Struct("=8xQ16xI4x")  # XLogLongPageHeaderData: start LSN and segment size
_RECORD_HEADER = struct.Struct("=16xBB2xI")  # the fields xl_info, xl_rmid and xl_crc of struct XLogRecord
_RECORD_LINK = struct.Struct("=4xIQ")  # its fields xl_xid and xl_prev
_END_OF_RECOVERY = (0x90, 0)
_MAX_RECORDS_BEFORE_FORK = 5000
_PRIMARY_POSITION_QUERY = """
SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8), pg_last_wal_replay_lsn() - '0/0', pg_current_wal_lsn() - '0/0'"""


@dataclass(frozen=True)
class TimelineFork:
    """The LSN at which a timeline forked from `parent`.

    `checksum` is the CRC of the timeline's first record; None if that WAL has been removed.
    """

    parent: int
    lsn: int
    checksum: int | None

    def may_be_same_promotion(self, other: TimelineFork) -> bool:
        """Return whether both forks have the same parent and LSN, and the same checksum if both have one."""
        checksums_match = self.checksum is None or other.checksum in (None, self.checksum)
        return (self.parent, self.lsn) == (other.parent, other.lsn) and checksums_match


@dataclass(frozen=True)
class TimelineHistory:
    """The timelines that a server has been on.

    Attributes:
        timeline: the ID of its newest timeline.
        forks: the point at which that timeline and each of its ancestors began, by timeline ID.
    """

    timeline: int
    forks: dict[int, TimelineFork]

    def includes_timeline(self, timeline: int) -> bool:
        return timeline == 1 or timeline in self.forks

    def conflicts_with(self, other: TimelineHistory) -> bool | None:
        """Return whether the servers use one ID for different timelines; None if the WAL that would show it is gone."""
        pairs = [(fork, other.forks[number]) for number, fork in sorted(self.forks.items()) if number in other.forks]
        if any((ours.parent, ours.lsn) != (theirs.parent, theirs.lsn) for ours, theirs in pairs):
            return True
        if not pairs:
            return False
        ours, theirs = pairs[-1]  # compare only the newest common ID: if it matches, so do its ancestors
        return None if ours.checksum is None or theirs.checksum is None else ours.checksum != theirs.checksum

    def common_wal_end(self, other: TimelineHistory) -> int | None:
        """Return the LSN at which this server left the timeline that `other` is on. Their WAL is equal up to there.

        Return None if both are on the same timeline, and 0 if this server was never on the timeline of `other`.
        """
        if self.conflicts_with(other):
            return 0
        if self.timeline == other.timeline:
            return None
        return next((fork.lsn for fork in self.forks.values() if fork.parent == other.timeline), 0)

    def find_divergence_lsn(self, other: TimelineHistory) -> int | None:
        """Return the LSN at which the timeline histories of two servers diverge; None if they do not."""
        for ours, theirs in itertools.zip_longest(sorted(self.forks.items()), sorted(other.forks.items())):
            if ours is None or theirs is None or ours[0] != theirs[0] or not ours[1].may_be_same_promotion(theirs[1]):
                return min(entry[1].lsn for entry in (ours, theirs) if entry is not None)
        return None


def find_common_wal_end(source: sql.Connection, replica: sql.Connection) -> int | None:
    """Return the LSN at which `source` left the timeline of `replica`. Both must be superuser connections.

    Return None if both servers are on the same timeline, and 0 if `source` was never on the replica's.
    """
    return read_server_history(source).common_wal_end(read_server_history(replica))


def has_diverged(replica: sql.Connection, primary: sql.Connection) -> bool:
    """Return whether a replica is known to have replayed WAL that the primary never had.

    A superuser compares the timeline histories, and a member of pg_monitor the timeline IDs. Any other role detects
    divergence while the replica's LSN is higher than the primary's; after that, the replica appears to lag.
    """
    # Read the replica's LSN first. Paired with an earlier timeline or primary LSN, it would look like divergence.
    replayed = sql.read_wal_position(replica).replayed or 0
    primary_timeline, recovery_end, written = sql.fetch_row(primary, _PRIMARY_POSITION_QUERY)
    if replayed > written:
        return True
    if all(connection.info.parameter_status("is_superuser") == "on" for connection in (replica, primary)):
        history = read_server_history(replica)
        (replayed_timeline,) = sql.fetch_row(replica, "SELECT min_recovery_end_timeline FROM pg_control_recovery()")
        if history.timeline < replayed_timeline:  # `restore_command` is replacing that timeline's only segment
            return False
        if history.includes_timeline(history.timeline):  # or else pg_rewind has left the newest segments behind
            common_end = read_server_history(primary).common_wal_end(history)
            return common_end is not None and replayed > common_end
    timeline = _read_visible_timeline(replica)
    return is_outside_history(timeline, replayed, int(primary_timeline, 16), recovery_end or written)


def is_outside_history(timeline: int | None, lsn: int, primary_timeline: int, recovery_end: int) -> bool:
    """Return whether the timeline IDs prove that a primary never had the WAL at `lsn` on `timeline`.

    `recovery_end` is an LSN by which the primary was on its own timeline, such as its pg_last_wal_replay_lsn().
    """
    if timeline is None or timeline == primary_timeline:
        return False
    return timeline > primary_timeline or lsn > recovery_end


def is_fresher(replica: sql.Connection, other: sql.Connection) -> bool:
    """Return whether a replica is on a newer timeline than `other`, or has more WAL on the same one.

    If the role may not read the timelines, a lower replay LSN with a later commit identifies the newer one.
    """
    timeline, other_timeline = _read_visible_timeline(replica), _read_visible_timeline(other)
    if timeline is None or other_timeline is None:
        query = "SELECT extract(epoch FROM pg_last_xact_replay_timestamp()), pg_last_wal_replay_lsn() - '0/0'"
        (commit_s, lsn), (other_commit_s, other_lsn) = sql.fetch_row(replica, query), sql.fetch_row(other, query)
        lead_s = commit_s - other_commit_s if commit_s and other_commit_s else 0
        if abs(lead_s) > COMMIT_ORDER_TOLERANCE_S and lead_s * (lsn - other_lsn) < 0:
            return bool(lead_s > 0)
    elif timeline != other_timeline:
        return timeline > other_timeline
    return sql.read_wal_position(replica).highest_lsn > sql.read_wal_position(other).highest_lsn


def _read_visible_timeline(connection: sql.Connection) -> int | None:
    (is_allowed,) = sql.fetch_row(connection, "SELECT has_function_privilege('pg_ls_waldir()', 'EXECUTE')")
    timeline = sql.fetch_row(connection, sql.REPLICA_TIMELINE_QUERY)[0] if is_allowed else None
    return int(timeline, 16) if timeline else None


def read_server_history(connection: sql.Connection) -> TimelineHistory:
    """Read a running server's timeline history over a superuser connection."""
    names = sql.list_wal_segments(connection)
    history = read_history_from_files(names, functools.partial(_read_server_file, connection))
    assert history is not None
    return history


def _read_server_file(connection: sql.Connection, name: str, offset: int, length: int) -> bytes:
    row = connection.execute("SELECT pg_read_binary_file(%s, %s, %s, true)", (name, offset, length)).fetchone()
    return bytes(row[0] or b"") if row else b""


def read_xids_before_fork(connection: sql.Connection, timeline: int, fork: TimelineFork) -> set[int]:
    """Return the transaction IDs in the last WAL records before `timeline` forked; none if that WAL is gone.

    Every transaction after the promotion has a later ID than all of these.
    """
    (segment_bytes,) = sql.fetch_row(connection, "SELECT bytes_per_wal_segment FROM pg_control_init()")

    @functools.cache
    def read_page(page: int) -> bytes:
        segment, offset = divmod(page, segment_bytes)
        high, low = divmod(segment, 2**32 // segment_bytes)
        owner = timeline if segment >= fork.lsn // segment_bytes else fork.parent
        content = _read_server_file(connection, f"pg_wal/{owner:08X}{high:08X}{low:08X}", offset, wal.PAGE_BYTES)
        is_valid = len(content) == wal.PAGE_BYTES and _SEGMENT_HEADER.unpack_from(content)[0] == page
        return content[wal.page_header_size(page, segment_bytes) :] if is_valid else b""

    xids, lsn = set[int](), fork.lsn
    for _ in range(_MAX_RECORDS_BEFORE_FORK):
        page = lsn - lsn % wal.PAGE_BYTES
        start = max(0, lsn - page - wal.page_header_size(page, segment_bytes))
        header = read_page(page)[start : start + _RECORD_LINK.size]
        if 0 < len(header) < _RECORD_LINK.size:
            header += read_page(page + wal.PAGE_BYTES)
        if len(header) < _RECORD_LINK.size:
            break
        xid, previous = _RECORD_LINK.unpack_from(header)
        if xid and lsn < fork.lsn:
            xids.add(xid)
        if not 0 < previous < lsn:
            break
        lsn = previous
    return xids


def read_history_from_files(names: Iterable[str], read: FileReader) -> TimelineHistory | None:
    """Read the timeline history from pg_wal, whose file names are `names`. Return None if there is no WAL."""
    first_segments = {int(name[:8], 16): name for name in sorted(filter(wal.is_segment_file_name, names), reverse=True)}
    if not first_segments:
        return None
    newest = max(first_segments)
    text = read(f"pg_wal/{newest:08X}.history", 0, _MAX_HISTORY_BYTES).decode(errors="replace") if newest > 1 else ""
    # A history file has one line per ancestor: timeline ID, switch LSN and reason. Comments begin with #.
    lines = [line.split() for line in text.splitlines() if line.strip() and not line.lstrip().startswith("#")]
    forks, number = {}, newest
    for parent, switch_lsn, *_ in reversed(lines):
        at = parse_lsn(switch_lsn)
        checksum = _read_promotion_checksum(first_segments[number], at, read) if number in first_segments else None
        forks[number] = TimelineFork(int(parent), at, checksum)
        number = int(parent)
    return TimelineHistory(newest, forks)


def _read_promotion_checksum(segment: str, at: int, read: FileReader) -> int | None:
    """Return the CRC of the end-of-recovery record at LSN `at`; None if `segment` has no such record there."""
    header = read(f"pg_wal/{segment}", 0, _SEGMENT_HEADER.size)
    segment_start, size = _SEGMENT_HEADER.unpack(header.ljust(_SEGMENT_HEADER.size, b"\0"))
    if not segment_start <= at < segment_start + size:
        return None
    raw = read(f"pg_wal/{segment}", at - segment_start, _RECORD_HEADER.size + wal.LONG_HEADER_BYTES)
    left_in_page = -at % wal.PAGE_BYTES
    record = raw[:left_in_page] + raw[left_in_page + wal.page_header_size(at + left_in_page, size) :]
    if len(record) < _RECORD_HEADER.size:
        return None
    record_type, resource_manager, checksum = _RECORD_HEADER.unpack_from(record)
    return int(checksum) if (record_type, resource_manager) == _END_OF_RECOVERY else None
