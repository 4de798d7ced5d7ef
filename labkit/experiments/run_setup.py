"""What every drive does around its own part: the run directory and the servers.

on_cluster(p)        a new run, on a cluster that may be there already, and may stay
held(p)              the same, for a drive that others go on with later
fresh_clusters(p)    a new run, or one that goes on, with a cluster recreated for every trial
on_others(p, …)      a new run, on servers that others own and change
"""

from __future__ import annotations

import contextlib
import errno
import shutil
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TypeVar

from labkit._internal import interrupts, paths, quiet
from labkit._internal.progress import notice, waiting
from labkit._internal.remedies import advice
from labkit._internal.units import count
from labkit.clusters import folders, host_info, logins, providers, synchronize
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.declared import EMBEDDED
from labkit.clusters.providers.embedded.prepared import Copies
from labkit.clusters.providers.provisioning import ClusterSpec
from labkit.errors import BadInput, Declined, LabkitError, LoadError, RunError
from labkit.experiments.recorded import recorded as recorded
from labkit.experiments.refusals import check_unmanaged
from labkit.experiments.room import check_allowance
from labkit.experiments.server_parameters import OnACluster, OnServers
from labkit.ha import leases
from labkit.ha.managers.managed_cluster import ManagedCluster
from labkit.results import layout
from labkit.results.schema import Postgresql, Server
from labkit.results.store import Run, RunStore, open_run

T = TypeVar("T")
C = TypeVar("C", bound=Cluster)
_SETTINGS = (
    "shared_buffers",
    "max_connections",
    "wal_level",
    "wal_keep_size",
    "synchronous_commit",
    "synchronous_standby_names",
    "fsync",
    "wal_sync_method",
    "full_page_writes",
    "hot_standby_feedback",
    "jit",
)


def _new(p: OnServers) -> Run:
    for said in p.adapted():
        notice(said)
    folders.private(paths.runs())
    return RunStore(paths.runs()).create(p.experiment, p.as_dict(), **host_info.facts())


@contextlib.contextmanager
def _driving(p: OnServers, resumed: Run | None = None) -> Iterator[Run]:
    """Hold a run, new or cut off before, and end it as complete, or as failed with the reason.

    A new one whose start is refused, by its servers or for its input, is removed. Raises RunError if another process
    drives it.
    """
    quiet.make()
    run = resumed or _new(p)
    with run.driven():
        if run.status != "started":
            run.mark("started")
        try:
            yield run
        except BaseException as error:
            refused = isinstance(error, LabkitError if run.record.postgresql is None else BadInput | Declined)
            if refused and not resumed and not run.blocks:
                _discard(run)
                raise
            by_hand = isinstance(error, KeyboardInterrupt)
            run.mark("failed", interrupts.reason(error) if by_hand else f"{type(error).__name__}: {error}")
            kept = f"What was measured is kept in {run.path} (status: failed)."
            if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
                helps = advice("free some space and run again")
                full = RunError(f"the disk that holds {run.path} is full", remedy=helps)
                full.add_note(kept)
                raise full from error
            if isinstance(error, LabkitError):
                error.add_note(kept)
            raise
        run.mark("complete")


def _discard(run: Run) -> None:
    shutil.rmtree(run.path)
    link = run.path.with_name(layout.LATEST)
    with contextlib.suppress(OSError):  # another run has taken the link meanwhile, or there can be none
        if not link.exists():
            link.unlink()
            for earlier in RunStore(paths.runs()).ids(run.experiment)[-1:]:
                link.symlink_to(Path(earlier).name)


@contextlib.contextmanager
def on_cluster(p: OnACluster) -> Iterator[tuple[Run, Cluster]]:
    """A new run, and the cluster, up; taken down afterwards if it was not running before and need not be kept.

    It ends as complete, or as failed with the reason, and keeps the servers' logs. SIGTERM ends it, then this process.
    """
    with interrupts.sigterm(), held(p) as both:
        yield both


@contextlib.contextmanager
def held(
    p: OnACluster, *, by_hand: bool = False, beside: Callable[[], object] = lambda: None
) -> Iterator[tuple[Run, Cluster]]:
    """As `on_cluster`, but the caller handles SIGTERM. `by_hand`: the user works on the servers meanwhile.

    `beside` begins what can start while the servers do.
    """
    check_unmanaged(p)
    check_allowance(p)
    spec = ClusterSpec(p.cluster, p.replicas, makes_tables=p.makes_tables, seeds=p.seeds)
    with (
        leases.reserved(p.provider, p.cluster),
        _driving(p) as run,
        contextlib.ExitStack() as said,
        contextlib.ExitStack() as lent,
    ):
        with _starting(p, p.replicas + 1):
            beside()
            cluster = lent.enter_context(leases.lent(p.provider, spec, run.id, stays=p.keep_cluster, by_hand=by_hand))
        try:
            _note_cluster(run, p, cluster)
            yield run, cluster
        except LabkitError as error:
            if isinstance(error, LoadError) or not providers.provider(p.provider).declared.owns:
                _note_gone(error, run, cluster)
            raise
        finally:
            with interrupts.shielded():
                keep_logs(run, cluster)
        said.enter_context(waiting("tidying up", about_s=2 if p.provider == EMBEDDED.name else 5))


def _starting(p: OnServers, servers: int | None = None) -> contextlib.AbstractContextManager[None]:
    if not providers.provider(p.provider).declared.owns:
        return waiting("connecting to your servers", about_s=2)
    # "Starting" is true of servers that are made first, and of those that a run before has left.
    doing = f"starting {count(servers, 'server')}" if servers else "creating new servers"
    return waiting(doing, about_s=5 if p.provider == EMBEDDED.name else 15)


@contextlib.contextmanager
def on_others(p: OnServers, cluster: Cluster) -> Iterator[Run]:
    """A new run on servers that are there and stay. It ends as complete, or as failed with the reason."""
    check_allowance(p)
    with interrupts.sigterm(), _driving(p) as run:
        _note_cluster(run, p, cluster)
        yield run


def cut_off(name: str, experiment: str) -> Run:
    """The run of that name, to be resumed. Raises BadInput, RunNotFound, RunUnreadable."""
    run = open_run(name, experiment)
    if run.experiment != experiment:
        raise BadInput(f"resume: {run.id} is a run of {run.experiment}, not of {experiment}")
    if run.status == "complete":
        raise BadInput(f"resume: {run.id} is complete, there is nothing to resume")
    return run


def fresh_clusters(
    p: OnServers, resumed: Run | None = None
) -> contextlib.AbstractContextManager[tuple[Run, Callable[[int], Cluster]]]:
    """As `made_clusters`, with the provider's clusters; embedded ones are copies of one.

    `recreate` takes the number of replicas.
    """
    if p.provider == EMBEDDED.name:
        copies = Copies(f"{p.cluster}-spare")
        return made_clusters(p, copies.up, resumed, [copies.spare])

    def up(name: str, replicas: int) -> Cluster:
        return providers.provider(p.provider).up(ClusterSpec(name, replicas))

    return made_clusters(p, up, resumed)


@contextlib.contextmanager
def made_clusters(
    p: OnServers, make: Callable[[str, T], C], resumed: Run | None = None, names: Sequence[str] = ()
) -> Iterator[tuple[Run, Callable[..., C]]]:
    """A run, new unless one that was cut off is given, and what recreates a cluster: it removes the last one first.

    `recreate(what)` has `make(name, what)` bring up the cluster of the parameters, `recreate(what, name)` one of
    `names` beside it, each for one thread. At the end the last clusters are removed, and their logs are kept.
    """
    check_allowance(p)
    provider = providers.provider(p.provider)
    last: dict[str, C] = {}

    def recreate(what: T, name: str = p.cluster) -> C:
        last.pop(name, None)
        with _starting(p):
            provider.down(name, purge=True)
            last[name] = make(name, what)
        if run.record.postgresql is None:
            _note_cluster(run, p, last[name])
        return last[name]

    with (
        interrupts.sigterm(),
        leases.reserved(p.provider, p.cluster, *names),
        _driving(p, resumed) as run,
        leases.disposable(p.provider, run.id, p.cluster, *names),
    ):
        try:
            yield run, recreate
        finally:
            with interrupts.shielded():
                for name, cluster in last.items():
                    keep_logs(run, cluster, "" if name == p.cluster else f"{name}-")


@logins.shared()
def _note_cluster(run: Run, p: OnServers, cluster: Cluster) -> None:
    run.update(
        provider=p.provider,
        cluster=cluster.name,
        postgresql=Postgresql(version=cluster.version, binaries=host_info.place(cluster.binaries)),
        nodes=[
            Server(name=name, role=role, settings=cluster.node(name).settings(_SETTINGS) if role else {})
            for name, role in cluster.roles().items()
        ],
    )


def _note_gone(error: LabkitError, run: Run, cluster: Cluster) -> None:
    """A refused connection alone reads like a wrong address."""
    with contextlib.suppress(LabkitError):
        for node in cluster.nodes if run.record.nodes else ():
            if not node.control.running():
                where = f"{node.name} ({node.host}:{node.port})"
                error.add_note(f"{where} answered at the start of the run, and has since stopped or been cut off.")


def keep_logs(run: Run, cluster: Cluster, of: str = "", lines: int = 10_000) -> None:
    """Keep the logs of its servers, and of what manages them; `of` is what their names begin with."""
    for node in cluster.nodes:
        run.keep_log(f"{of}{node.name}", node.control.log_tail(lines))
    if isinstance(cluster, ManagedCluster):
        agents = {f"{name}-{agent.name}": agent for name, agent in cluster.agents.items()}
        for name, agent in (agents | {store.name: store for store in cluster.stores}).items():
            run.keep_log(f"{of}{name}", agent.log_tail(lines))


@contextlib.contextmanager
def replication_restored(cluster: Cluster) -> Iterator[None]:
    """What commits waited for before, they wait for again afterwards; not after an error, nor with a node down."""
    with cluster.primary().session() as connection:
        before = synchronize.current(connection)
    yield
    if all(node.control.running() for node in cluster.nodes):
        cluster.synchronous(before.mode, before.k, before.level)
