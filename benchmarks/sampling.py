"""Measure what all sampling costs on three nodes, and how fast an hour plots: `python -m benchmarks.sampling`."""

import contextlib
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import click
import numpy as np
import psutil

import labkit
from benchmarks.kit import CONNECTIONS, VUS
from labkit.analysis.html_charts.wait_events import render_wait_events
from labkit.analysis.statistics import intervals
from labkit.kit.measuring.metrics_sampling import sample_all_metrics
from labkit.kit.parameters.paired_rounds import reverse_in_odd_rounds
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.routing import ServingNodes
from labkit.loadgen.workloads import create_workload
from labkit.metrics.server_probe import APPLICATION_NAME
from labkit.metrics.wait_events import INTERVAL_S
from labkit.results.schema import ImportedBlock
from labkit.results.store import RunStore, read_run

_CLUSTER, _USERS = "bench-sampling", 100_000


@contextlib.contextmanager
def sample_everything(cluster: labkit.Cluster) -> Iterator[None]:
    """Sample as a load test does by default, into a temporary run."""
    with tempfile.TemporaryDirectory() as folder:
        run = RunStore(Path(folder)).create("sampling", {})
        with sample_all_metrics(run, cluster, 1.0, []):
            yield


def measure_cpu(cluster: labkit.Cluster, seconds: float) -> tuple[float, float]:
    """Return the shares of a core that sampling takes in this process and in its backends. Needs embedded servers.

    As in a load test, `CONNECTIONS` clients are connected, because the cost of a sample grows with their number.
    """
    query = "SELECT pid FROM pg_stat_activity WHERE application_name = %s"
    with contextlib.ExitStack() as stack:
        for _ in range(CONNECTIONS):
            stack.enter_context(cluster.primary().connect("app")).execute("BEGIN")
        stack.enter_context(sample_everything(cluster))
        time.sleep(2)  # Leave out connecting and preparing.
        pids = [int(pid) for node in cluster.nodes for pid in node.sql(query, [APPLICATION_NAME])["pid"]]

        def read_cpu_s() -> tuple[float, float]:
            return time.process_time(), sum(map(_read_process_cpu_s, pids))

        before = read_cpu_s()
        time.sleep(seconds)
        after = read_cpu_s()
    return (after[0] - before[0]) / seconds, (after[1] - before[1]) / seconds


def _read_process_cpu_s(pid: int) -> float:
    with contextlib.suppress(FileNotFoundError):  # Linux counts nanoseconds here, whereas psutil gets 10 ms ticks.
        return int(Path(f"/proc/{pid}/schedstat").read_text(encoding="ascii").split()[0]) / 1e9
    return float(sum(psutil.Process(pid).cpu_times()[:2]))


def compare_throughput(cluster: labkit.Cluster, rounds: int, seconds: float) -> tuple[float, ...]:
    """Return get-user's throughput with sampling divided by that without, and the 95 % confidence interval."""
    load = create_workload("get-user", labkit.DatasetSpec(_USERS))
    targets, rates = ServingNodes([cluster.primary()], CONNECTIONS).targets, {False: list[float](), True: list[float]()}
    with GeneratorPool() as generators:
        for is_sampled in (arm for number in range(rounds) for arm in reverse_in_odd_rounds(number, rates)):
            with (
                tempfile.TemporaryDirectory() as folder,
                sample_everything(cluster) if is_sampled else contextlib.nullcontext(),
            ):
                spec = LoadSpec(load, targets, ClosedLoop(VUS), seconds, 0.5, 30, 1, Path(folder) / "ops" / "0.parquet")
                (stats,) = generators.run_sharded_load(spec)
            rates[is_sampled].append(stats.measured / stats.measured_s)
    return tuple(map(float, intervals.paired_ratio(rates[False], rates[True])))


def measure_hour() -> tuple[float, float, int]:
    """Return the CPU seconds to plot a synthetic hour of waits and to render it for a report, and its stored bytes."""
    rng, per_minute, nodes = np.random.default_rng(1), round(60 / INTERVAL_S), ["pg1", "pg2", "pg3"]
    events = ["CPU", *(f"Event{number}" for number in range(7))]
    sample, node, event = np.indices((per_minute, len(nodes), len(events))).reshape(3, -1)
    with tempfile.TemporaryDirectory() as folder:
        run = RunStore(Path(folder)).create("recording", {})
        for minute in range(60):
            times_s = 60 * minute + (np.arange(per_minute)[:, None] + rng.random((per_minute, len(nodes)))) * INTERVAL_S
            columns = {"block": np.full(len(node), -1), "t_ns": (times_s[sample, node] * 1e9).astype(np.int64)}
            names = {"node": (node, nodes), "wait_event_type": (event.clip(max=1), ["CPU", "IO"])}
            with run.open_table_writer("waits") as writer:
                writer.write(
                    columns | names | {"wait_event": (event, events), "sessions": 1 + rng.poisson(2, len(node))}
                )
        span = {"from_ns": 0, "warm_until_ns": 0, "to_ns": 3600 * 10**9}
        facts = {"workload": "recorded", "arm": "api", "nodes": nodes, "connections": {}, "errors_recorded": False}
        run.record_blocks(
            ImportedBlock.model_validate({"block": 0, "round": 0, "requests": 0, "one_in": 1} | span | facts)
        )
        run.set_status("complete")
        side_by_side, started_s = labkit.plots.side_by_side, time.process_time()
        side_by_side(read_run(run.path), "waits").savefig(Path(folder) / "waits.png")
        plotted_s = time.process_time()
        render_wait_events(read_run(run.path))
        size = sum(file.stat().st_size for file in (run.path / "waits").iterdir())
        return plotted_s - started_s, time.process_time() - plotted_s, size


@click.command()
@click.option("--cpu-seconds", default=30.0, show_default=True, help="How long the CPU time is measured.")
@click.option("--rounds", default=20, show_default=True, help="Pairs of loads, with and without sampling; 0 for none.")
@click.option("--seconds", default=3.0, show_default=True, help="The measured time of each load.")
def main(cpu_seconds: float, rounds: int, seconds: float) -> None:
    cluster = labkit.up(_CLUSTER)
    try:
        own, backends = (100 * share for share in measure_cpu(cluster, cpu_seconds))
        click.echo(f"CPU: {own + backends:.2f} % of a core (labkit {own:.2f} %, its backends {backends:.2f} %)")
        if rounds:
            labkit.seed(cluster, users=_USERS)
            ratio, low, high = compare_throughput(cluster, rounds, seconds)
            click.echo(f"throughput: {ratio:.3f} times that without sampling (95 % CI {low:.3f} to {high:.3f})")
    finally:
        labkit.down(_CLUSTER, purge=True)
    plot_s, report_s, size = measure_hour()
    click.echo(f"an hour of waits: {size / 1e6:.1f} MB, {plot_s:.2f} CPU s to plot, {report_s:.2f} for the report")


if __name__ == "__main__":
    main()
