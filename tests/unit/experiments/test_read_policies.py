"""Session read policies: the guarantee of each, and how token-any breaks it. Tests set the replay positions."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import get_args

import pytest
from hypothesis import given
from hypothesis import strategies as st

from labkit import ReadConsistency
from labkit._internal.names import ReadPolicy
from labkit.experiments.read_consistency.sessions.policies import UNKNOWN_LSN, SessionState, make_read_router


@dataclass
class Servers:
    """A primary, number 0, and replicas that have replayed up to some LSN each."""

    replayed: list[int]
    primary: int = 0
    away: set[int] = field(default_factory=set)
    steps: int = 0
    """How far every replica advances at each poll."""

    @property
    def replicas(self) -> Sequence[int]:
        return [i for i in range(1, len(self.replayed) + 1) if i not in self.away]

    async def has_replayed(self, replica: int, lsn: int) -> bool:
        self.replayed = [replayed + self.steps for replayed in self.replayed]
        return replica not in self.away and self.replayed[replica - 1] >= lsn

    async def wait_for_lsn(self, replica: int, lsn: int, timeout_s: float) -> bool:
        del timeout_s
        return await self.has_replayed(replica, lsn)


def reads(policy: ReadPolicy, servers: Servers, memory: SessionState, count: int = 6, **how: float) -> list[int]:
    """Return the nodes that the policy picks for the next reads."""
    pick = make_read_router(policy, servers, **how)

    async def ask() -> list[int]:
        return [await pick(memory) for _ in range(count)]

    return asyncio.run(ask())


positions = st.lists(st.integers(0, 20), max_size=4)


@given(st.sampled_from(get_args(ReadPolicy)), positions, st.sets(st.integers(1, 4)), st.integers(0, 20))
def test_every_policy_picks_an_available_node(
    policy: ReadPolicy, replayed: list[int], away: set[int], token: int
) -> None:
    servers = Servers(replayed, away=away)
    assert set(reads(policy, servers, SessionState(token=token), wait_s=0)) <= {0, *servers.replicas}


@given(st.sampled_from(["token-skip", "token-wait", "wait-for-lsn"]), positions, st.integers(0, 20), st.integers(0, 20))
def test_lsn_token_policies_pick_only_replicas_that_have_replayed_the_session_lsn(
    policy: ReadPolicy, replayed: list[int], wrote: int, seen: int
) -> None:
    memory = SessionState()
    memory.record_write(wrote)
    memory.record_read(1, seen, on_primary=False)
    for node in reads(policy, Servers(replayed), memory, wait_s=0):
        assert node == 0 or replayed[node - 1] >= wrote
        assert node == 0 or replayed[node - 1] >= seen + (node != 1)


def test_token_skip_policy_avoids_a_lagging_replica_and_token_wait_policy_waits_for_it() -> None:
    wrote = SessionState(token=10)
    assert set(reads("token-skip", Servers([10, 9]), wrote)) == {1}
    assert set(reads("token-skip", Servers([9, 9]), wrote)) == {0}
    assert set(reads("token-wait", Servers([0, 0], steps=4), wrote)) == {1, 2}


@pytest.mark.parametrize("policy", ["token-skip", "token-wait", "wait-for-lsn", "token-any"])
def test_unknown_commit_lsn_routes_reads_to_the_primary_until_a_new_lsn_is_known(policy: ReadPolicy) -> None:
    """The primary died between the commit and the LSN query, so a replica that seems current may lack the commit."""
    memory = SessionState(token=5)
    memory.record_write(UNKNOWN_LSN)
    assert set(reads(policy, Servers([10, 10]), memory, wait_s=0)) == {0}
    memory.record_read(0, 12, on_primary=True)
    assert memory.token == 12
    assert 0 not in reads(policy, Servers([12, 12]), memory, wait_s=0)


def test_crashed_replica_is_skipped_until_it_regains_its_replay_position() -> None:
    memory = SessionState(token=5)
    memory.record_read(1, 10, on_primary=False)
    assert set(reads("token-skip", Servers([10, 10]), memory)) == {1}
    assert set(reads("token-skip", Servers([7, 10]), memory)) == {0}
    assert set(reads("token-skip", Servers([7, 11]), memory)) == {2}


def test_token_any_policy_may_read_a_stale_replica_once_another_has_replayed_the_lsn() -> None:
    assert reads("token-any", Servers([9, 9]), SessionState(token=10), count=1) == [0]
    assert set(reads("token-any", Servers([10, 0]), SessionState(token=10))) == {1, 2}  # replica 2 is stale


def test_sticky_session_keeps_its_replica_until_the_replica_is_unavailable() -> None:
    servers, memory = Servers([0, 0]), SessionState()
    (home,) = reads("sticky-replica", servers, memory, count=1)
    memory.record_read(home, 0, on_primary=False)
    assert set(reads("sticky-replica", servers, memory)) == {home}
    servers.away = {home}
    assert set(reads("sticky-replica", servers, memory)) == {3 - home}


def test_primary_after_write_policy_reads_from_the_primary_only_within_its_window() -> None:
    memory = SessionState()
    assert 0 not in reads("primary-after-write", Servers([0, 0]), memory)
    memory.record_write(0)
    assert set(reads("primary-after-write", Servers([0, 0]), memory, after_write_s=60)) == {0}
    assert 0 not in reads("primary-after-write", Servers([0, 0]), memory, after_write_s=0)


def test_defaults_adapt_to_few_sessions_with_long_think_time() -> None:
    p = ReadConsistency.build({"sessions": 4, "think_s": 2})
    assert (p.registers, p.block_s, p.after_write_s) == (4, 20, 4)
