"""The HTTP load generators that are benchmarked.

Each requests the same URL in a closed loop, with one connection per user. Each result has requests, seconds, cpu_s, and
the latencies p50_ms, p90_ms and p99_ms. `python -m benchmarks.http_clients NAME` runs one of those that are started
from Python.
"""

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

from benchmarks import harness
from benchmarks.harness import Measurement
from benchmarks.sql_clients import WARMUP_S, ThroughputMeter, run_locust_users
from labkit._internal.percentiles import percentiles
from labkit.experiments.service import k6 as k6_load
from labkit.loadgen import dataset
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.engine import run_load
from labkit.loadgen.generator.spec import LoadSpec, Target
from labkit.loadgen.workloads.get_user import GetUserWorkload
from labkit.results.parquet import RunTables
from labkit.results.schema import LoadStats

PERCENTILES = (50, 90, 99)


@dataclass(frozen=True)
class HttpJob:
    """The load for one client: `users` request the first user of the dataset `seed` from `url`, for `seconds`."""

    url: str
    seed: int
    users: int
    seconds: float

    @property
    def path(self) -> str:
        return f"/user/get/{uuid.UUID(bytes=dataset.generate_ids(dataset.DatasetSpec(1, seed=self.seed))[:16])}"

    def load_spec(self, folder: Path) -> LoadSpec:
        """Return the equivalent labkit load. Its dataset has one user, so every request is for that user."""
        return LoadSpec(
            workload=GetUserWorkload(dataset.DatasetSpec(1, seed=self.seed)),
            targets=(Target("service", self.url, self.users),),
            arrivals=ClosedLoop(self.users),
            duration_s=self.seconds,
            warmup_s=WARMUP_S,
            timeout_s=30,
            seed=random.randrange(2**31),
            part=folder / "ops" / "load.parquet",
        )


def _latency_percentiles(values_ms: npt.ArrayLike) -> Measurement:
    return {
        f"p{q}_ms": float(value) for q, value in zip(PERCENTILES, percentiles(values_ms, *PERCENTILES), strict=True)
    }


def summarize_load_stats(result: LoadStats) -> Measurement:
    """Return the measured requests, seconds and CPU seconds of a load. Exit if a request failed."""
    if result.sqlstates:
        raise SystemExit(f"requests failed: {result.problems}")
    seconds = (result.to_ns - result.warm_until_ns) / 1e9
    return {"requests": result.measured, "seconds": seconds, "cpu_s": result.generator_cpu_percent / 100 * seconds}


def run_labkit(job: HttpJob) -> Measurement:
    """Run labkit's load generator, recording and checking every request as a normal run does.

    The result also has `corrected_…` latencies, with wrk's correction for coordinated omission.
    """
    with tempfile.TemporaryDirectory() as folder:
        result = run_load(job.load_spec(Path(folder)))
        totals, rows = summarize_load_stats(result), RunTables(Path(folder)).read_table("ops")
    done_ns = rows["start_ns"] + rows["latency_ns"]
    measured = rows[(done_ns >= result.warm_until_ns) & (done_ns < result.to_ns)]
    latency_ms = measured["latency_ns"].to_numpy() / 1e6
    corrected = _latency_percentiles(
        correct_latencies_like_wrk(latency_ms, 1e3 * totals["seconds"] * job.users / totals["requests"])
    )
    return totals | _latency_percentiles(latency_ms) | {f"corrected_{name}": value for name, value in corrected.items()}


def correct_latencies_like_wrk(latency_ms: npt.NDArray[np.float64], expected_ms: float) -> npt.NDArray[np.float64]:
    """Correct latencies for coordinated omission as wrk 4 does (`stats_correct` in its stats.c).

    `expected_ms` is the mean time between two requests on a connection. For each latency of at least twice that, add
    the requests that would have been sent meanwhile, each `expected_ms` shorter than the previous one.
    """
    samples = [latency_ms]
    while len(late := samples[-1][samples[-1] >= 2 * expected_ms]):
        samples.append(late - expected_ms)
    return np.concatenate(samples)


def run_k6(job: HttpJob) -> Measurement:
    """Run k6 with labkit's k6 script."""
    with tempfile.TemporaryDirectory() as folder:
        result = k6_load.run_load(job.load_spec(Path(folder)))
    assert result.reported is not None
    return summarize_load_stats(result) | {f"p{q}_ms": result.reported.percentiles_ms[str(q)] for q in PERCENTILES}


def run_locust(job: HttpJob) -> Measurement:
    """Run Locust's FastHttpUser, with one greenlet and one connection per user."""
    from gevent import monkey

    monkey.patch_all()
    from locust import FastHttpUser, constant, task

    path, meter = job.path, ThroughputMeter(job.seconds)
    latencies_ms: list[float] = []

    class Reader(FastHttpUser):
        wait_time = constant(0)
        host = job.url

        @task
        def get_user(self) -> None:
            began = time.perf_counter()
            self.client.get(path, name="get-user")
            latencies_ms.append(1e3 * (time.perf_counter() - began))
            meter.count_response()

    result = run_locust_users(Reader, job.users, meter)
    return result | _latency_percentiles(latencies_ms[-int(result["requests"]) :])


def run_wrk(job: HttpJob) -> Measurement:
    """Run wrk with one thread."""
    script = Path(__file__).with_name("wrk.lua")
    command = [
        "wrk",
        "-t1",
        "-c",
        job.users,
        "-d",
        f"{round(job.seconds + WARMUP_S)}s",
        "--timeout",
        "30s",
        "-s",
        script,
    ]
    output, cpu_s = harness.run_program([*command, f"{job.url}{job.path}"])
    totals: Measurement = json.loads(output.splitlines()[-1])
    if totals.pop("errors"):
        raise SystemExit(f"requests failed: {output}")
    return totals | {"cpu_s": cpu_s}


_RATE = re.compile(r"Requests/sec:\s+([\d.]+)")
_PERCENTILE = re.compile(r"(\d+)% in ([\d.]+) secs")
_STATUS = re.compile(r"\[(\d+)\]\s+(\d+) responses")


def run_hey(job: HttpJob) -> Measurement:
    """Run hey, whose latencies have a resolution of 0.1 ms."""
    command = ["hey", "-z", f"{job.seconds + WARMUP_S}s", "-c", job.users, "-t", 30, f"{job.url}{job.path}"]
    output, cpu_s = harness.run_program(command)
    rate, statuses = _RATE.search(output), {status: int(count) for status, count in _STATUS.findall(output)}
    if rate is None or set(statuses) != {"200"}:
        raise SystemExit(f"requests failed: {output}")
    latencies = {int(q): 1e3 * float(seconds) for q, seconds in _PERCENTILE.findall(output)}
    totals = {"requests": float(statuses["200"]), "seconds": statuses["200"] / float(rate[1]), "cpu_s": cpu_s}
    return totals | {f"p{q}_ms": latencies[q] for q in PERCENTILES}


PYTHON_CLIENTS: dict[str, Callable[[HttpJob], Measurement]] = {"labkit": run_labkit, "k6": run_k6, "locust": run_locust}
EXTERNAL_CLIENTS: dict[str, Callable[[HttpJob], Measurement]] = {"wrk": run_wrk, "hey": run_hey}


def is_missing(name: str) -> bool:
    """Return whether a load generator is not installed."""
    return find_spec(name) is None if name in ("labkit", "locust") else which(name) is None


def run_client(name: str, job: HttpJob) -> Measurement:
    """Run a load generator in a subprocess, and return its measurement."""
    if name in EXTERNAL_CLIENTS:
        return EXTERNAL_CLIENTS[name](job)
    return harness.run_python_client("benchmarks.http_clients", name, asdict(job), job.seconds)


if __name__ == "__main__":
    print(json.dumps(PYTHON_CLIENTS[sys.argv[1]](HttpJob(**json.load(sys.stdin)))))
