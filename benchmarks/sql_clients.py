"""The PostgreSQL clients that are benchmarked. `python -m benchmarks.sql_clients NAME` runs one of them.

Jobs are read from standard input, one line of JSON each, because a job contains a password and every user of the
machine can read a command line.

Every client sends the same query for random user numbers through the same number of connections, checks that one row
came back, and counts only the requests that complete in the measurement window. Each result is printed as JSON with
requests, seconds and cpu_s.
"""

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
    """The load for one client: `users` share `connections`, for a warm-up and then for `seconds`."""

    conninfo: str
    statement: str  # SQL with the parameter $1, or a pgbench script
    rows: int  # for a script, pgbench's scale factor
    seed: int
    users: int
    connections: int
    seconds: float
    checkout: str = ""
    """The folder of another labkit version to measure instead of this one."""
    rate: float = 0.0
    """The target requests per second of a script. 0 means a closed loop."""
    start_s: float = 0.0
    """The start of the measurement window on the monotonic clock. 0 means right after the warm-up."""


class ThroughputMeter:
    """Counts the responses and the CPU time within the measurement window."""

    def __init__(self, seconds: float, start_s: float = 0.0) -> None:
        self._from = start_s or time.monotonic() + WARMUP_S
        self.until = self._from + seconds
        self.requests, self._cpu, self._began = 0, 0.0, 0.0
        self._cpu_at_end = 0.0

    def count_response(self) -> bool:
        """Count one response. Return False once the window has ended."""
        now = time.monotonic()
        if now < self._from:
            return True
        if not self._began:
            self._began, self._cpu = now, time.process_time()
        if now < self.until:
            self.requests += 1
            return True
        # The users' queued requests still complete after the window. They are not counted, so neither is their CPU.
        self._cpu_at_end = self._cpu_at_end or time.process_time()
        return False

    def result(self) -> dict[str, float]:
        return {
            "requests": self.requests,
            "seconds": self.until - self._began,
            "cpu_s": (self._cpu_at_end or time.process_time()) - self._cpu,
            "from_s": self._began,
            "to_s": self.until,
        }


def run_labkit(job: Job) -> dict[str, float]:
    """Run labkit's load generator, recording every request as a normal run does."""
    from labkit.loadgen.dataset import DatasetSpec
    from labkit.loadgen.generator.arrivals import ClosedLoop
    from labkit.loadgen.generator.engine import run_load
    from labkit.loadgen.generator.spec import LoadSpec, Target
    from labkit.loadgen.workloads.get_user import GetUserByNumberWorkload

    with tempfile.TemporaryDirectory() as folder:
        result = run_load(
            LoadSpec(
                workload=GetUserByNumberWorkload(DatasetSpec(job.rows, seed=job.seed)),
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


def run_labkit_script(job: Job) -> dict[str, float]:
    """Run a pgbench script with labkit. The result also has latency percentiles and the total requests `sent`."""
    from labkit.clusters.providers.attach.node import AttachedNode
    from labkit.loadgen.generator.arrivals import ClosedLoop, OpenLoop
    from labkit.loadgen.generator.engine import run_load
    from labkit.loadgen.generator.spec import LoadSpec, Target
    from labkit.loadgen.workloads.script import validation
    from labkit.loadgen.workloads.script.parser import parse_script
    from labkit.loadgen.workloads.script.workload import ScriptWorkload
    from labkit.results.parquet import RunTables

    variables = {"scale": job.rows, "random_seed": 1, "default_seed": 1}
    validated = validation.validate_scripts(
        [parse_script(job.statement, "script")], [AttachedNode("pg1", job.conninfo)], variables, 30.0
    )
    with tempfile.TemporaryDirectory() as folder:
        result = run_load(
            LoadSpec(
                workload=ScriptWorkload(
                    "script",
                    validated.scripts,
                    (1,),
                    tuple(variables.items()),
                    script_write_flags=validated.script_write_flags,
                ),
                targets=(Target("pg1", job.conninfo, job.connections),),
                arrivals=OpenLoop(job.rate) if job.rate else ClosedLoop(job.users),
                duration_s=job.seconds,
                warmup_s=WARMUP_S,
                timeout_s=30,
                seed=random.randrange(2**31),
                part=Path(folder) / "ops" / "part.parquet",
                start_ns=int((job.start_s - WARMUP_S) * 1e9),
            )
        )
        if result.sqlstates:
            raise SystemExit(f"requests failed: {result.problems}")
        ops = RunTables(Path(folder)).read_table("ops")
    done_ns = ops["start_ns"] + ops["latency_ns"]
    measured = ops[(done_ns >= result.warm_until_ns) & (done_ns < result.to_ns)]
    seconds = (result.to_ns - result.warm_until_ns) / 1e9
    totals = {"seconds": seconds, "cpu_s": result.generator_cpu_percent / 100 * seconds, "sent": result.requests}
    totals |= {"from_s": result.warm_until_ns / 1e9, "to_s": result.to_ns / 1e9}
    return totals | summarize_latencies(measured["latency_ns"].to_numpy() / 1e6, measured["wait_ns"].to_numpy() / 1e6)


def summarize_latencies(latency_ms: Any, late_ms: Any) -> dict[str, float]:
    """Summarize the measured requests. `late_ms` is how long after its scheduled time each one was sent."""
    import numpy as np

    if not len(latency_ms):
        raise SystemExit("no request completed in the measurement window")
    percentiles = {f"p{p}_ms": float(np.percentile(latency_ms, p)) for p in PERCENTILES}
    percentiles["mean_ms"] = float(np.mean(latency_ms))
    return {"requests": len(latency_ms), "late_ms": float(np.median(late_ms)), **percentiles}


def _gather_users(
    job: Job, run_user: Callable[[ThroughputMeter, random.Random], Awaitable[None]], meter: ThroughputMeter
) -> Awaitable[Any]:
    return asyncio.gather(*(run_user(meter, random.Random(user)) for user in range(job.users)))


def run_asyncpg_pool(job: Job) -> dict[str, float]:
    """Run the job with asyncpg's pool on uvloop, one task per user."""
    import asyncpg
    import uvloop
    from psycopg.conninfo import conninfo_to_dict

    async def no_reset(_: object) -> None:
        """Skip the reset query that the pool would send after every request. No other client sends one."""

    async def main() -> dict[str, float]:
        parameters = conninfo_to_dict(job.conninfo)
        pool = await asyncpg.create_pool(
            host=parameters["host"],
            port=int(parameters["port"]),
            user=parameters["user"],
            password=parameters.get("password"),
            database=parameters["dbname"],
            reset=no_reset,
            min_size=job.connections,
            max_size=job.connections,
        )

        async def user(meter: ThroughputMeter, rng: random.Random) -> None:
            while True:
                async with pool.acquire() as connection:
                    rows = await connection.fetch(job.statement, str(rng.randrange(job.rows)))
                if len(rows) != 1:
                    raise SystemExit("expected exactly one row")
                if not meter.count_response():
                    return

        meter = ThroughputMeter(job.seconds, job.start_s)
        await _gather_users(job, user, meter)
        await pool.close()
        return meter.result()

    return uvloop.run(main())


def run_psycopg_pool(job: Job) -> dict[str, float]:
    """Run the job with psycopg's AsyncConnectionPool on uvloop, one task per user."""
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

            async def user(meter: ThroughputMeter, rng: random.Random) -> None:
                while True:
                    async with pool.connection() as connection:
                        cursor = await connection.execute(statement, [str(rng.randrange(job.rows))], binary=True)
                        rows = await cursor.fetchall()
                    if len(rows) != 1:
                        raise SystemExit("expected exactly one row")
                    if not meter.count_response():
                        return

            meter = ThroughputMeter(job.seconds, job.start_s)
            await _gather_users(job, user, meter)
            return meter.result()

    return uvloop.run(main())


def run_locust_users(user_class: type[Any], users: int, meter: ThroughputMeter) -> dict[str, float]:
    """Run Locust users until the meter's window ends. Call gevent's `monkey.patch_all()` first."""
    import gevent
    from locust.env import Environment

    environment = Environment(user_classes=[user_class])
    runner = environment.create_local_runner()
    runner.start(users, spawn_rate=users)
    gevent.sleep(meter.until - time.monotonic() + 0.05)
    result = meter.result()
    runner.quit()
    if environment.stats.total.num_failures:
        raise SystemExit("requests failed")
    return result


def run_locust(job: Job) -> dict[str, float]:
    """Run the job with Locust: one greenlet per user, and psycopg connections shared through a queue."""
    from gevent import monkey

    monkey.patch_all()
    import psycopg
    from gevent.queue import Queue
    from locust import User, constant, task

    statement = job.statement.replace("$1", "%s::text")
    idle_connections: Queue[psycopg.Connection[Any]] = Queue()
    for _ in range(job.connections):
        idle_connections.put(psycopg.connect(job.conninfo, autocommit=True, prepare_threshold=0))
    meter = ThroughputMeter(job.seconds, job.start_s)
    rng = random.Random(job.seed)

    class Reader(User):
        wait_time = constant(0)

        @task
        def get_user(self) -> None:
            began = time.perf_counter()
            connection = idle_connections.get()
            rows = connection.execute(statement, [str(rng.randrange(job.rows))], binary=True).fetchall()
            idle_connections.put(connection)
            self.environment.events.request.fire(
                request_type="sql",
                name="get-user",
                response_time=1000 * (time.perf_counter() - began),
                response_length=len(rows),
                exception=None if len(rows) == 1 else AssertionError("expected exactly one row"),
            )
            meter.count_response()

    return run_locust_users(Reader, job.users, meter)


CLIENTS = {
    "labkit": run_labkit,
    "labkit_script": run_labkit_script,
    "asyncpg_pool": run_asyncpg_pool,
    "psycopg_pool": run_psycopg_pool,
    "locust_users": run_locust,
}

if __name__ == "__main__":
    for line in sys.stdin:
        job = Job(**json.loads(line))
        if job.checkout:
            sys.path.insert(0, job.checkout)
        print(json.dumps(CLIENTS[sys.argv[1]](job)), flush=True)
