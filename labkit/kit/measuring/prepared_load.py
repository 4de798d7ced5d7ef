"""The setup of a measured load: its tables, the load generators and the metrics sampler."""

import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Executor

from labkit._internal import interrupts
from labkit._internal.notices import log, print_notice
from labkit._internal.progress import Progress, show_step_in_notebook
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.provider_metadata import PROVIDER_DECLARATIONS
from labkit.clusters.queries import slow_logins
from labkit.clusters.settings import config_snapshot
from labkit.kit.measuring import user_scripts
from labkit.kit.measuring.capacity_checks import resolve_nodes_per_arm
from labkit.kit.measuring.concurrent_loads import ConcurrentLoadTracker
from labkit.kit.measuring.live_display import open_live_view
from labkit.kit.measuring.metrics_sampling import ExtraMetricSources, sample_all_metrics
from labkit.kit.measuring.run_setup import run_on_cluster_with_generators
from labkit.kit.parameters.load_parameters import ReadLoadParameters, WorkloadOrScriptParameters
from labkit.loadgen import dataset
from labkit.loadgen.generator.block_runner import BlockRunner, ScheduledBlock, TargetProvider
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.routing import ServingNodes
from labkit.loadgen.routing.arms import Arm
from labkit.loadgen.workloads import create_workload
from labkit.loadgen.workloads.base import Workload
from labkit.loadgen.workloads.script.workload import ScriptWorkload
from labkit.metrics.sampler import Sampler
from labkit.results.checkers.arm_comparisons import list_comparisons, name_differing_backends
from labkit.results.schema import LoadBlock
from labkit.results.store import Run

CATCHUP_TIMEOUT_S = 60.0
_SEED_ROWS_PER_S = 60_000


@dataclasses.dataclass(frozen=True)
class LoadPlan:
    """Each arm's nodes (`serving`), the workloads by name, and labkit's users table if they read it."""

    serving: Mapping[Arm, ServingNodes]
    workloads: Mapping[str, Workload]
    users_table: dataset.DatasetSpec | None = None
    arm_workloads: Mapping[str, Workload] = dataclasses.field(default_factory=dict)
    """The arms that send their own version of the workload, such as requests with their backend's address and login."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class PreparedLoad(BlockRunner):
    """A load that is ready to be measured: each arm's nodes (`serving`), the workloads and the metrics sampler."""

    serving: Mapping[Arm, ServingNodes]
    workloads: Mapping[str, Workload]
    sampler: Sampler
    arm_workloads: Mapping[str, Workload] = dataclasses.field(default_factory=dict)
    sampled_pids: list[int] = dataclasses.field(default_factory=list)
    """The pids of the load generators. Generators that start later are appended."""
    on_start: Callable[[int], None] | None = None
    """Called for each block with the time at which its warm-up ends and measuring begins, in monotonic nanoseconds."""
    concurrent_loads: ConcurrentLoadTracker | None = None

    @property
    def script_workload(self) -> ScriptWorkload | None:
        """The user's scripts, or None for a built-in workload."""
        return next((load for load in self.workloads.values() if isinstance(load, ScriptWorkload)), None)

    def run_block(self, planned: ScheduledBlock[TargetProvider]) -> LoadBlock:
        with self.concurrent_loads.track_block(planned.cell) if self.concurrent_loads else contextlib.nullcontext():
            return super().run_block(planned)

    def on_block_start(self, from_ns: int, to_ns: int) -> None:
        self.sampler.align_to_block(from_ns, to_ns)
        if self.on_start:
            self.on_start(from_ns)

    def on_turn_start(self, from_ns: int, to_ns: int) -> None:
        self.sampler.align_to_block(from_ns, to_ns, load_continues=True)


@contextlib.contextmanager
def open_cluster_and_prepare_load(
    p: WorkloadOrScriptParameters, seconds: float, executor: Executor | None, activity: str
) -> Iterator[tuple[Cluster, PreparedLoad]]:
    """Combine `open_run_and_cluster` and `prepare_read_load`, and start the generators while the servers start."""

    @contextlib.contextmanager
    def start_generators() -> Iterator[GeneratorPool]:
        with GeneratorPool(p.generator_count, executor, wait=False) as pool:
            if p.seeds_users_table:
                data = dataset.DatasetSpec(p.users, p.locale, p.seed)
                pool.preload([create_workload(name, data) for name in p.workload_names])
            yield pool

    with (
        interrupts.raise_on_sigterm(),
        run_on_cluster_with_generators(p, start_generators) as (run, cluster, generators),
        prepare_read_load(
            p, run, cluster, seconds, create_generators=lambda: contextlib.nullcontext(generators), activity=activity
        ) as reads,
    ):
        yield cluster, reads


@contextlib.contextmanager
def prepare_read_load(
    p: ReadLoadParameters,
    run: Run,
    cluster: Cluster,
    seconds: float,
    executor: Executor | None = None,
    extra_sources: ExtraMetricSources | None = None,
    create_generators: Callable[[], contextlib.AbstractContextManager[GeneratorPool]] | None = None,
    activity: str = "measuring",
) -> Iterator[PreparedLoad]:
    """Check the connection counts, seed and warm the users table, and yield the prepared load while sampling metrics.

    If the load consists of the user's pgbench scripts, validate them on the servers instead of seeding the users table.

    `seconds` is the expected duration and `activity` the label, both for the progress bar. `create_generators`, if
    given, replaces labkit's own load generators. `extra_sources` names further processes and probes to sample.

    On exit the run's status becomes "measured". Raises BadInput, before any load, if the servers do not allow the
    requested number of connections.
    """
    data = dataset.DatasetSpec(p.users, p.locale, p.seed)
    with slow_logins.wait_for_slow_logins(cluster):
        plan = plan_load(p, run, cluster, resolve_nodes_per_arm(p, cluster), data)
    if plan.users_table and not PROVIDER_DECLARATIONS[p.provider].owns_servers:
        primary = cluster.primary().name
        print_notice(f"needs a users table of {p.users:,} rows on {primary}: it is created if missing, and kept")
    with (
        reserve_users_table(p, cluster, plan),
        create_generators() if create_generators else GeneratorPool(p.generator_count, executor) as generators,
    ):
        _fill_users_table(p, run, cluster, plan)
        bar = Progress(activity, seconds, "s")
        # A notebook passes every parameter, so a `warmup_s` that equals the default counts as not given.
        is_default = p.warmup_s == type(p).model_fields["warmup_s"].default
        with (
            start_measurement(
                p, run, cluster, generators, bar, plan, extra_sources, prolongs_warmup=is_default
            ) as reads,
            bar,
        ):
            yield reads


def plan_load(
    p: ReadLoadParameters, run: Run, cluster: Cluster, serving: Mapping[Arm, ServingNodes], data: dataset.DatasetSpec
) -> LoadPlan:
    """Validate the user's scripts on the servers, or else create the built-in workloads for the users table `data`."""
    scripts, serving = user_scripts.prepare_workload(p, run, cluster, serving)
    if scripts is not None:
        return LoadPlan(serving, dict.fromkeys(p.workload_names, scripts))
    workloads = {name: create_workload(name, data, hit_ratio=p.hit_ratio) for name in p.workload_names}
    return LoadPlan(serving, workloads, users_table=data)


def reserve_users_table(
    p: ReadLoadParameters, cluster: Cluster, plan: LoadPlan
) -> contextlib.AbstractContextManager[None]:
    """Keep other labkit jobs from replacing the users table during the with-block, if the load reads it."""
    if plan.users_table is None:
        return contextlib.nullcontext()
    return user_scripts.lock_users_table(p, cluster, plan.users_table)


def _fill_users_table(p: ReadLoadParameters, run: Run, cluster: Cluster, plan: LoadPlan) -> None:
    """Seed the users table and warm the serving nodes' caches, if the load reads that table."""
    if plan.users_table is None:
        return
    nodes = _index_nodes(plan.serving)
    with (
        show_step_in_notebook(f"filling a table with {p.users:,} rows", about_s=2 + p.users / _SEED_ROWS_PER_S),
        slow_logins.wait_for_slow_logins(cluster),
    ):
        run.update(dataset=dataset.seed(cluster, plan.users_table, required=nodes))
        dataset.warm_caches(nodes.values(), is_own=PROVIDER_DECLARATIONS[p.provider].owns_servers)


@contextlib.contextmanager
def start_measurement(
    p: ReadLoadParameters,
    run: Run,
    cluster: Cluster,
    generators: GeneratorPool,
    bar: Progress,
    plan: LoadPlan,
    extra_sources: ExtraMetricSources | None = None,
    *,
    prolongs_warmup: bool,
    live: bool = True,
) -> Iterator[PreparedLoad]:
    """Record the servers' settings, yield the prepared load while sampling metrics, and mark the run "measured".

    With `prolongs_warmup`, a warm-up lasts until every virtual user has had a response.
    """
    running = [cluster.node(server.name) for server in run.record.nodes if server.role]
    writes = any(load.writes for load in (*plan.workloads.values(), *plan.arm_workloads.values()))
    run.update(configured=config_snapshot.read_configurations(running), load_writes=writes)
    _record_replay_pauses(run, cluster, plan.serving)
    pids = list(generators.pids)
    concurrent_loads = ConcurrentLoadTracker(run, cluster.nodes)
    with concurrent_loads, sample_all_metrics(run, cluster, p.sample_interval_s, pids, extra_sources) as sampler:
        if not pids:  # the generators were still starting
            generators.wait_ready()
            pids += generators.pids
        with open_live_view(run, cluster, sampler, bar) if live else contextlib.nullcontext() as history:
            yield PreparedLoad(
                run,
                generators,
                bar,
                warmup_s=p.warmup_s,
                prolongs_warmup=prolongs_warmup,
                timeout_s=p.timeout_s,
                seed=p.seed,
                live=history,
                serving=plan.serving,
                workloads=plan.workloads,
                arm_workloads=plan.arm_workloads,
                sampler=sampler,
                sampled_pids=pids,
                concurrent_loads=concurrent_loads,
            )
    _record_replay_pauses(run, cluster, plan.serving)
    run.update(
        comparisons=name_differing_backends(list_comparisons(run.experiment, run.blocks), run.record.arm_backends)
    )
    run.set_status("measured")


def _record_replay_pauses(run: Run, cluster: Cluster, serving: Mapping[Arm, ServingNodes]) -> None:
    """Record and log each newly found replica that serves the load while its WAL replay is paused."""
    unchecked = [node for name, node in _index_nodes(serving).items() if name not in run.record.replay_pauses]
    for name, cause in cluster._find_paused_replicas(unchecked).items():
        run.update(replay_pauses=run.record.replay_pauses | {name: cause.reason})
        log.warning("%s: reads may be stale. %s", run.id, cause)


def _index_nodes(serving: Mapping[Arm, ServingNodes]) -> dict[str, Node]:
    """Return the nodes of all arms by name."""
    return {node.name: node for arm_nodes in serving.values() for node in arm_nodes.nodes}
