"""A sampling profiler for the load generator's CPU per request: `python -m benchmarks.profile`.

A timer interrupts the process after every millisecond of CPU time and records the running line of Python. Time in libpq
and system calls is charged to the line that calls them. Unlike a tracing profiler, this adds almost no overhead.
"""

import linecache
import signal
import tempfile
from collections import Counter
from pathlib import Path
from types import FrameType

import click

from labkit.clusters import providers
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.system import host_info
from labkit.loadgen import dataset
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.engine import run_load
from labkit.loadgen.generator.spec import LoadSpec, Target
from labkit.loadgen.workloads.get_user import GetUserByNumberWorkload

# (substring, category) pairs that classify a source line. The first match wins.
LINE_CATEGORIES = (
    ("slot.consume()", "receive (recv)"),
    ("read(fd", "receive (recv)"),
    ("write(fd", "send (send)"),
    ("data.startswith(", "check the response"),
    ("next(requests)", "choose parameters"),
    ("shape %", "choose parameters"),
    ("slot.send(", "send (send)"),
    ("slot.flush()", "send (send)"),
    ("in wait(", "wait for sockets (epoll)"),
    ("_poll(", "wait for sockets (epoll)"),
    ("select(", "wait for sockets (epoll)"),
    ("get()", "take the result from libpq"),
    ("busy()", "take the result from libpq"),
    ("check(", "check the response"),
    ("return result.ntuples", "check the response"),
    ("ids[", "check the response"),
    ("int(parameters", "check the response"),
    ("next(self._parameters)", "choose parameters"),
    ("yield", "choose parameters"),
    ("pack", "record"),
    ("recorder", "record"),
)
_SAMPLE_INTERVAL_S = 0.001


class LineSampler:
    """A SIGPROF handler that counts samples by the file and line of the innermost Python frame."""

    def __init__(self) -> None:
        self.lines: Counter[tuple[str, int]] = Counter()

    def __call__(self, _: int, frame: FrameType | None) -> None:
        if frame is not None:
            self.lines[frame.f_code.co_filename, frame.f_lineno or 0] += 1

    def count_by_category(self) -> Counter[str]:
        counts: Counter[str] = Counter()
        for (file, number), count in self.lines.items():
            source = linecache.getline(file, number)
            is_recording = "/pyarrow/" in file or file.endswith(("store.py", "records.py"))
            category = (
                "record"
                if is_recording
                else next((k for text, k in LINE_CATEGORIES if text in source), "the loop itself")
            )
            counts[category] += count
        return counts


@click.command()
@click.option("--seconds", default=8.0, show_default=True)
@click.option("--users", default=1000, show_default=True)
@click.option("--connections", default=32, show_default=True)
@click.option("--rows", default=100_000, show_default=True)
@click.option("--lines", default=0, show_default=True, help="show the most expensive lines too")
def main(seconds: float, users: int, connections: int, rows: int, lines: int) -> None:
    """Profile the load generator against one embedded server."""
    provider = providers.get_provider("embedded")
    cluster = provider.up(ClusterSpec(name="bench", replicas=0))
    sampler = LineSampler()
    try:
        data = dataset.DatasetSpec(rows)
        dataset.seed(cluster, data)
        with tempfile.TemporaryDirectory() as folder:
            spec = LoadSpec(
                workload=GetUserByNumberWorkload(data),
                targets=(Target("pg1", cluster.primary().conninfo("app"), connections),),
                arrivals=ClosedLoop(users),
                duration_s=seconds,
                warmup_s=1.0,
                timeout_s=30,
                seed=1,
                part=Path(folder) / "ops.parquet",
            )
            signal.signal(signal.SIGPROF, sampler)
            signal.setitimer(signal.ITIMER_PROF, _SAMPLE_INTERVAL_S, _SAMPLE_INTERVAL_S)
            try:
                result = run_load(spec)
            finally:
                signal.setitimer(signal.ITIMER_PROF, 0)
    finally:
        provider.down("bench")
    rate = result.measured / seconds
    cost_us = 1e6 * result.generator_cpu_percent / 100 / rate
    total = sum(sampler.lines.values())
    print(f"{rate:,.0f} requests/s, {cost_us:.1f} µs of CPU each; {total} samples; {host_info.describe_host().cpu}\n")
    print("| what | share | µs per request |\n|---|---:|---:|")
    for category, count in sampler.count_by_category().most_common():
        print(f"| {category} | {count / total:.0%} | {cost_us * count / total:.1f} |")
    for (file, number), count in sampler.lines.most_common(lines):
        print(f"{count / total:6.1%}  {Path(file).name}:{number}  {linecache.getline(file, number).strip()}")


if __name__ == "__main__":
    main()
