"""What is sampled while a run is driven.

sampled(…)      servers, host and load generators, and who follows whom before and after
accounted(…)    only who used this machine's CPU
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterator, Mapping, Sequence

from labkit.clusters.cluster import Cluster
from labkit.errors import ClusterError
from labkit.metrics.probe import Probe
from labkit.metrics.sampler import Sampler
from labkit.results.checkers.host_cpu import GENERATOR, disturbed
from labkit.results.schema import Follower
from labkit.results.store import Run

BESIDE = "beside"
ACCOUNT_INTERVAL_S = 0.1
"""The interval between samples of who uses the machine's CPU: they must resolve fractions of a second."""


@contextlib.contextmanager
def sampled(
    run: Run, cluster: Cluster, interval_s: float, generators: Sequence[int], beside: AlsoSampled | None = None
) -> Iterator[Sampler]:
    """Servers, host and load generators (their pids) are sampled; who follows whom is noted before and after."""
    run.update(replication=_followers(cluster))
    more = beside or AlsoSampled()
    pids = {GENERATOR: generators, **more.pids}
    with _accounting(run, Sampler(cluster.nodes, run, interval_s, pids=pids, probes=more.probes)) as sampler:
        yield sampler
    run.update(replication_after=_followers(cluster), not_measured=sampler.not_measured, sampler=sampler.summary())


def accounted(
    run: Run,
    cluster: Cluster,
    generators: Sequence[int] = (),
    *,
    interval_s: float = ACCOUNT_INTERVAL_S,
    beside: Sequence[int] | None = None,
    block: int | None = None,
) -> contextlib.AbstractContextManager[Sampler]:
    """Only who uses this machine's CPU is sampled; blocks that are noted meanwhile say so afterwards.

    `beside`: other programs of the run, such as the servers of blocks that are driven at the same time; `block` is then
    the one that is meant.
    """
    pids = {GENERATOR: generators} | ({} if beside is None else {BESIDE: beside})
    return _accounting(run, Sampler(cluster.nodes, run, interval_s, pids=pids, cpu_only=True), block)


@contextlib.contextmanager
def _accounting(run: Run, sampler: Sampler, block: int | None = None) -> Iterator[Sampler]:
    """What every block of every experiment goes through: it is sampled, and then says who used this machine's CPU."""
    with sampler:
        try:
            yield sampler
        finally:
            note_host_cpu(run, sampler, block)


def note_host_cpu(run: Run, sampler: Sampler, only: int | None = None) -> None:
    """Note in every block so far, or in one, who used this machine's CPU, and whether other programs disturbed it."""
    sampler.sample_now()
    account = sampler.account()
    if only is not None:
        for block in run.blocks:
            if block.block == only and (span := block.measured_ns):
                used = account.of(*span)
                judged = disturbed([(block, used)]) if used else {}
                run.note_block(block.changed(host_cpu=used, disturbed=judged.get(only)))
        return
    blocks = [
        block.changed(host_cpu=account.of(*block.measured_ns) or block.host_cpu)
        if block.measured_ns and (block.host_cpu is None or block.host_cpu.others is None)
        else block
        for block in run.blocks
    ]
    found = disturbed([(block, block.host_cpu) for block in blocks if block.host_cpu is not None])
    run.update(blocks=[block.changed(disturbed=found.get(block.block)) for block in blocks])


def _followers(cluster: Cluster) -> list[Follower]:
    with contextlib.suppress(ClusterError):  # a load test may run while the primary is down
        return [Follower(**row) for row in cluster.replication()]
    return []


@dataclasses.dataclass(frozen=True)
class AlsoSampled:
    """What is sampled beside servers, host and load generators: processes, by the node that they appear as, and probes.

    The lists of processes may grow, and shrink before one ends.
    """

    pids: Mapping[str, Sequence[int]] = dataclasses.field(default_factory=dict)
    probes: Sequence[Probe] = ()
