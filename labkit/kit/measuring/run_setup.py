"""The lifecycle that all experiments share: create the run directory, provide the servers, and clean up afterwards.

open_run_and_cluster                     a new run on a cluster that may already exist and may be kept
run_on_cluster_without_sigterm_handler   the same, for a run that the caller continues step by step
run_on_cluster_with_generators           the same, with load generators that start while the servers do
run_on_fresh_clusters                    a new or resumed run that recreates its cluster for every trial
run_on_existing_cluster                  a new run on servers that labkit neither starts nor stops
"""

from __future__ import annotations

import contextlib
import errno
import functools
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from labkit._internal import interrupts, paths
from labkit._internal.log_values import omit_values_from_log
from labkit._internal.notices import print_notice
from labkit._internal.number_formatting import format_quantity
from labkit._internal.progress import show_step_in_notebook
from labkit._internal.remedies import make_text_remedy
from labkit._internal.secret_masking import redact_passwords
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters import providers
from labkit.clusters.cluster import Cluster
from labkit.clusters.logs import node_log
from labkit.clusters.providers.embedded.cluster_template import TemplateCloner
from labkit.clusters.providers.interface import ClusterSpec
from labkit.clusters.providers.provider_metadata import EMBEDDED
from labkit.clusters.queries import connection_reuse, slow_logins
from labkit.clusters.replication import subscriptions, sync_replication, topology
from labkit.clusters.reservation import cluster_locks, disposable_clusters, kept_clusters
from labkit.clusters.system import host_info, private_folders, resource_limits
from labkit.errors import BadInput, Declined, LabkitError, LoadError, RunError
from labkit.kit import up_down
from labkit.kit.measuring import cluster_for_run, notebook_runs, running_demos
from labkit.kit.measuring.capacity_checks import check_resource_limits
from labkit.kit.measuring.container_limits import read_container_limits
from labkit.kit.measuring.metrics_sampling import read_network_delay_setting
from labkit.kit.measuring.run_lookup import open_recorded_run as open_recorded_run
from labkit.kit.measuring.stored_failure import describe_failure
from labkit.kit.parameters.server_parameters import ClusterParameters, ServerParameters
from labkit.managers.managed_cluster import ManagedCluster
from labkit.metrics.log_recorder import has_terse_logs
from labkit.results.checkers.host_cpu import HOST
from labkit.results.checkers.server_settings import DECISIVE_SETTINGS
from labkit.results.cleanup import discard_new_run
from labkit.results.schema import PostgresqlInstallation, ServerRoleAndSettings
from labkit.results.schema.events import ReadingFailed
from labkit.results.store import Run, RunStore, open_run

if TYPE_CHECKING:
    from labkit.loadgen.generator.generator_pool import GeneratorPool

_MAX_BYTES_PER_LINE = 400
_RESTORE_DEADLINE_S = 5.0
_RECORDED_SETTINGS = (
    *DECISIVE_SETTINGS,
    "max_connections",
    "wal_level",
    "wal_keep_size",
    "wal_sync_method",
    "hot_standby_feedback",
    "jit",
    "log_error_verbosity",
)


def _create_run(p: ServerParameters) -> Run:
    for message in p.list_adjustment_notices():
        print_notice(message, in_hand_in=True)
    private_folders.create_private_folder(paths.runs_folder())
    run = RunStore(paths.runs_folder()).create(p.experiment, p.as_dict(), **host_info.collect_run_environment())
    if failure := resource_limits.read_current_limits().failure:
        run.record_event(ReadingFailed(node=HOST, figure="cgroup limits", reason=failure))
    return run


@contextlib.contextmanager
def _manage_run_lifecycle(p: ServerParameters, resumed: Run | None = None) -> Iterator[Run]:
    """Lock a new or resumed run. On exit, mark the run as complete, or as failed with the reason.

    A new run is deleted if its servers or its input are rejected before the first block. Raises RunError if another
    process is executing the run.
    """
    running_demos.stop_all_tasks()
    run = resumed or _create_run(p)
    with run.hold_lock():
        if run.status != "started":
            run.set_status("started")
        try:
            yield run
        except BaseException as error:
            refused = isinstance(error, LabkitError if run.record.postgresql is None else BadInput | Declined)
            if refused and not resumed and not run.blocks:
                discard_new_run(run.path)
                raise
            run.set_status("failed", describe_failure(error))
            notebook_runs.add_finished_run(run)
            kept_note = f"What was measured is kept in {run.path} (status: failed)."
            if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
                remedy = make_text_remedy("free some space and run again")
                disk_full = RunError(f"the disk that holds {run.path} is full", remedy=remedy)
                disk_full.add_note(kept_note)
                raise disk_full from error
            if isinstance(error, LabkitError):
                error.add_note(kept_note)
            raise
        run.set_status("complete")
        notebook_runs.add_finished_run(run)


@contextlib.contextmanager
def open_run_and_cluster(p: ClusterParameters, *, controls_replication: bool = False) -> Iterator[tuple[Run, Cluster]]:
    """Yield a new run and its cluster. On exit, stop the cluster if this run started it, unless `keep_cluster` is set.

    The run is marked complete, or failed with the reason, and the server logs are saved in it. On SIGTERM, the run
    is closed before this process exits. With `controls_replication`, a cascaded or delayed replica raises Declined.
    """
    with interrupts.raise_on_sigterm(), run_on_cluster_without_sigterm_handler(p) as run_and_cluster:
        if controls_replication:
            _check_direct_standbys(run_and_cluster[1])
        yield run_and_cluster


@contextlib.contextmanager
def run_on_cluster_without_sigterm_handler(
    p: ClusterParameters, *, by_hand: bool = False, before_start: Callable[[], object] = lambda: None
) -> Iterator[tuple[Run, Cluster]]:
    """Yield a run and its cluster like `open_run_and_cluster`, but leave SIGTERM to the caller.

    Set `by_hand` if the user will work on the servers during the run. Use `before_start` to launch other processes,
    such as load generators, whose startup can overlap with that of the servers.
    """
    _check_no_ha_manager_interferes(p)
    check_resource_limits(p)
    spec = ClusterSpec(p.cluster, p.replicas, makes_tables=p.creates_tables, seeds=p.seeds_users_table)
    with (
        cluster_locks.reserve_clusters(p.provider, p.cluster),
        _manage_run_lifecycle(p) as run,
        contextlib.ExitStack() as progress,
        contextlib.ExitStack() as lease,
    ):
        with _show_startup_progress(p, p.replicas + 1):
            before_start()
            cluster = lease.enter_context(
                cluster_for_run.lease_cluster(p.provider, spec, run.id, stays=p.keep_cluster, by_hand=by_hand)
            )
        if not by_hand:  # Experiments measure physical replication only.
            cluster = cluster._without_standalone_nodes()
        log_position = read_log_position(cluster)
        try:
            _record_cluster(run, p, cluster)
            yield run, cluster
        except LabkitError as error:
            if isinstance(error, LoadError) or not providers.get_provider(p.provider).declaration.owns_servers:
                _mention_stopped_nodes(error, run, cluster)
            raise
        finally:
            with interrupts.defer_sigterm():
                save_logs(run, cluster, since=log_position)
        progress.enter_context(show_step_in_notebook("cleaning up", about_s=2 if p.provider == EMBEDDED.name else 5))


@contextlib.contextmanager
def run_on_cluster_with_generators(
    p: ClusterParameters,
    create_generators: Callable[[], contextlib.AbstractContextManager[GeneratorPool]],
    *,
    by_hand: bool = False,
) -> Iterator[tuple[Run, Cluster, GeneratorPool]]:
    """Yield a run, its cluster, and load generators that start while the servers do. Leave SIGTERM to the caller."""
    generator_stack = contextlib.ExitStack()
    start_once = functools.cache(lambda: generator_stack.enter_context(create_generators()))
    with (
        generator_stack,  # in case the servers do not start
        run_on_cluster_without_sigterm_handler(p, by_hand=by_hand, before_start=start_once) as (run, cluster),
        generator_stack,  # again, because the generators must stop before the servers do
    ):
        yield run, cluster, start_once()


def _check_no_ha_manager_interferes(p: ServerParameters) -> None:
    """Raise BadInput if the experiment stops servers on a cluster whose HA manager would restart or promote nodes.

    Experiments that stop no server can use a managed cluster.
    """
    cluster = up_down.find_cluster(p.cluster, provider=p.provider) if p.required_capabilities() else None
    if isinstance(cluster, ManagedCluster):
        needs = ", ".join(p.required_capabilities().values())
        reason = f"cluster: {cluster.title} manages {p.cluster} and would react when the run stops servers ({needs})"
        raise BadInput(reason, remedy=make_text_remedy("choose another cluster with the parameter `cluster`"))


def _show_startup_progress(p: ServerParameters, servers: int | None = None) -> contextlib.AbstractContextManager[None]:
    if not providers.get_provider(p.provider).declaration.owns_servers:
        return show_step_in_notebook("connecting to your servers", about_s=2)
    # The label says "starting" to cover two cases: creating the servers, and restarting those that an earlier run left
    # behind.
    label = f"starting {format_quantity(servers, 'server')}" if servers else "creating new servers"
    return show_step_in_notebook(label, about_s=5 if p.provider == EMBEDDED.name else 15)


@contextlib.contextmanager
def run_on_existing_cluster(p: ServerParameters, cluster: Cluster) -> Iterator[Run]:
    """Yield a new run on a cluster that is already running and stays up. On exit, mark the run complete or failed."""
    check_resource_limits(p)
    with (
        interrupts.raise_on_sigterm(),
        kept_clusters.protect_kept_cluster(cluster.provider, cluster.name),
        _manage_run_lifecycle(p) as run,
    ):
        _record_cluster(run, p, cluster)
        yield run


def open_interrupted_run(name: str, experiment: str) -> Run:
    """Open an interrupted run in order to resume it. Raises BadInput, RunNotFound and RunUnreadable."""
    run = open_run(name, experiment)
    if run.experiment != experiment:
        raise BadInput(f"resume: {run.id} is a run of {run.experiment}, not of {experiment}")
    if run.status == "complete":
        raise BadInput(f"resume: {run.id} is complete, there is nothing to resume")
    return run


def run_on_fresh_clusters(
    p: ServerParameters, resumed: Run | None = None
) -> contextlib.AbstractContextManager[tuple[Run, Callable[[int], Cluster]]]:
    """Yield a new run (or `resumed`) and a function `recreate(replicas)` that replaces its cluster with a fresh one.

    Embedded clusters are copied from one template cluster.
    """
    if p.provider == EMBEDDED.name:
        cloner = TemplateCloner(f"{p.cluster}-spare")
        return open_run_with_cluster_factory(p, cloner.start_clone, resumed, [cloner.template_name])

    def start_cluster(name: str, replicas: int) -> Cluster:
        return providers.get_provider(p.provider).up(ClusterSpec(name, replicas))

    return open_run_with_cluster_factory(p, start_cluster, resumed)


@contextlib.contextmanager
def open_run_with_cluster_factory[T, C: Cluster](
    p: ServerParameters, make: Callable[[str, T], C], resumed: Run | None = None, names: Sequence[str] = ()
) -> Iterator[tuple[Run, Callable[..., C]]]:
    """Yield a new run (or `resumed`) and a function `recreate` that replaces a cluster with a fresh one.

    `recreate(spec)` removes the cluster `p.cluster`, and creates it again by calling `make(p.cluster, spec)`. To work
    on several clusters at once, list their names in `names` and call `recreate(spec, name)`, from one thread per name.
    On exit, the logs of the last clusters are saved and the clusters are removed.
    """
    check_resource_limits(p)
    provider = providers.get_provider(p.provider)
    current_clusters: dict[str, C] = {}

    def recreate(spec: T, name: str = p.cluster) -> C:
        current_clusters.pop(name, None)
        with _show_startup_progress(p):
            provider.down(name, purge=True)
            current_clusters[name] = make(name, spec)
        if run.record.postgresql is None:
            _record_cluster(run, p, current_clusters[name])
        return current_clusters[name]

    with (
        interrupts.raise_on_sigterm(),
        cluster_locks.reserve_clusters(p.provider, p.cluster, *names),
        _manage_run_lifecycle(p, resumed) as run,
        disposable_clusters.lease_disposable_clusters(p.provider, run.id, p.cluster, *names),
    ):
        try:
            yield run, recreate
        finally:
            with interrupts.defer_sigterm():
                for name, cluster in current_clusters.items():
                    save_logs(run, cluster, "" if name == p.cluster else f"{name}-")


@connection_reuse.reuse_connections()
def _record_cluster(run: Run, p: ServerParameters, cluster: Cluster) -> None:
    with slow_logins.wait_for_slow_logins(cluster):
        roles = {**cluster.roles(), **subscriptions.query_kinds(cluster.nodes)}
    run.update(
        provider=p.provider,
        cluster=cluster.name,
        postgresql=PostgresqlInstallation(
            version=cluster.version, binaries=host_info.anonymize_paths(cluster.binaries)
        ),
        nodes=[
            ServerRoleAndSettings(
                name=node.name,
                role=roles.get(node.name),
                settings=(node.settings(_RECORDED_SETTINGS) if roles.get(node.name) and not node.is_standalone else {})
                | read_network_delay_setting(cluster, node.name),
                is_standalone=node.is_standalone,
            )
            for node in cluster.nodes
        ],
    )
    if limits := read_container_limits(cluster, run.record_event):
        run.update(container_limits=limits)


def _mention_stopped_nodes(error: LabkitError, run: Run, cluster: Cluster) -> None:
    """Add a note to `error` for each node that has stopped: "connection refused" alone suggests a wrong address."""
    with contextlib.suppress(LabkitError):
        for node in cluster._member_nodes if run.record.nodes else ():
            if not node.control.running():
                where = f"{node.name} ({node.host}:{node.port})"
                error.add_note(f"{where} responded at the start of the run, but is now down or unreachable.")


class LogPosition(NamedTuple):
    """The end of a cluster's logs at one moment: a time for containers, and a size for each file."""

    unix_s: float | None
    file_sizes: Mapping[Path, int]


def read_log_position(cluster: Cluster) -> LogPosition:
    """Return the current end of the cluster's logs, for `save_logs`."""
    sizes = {file: file.stat().st_size for file in _find_log_files(cluster).values()}
    return LogPosition(time.time(), sizes)


def save_logs(
    run: Run,
    cluster: Cluster,
    of: str = "",
    lines: int = 10_000,
    mask: Callable[[str], str] = str,
    since: LogPosition | None = None,
) -> None:
    """Save the logs of the servers, HA agents and DCS in the run, without the values of rows and statements.

    `of` is a prefix for their file names. `mask` removes further secrets. Pass `since` if the cluster is older than
    the run: earlier lines may hold the secrets of another load, which this run cannot recognize.
    """
    since, log_files = since or LogPosition(None, {}), _find_log_files(cluster)
    nodes = {node.name: node for node in cluster.nodes}
    for name in nodes | log_files:
        if file := log_files.get(name):
            text = _read_appended_lines(file, since.file_sizes.get(file, 0), lines)
        else:
            text = node_log.read_raw_tail(nodes[name], lines, since.unix_s)
            if exit_cause := nodes[name].control.log_tail(0):  # such as the OOM killer
                text = f"{text}\n{exit_cause}"
        # Skip the rest of an entry whose start is missing: it may hold a password that is not recognizable.
        text = re.sub(r"\A(?:\t.*\n?)+", "", text)
        text = redact_passwords(omit_values_from_log(text, is_terse=has_terse_logs(run)))
        run._save_log(f"{of}{name}", mask(node_log.mask_node_secrets(nodes.get(name), [text])[0]))


def _find_log_files(cluster: Cluster) -> dict[str, Path]:
    log_files = {node.name: node_log.find_log_file(node) for node in cluster.nodes}
    if isinstance(cluster, ManagedCluster):
        log_files |= {f"{name}-{agent.name}": agent.log_file for name, agent in cluster.agents.items()}
        log_files |= {store.name: store.log_file for store in cluster.stores}
    return {name: file for name, file in log_files.items() if file and file.exists()}


def _read_appended_lines(file: Path, offset: int, lines: int) -> str:
    """Return the last whole lines after `offset`, or from the start if the file has been truncated since."""
    size = file.stat().st_size
    with file.open("rb") as opened:
        if start := max(offset if offset <= size else 0, size - _MAX_BYTES_PER_LINE * lines):
            opened.seek(start - 1)
            opened.readline()
        text = opened.read().decode(errors="replace").removesuffix("\n")
    return "\n".join(text.split("\n")[-lines:])  # `splitlines` would also split inside a message, as at a lone \r.


def _check_direct_standbys(cluster: Cluster) -> None:
    """Raise Declined for a cascaded or long-delayed replica, in an experiment that controls replication itself."""
    if not providers.get_provider(cluster.provider).declaration.owns_servers:
        return
    replicas = cluster.replicas()
    for name, upstream in topology.read_upstreams(replicas).items():
        remedy = make_text_remedy(f"`cluster.node({name!r}).repoint(cluster.primary())` ends the cascade")
        reason = f"it streams from {upstream.name}, and this experiment needs every replica to stream from the primary"
        raise Declined(reason, node=name, remedy=remedy)
    for name, cause in cluster._find_paused_or_delayed_replicas(replicas).items():
        remedy = make_text_remedy("choose another cluster with the parameter `cluster`")
        reason = f"{cause.reason}, and this experiment needs every replica to keep up"
        raise Declined(reason, node=name, remedy=[*cause.remedies, remedy])


@contextlib.contextmanager
def preserve_sync_replication(cluster: Cluster) -> Iterator[None]:
    """Restore synchronous_standby_names and synchronous_commit on exit, also after an error or an interrupt."""
    with cluster.primary()._own_session() as connection:
        original = sync_replication.read_sync_setting(connection)
    try:
        yield
    except BaseException:
        _try_to_restore_sync_setting(cluster, original)
        raise
    if all(node.control.running() for node in cluster.nodes):
        cluster.synchronous(original.mode, original.k, original.level)
    else:
        _try_to_restore_sync_setting(cluster, original)


def _try_to_restore_sync_setting(cluster: Cluster, original: SyncReplicationSetting) -> None:
    """Restore the setting in a cluster that may be unhealthy. If that fails, print the call that restores it."""
    try:
        cluster.synchronous(original.mode, original.k, original.level, _RESTORE_DEADLINE_S)
    except LabkitError:
        print_notice(
            f"Cluster {cluster.name} may still have this run's synchronous replication setting. Once its servers "
            f"run, `cluster.synchronous({str(original)!r}, level={original.level!r})` restores the previous one.",
            stderr=True,
        )
