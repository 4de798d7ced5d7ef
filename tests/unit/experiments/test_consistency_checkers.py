"""The consistency checkers find every read anomaly, and none in a linearizable history."""

import itertools
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import pandas as pd
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from labkit.experiments.read_consistency import checker as consistency
from labkit.experiments.read_consistency import session_guarantees
from labkit.experiments.read_consistency.session_guarantees import SessionOperations, StaleReads
from labkit.results.schema import AnomalySummary, ConsistencyResult

MS = 1_000_000


class Operation(NamedTuple):
    session: int
    op: str
    key: int
    version: int
    node: str
    start_ns: int
    end_ns: int
    outcome: str
    reply_to: int


def rows(*operations: tuple[int, str, int, int, str, int, int, str, int]) -> pd.DataFrame:
    return pd.DataFrame(list(operations), columns=list(Operation._fields))


def snapshots(*seen: tuple[int, str, int, list[int]]) -> pd.DataFrame:
    """Build observer snapshots from (observer, node, start in ms, versions)."""
    return pd.DataFrame(
        [(observer, node, at * MS, at * MS + 1, np.array(versions)) for observer, node, at, versions in seen],
        columns=["observer", "node", "start_ns", "end_ns", "versions"],
    )


def judged(sessions: pd.DataFrame, seen: pd.DataFrame | None = None, bound_ms: float = 100) -> ConsistencyResult:
    return consistency.find_read_anomalies(
        sessions, seen, measured_span_ns=(0, 1000 * MS), bound_ms=bound_ms, primary_since={"pg1": 0, "pg2": 500 * MS}
    )


def found(judged: ConsistencyResult, anomaly: str) -> AnomalySummary:
    return next(each for each in judged.found if each.anomaly == anomaly)


# --- brute-force definitions, applied to every pair of operations -- ------------------------------------------------


def stale(due: Operation, read: Operation) -> bool:
    return due.op == "write" and due.session == read.session and due.key == read.key


def older(due: Operation, read: Operation) -> bool:
    return due.op == "read" and due.session == read.session and due.key == read.key


def unseen(due: Operation, read: Operation) -> bool:
    return due.op == "write" and due.key == read.key


DEFINITIONS: dict[Callable[[SessionOperations], StaleReads], Callable[[Operation, Operation], bool]] = {
    session_guarantees.find_read_your_writes_violations: stale,
    session_guarantees.find_non_monotonic_reads: older,
    session_guarantees.find_bounded_staleness_violations: unseen,
}
histories = st.lists(
    st.builds(
        lambda session, op, key, version, start, took, outcome: Operation(
            session, op, key, version, "pg1", start, start + took, outcome, 0
        ),
        st.integers(0, 2),
        st.sampled_from(["read", "write"]),
        st.integers(0, 1),
        st.integers(0, 4),
        st.integers(0, 12),
        st.integers(1, 4),
        st.sampled_from(["ok", "ok", "ok", "fail", "unknown"]),
    ),
    max_size=14,
)


@pytest.mark.parametrize("checker", DEFINITIONS, ids=lambda each: each.__name__)
@given(history=histories)
def test_session_checkers_match_brute_force_definitions(
    checker: Callable[[SessionOperations], StaleReads], history: list[Operation]
) -> None:
    answered = [(place, each) for place, each in enumerate(history) if each.outcome == "ok"]
    expected, chances = {}, 0
    for place, read in ((place, each) for place, each in answered if each.op == "read"):
        due = [each for _, each in answered if DEFINITIONS[checker](each, read) and each.end_ns <= read.start_ns]
        chances += bool(due)
        if missed := [each for each in due if each.version > read.version]:
            newest = max(each.version for each in missed)
            expected[place] = (newest - read.version, read.start_ns - min(each.end_ns for each in missed))
    result = checker(SessionOperations(rows(*history)))
    assert result.chances == chances
    by_read = zip(result.versions.tolist(), result.stale_for_ns.tolist(), strict=True)
    assert dict(zip(result.reads.tolist(), by_read, strict=True)) == expected


@given(
    st.integers(1, 3).flatmap(
        lambda width: st.lists(
            st.tuples(st.integers(0, 2), st.lists(st.integers(0, 3), min_size=width, max_size=width)),
            min_size=1,
            max_size=12,
        )
    )
)
def test_long_fork_checker_finds_exactly_the_incomparable_snapshots(seen: list[tuple[int, list[int]]]) -> None:
    versions = np.array([each for _, each in seen], dtype=np.int32).reshape(len(seen), len(seen[0][1]))
    result = consistency.find_long_fork_pairs(versions, np.array([node for node, _ in seen], dtype=np.int64))

    def contradict(one: int, other: int) -> bool:
        return bool((versions[one] > versions[other]).any() and (versions[one] < versions[other]).any())

    places = range(len(seen))
    assert result.snapshots.tolist() == [one for one in places if any(contradict(one, other) for other in places)]
    assert all(contradict(one, other) for one, other in zip(result.snapshots, result.by, strict=True))


# --- whole histories ------------------------------------------------------------------------------------------------


def linearizable(
    random: np.random.Generator, sessions: int = 4, operations: int = 40
) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Generate a linearizable history of two registers, with overlapping operations and some lost responses."""
    plan = []
    for session in range(sessions):
        clock = int(random.integers(0, 5))
        for _ in range(operations):
            took = int(random.integers(2, 9))
            plan.append((clock + int(random.integers(1, took)), session, clock, clock + took))
            clock += took + int(random.integers(0, 3))
    state, last_seen, history, observed = [0, 0], [[0, 0] for _ in range(sessions)], [], []
    for happened, session, start, end in sorted(plan):
        key, op = int(random.integers(2)), str(random.choice(["read", "write"]))
        outcome = str(random.choice(["ok", "ok", "ok", "fail", "unknown"]))
        if op == "write":
            version = state[key] + 1
            if outcome == "ok" or (outcome == "unknown" and random.random() < 0.5):
                state[key] = version
            else:
                version = 0  # it was never given one
        else:
            version = state[key]
            if outcome == "ok":
                last_seen[session][key] = version
        reply_to = last_seen[session][0] if op == "write" and key == 1 else 0
        history.append((session, op, key, version, "pg1", start, end, outcome, reply_to))
        observed.append((session, "pg1", happened, list(state)))
    return rows(*history), snapshots(*observed)


@settings(max_examples=30)
@given(st.integers(0, 2**32))
def test_linearizable_history_has_no_anomalies(seed: int) -> None:
    sessions, seen = linearizable(np.random.default_rng(seed))
    for each in judged(sessions, seen, bound_ms=0).found:
        assert (each.count, each.witness) == (0, []), each.anomaly
        assert each.chances > 0 or each.anomaly == "reply-before-original"


def test_stale_replica_reads_count_as_stale_own_write_and_unseen_write() -> None:
    history = rows(
        (7, "write", 9, 1, "pg1", 0, 2 * MS, "ok", 0),
        (7, "write", 9, 2, "pg1", 3 * MS, 4 * MS, "ok", 0),
        (7, "read", 9, 0, "pg2", 12 * MS, 13 * MS, "ok", 0),
        (7, "read", 9, 2, "pg1", 14 * MS, 15 * MS, "ok", 0),
        (8, "read", 9, 0, "pg2", 14 * MS, 15 * MS, "ok", 0),
    )
    result = judged(history, bound_ms=11)
    mine = found(result, "stale-own-write")
    assert (mine.count, mine.chances, mine.versions, mine.ms, mine.worst_ms) == (1, 2, {2: 1}, {10.0: 1}, 10.0)
    assert [(each.who, each.did, each.node, each.versions) for each in mine.witness] == [
        ("session 7", "wrote", "pg1", {9: 1}),
        ("session 7", "read", "pg2", {9: 0}),
    ]
    others = found(result, "unseen-write")
    assert (others.count, others.worst_ms, others.witness[-1].who) == (1, 12.0, "session 8")
    assert (result.reads, result.commits, result.reads_per_s, result.on_primary) == (3, 2, 3.0, 1 / 3)


def test_causality_violation_is_found_with_a_four_operation_example() -> None:
    history = rows(
        (1, "write", 0, 1, "pg1", 0, 1, "ok", 0),
        (2, "write", 1, 1, "pg1", 2, 3, "unknown", 1),  # it was seen, so it was committed
        (3, "read", 1, 1, "pg1", 4, 5, "ok", 0),
        (3, "read", 0, 0, "pg2", 6, 7, "ok", 0),
    )
    reply = found(judged(history), "reply-before-original")
    assert (reply.count, reply.chances) == (1, 1)
    assert [each.who for each in reply.witness] == ["session 1", "session 2", "session 3", "session 3"]


def test_commits_observed_in_opposite_orders_are_a_long_fork() -> None:
    history = rows((1, "write", 0, 5, "pg1", 0, MS, "ok", 0), (2, "write", 1, 8, "pg1", 0, MS, "ok", 0))
    seen = snapshots((0, "pg1", 1, [5, 7]), (1, "pg2", 1, [4, 8]), (0, "pg1", 2, [5, 8]), (1, "pg2", 2, [5, 8]))
    fork = found(judged(history, seen), "long-fork")
    assert (fork.count, fork.chances) == (2, 4)
    assert [(each.who, each.versions) for each in fork.witness] == [
        ("session 1", {0: 5}),
        ("session 2", {1: 8}),
        ("observer 0", {0: 5, 1: 7}),
        ("observer 1", {0: 4, 1: 8}),
    ]


def test_reads_of_the_promoted_primary_count_as_reads_of_the_primary() -> None:
    reads = itertools.product(("pg1", "pg2"), (100, 600))
    result = judged(
        rows(*((1, "read", 0, 0, node, at * MS, at * MS + 1, "ok", 0) for node, at in reads)),
    )
    assert result.on_primary == 0.5
    assert [(span.node, span.operations) for span in result.served] == [("pg1", 1)] * 2 + [("pg2", 1)] * 2


def test_empty_history_has_no_anomalies_or_statistics() -> None:
    result = judged(rows())
    assert all((each.chances, each.count) == (0, 0) for each in result.found)
    assert (result.read_p50_ms, result.on_primary, result.served) == (None, None, [])


def test_first_read_after_a_write_is_counted_per_synchronous_commit_level() -> None:
    sessions = rows(
        (0, "write", 0, 1, "pg1", 0, MS, "ok", 0),
        (1, "write", 1, 1, "pg1", 0, MS, "ok", 0),
        (0, "read", 0, 1, "pg2", 3 * MS, 4 * MS, "ok", 0),
        (1, "read", 1, 0, "pg2", 21 * MS, 22 * MS, "ok", 0),
        (0, "read", 0, 0, "pg3", 5 * MS, 6 * MS, "ok", 0),  # a later reload
        (0, "write", 0, 2, "pg1", 7 * MS, 8 * MS, "unknown", 0),
        (0, "read", 0, 1, "pg3", 9 * MS, 10 * MS, "ok", 0),
    )
    counted = consistency.find_read_anomalies(
        sessions, None, measured_span_ns=(0, 99 * MS), bound_ms=100, primary_since={}, levels=("on", "off")
    )
    assert [tuple(first.values()) for first in counted.first_reads] == [
        ("on", 1, 0, 2.0, 4.0, 4.0),
        ("off", 1, 1, 20.0, 22.0, 22.0),
    ]
