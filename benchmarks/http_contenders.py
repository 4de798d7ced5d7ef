"""HTTP load generators under test. `python -m benchmarks.http_contenders NAME` runs one that is a part of Python.

Every contender asks for the same user again and again, over as many connections as it has users, each of whom waits for
the answer before asking again. Each gives requests, seconds, cpu_s, and p50_ms, p90_ms and p99_ms of latency.
"""

from __future__ import annotations

import json
import random
import re
import sys
import tempfile
import time
import uuid
from collections.abc import Callable
from dataclasses import asdict, dataclass
from importlib.util import find_spec
from pathlib import Path
from shutil import which

import numpy as np
import numpy.typing as npt

from benchmarks import rounds
from benchmarks.contenders import WARMUP_S, Meter, let_users_ask
from benchmarks.rounds import Found
from labkit._internal.percentiles import percentiles
from labkit.loadgen import dataset
from labkit.loadgen.generator import k6 as k6_load
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.engine import run_load
from labkit.loadgen.generator.spec import LoadSpec, Target
from labkit.loadgen.workloads.get_user import GetUser
from labkit.results.parquet import Tables
from labkit.results.schema import LoadStats

PERCENTS = (50, 90, 99)


@dataclass(frozen=True)
class HttpJob:
    """What to do: `users` ask a service for the first user of the dataset of that seed, for so many seconds."""

    url: str
    seed: int
    users: int
    seconds: float

    @property
    def path(self) -> str:
        return f"/user/get/{uuid.UUID(bytes=dataset.generate_ids(dataset.DatasetSpec(1, seed=self.seed))[:16])}"

    def load(self, folder: Path) -> LoadSpec:
        """The same as a load of labkit's: in a dataset of one user every choice is the first."""
        return LoadSpec(
            workload=GetUser(dataset.DatasetSpec(1, seed=self.seed)),
            targets=(Target("service", self.url, self.users),),
            arrivals=ClosedLoop(self.users),
            duration_s=self.seconds,
            warmup_s=WARMUP_S,
            timeout_s=30,
            seed=random.randrange(2**31),
            part=folder / "ops" / "load.parquet",
        )


def _latencies(values_ms: npt.ArrayLike) -> Found:
    return {f"p{q}_ms": float(value) for q, value in zip(PERCENTS, percentiles(values_ms, *PERCENTS), strict=True)}


def _used(result: LoadStats) -> Found:
    if result.sqlstates:
        raise SystemExit(f"requests failed: {result.problems}")
    seconds = (result.to_ns - result.warm_until_ns) / 1e9
    return {"requests": result.measured, "seconds": seconds, "cpu_s": result.generator_cpu_percent / 100 * seconds}


def labkit(job: HttpJob) -> Found:
    """labkit's event loop, recording and checking everything that a run does.

    Beside its latencies as they are, `corrected_…` are what wrk would make of them.
    """
    with tempfile.TemporaryDirectory() as folder:
        result = run_load(job.load(Path(folder)))
        found, rows = _used(result), Tables(Path(folder)).table("ops")
    done_ns = rows["start_ns"] + rows["latency_ns"]
    measured = rows[(done_ns >= result.warm_until_ns) & (done_ns < result.to_ns)]
    latency_ms = measured["latency_ns"].to_numpy() / 1e6
    corrected = _latencies(as_wrk_corrects(latency_ms, 1e3 * found["seconds"] * job.users / found["requests"]))
    return found | _latencies(latency_ms) | {f"corrected_{name}": value for name, value in corrected.items()}


def as_wrk_corrects(latency_ms: npt.NDArray[np.float64], expected_ms: float) -> npt.NDArray[np.float64]:
    """Latencies as wrk 4 reports them, corrected for coordinated omission: behind each that took twice the expected
    time or more it adds those that would have been sent meanwhile, each shorter by that time than the one before.

    `expected_ms`: the mean time from one request of a connection to the next. Source: `stats_correct` in wrk's stats.c.
    """
    found = [latency_ms]
    while len(late := found[-1][found[-1] >= 2 * expected_ms]):
        found.append(late - expected_ms)
    return np.concatenate(found)


def k6(job: HttpJob) -> Found:
    """k6 with labkit's script for it."""
    with tempfile.TemporaryDirectory() as folder:
        result = k6_load.run_load(job.load(Path(folder)))
    assert result.reported is not None
    return _used(result) | {f"p{q}_ms": result.reported.percentiles_ms[str(q)] for q in PERCENTS}


def locust(job: HttpJob) -> Found:
    """Locust's FastHttpUser, one greenlet and one connection per user."""
    from gevent import monkey

    monkey.patch_all()
    from locust import FastHttpUser, constant, task

    path, meter = job.path, Meter(job.seconds)
    latencies_ms: list[float] = []

    class Reader(FastHttpUser):
        wait_time = constant(0)
        host = job.url

        @task
        def get_user(self) -> None:
            began = time.perf_counter()
            self.client.get(path, name="get-user")
            latencies_ms.append(1e3 * (time.perf_counter() - began))
            meter.answered()

    result = let_users_ask(Reader, job.users, meter)
    return result | _latencies(latencies_ms[-int(result["requests"]) :])


def wrk(job: HttpJob) -> Found:
    """wrk with one thread."""
    script = Path(__file__).with_name("wrk.lua")
    words = ["wrk", "-t1", "-c", job.users, "-d", f"{round(job.seconds + WARMUP_S)}s", "--timeout", "30s", "-s", script]
    said, cpu_s = rounds.program([*words, f"{job.url}{job.path}"])
    found: Found = json.loads(said.splitlines()[-1])
    if found.pop("errors"):
        raise SystemExit(f"requests failed: {said}")
    return found | {"cpu_s": cpu_s}


_RATE = re.compile(r"Requests/sec:\s+([\d.]+)")
_PERCENTILE = re.compile(r"(\d+)% in ([\d.]+) secs")
_STATUS = re.compile(r"\[(\d+)\]\s+(\d+) responses")


def hey(job: HttpJob) -> Found:
    """hey, which tells latencies to a tenth of a millisecond."""
    words = ["hey", "-z", f"{job.seconds + WARMUP_S}s", "-c", job.users, "-t", 30, f"{job.url}{job.path}"]
    said, cpu_s = rounds.program(words)
    rate, statuses = _RATE.search(said), {status: int(count) for status, count in _STATUS.findall(said)}
    if rate is None or set(statuses) != {"200"}:
        raise SystemExit(f"requests failed: {said}")
    latencies = {int(q): 1e3 * float(seconds) for q, seconds in _PERCENTILE.findall(said)}
    found = {"requests": float(statuses["200"]), "seconds": statuses["200"] / float(rate[1]), "cpu_s": cpu_s}
    return found | {f"p{q}_ms": latencies[q] for q in PERCENTS}


IN_PYTHON: dict[str, Callable[[HttpJob], Found]] = {f.__name__: f for f in (labkit, k6, locust)}
PROGRAMS: dict[str, Callable[[HttpJob], Found]] = {f.__name__: f for f in (wrk, hey)}


def missing(name: str) -> bool:
    """Whether a contender is not installed here."""
    return find_spec(name) is None if name in ("labkit", "locust") else which(name) is None


def run(name: str, job: HttpJob) -> Found:
    """Let a contender work, in a process of its own."""
    if name in PROGRAMS:
        return PROGRAMS[name](job)
    return rounds.in_a_process("benchmarks.http_contenders", name, asdict(job), job.seconds)


if __name__ == "__main__":
    print(json.dumps(IN_PYTHON[sys.argv[1]](HttpJob(**json.load(sys.stdin)))))
