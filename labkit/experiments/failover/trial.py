"""One failover trial: write load, a fault, the failover, and an audit of the rows. Each trial is one block of a run."""

import contextlib
import dataclasses
import random
import time
from typing import Any, Self

import psycopg

from labkit._internal.faults import PrimaryFault
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters import fault_injection
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.queries import connection_reuse
from labkit.errors import ClusterError
from labkit.experiments.failover import unreplicated_rows
from labkit.experiments.failover.parameters import PrimaryLossParameters
from labkit.experiments.shared.wal_positions import WalPositionRecorder
from labkit.failover import readback, rejoining, rules, surviving_replicas
from labkit.failover.policy import Policy
from labkit.failover.steps import FailoverSteps
from labkit.loadgen.generator import write_load
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.generator.write_load import WriteLoad
from labkit.loadgen.workloads.append_rows import AppendRowsWorkload
from labkit.managers.failure_detector import FailureDetector
from labkit.metrics.sampler import Sampler
from labkit.results import failover_steps
from labkit.results.checkers import audit
from labkit.results.failover_steps import StepDefinition
from labkit.results.schema import BuiltinFailoverBlock
from labkit.results.schema import trial_events as happened
from labkit.results.store import Run

_DEADLINE_S = 60.0


@dataclasses.dataclass(frozen=True)
class FailoverTrialSettings:
    """The settings of one failover trial. All trials of an experiment share the same `parameters`."""

    parameters: PrimaryLossParameters
    replication: SyncReplicationSetting
    fault: PrimaryFault
    policy: Policy
    before_s: float
    seed: int
    block: int = 0
    rejoin: bool = False
    think_s: float = 0.0


def run_trial(
    trial: FailoverTrialSettings, cluster: Cluster, run: Run, generators: GeneratorPool, sampler: Sampler
) -> BuiltinFailoverBlock:
    """Run all steps of a trial on a healthy cluster, and return its block. The audited rows are stored in the run.

    Raises Refused, ClusterError, LoadError, WaitTimeout.
    """
    with FailoverTrialSteps(trial, cluster, run, generators, sampler) as trial_steps:
        for step in failover_steps.TRIAL:
            trial_steps.run_step(step)
    assert trial_steps.trial_block is not None
    return trial_steps.trial_block


class FailoverTrialSteps:
    """One failover trial, with a method for each step. The cluster must be healthy at the start.

    Call `run_step` with each step in `failover_steps.TRIAL`, in order. After the step `read_back`, the results are in
    `trial_block`. Used as a context manager, it stops all writers on exit.
    """

    def __init__(
        self, trial: FailoverTrialSettings, cluster: Cluster, run: Run, generators: GeneratorPool, sampler: Sampler
    ) -> None:
        self.settings, self.cluster, self.run, self.generators = trial, cluster, run, generators
        self._sampler = sampler
        self.old_primary = cluster.primary()
        self.trial_block: BuiltinFailoverBlock | None = None
        self._load: WriteLoad | None = None
        self._failover: FailoverSteps | None = None
        self._readers: surviving_replicas.Sessions = {}
        """Replica connections for the audit, opened before the fault so that logins do not lengthen the outage."""
        self._recorder = readback.FailoverTrialRecorder(
            run, trial.block, trial.replication, str(trial.fault), trial.seed
        )
        self._positions = WalPositionRecorder(cluster.nodes, run, trial.block)

    def run_step(self, step: StepDefinition, **options: Any) -> None:
        """Run `step` by calling the method with its name. If this object has no such method, use `self.failover`.

        Every step can raise ClusterError and WaitTimeout. Steps that involve the writers can raise LoadError. `decide`,
        `preflight` and `fence` can raise Refused.
        """
        method = getattr(self, step.name, None)
        (method or getattr(self.failover, step.name))(**options)

    def write(self) -> None:
        """Start the writers, and let them write for `before_s`."""
        trial = self.settings
        if self._load is None:
            workload = AppendRowsWorkload(trial.parameters.rows_per_tx, trial.parameters.payload_bytes)
            self._positions.start()
            self._recorder.prepare_cluster(self.cluster, workload, _DEADLINE_S)
            self._load = write_load.start_writers(
                self.cluster,
                self.run,
                self.generators,
                workload,
                writers=trial.parameters.writers,
                think_s=trial.think_s,
                timeout_s=trial.parameters.timeout_s,
                seed=trial.seed,
                block=trial.block,
            )
        self._load.wait_acknowledged(deadline_s=_DEADLINE_S)
        self._recorder.record_step(
            happened.WritersStarted, node=self.old_primary.name, writers=trial.parameters.writers
        )
        time.sleep(trial.before_s)

    def lose_primary(self) -> None:
        """Let replicas fall behind if the fault requires it, inject the fault, and wait until it is detected."""
        last_known_state: dict[str, Any] = {"replication": self.settings.replication}
        if self._recorder.fault_timing is None:  # Skip the fault if an earlier, interrupted call injected it.
            replicas = self.cluster.replicas()
            with FailureDetector(self.old_primary, replicas) as detector:
                surviving_replicas.connect_to_responsive_nodes(replicas, self._readers)
                self._let_replicas_fall_behind()
                self._sampler.sample_now()  # A server's resource usage cannot be read after it is killed.
                detector.probe()
                self._recorder.record_fault(
                    self.old_primary, fault_injection.inject_fault(self.old_primary, self.settings.fault.does)
                )
                reason = detector.wait_for_failure(_DEADLINE_S)
                self._recorder.record_step(happened.FailureDetected, node=self.old_primary.name, reason=reason)
                last_known_state = detector.take_last_state()
        self._failover = FailoverSteps(
            self.cluster,
            self.old_primary,
            self.settings.policy,
            log=self._recorder.record_event,
            quiet=True,
            **last_known_state,
        )

    def decide(self, *, to: str | None = None, accept_data_loss: bool = False) -> None:
        accepted = accept_data_loss or self.settings.policy.accept_data_loss
        self.failover.policy = dataclasses.replace(self.failover.policy, accept_data_loss=accepted, to=to)
        self.failover.decide()

    def route(self) -> None:
        """Redirect the writers to the new primary."""
        self.failover.route(self.load.route_to)

    def repoint(self) -> None:
        """Point the other replicas at the new primary, and wait until the new primary acknowledges a write.

        First take a snapshot of the rows on one of these replicas, to show what promoting it would have lost.
        """
        unpromoted, snapshot = self._list_unpromoted_replicas(), None
        with contextlib.suppress(ClusterError, psycopg.Error):  # A replica that has failed must not abort the failover.
            for node, received in unpromoted[:1]:
                # Reconnect if the replica was restarted.
                surviving_replicas.connect_to_responsive_nodes([node], self._readers)
                snapshot = readback.ReplicaSnapshot(node, received, _DEADLINE_S, self._readers.pop(node.name, None))
        self.failover.repoint()
        self.load.wait_acknowledged(deadline_s=_DEADLINE_S)
        self._recorder.record_step(happened.WritesResumed, node=self.new_primary.name)
        if snapshot is not None:
            self._recorder.views["other"] = (snapshot.node.name, *snapshot.read_rows_and_close())
        self.failover.close()
        self._close_audit_connections()

    def stop_writing(self) -> None:
        """Let the writers continue for `after_s`, then stop them."""
        if self.load.result is None:
            time.sleep(self.settings.parameters.after_s)
        self._recorder.stop_writers(self.load)

    def read_back(self) -> None:
        """Read the new primary's rows, and check them against the writers' client-side log of their writes."""
        recorder, decision, read_ns = self._recorder, self.failover.decision, self.run.now_ns()
        assert decision is not None
        assert recorder.fault_timing is not None
        recorder.read_rows_on_primary(self.new_primary)
        audited_fields = recorder.audit_trial(self.load, self.old_primary, self.new_primary, read_ns)
        times_ns = {happened.FaultInjected.default_kind(): recorder.fault_timing.first_ns} | self.failover.times_ns
        times = {f"{step}_ns": at_ns - self.run.epoch_ns for step, at_ns in times_ns.items()}
        self.trial_block = BuiltinFailoverBlock(
            **audited_fields,
            decision=decision.tabulate_candidates(),
            choices=decision.choices,
            overridden=list(decision.refusals),
            times=times,
            promoted_ns=times[f"{failover_steps.PROMOTE}_ns"],
            lost_late=audit.count_lost_after_fault(recorder.writes, recorder.audited.lost, recorder.fault_ns)
            if recorder.fault_timing.last_ns
            else None,
        )
        if "other" in recorder.views:
            to_old_primary = recorder.writes[recorder.writes["node"].astype(str) == self.old_primary.name]
            self.trial_block = self.trial_block.with_changes(
                other_lost=len(audit.audit_writes(to_old_primary, recorder.views["other"][1]).lost)
            )

    def rejoin(self) -> None:
        """If `settings.rejoin` is set, record the old primary's unreplicated rows, then rejoin it as a replica."""
        if self.settings.rejoin:
            self._rejoin_old_primary()
        # Close the file of sampled WAL positions now, because its checksum is recorded when the trial is saved.
        self._positions.close()

    @connection_reuse.reuse_connections()
    def _rejoin_old_primary(self) -> None:
        decision = self.failover.decision
        assert self.trial_block is not None
        assert decision is not None
        assert decision.chosen is not None
        if "old" not in self._recorder.views:  # Skip this if an earlier, interrupted call read the old primary.
            old_rows = unreplicated_rows.read_old_primary_rows(self.old_primary, _DEADLINE_S)
            unreplicated = unreplicated_rows.find_unreplicated_rows(
                self.old_primary, old_rows, self._recorder.views["promoted"][1], decision.chosen.highest_lsn
            )
            rows, transactions = len(unreplicated.keys), len(set(unreplicated.xids.tolist()))
            self._recorder.record_step(
                happened.UnreplicatedRowsFound, node=self.old_primary.name, rows=rows, transactions=transactions
            )
            unreplicated_rows.record_unreplicated_rows(self.run, self.settings.block, unreplicated)
            self._recorder.views["old"] = (self.old_primary.name, old_rows[0], old_rows[1])
            readback.record_rows(self.run, self.settings.block, "old", *self._recorder.views["old"])
            self.trial_block = self.trial_block.with_changes(views=list(self._recorder.views), ghosts=rows)
        # A replica with more WAL than the new primary cannot follow it, and must be rejoined too.
        for ahead in rules.list_replicas_ahead_of(decision.chosen, decision.survivors):
            if ahead.name in self.failover.left_behind and rules.may_be_promoted(ahead):
                rejoining.rejoin(self.cluster, self.cluster.node(ahead.name), self.new_primary, deadline_s=_DEADLINE_S)
        method = rejoining.rejoin(
            self.cluster,
            self.old_primary,
            self.new_primary,
            self.settings.replication,
            _DEADLINE_S,
            self._recorder.record_event,
        )
        self.cluster.wait_for_catchup(_DEADLINE_S)
        self.trial_block = self.trial_block.with_changes(rejoined=method, back_ns=self.run.now_ns())

    def close(self) -> None:
        """Stop the writers and close all connections. No outcome is logged for commits blocked on a replica."""
        with contextlib.closing(self._positions):
            self._close_audit_connections()
            if self._load is not None:
                self._load.abandon()
            if self._failover is not None:
                self._failover.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # --- helpers --------------------------------------------------------------------------------------------------

    @property
    def failover(self) -> FailoverSteps:
        """The object that surveys, fences and promotes the servers. Available after `lose_primary`."""
        assert self._failover is not None
        return self._failover

    @property
    def load(self) -> WriteLoad:
        """The running writers. Available after the step `write`."""
        assert self._load is not None
        return self._load

    @property
    def new_primary(self) -> Node:
        """The new primary, available after `decide`."""
        assert self.failover.new is not None
        return self.failover.new

    def _close_audit_connections(self) -> None:
        while self._readers:
            self._readers.popitem()[1].close()

    def _let_replicas_fall_behind(self) -> None:
        """Make replicas lag if the fault requires it: stop their WAL receivers, then wait `behind_s`.

        Depending on the fault, this affects all replicas or one random replica. The WAL receivers are not restarted.
        """
        if not self.settings.fault.behind:
            return
        replicas = self.cluster.replicas()
        affects_all = self.settings.fault.behind == "all"
        lagging = replicas if affects_all else [random.Random(self.settings.seed).choice(replicas)]
        for node in lagging:
            fault_injection.stop_wal_receiver(node, _DEADLINE_S)
        self._recorder.record_step(happened.ReplicasHeldBack, nodes=[node.name for node in lagging])
        time.sleep(self.settings.parameters.behind_s)

    def _list_unpromoted_replicas(self) -> list[tuple[Node, int | None]]:
        """Return (node, received LSN) for the replicas that were not promoted.

        Replicas that did not respond, or whose replay is paused or delayed, are left out.
        """
        assert self.failover.decision is not None
        replaying = [s for s in self.failover.decision.survivors if not s.replay_paused and not s.delayed]
        if self.failover.policy.to:  # The user chose the new primary, so list the replica with the most WAL first.
            replaying.sort(key=lambda s: (s.stray, -(s.timeline or 0), -s.highest_lsn))
        return [
            (self.cluster.node(s.name), s.received) for s in replaying if s.answers and s.name != self.new_primary.name
        ]
