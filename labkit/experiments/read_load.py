"""What a read load needs before its first block: the users table, load generators and samples."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Executor

from labkit.checkers.comparisons import comparisons
from labkit.experiments import own_queries
from labkit.experiments.load_parameters import ReadingUsers
from labkit.experiments.room import check_connections
from labkit.experiments.run_sampling import AlsoSampled, sampled
from labkit.lab import dataset, routing
from labkit.lab.cluster import in_use
from labkit.lab.cluster.cluster import Cluster
from labkit.lab.load.blocks import Blocks
from labkit.lab.load.shards import Generators
from labkit.lab.providers.declared import DECLARED
from labkit.lab.routing import Serving
from labkit.lab.routing.arms import Arm
from labkit.lab.sampling.sampler import Sampler
from labkit.lab.workloads import workload
from labkit.lab.workloads.base import Workload
from labkit.progress import Progress
from labkit.run.store import Run

CATCHUP_S = 60.0


@dataclasses.dataclass(frozen=True)
class ReadLoad:
    """What the blocks of a read load need: who serves in each arm, the data, and the blocks themselves."""

    run: Run
    serving: Mapping[Arm, Serving]
    data: dataset.DatasetSpec
    blocks: Blocks
    generators: Generators
    sampler: Sampler
    bar: Progress
    sampled_pids: list[int]
    """The pids of the load generators; those that are started later are added."""
    own: Workload | None = None
    """The scripts, if such are asked for."""

    def load(self, name: str, *, hit_ratio: float = 0.0) -> Workload:
        """The workload that the run gives this name."""
        return self.own or workload(name, self.data, hit_ratio=hit_ratio)


@contextlib.contextmanager
def reading(
    p: ReadingUsers,
    run: Run,
    cluster: Cluster,
    arms: Iterable[Arm],
    seconds: float,
    processes: int = 1,
    executor: Executor | None = None,
    beside: AlsoSampled | None = None,
    made: Callable[[], Generators] | None = None,
) -> Iterator[ReadLoad]:
    """Check connections, seed the users table and read it once, sample while the blocks run; a bar of so many seconds.

    Scripts have tables of their own, and servers are asked about their statements first.

    `made` makes other load generators than labkit's own. The run is then `measured`. Raises BadInput for connections
    that do not fit the servers, before any load.
    """
    serving: Mapping[Arm, Serving] = {arm: routing.serving(arm, cluster, p.connections, p.picked_by) for arm in arms}
    check_connections(p.connections, serving, processes, p.provider)
    data = dataset.DatasetSpec(p.users, p.locale, p.seed)
    own, serving = own_queries.prepared(p, run, cluster, serving)
    shared_on = [] if own or DECLARED[p.provider].owns else [cluster.primary()]
    with (
        in_use.using(shared_on, "users", data.fingerprint),
        made() if made else Generators(processes, executor) as generators,
    ):
        if own is None:
            run.update(dataset=dataset.seed(cluster, data))
            cluster.wait_for_catchup(CATCHUP_S)
            dataset.read_once({node.name: node for who in serving.values() for node in who.nodes}.values())
        pids = list(generators.pids)
        with (
            sampled(run, cluster, p.sample_interval_s, pids, beside) as sampler,
            Progress("measuring", seconds, "s") as bar,
        ):
            yield ReadLoad(run, serving, data, Blocks(run, generators, bar, p), generators, sampler, bar, pids, own)
        run.update(comparisons=comparisons(run.experiment, run.blocks))
        run.mark("measured")
