"""Soak test of the HTTP service: `python -m benchmarks.service_soak --seconds 300 --services 2`.

1,000 users run get-user against a primary with a million rows. The server, the services and the load generator share
this machine.
"""

import contextlib
import tempfile
from pathlib import Path

import click
import psutil

from labkit._internal.number_formatting import MIB
from labkit.clusters import providers
from labkit.clusters.providers.interface import ClusterSpec
from labkit.loadgen import dataset
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.engine import run_load
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.generator.targets import Target, compute_even_share
from labkit.loadgen.service import BackendNode, ServiceSpec, run_service
from labkit.loadgen.workloads.get_user import GetUserWorkload

USERS, CONNECTIONS = 1000, 16


@click.command()
@click.option("--seconds", default=300.0, show_default=True)
@click.option(
    "--services", default=1, show_default=True, help="service processes, which split the connections and users"
)
@click.option("--rows", default=1_000_000, show_default=True)
def main(seconds: float, services: int, rows: int) -> None:
    """Print requests per second, errors, CPU per request and memory."""
    provider, data = providers.get_provider("embedded"), dataset.DatasetSpec(rows)
    cluster = provider.up(ClusterSpec(name="service-minutes", replicas=0))
    try:
        dataset.seed(cluster, data)
        node = cluster.primary()
        with contextlib.ExitStack() as stack:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            targets, processes = [], []
            for i in range(services):
                pool = BackendNode(node.name, node.conninfo("app"), compute_even_share(CONNECTIONS, i, services))
                service = stack.enter_context(
                    run_service(ServiceSpec((pool,), acquire_timeout_s=30), folder / f"{i}.log")
                )
                targets.append(Target(f"service-{i}", service.url, compute_even_share(USERS, i, services)))
                processes.append(psutil.Process(service.pid))
            load = LoadSpec(
                GetUserWorkload(data), tuple(targets), ClosedLoop(USERS), seconds, 2.0, 30.0, 1, folder / "ops.parquet"
            )
            before_s = sum(sum(process.cpu_times()[:2]) for process in processes)
            stats = run_load(load)
            used_s = sum(sum(process.cpu_times()[:2]) for process in processes) - before_s
            memory = [round(process.memory_info().rss / MIB) for process in processes]
        measured_s = (stats.to_ns - stats.warm_until_ns) / 1e9
        rate, errors = stats.measured / measured_s, stats.sqlstates or "none"
        print(f"{rate:,.0f} requests/s for {measured_s:.0f} s, errors: {errors}")
        print(f"CPU of the services: {1e6 * used_s / stats.requests:.0f} µs per request; memory, MiB: {memory}")
    finally:
        provider.down("service-minutes", purge=True)


if __name__ == "__main__":
    main()
