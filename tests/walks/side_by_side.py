"""Walks in several processes, each with servers and ports of its own."""

import contextlib
import os
from collections.abc import Iterator
from concurrent.futures import Executor, ProcessPoolExecutor
from multiprocessing import get_context
from multiprocessing.sharedctypes import Synchronized

from labkit.clusters.providers.embedded.provider import EmbeddedProvider
from labkit.clusters.system.local_ports import DEFAULT_PORT_RANGE
from walks.walk import Walk, again, draw, shorten
from walks.world import Worlds

_worlds: list[Worlds] = []
"""The cluster factory of this worker process."""


@contextlib.contextmanager
def walkers(many: int) -> Iterator[Executor]:
    """Yield a process pool for the functions below."""
    context = get_context("spawn")
    pool = ProcessPoolExecutor(many, context, _begin, (context.Value("i"), many))
    try:
        yield pool
    finally:
        pool.shutdown(cancel_futures=True)  # after a signal, finish only the walks that have started
        provider = EmbeddedProvider()
        for name in provider.list_cluster_names():
            provider.down(name, purge=True)


def draw_one(seed: str) -> Walk:
    return draw(_worlds[0], seed)


def shorten_one(walk: Walk) -> Walk:
    return shorten(_worlds[0], walk)


def again_one(text: str) -> Walk:
    """Repeat a walk from its printed form."""
    return again(_worlds[0], Walk.parse(text))


def _begin(begun: Synchronized[int], workers: int) -> None:
    with begun.get_lock():
        number, begun.value = begun.value, begun.value + 1
    low, high = (
        int(port)
        for port in os.environ.get("LABKIT_PORTS", f"{DEFAULT_PORT_RANGE.start}-{DEFAULT_PORT_RANGE.stop - 1}").split(
            "-"
        )
    )
    each = (high - low + 1) // workers
    os.environ["LABKIT_PORTS"] = f"{low + number * each}-{low + (number + 1) * each - 1}"
    _worlds.append(Worlds(f"walk{number}"))
