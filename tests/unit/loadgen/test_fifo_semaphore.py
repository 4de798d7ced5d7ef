"""The FIFO semaphore on which requests wait for a connection."""

import asyncio

import pytest

from labkit.loadgen.service.pool import FifoSemaphore


async def start_waiters(semaphore: FifoSemaphore, names: str, served: list[str]) -> list[asyncio.Task[None]]:
    """Start one task per name, in order; each records its name once it acquires the semaphore."""

    async def wait(name: str) -> None:
        await semaphore.acquire()
        served.append(name)

    tasks = [asyncio.create_task(wait(name)) for name in names]
    await asyncio.sleep(0)
    return tasks


def test_waiters_are_served_in_order_and_newcomers_queue_behind_them() -> None:
    async def scenario() -> list[str]:
        semaphore, served = FifoSemaphore(2, 60), list[str]()
        early = await start_waiters(semaphore, "abcd", served)
        assert served == ["a", "b"]
        semaphore.release()  # c has its turn, but has not run yet
        late = await start_waiters(semaphore, "e", served)
        for _ in "de":
            semaphore.release()
        await asyncio.gather(*early, *late)
        return served

    assert asyncio.run(scenario()) == ["a", "b", "c", "d", "e"]


def test_timed_out_waiter_raises_and_leaves_the_queue() -> None:
    async def scenario() -> None:
        semaphore = FifoSemaphore(1, 0.01)
        await semaphore.acquire()
        with pytest.raises(TimeoutError):
            await semaphore.acquire()
        semaphore.release()
        await semaphore.acquire()

    asyncio.run(scenario())


@pytest.mark.parametrize("has_its_turn", [False, True])
def test_cancelled_waiter_passes_the_semaphore_to_the_next_waiter(has_its_turn: bool) -> None:
    async def scenario() -> None:
        semaphore, served = FifoSemaphore(1, 60), list[str]()
        await semaphore.acquire()
        first, second = await start_waiters(semaphore, "ab", served)
        if has_its_turn:
            semaphore.release()
        first.cancel()
        await asyncio.gather(first, return_exceptions=True)
        if not has_its_turn:
            semaphore.release()
        await asyncio.wait_for(second, 10)
        assert served == ["b"]

    asyncio.run(scenario())
