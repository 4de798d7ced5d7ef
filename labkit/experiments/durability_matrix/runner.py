"""The runner of `durability-matrix`: failovers under every replication setting and fault, in rounds."""

import random
import time
from collections import Counter

from labkit._internal.faults import PrimaryFault
from labkit._internal.number_formatting import format_quantity
from labkit._internal.progress import Progress
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.experiments.durability_matrix.parameters import DurabilityMatrix
from labkit.experiments.failover.trial import FailoverTrialSettings, run_trial
from labkit.failover import Policy
from labkit.kit.measuring.metrics_sampling import sample_host_cpu
from labkit.kit.measuring.run_lifecycle import open_interrupted_run
from labkit.kit.measuring.run_lookup import open_recorded_run
from labkit.kit.measuring.run_setup import run_on_fresh_clusters
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.results.store import Run

_TRIAL_OVERHEAD_S = 2.0
"""Approximate duration of a trial, excluding the time spent writing."""


def durability_matrix(parameters: DurabilityMatrix) -> Run:
    """Run failover trials for every combination of replication mode, synchronous_commit level and fault.

    The parameter `kills` sets the number of trials per combination. The trials run in rounds, each trial on a new
    cluster. An interrupted run keeps its finished trials, and the parameter `resume` continues it. Raises LabkitError.
    """
    p = parameters
    if p.run_id:
        return open_recorded_run(p)
    resumed = open_interrupted_run(p.resume, p.experiment) if p.resume else None
    if resumed is not None:
        p = DurabilityMatrix.build(resumed.parameters)
    schedule = [(number, *cell) for number, cell in enumerate(p.combinations * p.kills)]
    activity = f"{format_quantity(len(schedule), 'failover')}, each on new servers"
    about_s = len(schedule) * (p.before_s + p.after_s + _TRIAL_OVERHEAD_S)
    with (
        run_on_fresh_clusters(p, resumed) as (run, recreate_cluster),
        GeneratorPool() as generators,
        Progress(activity, len(schedule), "trials", about_s=about_s) as bar,
    ):
        run._delete_unfinished_block_files()
        run.update(planned=Counter(f"{replication}/{replication.level} {fault}" for _, replication, fault in schedule))
        finished_blocks = {block.block for block in run.blocks}
        for number, replication, fault in schedule:
            if number not in finished_blocks:
                trial = _build_trial_settings(p, number, replication, fault)
                began = time.monotonic()
                cluster = recreate_cluster(p.replicas)
                with sample_host_cpu(run, cluster, generators.pids) as sampler:
                    block = run_trial(trial, cluster, run, generators, sampler)
                    run.record_blocks(block.with_changes(took_s=time.monotonic() - began))
            bar.update(number + 1)
    return run


def _build_trial_settings(
    p: DurabilityMatrix, number: int, replication: SyncReplicationSetting, fault: PrimaryFault
) -> FailoverTrialSettings:
    rng = random.Random(f"{p.seed}:{number}")
    # Promote even if rows will be lost. Otherwise the failover could be refused, leaving no loss to measure.
    policy = Policy(accept_data_loss=True, hold_writes=p.hold_writes)
    before_s = p.before_s * (1 + rng.random() / 2)
    return FailoverTrialSettings(p, replication, fault, policy, before_s, rng.randrange(2**31), number)
