"""The timelines that a server has been on, distinguished by more than their numbers.

A promoted server takes the next number that it does not know. If it missed a failover, that is in use: two histories
have one number, and may even begin at one LSN. Neither streaming nor pg_rewind notices. But the first record of a
timeline holds the time of its promotion.
"""

from __future__ import annotations

import itertools
import struct
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from labkit._internal.lsn import parse_lsn
from labkit.clusters import sql, wal

Read = Callable[[str, int, int], bytes]
"""Bytes of a file of the data directory, by its name, an offset and a length; none if there is no such file."""

_LONGEST_FILE = 1_000_000
_SEGMENT_HEADER = struct.Struct("=8xQ16xI4x")  # XLogLongPageHeaderData: where it begins, and its size
_RECORD_HEADER = struct.Struct("=16xBB2xI")  # XLogRecord: kind, resource manager, checksum
_END_OF_RECOVERY = (0x90, 0)


@dataclass(frozen=True)
class Fork:
    """A timeline left `parent` at an LSN. `checksum` is that of its first record; None if that WAL is gone."""

    parent: int
    at: int
    checksum: int | None

    def is_same(self, other: Fork) -> bool:
        """Return whether both can stem from one promotion."""
        checksums_fit = self.checksum is None or other.checksum in (None, self.checksum)
        return (self.parent, self.at) == (other.parent, other.at) and checksums_fit


@dataclass(frozen=True)
class History:
    """The newest timeline of which a server has WAL, and how it and its ancestors began, by their numbers."""

    timeline: int
    forks: dict[int, Fork]

    def was_on(self, timeline: int) -> bool:
        return timeline == 1 or timeline in self.forks

    def contradicts(self, other: History) -> bool | None:
        """Whether a number means another timeline there; None if the WAL is gone that would tell."""
        both = [(fork, other.forks[number]) for number, fork in sorted(self.forks.items()) if number in other.forks]
        if any((own.parent, own.at) != (its.parent, its.at) for own, its in both):
            return True
        if not both:
            return False
        own, its = both[-1]  # who shares a timeline shares those before it
        return None if own.checksum is None or its.checksum is None else own.checksum != its.checksum

    def shared_until(self, other: History) -> int | None:
        """Up to where the other server has the same WAL as this one.

        None if both are on one timeline; 0 if this one was never on the other's.
        """
        if self.contradicts(other):
            return 0
        if self.timeline == other.timeline:
            return None
        return next((fork.at for fork in self.forks.values() if fork.parent == other.timeline), 0)

    def diverges_from(self, other: History) -> int | None:
        """Return the LSN from which two servers have different WAL, whichever was promoted; None if no fork shows."""
        for own, its in itertools.zip_longest(sorted(self.forks.items()), sorted(other.forks.items())):
            if own is None or its is None or own[0] != its[0] or not own[1].is_same(its[1]):
                return min(each[1].at for each in (own, its) if each is not None)
        return None


def shared_until(source: sql.Connection, replica: sql.Connection) -> int | None:
    """How far two servers have the same WAL, asked over an administrator's connections."""
    return of_server(source).shared_until(of_server(replica))


def of_server(connection: sql.Connection) -> History:
    """Read the history over an administrator's connection."""

    def read(name: str, offset: int, length: int) -> bytes:
        row = connection.execute("SELECT pg_read_binary_file(%s, %s, %s, true)", (name, offset, length)).fetchone()
        return bytes(row[0] or b"") if row else b""

    found = of_files((name for (name,) in connection.execute("SELECT name FROM pg_ls_waldir()").fetchall()), read)
    assert found is not None
    return found


def of_files(names: Iterable[str], read: Read) -> History | None:
    """`names` are those in pg_wal; None if there is no WAL."""
    first = {int(name[:8], 16): name for name in sorted(filter(wal.is_segment, names), reverse=True)}
    if not first:
        return None
    newest = max(first)
    text = read(f"pg_wal/{newest:08X}.history", 0, _LONGEST_FILE).decode(errors="replace") if newest > 1 else ""
    # One line per ancestor: its timeline, where it was left, a reason; comments begin with #.
    lines = [line.split() for line in text.splitlines() if line.strip() and not line.lstrip().startswith("#")]
    forks, number = {}, newest
    for parent, left_at, *_ in reversed(lines):
        at = parse_lsn(left_at)
        forks[number] = Fork(int(parent), at, _checksum(first[number], at, read) if number in first else None)
        number = int(parent)
    return History(newest, forks)


def _checksum(segment: str, at: int, read: Read) -> int | None:
    """The checksum of the record that a promotion wrote at an LSN, if this segment has it."""
    header = read(f"pg_wal/{segment}", 0, _SEGMENT_HEADER.size)
    begins, size = _SEGMENT_HEADER.unpack(header.ljust(_SEGMENT_HEADER.size, b"\0"))
    if not begins <= at < begins + size:
        return None
    raw = read(f"pg_wal/{segment}", at - begins, _RECORD_HEADER.size + wal.LONG_HEADER)
    room = -at % wal.PAGE
    record = raw[:room] + raw[room + wal.header_bytes(at + room, size) :]
    if len(record) < _RECORD_HEADER.size:
        return None
    kind, manager, checksum = _RECORD_HEADER.unpack_from(record)
    return int(checksum) if (kind, manager) == _END_OF_RECOVERY else None
