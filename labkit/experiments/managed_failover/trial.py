"""One trial: writers, a fault, whatever the manager makes of it, and the rows read back and judged."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from typing import Any

from labkit._internal.replication import Replication
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.errors import ClusterError, LoadError, WaitTimeout
from labkit.experiments.managed_failover.parameters import ManagedFailover, TrialKind
from labkit.ha.failover import readback
from labkit.ha.managers import front
from labkit.ha.managers.claims import Claims
from labkit.ha.managers.declared import DECLARED
from labkit.ha.managers.managed_cluster import ManagedCluster, streaming_from
from labkit.loadgen.generator import writing
from labkit.loadgen.generator.shards import Generators
from labkit.loadgen.generator.spec import Clients
from labkit.loadgen.workloads.append_rows import AppendRows
from labkit.metrics.positions import PositionRecorder
from labkit.metrics.sampler import Sampler
from labkit.results.checkers import acknowledged
from labkit.results.schema import ManagedBlock, PhaseReached, events
from labkit.results.schema import trial_events as happened
from labkit.results.store import Run

_PREPARED_S, _BEGUN_S = 60.0, 40.0
_SLICE_S, _AGAIN_S = 5.0, 0.5
_SEARCH_S = 10.0
"""A writer that has given up on a transaction finds a primary within that time, if there is one."""


class Observed(readback.TrialRecord):
    """Writers on a cluster that others fail over, who claims to be its primary meanwhile, and what came of the rows.

    `old`, `load` and `claims` are there once `writing` has begun.
    """

    def __init__(
        self, p: ManagedFailover, run: Run, block: int, replication: Replication, fault: str, seed: int
    ) -> None:
        super().__init__(run, block, replication, fault, seed)
        self.p = p

    @contextlib.contextmanager
    def writing(self, cluster: Cluster, generators: Generators, workload: AppendRows) -> Iterator[None]:
        """The writers begin, on a table that is there already; at the end of the with-block none is left."""
        p, self.old = self.p, cluster.primary()
        self._table, self._version = workload.table, cluster.version
        with (
            PositionRecorder(cluster.nodes, self.run, self.block),
            Claims(cluster.nodes, workload.table, self.run.epoch_ns) as self.claims,
        ):
            self.load = writing.begin(
                cluster,
                self.run,
                generators,
                workload,
                writers=Clients(p.writers, p.lifetime_s, through=p.through and front.conninfo(p.through)),
                think_s=p.think_s,
                timeout_s=p.timeout_s,
                seed=self.seed,
                block=self.block,
            )
            try:
                self.load.wait_acknowledged(deadline_s=_BEGUN_S)
                self.note(happened.Writing, node=self.old.name, writers=p.writers)
                yield
            finally:
                self.load.abandon()

    def go_on(self, duration_s: float, show: Callable[[float], None] = lambda _: None) -> None:
        """Let time go by under load; `show` is told how much has. Raises LoadError if the load ends meanwhile."""
        give_up = time.monotonic() + duration_s
        while (left_s := give_up - time.monotonic()) > 0:
            show(duration_s - left_s)
            if self.load.future.done():
                self.load.stop()
                raise LoadError("the write load ended before its time")
            time.sleep(min(left_s, 0.25))

    def read_second(self, node: Node) -> None:
        """Read what a node has that is not the last primary: before its manager takes that back. It may be gone."""
        with contextlib.suppress(ClusterError), node.session(connect_timeout=2) as connection:
            self.views["old"] = (node.name, *readback.rows(connection, self._table))

    def read_back(self, last: Node | None, why_none: str, **more: Any) -> ManagedBlock:
        """After `end`: the trial's facts, with `more`. `last`: the last primary; None: that is unknown.

        Raises RunUnreadable.
        """
        read_ns = self.run.now_ns()
        if last is not None:
            try:
                self.read_primary(last, self._table)
            except ClusterError as error:
                why_none = f"{last.name} could not be read: {error.reason}"
        return ManagedBlock(
            **self.facts(self.load, self.old, last, read_ns, why_none),
            postgresql=self._version,
            claims=self.claims.found(),
            acknowledged=acknowledged.spans(self.writes, self.present),
            split_brain=acknowledged.split_brain(self.writes, self.present),
            **more,
        )


class ManagedTrial(Observed):
    """The trial of that number, on a whole cluster. `whole`: whether the cluster is whole at its end.

    Until its fault is `done`, nothing is lost if it is begun again.
    """

    def __init__(self, p: ManagedFailover, run: Run, block: int, cell: TrialKind, cluster: ManagedCluster) -> None:
        self._before_s, seed = p.drawn(block, cell)
        super().__init__(p, run, block, cell.replication, str(cell.fault), seed)
        self.cell, self.cluster, self.whole = cell, cluster, False

    def drive(self, generators: Generators, sampler: Sampler) -> ManagedBlock:
        """Its facts. Raises ClusterError and LoadError before the fault, and after it LoadError if the load ends."""
        cell, cluster, workload = self.cell, self.cluster, AppendRows()
        self.prepare(cluster, workload, _PREPARED_S)
        with self.writing(cluster, generators, workload):
            self.go_on(self._before_s)
            old, node = self.old, cluster.concerned(cell.fault)
            sampler.sample_now()  # what a killed server has used cannot be read afterwards
            began_s = time.time()
            self.note_fault(node, cluster.inject(cell.fault, node))
            self._let_it_last()
            self._read_second_primary(old)
            lacks, healed_ns = self._heal(node)
            lacks = lacks or self._becomes_whole(old)
            back_ns, returned = self.run.now_ns(), not lacks or self._follows(old)
            self._write_again(self.p.timeout_s + _SEARCH_S)
            self._read_second_primary(old)
            self.end(self.load)
        if lacks:
            self.run.note(events.Whole(block=self.block, lacks=lacks))
            self._help(old)
        last, why_none = self._last_primary()
        moved = last is not None and last is not old
        others = [claim for claim in self.claims.found() if claim.node != old.name and claim.to_ns > self.fault_ns]
        return self.read_back(
            last,
            why_none,
            manager=cell.manager,
            preset=cell.preset,
            timings=DECLARED[cell.manager].timings(cell.preset),
            healed_ns=healed_ns,
            phases=self._phases(began_s),
            false_failover=cell.fault.kind.serves and bool(others),
            by_itself=returned if moved else None,
            back_ns=back_ns if moved and not lacks else None,
        )

    # --- while writers write ------------------------------------------------------------------------------------------

    def _let_it_last(self) -> None:
        """A fault that the primary survives for a time, any other until writes are back."""
        fault = self.cell.fault
        if fault.kind.serves:
            self.go_on(fault.amount if fault.kind.unit == "s" else self.p.watched_s)
        elif self._write_again(self.p.outage_s):
            self.go_on(self.p.after_s)

    def _write_again(self, deadline_s: float) -> bool:
        """Wait for more answers than were under way; whether they came."""
        with contextlib.suppress(WaitTimeout):
            self.load.wait_acknowledged(self.p.writers + 1, deadline_s)
            return True
        return False

    def _read_second_primary(self, old: Node) -> None:
        """What the old primary has, if it goes on beside another: its manager may take that back at any moment."""
        claiming = self.claims.now()
        if old.name in claiming and len(claiming) > 1:
            self.read_second(old)

    def _heal(self, node: Node) -> tuple[str, int | None]:
        """Take the cause away; why that failed, and when it was done, None where there is nothing to do."""
        fault = self.cell.fault
        if fault.name == "postgres-killed":
            return "", None
        try:
            self.cluster.heal(fault, node)
        except ClusterError as error:
            return error.reason, None
        self.run.note(events.Healed(block=self.block, node=node.name))
        return "", self.run.now_ns()

    def _becomes_whole(self, old: Node) -> str:
        """Wait until the cluster is whole without anybody's help; empty, or what it lacks."""
        give_up = time.monotonic() + self.p.return_s
        while True:
            left_s = give_up - time.monotonic()
            try:
                self.cluster.wait_whole(max(0.0, min(left_s, _SLICE_S)))
            except ClusterError as error:
                if left_s <= _SLICE_S or is_abandoned(self.cluster, old):
                    return error.reason
                time.sleep(_AGAIN_S)  # not every reason takes its time
            else:
                self.whole = True
                self.run.note(events.Whole(block=self.block))
                return ""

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
            self.run.note(events.Whole(block=self.block, lacks=error.reason))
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


def is_abandoned(cluster: ManagedCluster, node: Node) -> bool:
    """Whether a node's server is down, and with it whatever could start it: its agent, or who watches all nodes."""
    agent = cluster.agents.get(node.name)
    watching = cluster.stores if agent is None else [agent]
    return not any(each.running() for each in watching) and not node.control.running()
