"""How far the data of a node has come, for a service that leaves out replicas that are behind."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

from labkit._internal.lsn import parse_lsn
from labkit.loadgen.routing.position import POSITION
from labkit.loadgen.service.connecting import connect
from labkit.loadgen.service.pool import CANNOT_CONNECT

_LOOK_S, _ANSWER_S = 0.3, 3.0


async def follow(dsn: str, note: Callable[[int], None]) -> None:
    """Keep reporting the position, which is asked over a connection of its own."""
    while True:
        with contextlib.suppress(*CANNOT_CONNECT):
            async with asyncio.timeout(_ANSWER_S):
                connection = await connect(dsn)
            try:
                while True:
                    async with asyncio.timeout(_ANSWER_S):
                        found = await connection.fetchval(f"SELECT {POSITION}")
                    note(parse_lsn(found) if found else 0)
                    await asyncio.sleep(_LOOK_S)
            finally:
                connection.terminate()
        await asyncio.sleep(_LOOK_S)
