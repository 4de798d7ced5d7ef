"""The runner of `managed-failover`: it tests every manager, preset, fault and mode under write load, in rounds.

The parameter `at_once` sets how many clusters are tested in parallel. Each cluster is driven by a `TrialWorker`, which
has its own thread and load generator.
"""

import contextlib
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from dataclasses import asdict, dataclass, field
from functools import partial

from labkit import managers
from labkit._internal import interrupts, paths
from labkit._internal.names import Manager
from labkit._internal.notices import print_notice
from labkit._internal.number_formatting import format_quantity
from labkit._internal.progress import Progress
from labkit.clusters import providers
from labkit.clusters.providers.embedded import state
from labkit.clusters.system import processes
from labkit.errors import BadInput, ClusterError, LoadError, ProviderUnavailable
from labkit.experiments.managed_failover.attached_trials import run_attached_trials
from labkit.experiments.managed_failover.parameters import EXTERNAL_MANAGER, ManagedFailover, TrialCombination
from labkit.experiments.managed_failover.trial import ManagedFailoverTrial
from labkit.kit.measuring.metrics_sampling import sample_host_cpu
from labkit.kit.measuring.run_lifecycle import open_interrupted_run
from labkit.kit.measuring.run_lookup import open_recorded_run
from labkit.kit.measuring.run_setup import open_run_with_cluster_factory
from labkit.kit.measuring.saved_logs import save_logs
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.managers.managed_cluster import ManagedCluster, ManagedClusterSpec
from labkit.managers.manager_metadata import MANAGER_DECLARATIONS
from labkit.results.sanitize import anonymize_paths
from labkit.results.schema import FaultKind, ManagerPreset, SkippedCase, events
from labkit.results.store import Run

_MAX_ATTEMPTS = 3
_CPU_SAMPLE_INTERVAL_S = 1.0
_TRIAL_S, _BUILTIN_TRIAL_S = 50.0, 10.0
"""Estimated seconds per trial for the progress bar: with an HA manager, and with labkit's built-in failover."""
RecreateCluster = Callable[[TrialCombination, str], ManagedCluster]
ManagerAndPreset = tuple[Manager, str]
"""An arm of the experiment: a manager and its preset. Each cluster is created for one arm."""
TrialSchedule = Sequence[tuple[int, TrialCombination]]
"""Each trial's number and its combination of manager, preset, fault and mode."""


def managed_failover(parameters: ManagedFailover) -> Run:
    """Test every combination of manager, preset, fault and mode `trials` times, in rounds, on healthy clusters.

    Managers that are not installed are reported and skipped. An interrupted run keeps its finished trials, and `resume`
    continues it. Raises LabkitError.
    """
    p = parameters
    if p.run_id:
        return open_recorded_run(p)
    resumed = open_interrupted_run(p.resume, p.experiment) if p.resume else None
    if resumed is not None:
        if resumed.parameters.get("manager") == EXTERNAL_MANAGER:
            raise BadInput(f"resume: {resumed.id} is a run on attached servers, which cannot be resumed")
        p = ManagedFailover.build(resumed.parameters)
    elif EXTERNAL_MANAGER in p.manager:
        return run_attached_trials(p)
    versions, missing = _check_managers_installed(p)
    schedule = [(number, trial) for number, trial in enumerate(p.combinations * p.trials) if trial.manager in versions]
    names = list_parallel_cluster_names(p)
    description = f"{format_quantity(len(schedule), 'trial')}: a fault, then waiting for the manager"
    total_s = sum(_BUILTIN_TRIAL_S if trial.manager == "labkit" else _TRIAL_S for _, trial in schedule)
    with (
        open_run_with_cluster_factory(p, partial(_start_cluster, p), resumed, names[1:]) as (run, recreate),
        contextlib.ExitStack() as stack,
        Progress(description, len(schedule), "trials", about_s=total_s / len(names)) as bar,
    ):
        run._delete_unfinished_block_files()
        _record_schedule(run, p, schedule, versions, missing)
        finished_trials = {block.block for block in run.blocks}
        bar.update(len(finished_trials))
        remaining = [(number, combination) for number, combination in schedule if number not in finished_trials]
        queue = TrialQueue(remaining, len(p.combinations), len(names))

        def run_queued_trials(worker: TrialWorker) -> None:
            while trials := queue.take_next_trials(worker.arm):
                for number, combination in trials:
                    if queue.closed:
                        return
                    _run_trial(p, number, combination, run, worker, recreate)
                    bar.update(len(run.blocks))

        workers = [TrialWorker(name, stack.enter_context(GeneratorPool())) for name in names]
        run_trial_workers(workers, run_queued_trials, queue)
    return run


def _start_cluster(p: ManagedFailover, name: str, combination: TrialCombination) -> ManagedCluster:
    """Start a healthy cluster under the combination's manager and preset."""
    needs_relays = any(other.fault.kind.links for other in p.combinations if other.manager == combination.manager)
    dcs_members = p.stores if combination.manager == "patroni" else 1
    return managers.get_manager(combination.manager).up(
        ManagedClusterSpec(name, p.replicas, combination.preset, stores=dcs_members, links=needs_relays)
    )


def _run_trial(
    p: ManagedFailover,
    number: int,
    combination: TrialCombination,
    run: Run,
    worker: TrialWorker,
    recreate: RecreateCluster,
) -> None:
    """Run a trial and record it. Retry on a new cluster if the cluster or the trial fails before the fault."""
    for attempt in range(1, _MAX_ATTEMPTS + 1):
        began = time.monotonic()
        trial: ManagedFailoverTrial | None = None
        try:
            if worker.cluster is None or worker.arm != combination.arm:
                worker.cluster, worker.arm = recreate(combination, worker.name), combination.arm
            cluster = worker.cluster
            with sample_host_cpu(
                run,
                cluster,
                worker.generators.pids,
                interval_s=_CPU_SAMPLE_INTERVAL_S,
                other_run_pids=OtherWorkersPostmasterPids(worker),
                block=number,
            ) as sampler:
                trial = ManagedFailoverTrial(p, run, number, combination, cluster)
                block = trial.execute(worker.generators, sampler)
                run.record_blocks(block.with_changes(took_s=time.monotonic() - began))
        except (ClusterError, LoadError) as error:
            if worker.ended or attempt == _MAX_ATTEMPTS or (trial is not None and trial.fault_timing):
                raise
            if not worker.generators.are_workers_alive():  # Another attempt would use the same dead pool.
                raise
            run.record_event(events.TrialSetupFailed(block=number, reason=str(error)))
            run._delete_unfinished_block_files(number)
            worker.cluster = None
            continue
        failed_sync_audit = block.verdict == "false" and combination.replication.guaranteed_replicas
        if block.split_brain or not trial.healthy or failed_sync_audit:
            save_logs(run, cluster, f"trial-{number}-")
        if not trial.healthy:
            worker.cluster = None
        return


def _check_managers_installed(p: ManagedFailover) -> tuple[dict[Manager, str], list[SkippedCase]]:
    """Return the installed managers' versions, and the missing ones. Raises ProviderUnavailable if all are missing."""
    versions: dict[Manager, str] = {}
    missing: dict[Manager, ProviderUnavailable] = {}
    for name in p.manager:
        try:
            versions[name] = managers.get_manager(name).check_installed()
        except ProviderUnavailable as error:
            missing[name] = error
    if not versions:
        raise next(iter(missing.values()))
    return versions, [
        SkippedCase(what=MANAGER_DECLARATIONS[name].title, reason=error.reason) for name, error in missing.items()
    ]


def _record_schedule(
    run: Run,
    p: ManagedFailover,
    schedule: TrialSchedule,
    versions: Mapping[Manager, str],
    missing: Sequence[SkippedCase],
) -> None:
    """Record the planned trials and the skipped combinations in the run, and print the skipped ones."""
    left_out = [*missing, *p.skipped_cases]
    for skipped in left_out:
        print_notice(f"not tried: {skipped.what} ({skipped.reason})", in_hand_in=True)
    arms = dict.fromkeys(combination.arm for _, combination in schedule)
    run.update(
        planned=Counter(str(combination) for _, combination in schedule),
        managers=[_describe_manager(manager, preset, versions[manager]) for manager, preset in arms],
        faults=[
            FaultKind(fault=str(f), does=f.kind.description, serves=f.kind.leaves_postgres_running) for f in p.faults
        ],
        left_out=left_out,
    )


def _describe_manager(manager: Manager, preset: str, version: str) -> ManagerPreset:
    declaration = MANAGER_DECLARATIONS[manager]
    preset_fields = asdict(declaration.presets[preset])
    return ManagerPreset(
        manager=manager,
        preset=preset,
        title=declaration.title,
        store=declaration.store,
        version=anonymize_paths(version),
        **preset_fields,
    )


class TrialQueue:
    """A queue that hands out the remaining trials to workers, in batches of one round and one arm.

    An arm is a manager and its preset. Normally the trials are handed out round by round, so that a temporary slowdown
    of the machine affects all arms equally. If there is a worker for every arm, all arms run at the same time anyway.
    In that case each worker stays with one arm and keeps its cluster, because recreating clusters would take CPU from
    the other workers' failovers.
    """

    def __init__(self, schedule: TrialSchedule, cells: int, lanes: int = 1) -> None:
        self._sticky_arms = lanes >= len({combination.arm for _, combination in schedule})
        self._lock = threading.Lock()
        self._remaining = dict[tuple[int, ManagerAndPreset], list[tuple[int, TrialCombination]]]()
        for number, combination in schedule:
            self._remaining.setdefault((number // cells, combination.arm), []).append((number, combination))
        self.closed = False

    def take_next_trials(self, arm: ManagerAndPreset | None) -> TrialSchedule:
        """Return the next batch of trials, or an empty list if the queue is empty or closed.

        Prefer a batch of `arm`, the manager and preset that the worker's cluster already runs.
        """
        with self._lock:
            if self.closed or not self._remaining:
                return []
            if self._sticky_arms and (same_arm := [key for key in self._remaining if key[1] == arm]):
                return self._remaining.pop(same_arm[0])
            first_round = min(number for number, _ in self._remaining)
            return self._remaining.pop(
                (first_round, arm) if arm and (first_round, arm) in self._remaining else next(iter(self._remaining))
            )

    def close(self) -> None:
        self.closed = True


@dataclass
class TrialWorker:
    """A worker that runs trials on one cluster at a time. The cluster is recreated if a trial leaves it unhealthy."""

    name: str
    generators: GeneratorPool
    cluster: ManagedCluster | None = None  # If this is None, the next trial creates a new cluster.
    arm: ManagerAndPreset | None = None
    others: list[TrialWorker] = field(default_factory=list)
    ended: bool = False
    """True once another worker has failed or the run was interrupted. The cluster is then removed and not recreated."""


class OtherWorkersPostmasterPids(Sequence[int]):
    """A live view of the postmaster PIDs in the other workers' clusters, including clusters that are starting."""

    def __init__(self, worker: TrialWorker) -> None:
        self._worker = worker

    def _iter_postmaster_pids(self) -> Iterator[int]:
        for other in self._worker.others:
            cluster_state = state.read_cluster_state(paths.clusters_folder(), other.name)
            for node in cluster_state.nodes if cluster_state else ():
                if postmaster := processes.find_postmaster(node.data_directory):
                    yield postmaster.pid

    def __getitem__(self, index: int) -> int:  # type: ignore[override]
        return list(self._iter_postmaster_pids())[index]

    def __iter__(self) -> Iterator[int]:
        return self._iter_postmaster_pids()

    def __len__(self) -> int:
        return len(list(self._iter_postmaster_pids()))


def list_parallel_cluster_names(p: ManagedFailover) -> list[str]:
    """Return the names of the clusters that are tested in parallel."""
    return [p.cluster, *(f"{p.cluster}-{number}" for number in range(2, p.at_once + 1))]


def run_trial_workers(workers: Sequence[TrialWorker], work: Callable[[TrialWorker], None], queue: TrialQueue) -> None:
    """Call `work` for all workers in parallel. If one fails, stop and await the others, then re-raise its error."""
    if len(workers) == 1:
        work(workers[0])
        return
    for worker in workers:
        worker.others = [other for other in workers if other is not worker]
    with ThreadPoolExecutor(len(workers), "labkit-lane") as threads:
        futures = [threads.submit(work, worker) for worker in workers]
        try:
            for future in wait(futures, return_when=FIRST_EXCEPTION).done:
                future.result()
        except BaseException:
            queue.close()
            # Other workers may be blocked on their writers or their cluster. Stop both to unblock them.
            with interrupts.defer_sigterm():
                for worker in workers:
                    worker.ended = True
                    worker.generators.kill()
                for worker in workers:
                    # This can fail for a cluster that is still starting. The run removes such a cluster when it ends.
                    with contextlib.suppress(ClusterError):
                        providers.get_provider("embedded").down(worker.name, purge=True)
            raise
