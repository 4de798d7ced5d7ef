"""Measure one writer's synchronous commits on `labkit.cluster()`: `python -m benchmarks.commit_latency`.

Each round measures a cluster as it starts, and again after `delay(node, 0)` has sent replication through the relay.
The writer connects to the primary's own port, so the relay's CPU time is that of replication alone.
"""

import statistics
import time

import click
import psutil

import labkit


def measure_commits(cluster: labkit.TemporaryCluster, commits: int) -> tuple[float, float]:
    """Return the median latency of a commit, and the relay's CPU time per commit, both in milliseconds."""
    relay, latencies_s = cluster._links.agent.process(), []
    assert relay is not None
    cluster.synchronous("ANY", 1)
    with cluster.primary().connect() as connection:
        cpu_before_s = _read_cpu_s(relay)
        for _ in range(commits):
            began = time.perf_counter()
            connection.execute("INSERT INTO orders DEFAULT VALUES")
            latencies_s.append(time.perf_counter() - began)
        cpu_s = _read_cpu_s(relay) - cpu_before_s
    return 1000 * statistics.median(latencies_s), 1000 * cpu_s / commits


def _read_cpu_s(process: psutil.Process) -> float:
    times = process.cpu_times()
    return times.user + times.system


@click.command()
@click.option("--rounds", default=5, show_default=True)
@click.option("--commits", default=2000, show_default=True)
def main(rounds: int, commits: int) -> None:
    """Print the medians over all rounds."""
    results: dict[str, list[tuple[float, float]]] = {"as started": [], "after delay(node, 0)": []}
    as_started, relayed = results.values()
    with labkit.cluster() as cluster:
        cluster.primary().sql("CREATE TABLE orders (id serial)")
        cluster.snapshot()
        for _ in range(rounds):
            cluster.reset()
            as_started.append(measure_commits(cluster, commits))
            cluster.delay("pg2", 0)
            relayed.append(measure_commits(cluster, commits))
    for label, measured in results.items():
        latency_ms, cpu_ms = map(statistics.median, zip(*measured, strict=True))
        click.echo(f"{label}: {latency_ms:.2f} ms per commit, {cpu_ms:.3f} ms of relay CPU per commit")


if __name__ == "__main__":
    main()
