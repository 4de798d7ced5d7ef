"""One trial: writers, a fault, a failover, the rows read back and judged. Its facts are one block of a run."""

from __future__ import annotations

import contextlib
import dataclasses
import random
import time
from typing import Any, Self

import psycopg

from labkit._internal.replication import Replication
from labkit.clusters import logins
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.errors import ClusterError
from labkit.experiments.failover.parameters import LosesPrimary
from labkit.ha.failover import faults, ghosts, readback, rejoining, rules, survivors
from labkit.ha.failover.fault import PrimaryFault
from labkit.ha.failover.policy import Policy
from labkit.ha.failover.steps import FailoverSteps
from labkit.ha.failover.watching import Watch
from labkit.loadgen.generator import writing
from labkit.loadgen.generator.shards import Generators
from labkit.loadgen.generator.writing import WriteLoad
from labkit.loadgen.workloads.append_rows import AppendRows
from labkit.metrics.positions import PositionRecorder
from labkit.metrics.sampler import Sampler
from labkit.results import steps
from labkit.results.checkers import audit
from labkit.results.schema import TrialBlock
from labkit.results.schema import trial_events as happened
from labkit.results.steps import Step
from labkit.results.store import Run

_DEADLINE_S = 60.0


@dataclasses.dataclass(frozen=True)
class Trial:
    """What is done in one trial: the parameters that all trials share, and this one's own settings."""

    p: LosesPrimary
    replication: Replication
    fault: PrimaryFault
    policy: Policy
    before_s: float
    seed: int
    block: int = 0
    rejoin: bool = False
    think_s: float = 0.0


def run_trial(trial: Trial, cluster: Cluster, run: Run, generators: Generators, sampler: Sampler) -> TrialBlock:
    """Drive it on a healthy cluster; its facts. Everything read is in the run's tables.

    Raises Refused, ClusterError, LoadError, WaitTimeout.
    """
    with TrialSteps(trial, cluster, run, generators, sampler) as taking:
        for step in steps.TRIAL:
            taking.take(step)
    assert taking.facts is not None
    return taking.facts


class TrialSteps:
    """A trial step by step, on a healthy cluster: `take` takes each of labkit.results.steps.TRIAL, in that order.

    A context manager: at its end no writer is left. `facts` are there after `read_back`.
    """

    def __init__(self, trial: Trial, cluster: Cluster, run: Run, generators: Generators, sampler: Sampler) -> None:
        self.trial, self.cluster, self.run, self.generators = trial, cluster, run, generators
        self._sampler = sampler
        self.old = cluster.primary()
        self.facts: TrialBlock | None = None
        self._load: WriteLoad | None = None
        self._failover: FailoverSteps | None = None
        self._readers: survivors.Sessions = {}
        """To the replicas, opened before the fault: a login for the audit's sake would be part of the outage."""
        self._noted = readback.TrialRecord(run, trial.block, trial.replication, str(trial.fault), trial.seed)
        self._positions = PositionRecorder(cluster.nodes, run, trial.block)

    def take(self, step: Step, **how: Any) -> None:
        """Take a step, by the method of its name here, or else of the failover.

        Every step raises ClusterError and WaitTimeout, those with writers LoadError; `decide`, `preflight` and `fence`
        raise Refused.
        """
        own = getattr(self, step.name, None)
        (own or getattr(self.failover, step.name))(**how)

    def write(self) -> None:
        """Writers begin, and `before_s` pass."""
        trial = self.trial
        if self._load is None:
            workload = AppendRows(trial.p.rows_per_tx, trial.p.payload_bytes)
            self._positions.start()
            self._noted.prepare(self.cluster, workload, _DEADLINE_S)
            self._load = writing.begin(
                self.cluster,
                self.run,
                self.generators,
                workload,
                writers=trial.p.writers,
                think_s=trial.think_s,
                timeout_s=trial.p.timeout_s,
                seed=trial.seed,
                block=trial.block,
            )
        self._load.wait_acknowledged(deadline_s=_DEADLINE_S)
        self._noted.note(happened.Writing, node=self.old.name, writers=trial.p.writers)
        time.sleep(trial.before_s)

    def lose_primary(self) -> None:
        """Hold replicas back where the fault says so, inject it, and notice that the primary is gone."""
        known: dict[str, Any] = {"replication": self.trial.replication}
        if self._noted.done is None:  # an attempt that was cut off later may have lost it already
            replicas = self.cluster.replicas()
            with Watch(self.old, replicas) as watch:
                survivors.connect(replicas, self._readers)
                self._hold_back()
                self._sampler.sample_now()  # what a killed server has used cannot be read afterwards
                watch.probe()
                self._noted.note_fault(self.old, faults.inject(self.old, self.trial.fault.does))
                reason = watch.wait_for_failure(_DEADLINE_S)
                self._noted.note(happened.Detected, node=self.old.name, reason=reason)
                known = {"primary_lsn": watch.primary_lsn, "replication": watch.replication}
                known["timeline"] = watch.timeline
                known["sessions"] = watch.take_sessions()
        self._failover = FailoverSteps(self.cluster, self.old, self.trial.policy, log=self._noted.event, **known)

    def decide(self, *, to: str | None = None, accept_data_loss: bool = False) -> None:
        accepted = accept_data_loss or self.trial.policy.accept_data_loss
        self.failover.policy = dataclasses.replace(self.failover.policy, accept_data_loss=accepted, to=to)
        self.failover.decide()

    def route(self) -> None:
        self.failover.route(self.load.follow)

    def repoint(self) -> None:
        """The others follow, and the new primary acknowledges a row. What one of them had before is read."""
        others, snapshot = self._others(), None
        with contextlib.suppress(ClusterError, psycopg.Error):  # it has failed: the failover leaves it behind
            for node, received in others[:1]:
                survivors.connect([node], self._readers)  # again, if it was restarted meanwhile
                snapshot = readback.Snapshot(node, received, _DEADLINE_S, self._readers.pop(node.name, None))
        self.failover.repoint()
        self.load.wait_acknowledged(deadline_s=_DEADLINE_S)
        self._noted.note(happened.WritingAgain, node=self.new.name)
        if snapshot is not None:
            self._noted.views["other"] = (snapshot.node.name, *snapshot.read())
        self.failover.close()
        self._close_readers()

    def stop_writing(self) -> None:
        """`after_s` pass, and the writers end."""
        if self.load.result is None:
            time.sleep(self.trial.p.after_s)
        self._noted.end(self.load)

    def read_back(self) -> None:
        """Read the rows of the new primary, and judge every row of the ledger."""
        noted, decision, read_ns = self._noted, self.failover.decision, self.run.now_ns()
        assert decision is not None
        assert noted.done is not None
        noted.read_primary(self.new)
        facts = noted.facts(self.load, self.old, self.new, read_ns)
        times_ns = {happened.Fault.named(): noted.done.first_ns} | self.failover.times_ns
        times = {f"{step}_ns": at_ns - self.run.epoch_ns for step, at_ns in times_ns.items()}
        self.facts = TrialBlock(
            **facts,
            decision=decision.table(),
            choices=decision.choices,
            overridden=list(decision.refusals),
            times=times,
            promoted_ns=times[f"{steps.PROMOTE}_ns"],
            lost_late=audit.late(noted.writes, noted.judged.lost, noted.fault_ns) if noted.done.last_ns else None,
        )
        if "other" in noted.views:
            here = noted.writes[noted.writes["node"].astype(str) == self.old.name]
            self.facts = self.facts.changed(other_lost=len(audit.judge(here, noted.views["other"][1]).lost))

    def rejoin(self) -> None:
        """Read the rows that only the old primary has, then make it a replica; only if the trial asks for that."""
        if self.trial.rejoin:
            self._bring_back()
        self._positions.close()  # the last step: the trial is noted next, with the digests of its parts

    @logins.shared()
    def _bring_back(self) -> None:
        decision = self.failover.decision
        assert self.facts is not None
        assert decision is not None
        assert decision.chosen is not None
        if "old" not in self._noted.views:  # an attempt that was cut off later has read them already
            own = ghosts.own_rows(self.old, _DEADLINE_S)
            found = ghosts.find(self.old, own, self._noted.views["promoted"][1], decision.chosen.has)
            rows, transactions = len(found.keys), len(set(found.xids.tolist()))
            self._noted.note(happened.GhostsFound, node=self.old.name, rows=rows, transactions=transactions)
            ghosts.record(self.run, self.trial.block, found)
            self._noted.views["old"] = (self.old.name, own[0], own[1])
            readback.record(self.run, self.trial.block, "old", *self._noted.views["old"])
            self.facts = self.facts.changed(views=list(self._noted.views), ghosts=rows)
        for ahead in rules.ahead_of(decision.chosen, decision.survivors):
            if ahead.name in self.failover.left_behind and rules.may_be_promoted(ahead):  # it was passed over
                rejoining.rejoin(self.cluster, self.cluster.node(ahead.name), self.new, deadline_s=_DEADLINE_S)
        how = rejoining.rejoin(self.cluster, self.old, self.new, self.trial.replication, _DEADLINE_S, self._noted.event)
        self.cluster.wait_for_catchup(_DEADLINE_S)
        self.facts = self.facts.changed(rejoined=how, back_ns=self.run.now_ns())

    def close(self) -> None:
        """End the writers, and let go of the servers. Commits that wait for a replica then end without an outcome."""
        with contextlib.closing(self._positions):
            self._close_readers()
            if self._load is not None:
                self._load.abandon()
            if self._failover is not None:
                self._failover.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # --- parts ----------------------------------------------------------------------------------------------------

    @property
    def failover(self) -> FailoverSteps:
        """The failover, after `lose_primary`."""
        assert self._failover is not None
        return self._failover

    @property
    def load(self) -> WriteLoad:
        """The writers, after `write`."""
        assert self._load is not None
        return self._load

    @property
    def new(self) -> Node:
        """The new primary, after `decide`."""
        assert self.failover.new is not None
        return self.failover.new

    def _close_readers(self) -> None:
        while self._readers:
            self._readers.popitem()[1].close()

    def _hold_back(self) -> None:
        """Hold one replica, drawn by the seed, or all of them back for `behind_s` before the fault; never undone."""
        if not self.trial.fault.behind:
            return
        replicas = self.cluster.replicas()
        everyone = self.trial.fault.behind == "all"
        held = replicas if everyone else [random.Random(self.trial.seed).choice(replicas)]
        for node in held:
            faults.stop_receiving(node, _DEADLINE_S)
        self._noted.note(happened.HeldBack, nodes=[node.name for node in held])
        time.sleep(self.trial.p.behind_s)

    def _others(self) -> list[tuple[Node, int | None]]:
        """The survivors that were not promoted and replay at once, with what each has received."""
        assert self.failover.decision is not None
        able = [s for s in self.failover.decision.survivors if not s.replay_paused and not s.delayed]
        if self.failover.policy.to:  # the one that would have been chosen comes first
            able.sort(key=lambda s: -s.has)
        return [(self.cluster.node(s.name), s.received) for s in able if s.answers and s.name != self.new.name]
