"""Conversion between integer LSNs and PostgreSQL's text format, and WAL segment ranges."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from labkit._internal.lsn import format_lsn, parse_lsn
from labkit.clusters.sql import WalPosition
from labkit.failover.offline_state import find_wal_segment_range

lsns = st.integers(0, 2**64 - 1)


def test_lsn_text_matches_the_example_in_the_postgresql_manual() -> None:
    assert parse_lsn("16/B374D848") == 0x16B374D848
    assert format_lsn(0x16B374D848) == "16/B374D848"


@given(lsns)
def test_lsn_round_trips_through_text(lsn: int) -> None:
    assert parse_lsn(format_lsn(lsn)) == lsn


@pytest.mark.parametrize("text", ["", "12", "0/", "x/y", "1/2/3"])
def test_malformed_lsn_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r".+"):
        parse_lsn(text)


@given(st.lists(st.none() | lsns, min_size=4, max_size=4))
def test_furthest_position_is_the_largest_known_lsn(known: list[int | None]) -> None:
    position = WalPosition("replica", *known)
    assert position.highest_lsn == max(lsn or 0 for lsn in known)


SEGMENT_BYTES = st.sampled_from([2**20, 2**24, 2**30])


def segment(timeline: int, lsn: int, segment_bytes: int) -> str:
    """Return the name of the WAL segment that contains an LSN, like PostgreSQL's XLogFileName."""
    return f"{timeline:08X}{lsn >> 32:08X}{(lsn & 0xFFFFFFFF) // segment_bytes:08X}"


@given(st.lists(st.integers(0, 2**60), min_size=1), SEGMENT_BYTES, st.integers(1, 9))
def test_wal_range_is_found_from_the_segment_files_of_the_newest_timeline(
    lsns: list[int], segment_bytes: int, timeline: int
) -> None:
    names = [segment(timeline, lsn, segment_bytes) for lsn in lsns]
    others = ["archive_status", f"{timeline:08X}.history", names[0] + ".partial", segment(timeline - 1, 2**62, 2**24)]
    for known in range(1, timeline + 1):  # the control file may not know of a promotion yet
        found = find_wal_segment_range([*others, *names], known, segment_bytes)
        assert found is not None
        newest, first, end = found
        assert newest == timeline
        assert first <= min(lsns) < first + segment_bytes
        assert max(lsns) < end <= max(lsns) + segment_bytes
    assert find_wal_segment_range(names, timeline + 1, segment_bytes) is None
    assert find_wal_segment_range(["archive_status"], timeline, segment_bytes) is None
