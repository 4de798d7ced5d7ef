"""Compare the load generator's CPU time per request under two routing policies: `python -m benchmarks.policies`."""

import statistics
import tempfile
from pathlib import Path

import click

import labkit
from labkit._internal.names import Policy
from labkit.analysis.statistics import intervals
from labkit.kit.parameters.paired_rounds import reverse_in_odd_rounds
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.engine import run_load
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.routing import ServingNodes
from labkit.loadgen.workloads import create_workload

_POLICIES: tuple[Policy, ...] = ("round-robin", "least-in-flight")
_USERS, _CONNECTIONS = 20_000, 32


def measure_cpu_us_per_request(cluster: labkit.Cluster, policy: Policy, vus: int) -> float:
    """Run get-user on the replicas for half a second, and return the generator's CPU time per request in µs."""
    load = create_workload("get-user", labkit.DatasetSpec(_USERS))
    targets = ServingNodes(cluster.replicas(), _CONNECTIONS).targets
    with tempfile.TemporaryDirectory() as folder:
        part = Path(folder) / "ops" / "part.parquet"
        stats = run_load(LoadSpec(load, targets, ClosedLoop(vus), 0.5, 0.2, 30, 1, part, policy=policy))
    return 1e4 * stats.generator_cpu_percent * stats.measured_s / stats.measured


@click.command()
@click.option("--vus", default=1000, show_default=True)
@click.option("--pairs", default=30, show_default=True, help="Pairs of loads, in alternating order.")
def main(vus: int, pairs: int) -> None:
    cpu_us: dict[Policy, list[float]] = {policy: [] for policy in _POLICIES}
    with labkit.cluster(replicas=2) as cluster:
        labkit.seed(cluster, users=_USERS)
        for pair in range(pairs):
            for policy in reverse_in_odd_rounds(pair, _POLICIES):
                cpu_us[policy].append(measure_cpu_us_per_request(cluster, policy, vus))
    for policy, samples in cpu_us.items():
        click.echo(f"{policy}: median {statistics.median(samples):.1f} µs of CPU per request")
    ratio, low, high = map(float, intervals.paired_ratio(*cpu_us.values()))
    click.echo(f"{_POLICIES[1]} needs {ratio:.2f} times the CPU (95 % CI {low:.2f} to {high:.2f})")


if __name__ == "__main__":
    main()
