"""Requests that take turns for a connection."""

from __future__ import annotations

import asyncio

import pytest

from labkit.loadgen.service.turns import Turns


async def waiting(turns: Turns, names: str, had: list[str]) -> list[asyncio.Task[None]]:
    """A task for each name, in this order, that notes its turn."""

    async def wait(name: str) -> None:
        await turns.take()
        had.append(name)

    tasks = [asyncio.create_task(wait(name)) for name in names]
    await asyncio.sleep(0)
    return tasks


def test_first_come_first_served_and_newcomers_wait() -> None:
    async def story() -> list[str]:
        turns, had = Turns(2, 60), list[str]()
        early = await waiting(turns, "abcd", had)
        assert had == ["a", "b"]
        turns.end()  # c has its turn, but has not run yet
        late = await waiting(turns, "e", had)
        for _ in "de":
            turns.end()
        await asyncio.gather(*early, *late)
        return had

    assert asyncio.run(story()) == ["a", "b", "c", "d", "e"]


def test_who_waits_too_long_is_told_so_and_leaves_its_place() -> None:
    async def story() -> None:
        turns = Turns(1, 0.01)
        await turns.take()
        with pytest.raises(TimeoutError):
            await turns.take()
        turns.end()
        await turns.take()

    asyncio.run(story())


@pytest.mark.parametrize("has_its_turn", [False, True])
def test_who_gives_up_leaves_its_turn_to_the_next(has_its_turn: bool) -> None:
    async def story() -> None:
        turns, had = Turns(1, 60), list[str]()
        await turns.take()
        first, second = await waiting(turns, "ab", had)
        if has_its_turn:
            turns.end()
        first.cancel()
        await asyncio.gather(first, return_exceptions=True)
        if not has_its_turn:
            turns.end()
        await asyncio.wait_for(second, 10)
        assert had == ["b"]

    asyncio.run(story())
