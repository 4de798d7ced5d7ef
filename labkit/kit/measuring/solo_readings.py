"""Readings of memory and connections under the load of a single arm.

Interleaved turns keep all arms connected, so their samples of these two metrics are the same for every arm. The
readings follow the turns: a page of shared_buffers counts as memory only after its first use, so during the warm-up
memory still grows, and would depend on the order of the arms.
"""

import contextlib
import dataclasses
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor

from psycopg.conninfo import conninfo_to_dict

from labkit._internal.optional_readings import OptionalReading
from labkit.clusters.capabilities import ResourceUsage, SupportsOnDemandUsageMetrics, SupportsUsageMetrics
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.waiting import wait_until
from labkit.errors import ClusterError, LoadError, WaitTimeout
from labkit.kit.measuring.outside_backend import label_container
from labkit.loadgen.generator import interleaving
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.generator.spec import LoadSpec
from labkit.metrics.server_probe import APPLICATION_NAME

Readings = dict[str, dict[str, float]]
"""Node or container -> metric -> value."""

_CLIENTS_QUERY = """
SELECT pid, application_name FROM pg_stat_activity WHERE backend_type = 'client backend' AND application_name <> %s"""
_EXIT_DEADLINE_S = 3.0
_READ_DEADLINE_S = 5
_MAX_LOAD_S = 30.0


class SoloReader:
    """A reader of each arm's memory and connections. Create it before any arm connects."""

    def __init__(self, cluster: Cluster, generators: GeneratorPool) -> None:
        self._generators = generators
        self._earlier_pids: dict[Node, set[int]] = {}
        for node in cluster.nodes:
            with contextlib.suppress(ClusterError):  # a node that no arm uses may be down
                self._earlier_pids[node] = set(_list_clients(node))
        controls: dict[str, object] = {node.name: node.control for node in self._earlier_pids}
        for name, container in getattr(cluster, "containers", {}).items():
            controls[label_container(name)] = container
        self._meters = {name: meter for name, meter in controls.items() if isinstance(meter, SupportsUsageMetrics)}

    def read_arms(self, loads: Mapping[str, LoadSpec], warmup_s: float) -> dict[str, Readings]:
        """Run each arm's load alone, and take its readings after `warmup_s`. Raises LoadError if the generator dies.

        Return no readings if a node has failed, or if a pooler keeps the backends of a disconnected arm.
        """
        try:
            return {arm: self._read_arm(load, warmup_s) for arm, load in loads.items()}
        except ClusterError, LoadError, WaitTimeout:
            if not self._generators.are_workers_alive():
                raise
            return {}

    def _read_arm(self, load: LoadSpec, warmup_s: float) -> Readings:
        for node in self._earlier_pids:
            self._wait_for_backends_to_exit(node)
        readings, stop_file = Readings(), load.stop_file
        assert stop_file is not None

        def read_and_stop_load(_start_ns: int) -> None:
            try:
                time.sleep(warmup_s)
                with contextlib.suppress(ClusterError):  # reported below, once the load has ended
                    readings.update(self._read_nodes())
            finally:
                stop_file.touch()

        load = dataclasses.replace(load, warmup_s=0.0, duration_s=_MAX_LOAD_S)
        try:
            shards = self._generators.run_on_each_worker(interleaving.run_arm_alone, load, on_start=read_and_stop_load)
        finally:
            stop_file.unlink(missing_ok=True)
        if not readings or not all(shard.interrupted for shard in shards):
            raise LoadError("memory and connections could not be read while the load ran")
        return readings

    def _wait_for_backends_to_exit(self, node: Node) -> None:
        """Wait until pg_stat_activity shows no backend of any arm. Raises WaitTimeout and ClusterError."""
        load_name = conninfo_to_dict(node._own_conninfo("app")).get("application_name")

        def have_exited() -> bool:
            return {pid for pid, name in _list_clients(node).items() if name == load_name} <= self._earlier_pids[node]

        wait_until(have_exited, _EXIT_DEADLINE_S, f"the previous arm's backends on {node.name} to exit")

    def _read_nodes(self) -> Readings:
        with ThreadPoolExecutor() as pool:
            # Read memory first, because counting the connections starts another backend.
            memory = dict(zip(self._meters, pool.map(_read_memory_bytes, self._meters.values()), strict=True))
            readings = {name: {"memory_bytes": float(size)} for name, size in memory.items() if size is not None}
            for node, clients in zip(self._earlier_pids, pool.map(_list_clients, self._earlier_pids), strict=True):
                readings.setdefault(node.name, {})["connections"] = float(len(clients))
        return readings


def _list_clients(node: Node) -> dict[int, str]:
    """Return the application_name of each client backend that the sampler counts, by pid. Raises ClusterError."""
    with node._own_session(application_name=APPLICATION_NAME, connect_timeout=_READ_DEADLINE_S) as connection:
        return dict(connection.execute(_CLIENTS_QUERY, [APPLICATION_NAME]).fetchall())


def _read_memory_bytes(meter: SupportsUsageMetrics) -> int | None:
    """Return the current memory of a node or container; None if it has stopped or cannot be read."""
    with OptionalReading():
        return read_current_usage(meter).memory_bytes
    return None


def read_current_usage(meter: SupportsUsageMetrics) -> ResourceUsage:
    """Return a reading of a node or container that was taken after this call. Raises ClusterError."""
    requested_ns = time.monotonic_ns()

    def read_if_current() -> ResourceUsage | None:
        if not isinstance(meter, SupportsOnDemandUsageMetrics):
            return meter.read_resource_usage()
        usage = meter.read_fresh_resource_usage()  # Before Docker 25, even this reading can be a second old.
        return usage if (usage.read_at_ns or requested_ns) >= requested_ns else None

    return wait_until(read_if_current, _READ_DEADLINE_S, "a new reading of `docker stats`")
