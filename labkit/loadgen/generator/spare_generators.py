"""Keep idle load generator processes between load tests: starting one takes about a second, mostly for imports."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from concurrent.futures import Executor

from labkit.loadgen.generator.shards import Generators

_MAX_SPARES = 2
"""Enough for one load in the background and one in the foreground. They end with this process."""
_spares: list[tuple[Generators, dict[str, str]]] = []
"""Each with the environment that it was started in: libpq reads PGOPTIONS and the like from there."""
os.register_at_fork(after_in_child=_spares.clear)


def start_spares() -> None:
    """Start the spare processes, without waiting for them."""
    while len(_spares) < _MAX_SPARES:
        _spares.append((Generators(wait=False), dict(os.environ)))


@contextlib.contextmanager
def borrowed(processes: int, executor: Executor | None) -> Iterator[Generators]:
    """Yield generators, which may still be starting. A single local one is kept afterwards, unless the block fails."""
    is_reusable = processes == 1 and executor is None
    spare = _take() if is_reusable else None
    generators, environment = spare or (Generators(processes, executor, wait=False), dict(os.environ))
    with contextlib.ExitStack() as closing:
        yield closing.enter_context(generators)
        if is_reusable and len(_spares) < _MAX_SPARES:
            _spares.append((generators, environment))
            closing.pop_all()


def _take() -> tuple[Generators, dict[str, str]] | None:
    with contextlib.suppress(IndexError):
        while True:
            generators, environment = _spares.pop()
            if environment == os.environ and generators.are_alive():
                return generators, environment
            generators.close()
    return None
