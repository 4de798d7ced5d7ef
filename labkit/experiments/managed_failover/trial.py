"""One trial: writers, a fault, whatever the manager makes of it, and the rows read back and judged."""

from __future__ import annotations

import contextlib
import time
from dataclasses import dataclass

from labkit.errors import ClusterError, WaitTimeout
from labkit.experiments.managed_failover.observing import Observed
from labkit.experiments.managed_failover.parameters import ManagedFailover, TrialKind
from labkit.lab.cluster.node import Node
from labkit.lab.load import writing
from labkit.lab.load.shards import Generators
from labkit.lab.managers import faults
from labkit.lab.managers.declared import DECLARED
from labkit.lab.managers.managed_cluster import ManagedCluster, streaming_from
from labkit.lab.sampling.sampler import Sampler
from labkit.lab.workloads.append_rows import AppendRows
from labkit.run.schema import ManagedBlock, PhaseReached, events
from labkit.run.schema import trial_events as happened
from labkit.run.store import Run

_PREPARED_S = 60.0
_SLICE_S, _AGAIN_S = 5.0, 0.5
_SEARCH_S = 10.0
"""A writer that has given up on a transaction finds a primary within that time, if there is one."""


@dataclass(frozen=True)
class ManagedTrialSpec:
    """What is done in one trial. `before_s`: seconds of writing before the fault."""

    cell: TrialKind
    before_s: float
    seed: int
    block: int


class ManagedTrial:
    """A trial on a whole cluster.

    `faulted`: whether it came to its fault; before that, nothing is lost if it is begun again. `whole`: whether the
    cluster is whole at its end.
    """

    def __init__(
        self,
        trial: ManagedTrialSpec,
        p: ManagedFailover,
        cluster: ManagedCluster,
        run: Run,
        generators: Generators,
        sampler: Sampler,
    ) -> None:
        self.trial, self.cluster, self.run = trial, cluster, run
        self.faulted = self.whole = False
        self._p, self._generators, self._sampler = p, generators, sampler

    def drive(self) -> ManagedBlock:
        """Its facts. Raises ClusterError and LoadError before the fault, and after it LoadError if the load ends."""
        trial, fault = self.trial, self.trial.cell.fault
        workload = AppendRows()
        replication = trial.cell.replication
        states = self.cluster.synchronous(replication.mode, replication.k, replication.level, _PREPARED_S)
        writing.prepare(self.cluster, workload, _PREPARED_S)
        old = self.cluster.primary()
        with Observed(self.cluster, self.run, self._generators, self._p, workload, trial.block, trial.seed) as seen:
            seen.note(happened.Synchronous, mode=str(replication), level=replication.level, states=states)
            seen.note(happened.Writing, node=old.name, writers=self._p.writers)
            seen.go_on(trial.before_s)
            node = faults.concerned(self.cluster, fault)
            self._sampler.sample_now()  # what a killed server has used cannot be read afterwards
            began_s = time.time()
            done = faults.inject(self.cluster, fault, node)
            fault_ns = done.first_ns - self.run.epoch_ns
            self.faulted = True
            seen.note(happened.Fault, fault=str(fault), node=node.name, at_ns=fault_ns, signalled_ms=done.took_ms)
            self._let_it_last(seen)
            self._read_second_primary(seen, old)
            lacks, healed_ns = self._heal(node)
            lacks = lacks or self._becomes_whole(old)
            back_ns, returned = self.run.now_ns(), not lacks or self._follows(old)
            self._write_again(seen, self._p.timeout_s + _SEARCH_S)
            self._read_second_primary(seen, old)
            seen.end(seen.load)
        if lacks:
            self.run.note(events.Whole(block=trial.block, lacks=lacks))
            self._help(old)
        last, why_none = self._last_primary()
        facts = seen.all_facts(last, why_none, fault_ns)
        moved = last is not None and last is not old
        others = [claim for claim in facts["claims"] if claim.node != old.name and claim.to_ns > fault_ns]
        return ManagedBlock(
            manager=trial.cell.manager,
            preset=trial.cell.preset,
            timings=DECLARED[trial.cell.manager].timings(trial.cell.preset),
            mode=str(replication),
            level=replication.level,
            fault=str(fault),
            old=old.name,
            signalled_ms=done.took_ms,
            healed_ns=healed_ns,
            phases=self._phases(began_s),
            false_failover=fault.kind.serves and bool(others),
            by_itself=returned if moved else None,
            back_ns=back_ns if moved and not lacks else None,
            **facts,
        )

    # --- while writers write ------------------------------------------------------------------------------------------

    def _let_it_last(self, seen: Observed) -> None:
        """A fault that the primary survives for a time, any other until writes are back."""
        fault = self.trial.cell.fault
        if fault.kind.serves:
            seen.go_on(fault.amount if fault.kind.unit == "s" else self._p.watched_s)
        elif self._write_again(seen, self._p.outage_s):
            seen.go_on(self._p.after_s)

    def _write_again(self, seen: Observed, deadline_s: float) -> bool:
        """Wait for more answers than were under way; whether they came."""
        with contextlib.suppress(WaitTimeout):
            seen.load.wait_acknowledged(self._p.writers + 1, deadline_s)
            return True
        return False

    def _read_second_primary(self, seen: Observed, old: Node) -> None:
        """What the old primary has, if it goes on beside another: its manager may take that back at any moment."""
        claiming = seen.claims.now()
        if old.name in claiming and len(claiming) > 1:
            seen.read_second(old)

    def _heal(self, node: Node) -> tuple[str, int | None]:
        """Take the cause away; why that failed, and when it was done, None where there is nothing to do."""
        fault = self.trial.cell.fault
        if fault.name == "postgres-killed":
            return "", None
        try:
            faults.heal(self.cluster, fault, node)
        except ClusterError as error:
            return error.reason, None
        self.run.note(events.Healed(block=self.trial.block, node=node.name))
        return "", self.run.now_ns()

    def _becomes_whole(self, old: Node) -> str:
        """Wait until the cluster is whole without anybody's help; empty, or what it lacks."""
        give_up = time.monotonic() + self._p.return_s
        while True:
            left_s = give_up - time.monotonic()
            try:
                self.cluster.wait_whole(max(0.0, min(left_s, _SLICE_S)))
            except ClusterError as error:
                if left_s <= _SLICE_S or self._is_abandoned(old):
                    return error.reason
                time.sleep(_AGAIN_S)  # not every reason takes its time
            else:
                self.whole = True
                self.run.note(events.Whole(block=self.trial.block))
                return ""

    def _is_abandoned(self, node: Node) -> bool:
        """Whether a node's server is down, and with it whatever could start it: its agent, or who watches all nodes."""
        agent = self.cluster.agents.get(node.name)
        watching = self.cluster.stores if agent is None else [agent]
        return not any(each.running() for each in watching) and not node.control.running()

    def _follows(self, node: Node) -> bool:
        """Whether a node streams from the primary: the cluster may lack something else."""
        with contextlib.suppress(ClusterError):
            return node.application_name in streaming_from(self.cluster.primary())
        return False

    # --- afterwards ---------------------------------------------------------------------------------------------------

    def _help(self, old: Node) -> None:
        """Bring the old primary back as the manager's operator would."""
        try:
            self.cluster.rejoin(old.name, _PREPARED_S)
            self.cluster.wait_whole(_PREPARED_S / 2)
        except ClusterError as error:
            self.run.note(events.Whole(block=self.trial.block, lacks=error.reason))
        else:
            self.whole = True

    def _last_primary(self) -> tuple[Node | None, str]:
        """The primary at the end, where there are two the manager's; or why there is none."""
        try:
            return self.cluster.primary(), ""
        except ClusterError as error:
            why_none = error.reason
        try:
            leader = self.cluster.leader()
        except ClusterError as error:
            return None, f"{why_none}; {error.reason}"
        return (self.cluster.node(leader), "") if leader else (None, why_none)

    def _phases(self, since_s: float) -> list[PhaseReached]:
        """What the manager's log says, on the run's clock."""
        ahead_ns = time.time_ns() - self.run.now_ns()
        return [
            PhaseReached(phase=said.phase, at_ns=int(said.at_s * 1e9) - ahead_ns, node=said.node, text=said.text)
            for said in self.cluster.said(since_s)
        ]
