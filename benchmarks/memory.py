"""Measure the memory, disk space and rendering time of a run with millions of requests.

`python -m benchmarks.memory --requests 10_000_000` records synthetic requests with the load generator's recorder, and
then executes every cell of the run's report. Each phase runs in its own process, whose peak memory is read from the
kernel. Prints JSON.
"""

import json
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import click
import numpy as np

ARMS, WORKLOADS, ROUNDS = ("primary-only", "replicas-round-robin"), ("get-user", "search-users"), 6
USERS, SECOND = 1000, 1_000_000_000


def record_synthetic_run(folder: Path, requests: int) -> dict[str, Any]:
    """Write a synthetic run that simulates 1,000 users sending 40,000 requests per second."""
    from labkit.experiments.read_scaling.parameters import ReadScaling
    from labkit.loadgen.generator.records import REQUEST_RECORD_DTYPE, RequestRecorder
    from labkit.results import layout
    from labkit.results.schema import LoadBlock
    from labkit.results.store import RunStore

    rng = np.random.default_rng(1)
    blocks: list[LoadBlock] = []
    run = RunStore(folder).create("read-scaling", ReadScaling().as_dict(), provider="embedded", nodes=[])
    order = [(w, r, a) for w in WORKLOADS for r in range(ROUNDS) for a in ARMS]
    block_requests, now = requests // len(order), SECOND
    for number, (workload, round_number, arm) in enumerate(order):
        length = block_requests * 25_000
        with run.open_table_writer("ops", number) as writer:
            recorder = RequestRecorder(writer, number, ["pg1", "pg2", "pg3"])
            recorder.window = (now, now + length)
            view = np.frombuffer(recorder.buffer, dtype=REQUEST_RECORD_DTYPE)
            for first in range(0, block_requests, len(view)):
                n = min(len(view), block_requests - first)
                chunk = view[:n]
                done = now + first * 25_000 + np.sort(rng.integers(0, n * 25_000, n))
                chunk["latency_ns"] = rng.gamma(20, USERS * 25_000 / 20, n)
                chunk["wait_ns"] = chunk["latency_ns"] - rng.gamma(5, 120_000, n).clip(max=1_000_000)
                chunk["start_ns"] = done - chunk["latency_ns"]
                chunk["rows"], chunk["ended"], chunk["script"] = 1, 0, 0
                chunk["node"] = rng.integers(0, 3, n)
                recorder.offset = n * recorder.record_size
                recorder.flush()
        blocks.append(
            LoadBlock(
                block=number,
                workload=workload,
                arm=arm,
                round=round_number,
                from_ns=now,
                warm_until_ns=now,
                to_ns=now + length,
                requests=block_requests,
                measured=block_requests,
                vus=USERS,
                generator_cpu_percent=60.0,
                pool_busy_fraction=0.9,
                nodes=["pg1"],
                connections={"pg1": USERS},
            )
        )
        now += length + SECOND
    times = np.arange(0, now, SECOND)
    metrics = ("cpu_seconds_total", "memory_bytes", "read_bytes_total", "connections_active", "lag_bytes")
    rows = [(t, node, m) for t in times.tolist() for node in ("pg1", "pg2", "pg3", "host") for m in metrics]
    with run.open_table_writer("samples", "sampler") as samples:
        t_ns, node, metric = zip(*rows, strict=True)
        samples.write(
            {"t_ns": np.array(t_ns), "node": list(node), "metric": list(metric), "value": np.array(t_ns) / 2e9}
        )
    run.update(blocks=blocks)
    run.set_status("complete")
    size = sum(part.stat().st_size for part in layout.list_parquet_files(run.path, "ops"))
    return {
        "run": str(run.path),
        "bytes_per_request": size / (block_requests * len(order)),
        "requests": block_requests * len(order),
    }


def render_report(folder: Path, _: int) -> dict[str, Any]:
    """Execute the cells of that run's report, and time each."""
    from labkit.analysis.report import notebook_json, run_report
    from labkit.analysis.report.template import CellExecutor
    from labkit.results.store import read_run

    cpu_s_by_cell: dict[str, float] = {}

    class TimedCellExecutor(CellExecutor):
        def execute(self, cell: dict[str, Any]) -> None:
            began = time.process_time()
            super().execute(cell)
            if cell["cell_type"] == "code":
                last = notebook_json.join_lines(cell["source"]).splitlines()[-1][:60]
                cpu_s_by_cell[f"{self.number}: {last}"] = round(time.process_time() - began, 2)

    run = read_run(next(folder.glob("*/2*")))
    cells = TimedCellExecutor([run], variables={"run_id": str(run.path)})
    for cell in run_report.build_report_notebook(run)["cells"]:
        cells.execute(cell)
    return {"cpu_seconds": round(time.process_time(), 2), "cells": cpu_s_by_cell}


@click.command()
@click.option("--requests", default=10_000_000, show_default=True)
def main(requests: int) -> None:
    """Record synthetic requests, and render their report."""
    with tempfile.TemporaryDirectory(prefix="labkit-memory-") as folder:
        results = {part: _run_in_subprocess(part, Path(folder), requests) for part in ("record", "read")}
    print(json.dumps(results, indent=1))


def _run_in_subprocess(part: str, folder: Path, requests: int) -> dict[str, Any]:
    command = [sys.executable, "-m", "benchmarks.memory", "--part", part, str(folder), str(requests)]
    began = time.perf_counter()
    done = subprocess.run(command, stdout=subprocess.PIPE, check=True)
    results: dict[str, Any] = json.loads(done.stdout)
    return results | {"seconds": round(time.perf_counter() - began, 2)}


if __name__ == "__main__":
    if sys.argv[1:2] == ["--part"]:
        result = {"record": record_synthetic_run, "read": render_report}[sys.argv[2]](
            Path(sys.argv[3]), int(sys.argv[4])
        )
        # Linux counts in KiB, macOS in bytes.
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
        print(json.dumps(result | {"peak_rss_mb": round(peak / 1e6, 1)}))
    else:
        main()
