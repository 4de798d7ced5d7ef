"""One client under test, in a process of its own: `python -m benchmarks.contenders NAME`, its jobs on standard input.

A job is a line of JSON. It holds a password, and a command line can be read by every user of the machine.

Every contender sends the same query with the same random user numbers through the same number of connections, checks
that one row came back, and counts only requests that were answered in the measured seconds. Prints JSON:
requests, seconds, cpu_s.
"""

from __future__ import annotations

import asyncio
import json
import random
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

WARMUP_S = 1.0
PERCENTILES = (50, 95, 99)


@dataclass(frozen=True)
class Job:
    """What to do: users send requests through connections during the warm-up and then for `seconds`."""

    conninfo: str
    statement: str  # with $1; or a script
    rows: int  # for a script: the scale
    seed: int
    users: int
    connections: int
    seconds: float
    checkout: str = ""
    """The folder of another version of labkit, to be measured in the place of this one."""
    rate: float = 0.0
    """For a script: requests a second; 0: as many as are answered."""
    start_s: float = 0.0
    """When the measured seconds begin, on the monotonic clock; 0: after the warm-up."""


class Meter:
    """Counts answers inside the measured seconds, and the CPU used meanwhile."""

    def __init__(self, seconds: float, start_s: float = 0.0) -> None:
        self._from = start_s or time.monotonic() + WARMUP_S
        self.until = self._from + seconds
        self.requests, self._cpu, self._began = 0, 0.0, 0.0

    def answered(self) -> bool:
        """Count one answer; False when the time is over."""
        now = time.monotonic()
        if now < self._from:
            return True
        if not self._began:
            self._began, self._cpu = now, time.process_time()
        if now < self.until:
            self.requests += 1
            return True
        return False

    def result(self) -> dict[str, float]:
        return {
            "requests": self.requests,
            "seconds": self.until - self._began,
            "cpu_s": time.process_time() - self._cpu,
            "from_s": self._began,
            "to_s": self.until,
        }


def labkit(job: Job) -> dict[str, float]:
    """labkit's event loop, recording everything that a run records."""
    from labkit.loadgen.dataset import DatasetSpec
    from labkit.loadgen.generator.arrivals import ClosedLoop
    from labkit.loadgen.generator.engine import run_load
    from labkit.loadgen.generator.spec import LoadSpec, Target
    from labkit.loadgen.workloads.get_user import GetUserByNumber

    with tempfile.TemporaryDirectory() as folder:
        result = run_load(
            LoadSpec(
                workload=GetUserByNumber(DatasetSpec(job.rows, seed=job.seed)),
                targets=(Target("pg1", job.conninfo, job.connections),),
                arrivals=ClosedLoop(job.users),
                duration_s=job.seconds,
                warmup_s=WARMUP_S,
                timeout_s=30,
                seed=random.randrange(2**31),
                part=Path(folder) / "ops.parquet",
                start_ns=int((job.start_s - WARMUP_S) * 1e9),
            )
        )
        if result.sqlstates:
            raise SystemExit(f"requests failed: {result.problems}")
        size = (Path(folder) / "ops.parquet").stat().st_size
    seconds = (result.to_ns - result.warm_until_ns) / 1e9
    return {
        "requests": result.measured,
        "seconds": seconds,
        "cpu_s": result.generator_cpu_percent / 100 * seconds,
        "bytes_per_request": size / result.requests,
        "from_s": result.warm_until_ns / 1e9,
        "to_s": result.to_ns / 1e9,
    }


def labkit_script(job: Job) -> dict[str, float]:
    """labkit on a script, with the percentiles of what it recorded, and how many requests it sent in all."""
    from labkit.clusters.providers.attach.node import AttachedNode
    from labkit.loadgen.generator.arrivals import ClosedLoop, OpenLoop
    from labkit.loadgen.generator.engine import run_load
    from labkit.loadgen.generator.spec import LoadSpec, Target
    from labkit.loadgen.workloads.script import validation
    from labkit.loadgen.workloads.script.parser import parse_script
    from labkit.loadgen.workloads.script.workload import ScriptWorkload
    from labkit.results.parquet import Tables

    variables = {"scale": job.rows, "random_seed": 1, "default_seed": 1}
    asked = validation.validate_scripts(
        [parse_script(job.statement, "script")], [AttachedNode("pg1", job.conninfo)], variables, 30.0
    )
    with tempfile.TemporaryDirectory() as folder:
        result = run_load(
            LoadSpec(
                workload=ScriptWorkload("script", asked.scripts, (1,), tuple(variables.items()), writing=asked.writes),
                targets=(Target("pg1", job.conninfo, job.connections),),
                arrivals=OpenLoop(job.rate) if job.rate else ClosedLoop(job.users),
                duration_s=job.seconds,
                warmup_s=WARMUP_S,
                timeout_s=30,
                seed=random.randrange(2**31),
                part=Path(folder) / "ops" / "part.parquet",
                epoch_ns=time.monotonic_ns(),
            )
        )
        if result.sqlstates:
            raise SystemExit(f"requests failed: {result.problems}")
        ops = Tables(Path(folder)).table("ops")
    done = ops["start_ns"] + ops["latency_ns"]
    inside = ops[(done >= result.warm_until_ns) & (done < result.to_ns)]
    seconds = (result.to_ns - result.warm_until_ns) / 1e9
    found = {"seconds": seconds, "cpu_s": result.generator_cpu_percent / 100 * seconds, "sent": result.requests}
    return found | latencies(inside["latency_ns"].to_numpy() / 1e6, inside["wait_ns"].to_numpy() / 1e6)


def latencies(latency_ms: Any, late_ms: Any) -> dict[str, float]:
    """Of the requests in the measured seconds; `late_ms`: how long after it was due each was sent."""
    import numpy as np

    if not len(latency_ms):
        raise SystemExit("no request was answered in the measured seconds")
    percentiles = {f"p{p}_ms": float(np.percentile(latency_ms, p)) for p in PERCENTILES}
    percentiles["mean_ms"] = float(np.mean(latency_ms))
    return {"requests": len(latency_ms), "late_ms": float(np.median(late_ms)), **percentiles}


def _asynchronous(job: Job, ask: Callable[[Meter, random.Random], Awaitable[None]], meter: Meter) -> Awaitable[Any]:
    return asyncio.gather(*(ask(meter, random.Random(user)) for user in range(job.users)))


def asyncpg_pool(job: Job) -> dict[str, float]:
    """asyncpg's pool on uvloop, one task per user."""
    import asyncpg
    import uvloop
    from psycopg.conninfo import conninfo_to_dict

    async def no_reset(_: object) -> None:
        """Else the pool asks the server once more after every request, which no other contender does."""

    async def main() -> dict[str, float]:
        known = conninfo_to_dict(job.conninfo)
        pool = await asyncpg.create_pool(
            host=known["host"],
            port=int(known["port"]),
            user=known["user"],
            password=known.get("password"),
            database=known["dbname"],
            reset=no_reset,
            min_size=job.connections,
            max_size=job.connections,
        )

        async def user(meter: Meter, numbers: random.Random) -> None:
            while True:
                async with pool.acquire() as connection:
                    found = await connection.fetch(job.statement, str(numbers.randrange(job.rows)))
                if len(found) != 1:
                    raise SystemExit("wrong answer")
                if not meter.answered():
                    return

        meter = Meter(job.seconds, job.start_s)
        await _asynchronous(job, user, meter)
        await pool.close()
        return meter.result()

    return uvloop.run(main())


def psycopg_pool(job: Job) -> dict[str, float]:
    """psycopg's AsyncConnectionPool on uvloop, one task per user."""
    import uvloop
    from psycopg_pool import AsyncConnectionPool

    statement = job.statement.replace("$1", "%s::text")

    async def main() -> dict[str, float]:
        async with AsyncConnectionPool(
            job.conninfo,
            min_size=job.connections,
            max_size=job.connections,
            timeout=60,
            kwargs={"autocommit": True, "prepare_threshold": 0},
        ) as pool:
            await pool.wait()

            async def user(meter: Meter, numbers: random.Random) -> None:
                while True:
                    async with pool.connection() as connection:
                        cursor = await connection.execute(statement, [str(numbers.randrange(job.rows))], binary=True)
                        found = await cursor.fetchall()
                    if len(found) != 1:
                        raise SystemExit("wrong answer")
                    if not meter.answered():
                        return

            meter = Meter(job.seconds, job.start_s)
            await _asynchronous(job, user, meter)
            return meter.result()

    return uvloop.run(main())


def let_users_ask(kind: type[Any], users: int, meter: Meter) -> dict[str, float]:
    """Let so many users of Locust's work until the meter's time is over. gevent must have patched Python before."""
    import gevent
    from locust.env import Environment

    environment = Environment(user_classes=[kind])
    runner = environment.create_local_runner()
    runner.start(users, spawn_rate=users)
    gevent.sleep(meter.until - time.monotonic() + 0.05)
    result = meter.result()
    runner.quit()
    if environment.stats.total.num_failures:
        raise SystemExit("requests failed")
    return result


def locust_users(job: Job) -> dict[str, float]:
    """Locust: one greenlet per user, psycopg connections shared through a queue."""
    from gevent import monkey

    monkey.patch_all()
    import psycopg
    from gevent.queue import Queue
    from locust import User, constant, task

    statement = job.statement.replace("$1", "%s::text")
    free: Queue[psycopg.Connection[Any]] = Queue()
    for _ in range(job.connections):
        free.put(psycopg.connect(job.conninfo, autocommit=True, prepare_threshold=0))
    meter = Meter(job.seconds, job.start_s)
    numbers = random.Random(job.seed)

    class Reader(User):
        wait_time = constant(0)

        @task
        def get_user(self) -> None:
            began = time.perf_counter()
            connection = free.get()
            found = connection.execute(statement, [str(numbers.randrange(job.rows))], binary=True).fetchall()
            free.put(connection)
            self.environment.events.request.fire(
                request_type="sql",
                name="get-user",
                response_time=1000 * (time.perf_counter() - began),
                response_length=len(found),
                exception=None if len(found) == 1 else AssertionError("wrong answer"),
            )
            meter.answered()

    return let_users_ask(Reader, job.users, meter)


CONTENDERS = {f.__name__: f for f in (labkit, labkit_script, asyncpg_pool, psycopg_pool, locust_users)}

if __name__ == "__main__":
    for line in sys.stdin:
        given = Job(**json.loads(line))
        if given.checkout:
            sys.path.insert(0, given.checkout)
        print(json.dumps(CONTENDERS[sys.argv[1]](given)), flush=True)
