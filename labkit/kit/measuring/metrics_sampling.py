"""Context managers that sample metrics during a run: all metrics, or only wait events and the host's CPU usage."""

import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from labkit._internal.optional_readings import OptionalReading
from labkit.clusters import operation_events
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.embedded.network import read_delays_ms
from labkit.clusters.queries.connection_reuse import reuse_connections
from labkit.clusters.system import procfs
from labkit.errors import ClusterError
from labkit.kit.measuring.outside_backend import find_backends, label_container
from labkit.loadgen.http_api.origin import Origin
from labkit.metrics.container_probe import ContainerProbe
from labkit.metrics.lag_tracker import read_initial_lags
from labkit.metrics.log_recorder import record_server_logs
from labkit.metrics.probe import Probe
from labkit.metrics.sampler import FLUSH_INTERVAL_S, Sampler
from labkit.metrics.wait_events import WaitEventSampler
from labkit.results.checkers.host_cpu import GENERATOR, find_blocks_with_cpu_interference
from labkit.results.checkers.server_settings import NETWORK_DELAY, format_network_delay
from labkit.results.schema import ReplicationStatRow
from labkit.results.store import Run

OTHER_RUN_PROCESSES = "beside"
HOST_CPU_INTERVAL_S = 0.1
"""The interval between samples of the host's CPU usage. It is short, to measure periods of less than a second."""
_MAX_DOCKER_REQUESTS = 10  # the size of the Docker client's connection pool
_DISK_WRITE_SOURCES = {"embedded": "wchar", "docker": "cgroup", "compose": "cgroup"}


@contextlib.contextmanager
def sample_all_metrics(
    run: Run,
    cluster: Cluster,
    interval_s: float,
    generators: Sequence[int],
    extra_sources: ExtraMetricSources | None = None,
) -> Iterator[Sampler]:
    """Sample the servers, the other containers of a Compose project, the host and the generators (given by pid).

    Record `pg_stat_replication` before and after, and what the servers log meanwhile.
    """
    run.update(
        replication=_read_replication_status(cluster),
        disk_write_source=_name_disk_write_source(cluster),
        memory_is_estimated=cluster.provider == "embedded" and not procfs.HAS_PROCFS,
    )
    extra = extra_sources or ExtraMetricSources()
    pids = {GENERATOR: generators, **extra.pids}
    probes, ports = _create_container_probes(cluster)
    _add_backends(run, cluster, extra.apis, probes, ports)
    if probes:
        run.update(containers=[probe.node for probe in probes])
    lags = read_initial_lags(cluster)
    sampler = Sampler(
        cluster.nodes, run, interval_s, pids, probes=[*extra.probes, *probes], published_ports=ports, initial_lags=lags
    )
    active_nodes = [node for node in cluster.nodes if not node.is_standalone or node.control.running()]
    waits = WaitEventSampler(active_nodes, run, flush_interval_s=FLUSH_INTERVAL_S)
    logs = record_server_logs(run, cluster, extra.mask_log)
    exits = _record_container_exits(run, cluster, probes)
    with logs, exits, _record_setting_changes(run, cluster, sampler), waits, _sample_and_record_host_cpu(run, sampler):
        yield sampler
    run.update(
        replication_after=_read_replication_status(cluster),
        not_measured=waits.add_limitations(sampler.not_measured),
        sampler=sampler.summarize_overhead(),
    )


def _record_container_exits(
    run: Run, cluster: Cluster, probes: Sequence[Probe]
) -> contextlib.AbstractContextManager[None]:
    if cluster.provider not in ("docker", "compose"):
        return contextlib.nullcontext()
    from labkit.metrics.container_exits import record_container_exits  # imported late: the package docker is optional

    others = {probe.node: probe.control for probe in probes if isinstance(probe, ContainerProbe)}
    return record_container_exits(run, {**others, **{node.name: node.control for node in cluster.nodes}})


def _name_disk_write_source(cluster: Cluster) -> str | None:
    if cluster.provider == "embedded" and not procfs.has_io_counters():
        return "pg_stat_io"
    return _DISK_WRITE_SOURCES.get(cluster.provider)


def _add_backends(run: Run, cluster: Cluster, apis: Mapping[str, Origin], probes: list[Probe], ports: set[int]) -> None:
    """Add the probes and the published ports of the backends outside the project, and prepare all probes for turns."""
    for backend in find_backends(run, cluster, apis):
        probes += backend.probes
        ports.update(backend.published_ports)
    for probe in probes:
        if len(apis) > 1 and isinstance(probe, ContainerProbe):
            probe.use_fresh_readings()


def _create_container_probes(cluster: Cluster) -> tuple[list[Probe], set[int]]:
    """Return a probe for each container of a Compose project that is not a node, and their published ports."""
    probes, ports = list[Probe](), set[int]()
    containers = getattr(cluster, "containers", {})
    controls: list[Any] = [*containers.values(), *(node.control for node in cluster.nodes)] if containers else []
    with ThreadPoolExecutor(_MAX_DOCKER_REQUESTS) as pool:
        for control in controls:  # Each container's first reading can take a second, so start them together.
            pool.submit(control.read_resource_usage)
    for name, container in containers.items():
        with OptionalReading():  # the container may just have been removed
            probes.append(ContainerProbe(label_container(name), container))
            bindings = container.container().ports.values()
            ports.update(int(binding["HostPort"]) for of_port in bindings for binding in of_port or ())
    return probes, ports


@contextlib.contextmanager
def _record_setting_changes(run: Run, cluster: Cluster, sampler: Sampler) -> Iterator[None]:
    """On exit, record the settings that changed: those that `sampler` saw, and the network delays."""

    def check_network_delays(*_: object) -> None:
        for node in cluster.nodes:
            sampler.setting_log.add_readings(node.name, None, read_network_delay_setting(cluster, node.name))

    try:
        with operation_events.listen_for_operations(cluster.nodes, check_network_delays):
            yield
        check_network_delays()  # another process may have changed a delay
    finally:
        if changes := sampler.setting_log.changes:
            run.update(setting_changes=[*run.record.setting_changes, *changes])


def read_network_delay_setting(cluster: Cluster, node: str) -> dict[str, str]:
    """Return a node's delay from `Cluster.delay` in the form of a setting."""
    return {NETWORK_DELAY: format_network_delay(read_delays_ms(cluster._network).get(node, 0))}


@contextlib.contextmanager
def sample_host_cpu(
    run: Run,
    cluster: Cluster,
    generators: Sequence[int] = (),
    *,
    interval_s: float = HOST_CPU_INTERVAL_S,
    other_run_pids: Sequence[int] | None = None,
    block: int | None = None,
) -> Iterator[Sampler]:
    """Sample wait events and the host's CPU usage. On exit, record the usage in the blocks that were measured.

    If several blocks run concurrently, pass the number of the one to update as `block`. Pass the pids of the other
    blocks' processes as `other_run_pids`, so that they do not count as other programs.
    """
    pids = {GENERATOR: generators} | ({} if other_run_pids is None else {OTHER_RUN_PROCESSES: other_run_pids})
    cpu = Sampler(cluster.nodes, run, interval_s, pids=pids, cpu_only=True)
    with WaitEventSampler(cluster.nodes, run, block=block) as waits, _sample_and_record_host_cpu(run, cpu, block):
        yield cpu
    run.update(not_measured=waits.add_limitations(run.record.not_measured))


@contextlib.contextmanager
def _sample_and_record_host_cpu(run: Run, sampler: Sampler, block: int | None = None) -> Iterator[Sampler]:
    """Run `sampler` during the with-block. On exit, record the host's CPU usage in the run's measured blocks."""
    with sampler:
        try:
            yield sampler
        finally:
            record_host_cpu(run, sampler, block)


def record_host_cpu(run: Run, sampler: Sampler, only: int | None = None) -> None:
    """Record in each block the host's CPU usage, and whether other programs interfered.

    If `only` is given, update only the block with that number.
    """
    sampler.sample_now()
    counters = sampler.cpu_counters()
    if only is not None:
        for block in run.blocks:
            if block.block == only and (span := block.measured_span_ns):
                usage = counters.usage_between(*span)
                is_disturbed = find_blocks_with_cpu_interference([(block, usage)]) if usage else {}
                run.record_blocks(block.with_changes(host_cpu=usage, disturbed=is_disturbed.get(only)))
        return
    blocks = [
        block.with_changes(host_cpu=counters.usage_between(*block.measured_span_ns) or block.host_cpu)
        if block.measured_span_ns and (block.host_cpu is None or block.host_cpu.others is None)
        else block
        for block in run.blocks
    ]
    disturbed_by_block = find_blocks_with_cpu_interference(
        [(block, block.host_cpu) for block in blocks if block.host_cpu is not None]
    )
    run.update(blocks=[block.with_changes(disturbed=disturbed_by_block.get(block.block)) for block in blocks])


@reuse_connections()
def _read_replication_status(cluster: Cluster) -> list[ReplicationStatRow]:
    with contextlib.suppress(ClusterError):  # a load test may run while the primary is down
        return [ReplicationStatRow(**row) for row in cluster._read_pg_stat_replication()]
    return []


@dataclasses.dataclass(frozen=True)
class ExtraMetricSources:
    """Processes and probes to sample in addition to the servers and the load generators.

    `pids` maps a name, which appears in the metrics like a node's name, to a list of pids. The caller may add pids to a
    list during sampling, and may remove a pid before its process exits. `mask_log` removes the workload's secrets
    from the servers' log messages. `apis` has the address of each arm of an HTTP load; its backend is sampled too.
    """

    pids: Mapping[str, Sequence[int]] = dataclasses.field(default_factory=dict)
    probes: Sequence[Probe] = ()
    mask_log: Callable[[str], str] = str
    apis: Mapping[str, Origin] = dataclasses.field(default_factory=dict)
