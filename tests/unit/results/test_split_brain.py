"""Split-brain detection: reported if and only if no single change of primary explains the write log."""

from collections.abc import Sequence

import numpy as np
import pandas as pd
from hypothesis import given
from hypothesis import strategies as st

from labkit.results.checkers.outages import detect_split_brain
from labkit.results.schema import SplitBrain

LONG = 10_000
Write = tuple[str, int, int]
"""Node, time of the intent, time of the response."""

commits = st.lists(st.tuples(st.integers(0, 100), st.integers(0, 5), st.integers(0, 5)), min_size=1, max_size=12)
"""Commit time, time from sending to commit, and time from commit to response."""


def write_log(writes: Sequence[Write], outcome: str = "ok") -> pd.DataFrame:
    """Build a write log of transactions with two rows each."""
    frame = pd.DataFrame(writes, columns=["node", "intent_ns", "done_ns"]).astype({"node": "category"})
    return frame.assign(key=2 * np.arange(len(writes)), rows=2, outcome=outcome)


def written(node: str, found: list[tuple[int, int, int]], from_ns: int = 0) -> list[Write]:
    return [(node, from_ns + at - before, from_ns + at + after) for at, before, after in found]


@given(commits, commits, st.integers(0, 50))
def test_clean_failover_is_not_a_split_brain(
    before: list[tuple[int, int, int]], after: list[tuple[int, int, int]], outage: int
) -> None:
    """Every commit of the new primary is later than all of the old one; the responses may arrive in any order."""
    promoted = max(at for at, _, _ in before) + outage + 1
    writes = written("pg1", before) + written("pg2", after, promoted)
    assert detect_split_brain(write_log(writes), None, LONG) is None


@given(commits, commits)
def test_split_brain_is_found_exactly_when_commits_on_two_primaries_must_have_overlapped(
    one: list[tuple[int, int, int]], other: list[tuple[int, int, int]]
) -> None:
    first, second = written("pg1", one), written("pg2", other)

    def follows(later: list[Write], earlier: list[Write]) -> bool:
        """Check for a moment when all earlier ones may have been committed, and none of the later ones."""
        return any(
            all(intent <= moment for _, intent, _ in earlier) and all(done >= moment for _, _, done in later)
            for moment in range(-10, 120)
        )

    found = detect_split_brain(write_log(first + second), np.array([0, 1]), LONG)
    assert (found is None) == (follows(second, first) or follows(first, second))
    if found is not None:
        assert found.from_ns <= found.to_ns
        assert sum(found.acknowledged.values()) > 0
        assert found.survived is not None
        assert sum(found.survived.values()) <= 2


def test_split_brain_counts_acknowledged_and_surviving_rows_per_primary() -> None:
    writes = [("pg1", at, at + 1) for at in range(0, 100, 10)] + [("pg2", at, at + 1) for at in range(55, 200, 10)]
    found = detect_split_brain(write_log(writes), np.arange(20, 1000), LONG)
    # The overlap lasts from the first response of pg2, at 56, to the last intent of pg1, at 90.
    assert found == SplitBrain(
        from_ns=56, to_ns=90, acknowledged={"pg1": 2 * 4, "pg2": 2 * 4}, survived={"pg1": 0, "pg2": 2 * 4}
    )
    unread = detect_split_brain(write_log(writes), None, LONG)
    assert unread is not None
    assert unread.survived is None


def test_failback_after_a_pause_is_not_a_split_brain() -> None:
    there_and_back = [("pg1", 0, 1), ("pg1", 10, 11), ("pg2", 50, 51), ("pg2", 60, 61), ("pg1", 100, 101)]
    assert detect_split_brain(write_log(there_and_back), None, pause_ns=80) is None
    assert detect_split_brain(write_log(there_and_back), None, pause_ns=LONG) is not None


def test_unacknowledged_writes_are_no_evidence_of_split_brain() -> None:
    writes = [("pg1", 0, 1), ("pg2", 5, 6), ("pg1", 9, 10)]
    assert detect_split_brain(write_log(writes, "unknown"), None, LONG) is None
    assert detect_split_brain(write_log([]), None, LONG) is None
