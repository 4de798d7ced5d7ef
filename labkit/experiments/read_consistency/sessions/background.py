"""Starts simulated user sessions as a background load, which the caller can reroute to a new primary."""

import contextlib
import shutil
from collections.abc import Iterator, Sequence

from labkit._internal.names import ReadPolicy
from labkit.clusters.cluster import Cluster
from labkit.experiments.read_consistency.sessions.event_loop import run_sessions
from labkit.experiments.read_consistency.sessions.spec import SessionLoadSpec, SessionWorkload
from labkit.loadgen.generator import target_selection
from labkit.loadgen.generator.background_job import BackgroundJob
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.generator.targets import Target
from labkit.results import layout
from labkit.results.schema import LoadStats
from labkit.results.store import Run

_CONNECT_TIMEOUT_S = 60.0
_DRAIN_TIMEOUT_S = 30.0


@contextlib.contextmanager
def run_background_sessions(
    cluster: Cluster,
    run: Run,
    generators: GeneratorPool,
    policy: ReadPolicy,
    workload: SessionWorkload,
    block: int,
    observed: Sequence[str],
) -> Iterator[BackgroundJob[LoadStats]]:
    """Run simulated user sessions with this read policy during the with-block. Raises ClusterError, LoadError."""
    primary = cluster.primary()
    nodes = [primary, *(node for node in cluster.replicas() if node is not primary)]
    folder = run.path / f".{layout.block_prefix(block)}"  # holds the files that control the load process
    folder.mkdir()
    spec = SessionLoadSpec(
        nodes=tuple(Target(node.name, node._own_conninfo("app"), workload.sessions) for node in nodes),
        route=folder / "route",
        policy=policy,
        observed=tuple(observed),
        **vars(workload),
        sessions_part=run.tables.reserve_file_path("sessions", block),
        snapshots_part=run.tables.reserve_file_path("snapshots", block),
        block=block,
        epoch_ns=run.epoch_ns,
        ready_file=folder / "ready",
        stop_file=folder / "stop",
    )
    target_selection.write_route_file(spec.route, primary.name)
    try:
        with BackgroundJob(generators, run_sessions, spec, _DRAIN_TIMEOUT_S, spec.route) as load:
            load.wait_until(spec.ready_file.exists, _CONNECT_TIMEOUT_S, "the sessions to connect")
            yield load
    finally:
        shutil.rmtree(folder, ignore_errors=True)
