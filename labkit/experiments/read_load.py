"""What a read load needs before its first block: the users table, load generators and samples."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Executor

from labkit._internal.progress import Progress, notice, waiting
from labkit.clusters import configuration
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.declared import DECLARED
from labkit.experiments import own_queries
from labkit.experiments.load_parameters import ReadingUsers, Searching
from labkit.experiments.room import serving_arms
from labkit.experiments.run_sampling import AlsoSampled, sampled
from labkit.loadgen import dataset
from labkit.loadgen.generator.blocks import Blocks
from labkit.loadgen.generator.live_view import view
from labkit.loadgen.generator.shards import Generators
from labkit.loadgen.routing import Serving
from labkit.loadgen.routing.arms import Arm
from labkit.loadgen.workloads import workload
from labkit.loadgen.workloads.base import Workload
from labkit.loadgen.workloads.script.workload import Scripted
from labkit.metrics.sampler import Sampler
from labkit.results.checkers.comparisons import comparisons
from labkit.results.store import Run

CATCHUP_S = 60.0
_ROWS_PER_S = 60_000


@dataclasses.dataclass(frozen=True)
class ReadLoad(Blocks):
    """The blocks of a read load, and what they need: who serves in each arm, the data, and the workloads by name."""

    serving: Mapping[Arm, Serving]
    data: dataset.DatasetSpec
    loads: Mapping[str, Workload]
    sampler: Sampler
    sampled_pids: list[int]
    """The pids of the load generators; those that are started later are added."""
    own: Workload | None = None
    """The scripts, if such are asked for."""
    on_start: Callable[[int], None] | None = None
    """Is called with the start of each block's measured part, in monotonic time."""

    def on_measuring(self, from_ns: int, to_ns: int) -> None:
        self.sampler.align(from_ns, to_ns)
        if self.on_start:
            self.on_start(from_ns)


@contextlib.contextmanager
def reading(
    p: ReadingUsers,
    run: Run,
    cluster: Cluster,
    seconds: float,
    executor: Executor | None = None,
    beside: AlsoSampled | None = None,
    made: Callable[[], Generators] | None = None,
    doing: str = "measuring",
) -> Iterator[ReadLoad]:
    """Check connections, seed the users table and read it once, sample while the blocks run; a bar of so many seconds.

    Scripts have tables of their own, and servers are asked about their statements first.

    `doing` labels the bar. `made` makes other load generators than labkit's own.
    The run is then `measured`. Raises BadInput for connections
    that do not fit the servers, before any load.
    """
    data = dataset.DatasetSpec(p.users, p.locale, p.seed)
    own, serving = own_queries.prepared(p, run, cluster, serving_arms(p, cluster))
    hit_ratio = p.hit_ratio if isinstance(p, Searching) else 0.0
    loads = {name: own or workload(name, data, hit_ratio=hit_ratio) for name in p.asked}
    if own is None and not DECLARED[p.provider].owns:
        primary = cluster.primary().name
        notice(f"needs a table users of {p.users:,} rows on {primary}: it is made if it is not there, and stays")
    with (
        contextlib.nullcontext() if own else own_queries.users_in_use(p, cluster, data),
        made() if made else Generators(p.generators, executor) as generators,
    ):
        if own is None:
            with waiting(f"filling a table with {p.users:,} rows", about_s=2 + p.users / _ROWS_PER_S):
                run.update(dataset=dataset.seed(cluster, data))
                cluster.wait_for_catchup(CATCHUP_S)
                nodes = {node.name: node for who in serving.values() for node in who.nodes}
                dataset.read_once(nodes.values(), is_own=DECLARED[p.provider].owns)
        bar = Progress(doing, seconds, "s")
        with measuring(p, run, cluster, generators, bar, serving, data, loads, beside) as reads, bar:
            yield reads


@contextlib.contextmanager
def measuring(
    p: ReadingUsers,
    run: Run,
    cluster: Cluster,
    generators: Generators,
    bar: Progress,
    serving: Mapping[Arm, Serving],
    data: dataset.DatasetSpec,
    loads: Mapping[str, Workload],
    beside: AlsoSampled | None = None,
) -> Iterator[ReadLoad]:
    """Record the servers' settings, and sample while the with-block runs loads. The run is then `measured`."""
    running = [cluster.node(server.name) for server in run.record.nodes if server.role]
    run.update(configured=configuration.configured(running))
    own = next((load for load in loads.values() if isinstance(load, Scripted)), None)
    pids = list(generators.pids)
    with sampled(run, cluster, p.sample_interval_s, pids, beside) as sampler:
        if not pids:  # the generators were still starting
            generators.wait_ready()
            pids += generators.pids
        terms, live = (p.warmup_s, p.timeout_s, p.seed), view(run.path)
        try:
            yield ReadLoad(run, generators, bar, *terms, live, serving, data, loads, sampler, pids, own)
        finally:
            if live is not None:
                live.close()
    run.update(comparisons=comparisons(run.experiment, run.blocks))
    run.mark("measured")
