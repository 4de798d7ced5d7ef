"""One managed-failover trial: write load, a fault, the manager's reaction, and an audit of the rows."""

import contextlib
import time
from collections.abc import Callable, Iterator
from typing import Any

from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.errors import ClusterError, LoadError, WaitTimeout
from labkit.experiments.managed_failover.parameters import ManagedFailover, TrialCombination
from labkit.experiments.shared.wal_positions import WalPositionRecorder
from labkit.failover import readback
from labkit.loadgen.generator import write_load
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.loadgen.generator.spec import MultiHostClientSpec
from labkit.loadgen.workloads.append_rows import AppendRowsWorkload
from labkit.managers import proxy_uri
from labkit.managers.managed_cluster import ManagedCluster, query_streaming_replicas
from labkit.managers.manager_metadata import MANAGER_DECLARATIONS
from labkit.managers.role_monitor import RoleMonitor
from labkit.metrics.sampler import Sampler
from labkit.results.checkers import outages
from labkit.results.schema import ManagedFailoverBlock, PhaseReached, events, trial_events
from labkit.results.store import Run

_SETUP_TIMEOUT_S, _FIRST_WRITE_TIMEOUT_S = 60.0, 40.0
_WAIT_SLICE_S, _RETRY_PAUSE_S = 5.0, 0.5
_RECONNECT_S = 10.0
"""The time that a writer is given to find the new primary after its transaction has timed out."""


class TrialObserver(readback.FailoverTrialRecorder):
    """Runs the writers of a trial, monitors the nodes' roles, and checks afterwards which rows survived.

    It does not fail over: an HA manager or the user does that. `run_writers` sets three attributes: `old` (the primary
    before the fault), `load` (the running writers) and `claims` (a RoleMonitor, which records when each node reports
    being primary).
    """

    def __init__(
        self, p: ManagedFailover, run: Run, block: int, replication: SyncReplicationSetting, fault: str, seed: int
    ) -> None:
        super().__init__(run, block, replication, fault, seed)
        self.p = p

    @contextlib.contextmanager
    def run_writers(self, cluster: Cluster, generators: GeneratorPool, workload: AppendRowsWorkload) -> Iterator[None]:
        """Run the writers for the duration of the with-block. Their table must already exist."""
        p, self.old = self.p, cluster.primary()
        self._table, self._version = workload.table, cluster.version
        with (
            WalPositionRecorder(cluster.nodes, self.run, self.block),
            RoleMonitor(cluster.nodes, workload.table, self.run.epoch_ns) as self.claims,
        ):
            self.load = write_load.start_writers(
                cluster,
                self.run,
                generators,
                workload,
                writers=MultiHostClientSpec(
                    p.writers, p.lifetime_s, balancer_conninfo=p.through and proxy_uri.build_writer_conninfo(p.through)
                ),
                think_s=p.think_s,
                timeout_s=p.timeout_s,
                seed=self.seed,
                block=self.block,
            )
            try:
                self.load.wait_acknowledged(deadline_s=_FIRST_WRITE_TIMEOUT_S)
                self.record_step(trial_events.WritersStarted, node=self.old.name, writers=p.writers)
                yield
            finally:
                self.load.abandon()

    def keep_writing(self, duration_s: float, on_progress: Callable[[float], None] = lambda _: None) -> None:
        """Keep writing for `duration_s`, passing the elapsed time to `on_progress`.

        Raises LoadError if the load ends early.
        """
        deadline = time.monotonic() + duration_s
        while (left_s := deadline - time.monotonic()) > 0:
            on_progress(duration_s - left_s)
            if self.load.future.done():
                self.load.stop()
                raise LoadError("the write load ended early")
            time.sleep(min(left_s, 0.25))

    def read_rows_from_second_primary(self, node: Node) -> None:
        """Read the rows of `node`, the losing primary of a split brain, for the audit. Skip it if it is unreachable."""
        with contextlib.suppress(ClusterError), node.session(connect_timeout=2) as connection:
            self.views["old"] = (node.name, *readback.read_rows(connection, self._table))

    def read_old_primary_if_split_brain(self) -> None:
        """In a split brain, read the old primary's rows for the audit, before pg_rewind can remove them."""
        primaries = self.claims.current_primaries()
        if self.old.name in primaries and len(primaries) > 1:
            self.read_rows_from_second_primary(self.old)

    def audit_rows(self, final_primary: Node | None, why_no_primary: str, **extra_fields: Any) -> ManagedFailoverBlock:
        """Check which acknowledged rows the final primary has, and return the trial's record.

        Call this after `stop_writers`. If `final_primary` is None, `why_no_primary` gives the reason. `extra_fields`
        are added to the record. Raises RunUnreadable.
        """
        read_ns = self.run.now_ns()
        if final_primary is not None:
            try:
                self.read_rows_on_primary(final_primary, self._table)
            except ClusterError as error:
                why_no_primary = f"{final_primary.name} could not be read: {error.reason}"
        return ManagedFailoverBlock(
            **self.audit_trial(self.load, self.old, final_primary, read_ns, why_no_primary),
            postgresql=self._version,
            claims=self.claims.list_primary_periods(),
            acknowledged=outages.find_acknowledgement_spans(self.writes, self.keys_on_primary),
            split_brain=outages.detect_split_brain(self.writes, self.keys_on_primary),
            **extra_fields,
        )


class ManagedFailoverTrial(TrialObserver):
    """One trial on a cluster that an HA manager controls. The cluster must be healthy at the start.

    Afterwards, `healthy` says whether the cluster recovered. As long as `fault_timing` is unset, no fault has been
    injected, so a failed trial can safely be retried.
    """

    def __init__(
        self, p: ManagedFailover, run: Run, block: int, cell: TrialCombination, cluster: ManagedCluster
    ) -> None:
        self._before_s, seed = p.sample_delay_and_seed(block, cell)
        super().__init__(p, run, block, cell.replication, str(cell.fault), seed)
        self.cell, self.cluster, self.healthy = cell, cluster, False

    def execute(self, generators: GeneratorPool, sampler: Sampler) -> ManagedFailoverBlock:
        """Run the trial and return its record.

        Raises ClusterError only before the fault is injected. Raises LoadError whenever the writers fail.
        """
        cell, cluster, workload = self.cell, self.cluster, AppendRowsWorkload()
        self.prepare_cluster(cluster, workload, _SETUP_TIMEOUT_S)
        with self.run_writers(cluster, generators, workload):
            self.keep_writing(self._before_s)
            old, node = self.old, cluster.find_fault_target(cell.fault)
            sampler.sample_now()  # A server's resource usage cannot be read after it is killed.
            began_s = time.time()
            self.record_fault(node, cluster.inject_fault(cell.fault, node))
            self._keep_writing_during_fault()
            self.read_old_primary_if_split_brain()
            problem, healed_ns = self._undo_fault(node)
            problem = problem or self._wait_until_healthy(old)
            back_ns, returned = self.run.now_ns(), not problem or self._is_streaming(old)
            self._wait_for_writes(self.p.timeout_s + _RECONNECT_S)
            self.read_old_primary_if_split_brain()
            self.stop_writers(self.load)
        if problem:
            self.run.record_event(events.ClusterHealthy(block=self.block, lacks=problem))
            self._rejoin_manually(old)
        final_primary, why_no_primary = self._find_final_primary()
        failed_over = final_primary is not None and final_primary is not old
        other_claims = [
            claim
            for claim in self.claims.list_primary_periods()
            if claim.node != old.name and claim.to_ns > self.fault_ns
        ]
        return self.audit_rows(
            final_primary,
            why_no_primary,
            manager=cell.manager,
            preset=cell.preset,
            timings=MANAGER_DECLARATIONS[cell.manager].resolve_timings(cell.preset),
            healed_ns=healed_ns,
            phases=self._read_logged_phases(began_s),
            false_failover=cell.fault.kind.leaves_postgres_running and bool(other_claims),
            by_itself=returned if failed_over else None,
            back_ns=back_ns if failed_over and not problem else None,
        )

    # --- during the write load ----------------------------------------------------------------------------------------

    def _keep_writing_during_fault(self) -> None:
        """Keep writing for a fixed time if the primary survives the fault, and otherwise until writes resume."""
        fault = self.cell.fault
        if fault.kind.leaves_postgres_running:
            self.keep_writing(fault.amount if fault.kind.unit == "s" else self.p.effective_watch_s)
        elif self._wait_for_writes(self.p.outage_s):
            self.keep_writing(self.p.after_s)

    def _wait_for_writes(self, deadline_s: float) -> bool:
        """Wait until writes resume, and return whether they did.

        Each writer may still receive one acknowledgement for a write from before the fault. So wait for one more
        acknowledgement than there are writers.
        """
        with contextlib.suppress(WaitTimeout):
            self.load.wait_acknowledged(self.p.writers + 1, deadline_s)
            return True
        return False

    def _undo_fault(self, node: Node) -> tuple[str, int | None]:
        """Undo the fault, and return (error message or "", the time in ns at which it was undone or None).

        A fault such as `postgres-killed` is not undone, because restarting PostgreSQL is the manager's job.
        """
        fault = self.cell.fault
        if fault.kind.is_healed_by_manager:
            return "", None
        try:
            self.cluster.heal(fault, node)
        except ClusterError as error:
            return error.reason, None
        self.run.record_event(events.FaultRemoved(block=self.block, node=node.name))
        return "", self.run.now_ns()

    def _wait_until_healthy(self, old: Node) -> str:
        """Wait for the manager to make the cluster healthy again. Return the remaining problem, or "" if none."""
        deadline = time.monotonic() + self.p.return_s
        while True:
            left_s = deadline - time.monotonic()
            try:
                self.cluster.wait_healthy(max(0.0, min(left_s, _WAIT_SLICE_S)))
            except ClusterError as error:
                if left_s <= _WAIT_SLICE_S or is_down_without_supervisor(self.cluster, old):
                    return error.reason
                time.sleep(_RETRY_PAUSE_S)  # Some errors are raised immediately, so avoid a busy loop.
            else:
                self.healthy = True
                self.run.record_event(events.ClusterHealthy(block=self.block))
                return ""

    def _is_streaming(self, node: Node) -> bool:
        """Return whether `node` streams from the primary, even if the cluster has other problems."""
        with contextlib.suppress(ClusterError):
            return node._application_name in query_streaming_replicas(self.cluster.primary())
        return False

    # --- after the write load -----------------------------------------------------------------------------------------

    def _rejoin_manually(self, old: Node) -> None:
        """Rejoin the old primary as a replica, as an administrator would if the HA manager had not done so."""
        try:
            self.cluster.rejoin(old.name, _SETUP_TIMEOUT_S)
            self.cluster.wait_healthy(_SETUP_TIMEOUT_S / 2)
        except ClusterError as error:
            self.run.record_event(events.ClusterHealthy(block=self.block, lacks=error.reason))
        else:
            self.healthy = True

    def _find_final_primary(self) -> tuple[Node | None, str]:
        """Return (the primary, ""), or (None, why there is none). In a split brain, return the manager's leader."""
        try:
            return self.cluster.primary(), ""
        except ClusterError as error:
            why_no_primary = error.reason
        try:
            leader = self.cluster.leader()
        except ClusterError as error:
            return None, f"{why_no_primary}; {error.reason}"
        return (self.cluster.node(leader), "") if leader else (None, why_no_primary)

    def _read_logged_phases(self, since_s: float) -> list[PhaseReached]:
        """Return the failover phases from the manager's log, converted to the run's clock."""
        clock_offset_ns = time.time_ns() - self.run.now_ns()
        return [
            PhaseReached(
                phase=entry.phase, at_ns=int(entry.at_s * 1e9) - clock_offset_ns, node=entry.node, text=entry.text
            )
            for entry in self.cluster.read_failover_log(since_s)
        ]


def is_down_without_supervisor(cluster: ManagedCluster, node: Node) -> bool:
    """Return whether a node is down and no process of the HA manager is running that could restart it."""
    agent = cluster.agents.get(node.name)
    supervisors = cluster.stores if agent is None else [agent]
    return not any(supervisor.running() for supervisor in supervisors) and not node.control.running()
