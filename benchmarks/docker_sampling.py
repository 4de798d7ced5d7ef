"""Measure what all sampling costs on three nodes in Docker: `python -m benchmarks.docker_sampling`.

It needs an otherwise idle engine on this Linux machine. Each figure is the CPU use beyond that of the idle cluster.
"""

import contextlib
import time

import click
import psutil

import labkit
from benchmarks.kit import CONNECTIONS
from benchmarks.sampling import sample_everything
from benchmarks.sampling_throughput import hide_containers
from labkit.clusters.providers.docker.engine import SIDECAR_LABEL, Engine

_CLUSTER = "bench-docker-sampling"
_ENGINE_PROGRAMS = ("dockerd", "containerd", "docker-proxy")


def measure_cpu_percent(seconds: float) -> dict[str, float]:
    """Return the percentage of a core that labkit, the servers, the sidecars and the engine each use."""
    time.sleep(2)  # Leave out connecting and preparing.
    engine = Engine()
    sidecars = engine.client.containers.list(filters={"label": SIDECAR_LABEL})
    groups = {"servers": list(engine.containers(_CLUSTER).values()), "sidecar": sidecars}
    daemons = [each for each in psutil.process_iter(["name"]) if each.info["name"].startswith(_ENGINE_PROGRAMS)]

    def read_cpu_s() -> dict[str, float]:
        used_s = {"labkit": time.process_time(), "engine": sum(sum(each.cpu_times()[:2]) for each in daemons)}
        for name, containers in groups.items():
            readings = map(engine.read_container_stats, containers)
            used_s[name] = sum(reading["cpu_stats"]["cpu_usage"]["total_usage"] for reading in readings) / 1e9
        return used_s

    before = read_cpu_s()
    time.sleep(seconds)
    return {name: 100 * (used_s - before[name]) / seconds for name, used_s in read_cpu_s().items()}


@click.command()
@click.option("--seconds", default=20.0, show_default=True, help="How long each of the three measurements takes.")
def main(seconds: float) -> None:
    with contextlib.ExitStack() as stack:
        cluster = labkit.up(_CLUSTER, provider="docker")
        stack.callback(labkit.down, _CLUSTER, provider="docker", purge=True)
        for _ in range(CONNECTIONS):
            stack.enter_context(cluster.primary().connect("app")).execute("BEGIN")
        idle = measure_cpu_percent(seconds)
        for title, visibility in (("on the engine's host", contextlib.nullcontext()), ("hidden", hide_containers())):
            # New controllers choose the source of their statistics again.
            with visibility, sample_everything(labkit.up(_CLUSTER, provider="docker")):
                costs = {name: percent - idle[name] for name, percent in measure_cpu_percent(seconds).items()}
            parts = ", ".join(f"{name} {percent:.2f} %" for name, percent in costs.items())
            click.echo(f"{title}: {sum(costs.values()):.2f} % of a core ({parts})")


if __name__ == "__main__":
    main()
