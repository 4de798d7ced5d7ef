"""Requests that take turns for a connection."""

from __future__ import annotations

import asyncio

import pytest

from labkit.loadgen.service.pool import FifoSemaphore


async def waiting(turns: FifoSemaphore, names: str, had: list[str]) -> list[asyncio.Task[None]]:
    """A task for each name, in this order, that notes its turn."""

    async def wait(name: str) -> None:
        await turns.acquire()
        had.append(name)

    tasks = [asyncio.create_task(wait(name)) for name in names]
    await asyncio.sleep(0)
    return tasks


def test_first_come_first_served_and_newcomers_wait() -> None:
    async def story() -> list[str]:
        turns, had = FifoSemaphore(2, 60), list[str]()
        early = await waiting(turns, "abcd", had)
        assert had == ["a", "b"]
        turns.release()  # c has its turn, but has not run yet
        late = await waiting(turns, "e", had)
        for _ in "de":
            turns.release()
        await asyncio.gather(*early, *late)
        return had

    assert asyncio.run(story()) == ["a", "b", "c", "d", "e"]


def test_who_waits_too_long_is_told_so_and_leaves_its_place() -> None:
    async def story() -> None:
        turns = FifoSemaphore(1, 0.01)
        await turns.acquire()
        with pytest.raises(TimeoutError):
            await turns.acquire()
        turns.release()
        await turns.acquire()

    asyncio.run(story())


@pytest.mark.parametrize("has_its_turn", [False, True])
def test_who_gives_up_leaves_its_turn_to_the_next(has_its_turn: bool) -> None:
    async def story() -> None:
        turns, had = FifoSemaphore(1, 60), list[str]()
        await turns.acquire()
        first, second = await waiting(turns, "ab", had)
        if has_its_turn:
            turns.release()
        first.cancel()
        await asyncio.gather(first, return_exceptions=True)
        if not has_its_turn:
            turns.release()
        await asyncio.wait_for(second, 10)
        assert had == ["b"]

    asyncio.run(story())
