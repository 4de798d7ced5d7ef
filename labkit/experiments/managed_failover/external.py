"""Failover trials on attached servers, for `manager=external`.

labkit only writes and audits. The fault and the repair come from the operator or from the operator's shell commands.
"""

from __future__ import annotations

import contextlib
import itertools
import random
import time

from labkit._internal import interrupts
from labkit._internal.progress import Progress, notice
from labkit._internal.remedies import advice
from labkit.clusters import in_use, stalls, synchronize
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.powers import Signalled
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, WaitTimeout
from labkit.experiments.managed_failover.parameters import BY_COMMAND, EXTERNAL, ManagedFailover
from labkit.experiments.managed_failover.trial import Observed
from labkit.experiments.run_sampling import accounted
from labkit.experiments.run_setup import on_others
from labkit.ha.managers import front
from labkit.ha.managers.declared import DECLARED, DEFAULT
from labkit.ha.managers.external import TABLE, attached, check_room, last_primary, own_table, wait_whole
from labkit.ha.managers.own_commands import OwnCommand, about
from labkit.loadgen.generator import limits
from labkit.loadgen.generator.shards import Generators
from labkit.results import layout, ledger
from labkit.results.schema import FaultKind, ManagedBlock, Watched, events
from labkit.results.store import Run

_MANUAL_FAULT = FaultKind(
    fault="operator-action", does="whatever the operator of the servers, or a tool of theirs, does", serves=False
)
_COMMAND_FAULT = FaultKind(fault=BY_COMMAND, does="whatever fault_command does; its text is not recorded", serves=False)
_PRIMARY_TIMEOUT_S = 30.0
_POLL_INTERVAL_S = 0.1
_STALL_S = 1.0
"""Writes count as stalled if no response arrives for this long, in addition to the writers' think time."""


def watch_external(p: ManagedFailover) -> Run:
    """Run `trials` trials under write load on the servers that LABKIT_ATTACH names. Raises LabkitError.

    labkit itself never starts, stops, promotes or configures these servers. It only runs the user's commands, if any.
    """
    problems = [problem for command in commands(p) for problem in command.problems()]
    problems += [f"through: {problem}" for problem in front.problems(p.through)] if p.through else []
    if problems:
        raise BadInput(problems)
    cluster = attached(p.cluster)
    check_room(cluster, p.writers)
    stalls.check_commits(cluster.primary())
    for warning in limits.stricter(cluster.nodes, p.timeout_s):
        notice(warning)
    with cluster.primary().session() as connection:
        replication = synchronize.current(connection)
    fault = _COMMAND_FAULT if p.fault_command else _MANUAL_FAULT
    for command in commands(p):
        command.show()
    with (
        in_use.using(cluster.nodes, TABLE),
        on_others(p, cluster) as run,
        Generators() as generators,
        Progress("trials", p.trials, "trials")
        if p.fault_command
        else Progress("watching", p.trials * p.watched_s, "s") as bar,
    ):
        declared = DECLARED[EXTERNAL]
        run.update(
            planned={f"{EXTERNAL} {DEFAULT} {fault.fault} {replication}/{replication.level}": p.trials},
            managers=[Watched(manager=EXTERNAL, preset=DEFAULT, title=declared.title, store=declared.store)],
            faults=[fault],
        )
        for number in range(p.trials):
            seed = random.Random(f"{p.seed}:{number}").randrange(2**31)
            observer = Observed(p, run, number, replication, fault.fault, seed)
            with own_table(cluster) as workload, accounted(run, cluster, generators.pids):
                if p.through and not number:
                    front.check_leads_to(p.through, cluster.primary(), TABLE)
                with observer.writing(cluster, generators, workload):
                    (_run_command_trial if p.fault_command else _run_manual_trial)(observer, cluster, bar)
    return run


def _run_manual_trial(observer: Observed, cluster: Cluster, bar: Progress) -> None:
    """Tell the operator to cause the fault, keep writing for `watched_s`, and record the trial."""
    p, old = observer.p, observer.old
    observer.go_on(p.before_s)
    observer.note_fault(old, Signalled(time.monotonic_ns()))
    notice(
        f"now: do to these servers what you want to test. {old.name} ({old.host}:{old.port}) is primary; labkit "
        f"writes to {TABLE} and watches for {p.watched_s:g} s"
    )
    observer.go_on(p.watched_s, lambda waited_s: bar.update(observer.block * p.watched_s + waited_s))
    notice("done: stopping the writers and reading the rows back")
    observer.run.note_block(_stop_and_audit(observer, cluster))


def _run_command_trial(observer: Observed, cluster: Cluster, bar: Progress) -> None:
    """Run the user's commands and record the trial. Raises ClusterError if no further trial can run."""
    trial = CommandedTrial(observer, cluster)
    trial.drive()
    block = _stop_and_audit(observer, cluster).changed(healed_ns=trial.healed_ns)
    if block.new not in (None, block.old):
        by_itself = None if observer.p.repair_command else trial.back_ns is not None
        block = block.changed(back_ns=trial.back_ns, by_itself=by_itself)
    observer.run.note_block(block)
    outage = "no end of the outage seen" if block.rto_ms is None else f"no writes for {block.rto_ms / 1e3:.2f} s"
    notice(f"trial {observer.block}: {outage}; {block.new or 'no server'} is primary; {block.reason}")
    bar.update(observer.block + 1)
    if trial.error:
        raise trial.error


def _stop_and_audit(observer: Observed, cluster: Cluster) -> ManagedBlock:
    """Stop the writers, read their rows back, and return the audited trial."""
    observer.end(observer.load)
    last, why_none = _wait_for_primary(cluster)
    for node in map(cluster.node, observer.claims.now()):
        if node is not last:
            observer.read_second(node)
    return observer.read_back(last, why_none, manager=EXTERNAL, preset=DEFAULT, timings={}, phases=[])


def _wait_for_primary(cluster: Cluster) -> tuple[Node | None, str]:
    """Wait for a primary, and return the most recently promoted one, or None and the reason why there is none."""
    try:
        return wait_until(
            lambda: last_primary(cluster), _PRIMARY_TIMEOUT_S, "a server to be primary", interval_s=0.5
        ), ""
    except WaitTimeout as error:
        roles = ", ".join(f"{name} {role or 'does not respond'}" for name, role in cluster.roles().items())
        return None, f"{error.reason} ({roles})"


def commands(p: ManagedFailover) -> list[OwnCommand]:
    """Return the fault command and then the repair command, omitting any that is not set."""
    given = {"fault_command": p.fault_command, "repair_command": p.repair_command}
    return [OwnCommand(name, text, p.command_s) for name, text in given.items() if text]


class CommandedTrial:
    """A trial on attached servers in which the user's shell commands cause and repair the fault.

    `healed_ns` is when the repair began, and `back_ns` when the cluster was healthy again. `error` is the reason why no
    further trial can run; this trial's rows are still audited.
    """

    def __init__(self, observer: Observed, cluster: Cluster) -> None:
        self._observer, self._cluster, self._p = observer, cluster, observer.p
        self._fault, *self._repair = commands(observer.p)
        self.healed_ns: int | None = None
        self.back_ns: int | None = None
        self.error: ClusterError | None = None

    def drive(self) -> None:
        """Run the fault command, wait, and repair. Once the fault command has started, the repair always runs.

        Raises ClusterError or LoadError if there was no fault to evaluate.
        """
        observer, p = self._observer, self._p
        # The manager has just acted, so a fixed delay would always hit the same point of its check cycle.
        observer.go_on(p.before_s * (1 + random.Random(observer.seed).random()))
        if wait_whole(self._cluster, observer.replication, p.return_s) is not observer.old:
            raise ClusterError(f"{observer.old.name} is no longer the primary, though fault_command was not run yet")
        notice(f"trial {observer.block}: fault_command, with {observer.old.name} as primary")
        with contextlib.closing(ledger.LedgerTail(layout.ledger(observer.run.path, observer.block))) as tail:
            tail.fresh()
            observer.note_fault(observer.old, Signalled(time.monotonic_ns()))
            try:
                self._fault.run(self._command_environment() | about("LABKIT_PRIMARY", observer.old))
                self._wait_out_fault(tail)
                if observer.old.name in (claiming := observer.claims.now()) and len(claiming) > 1:
                    observer.read_second(observer.old)  # the repair may rewind the old primary
            except BaseException:
                self._repair_after_abort()
                raise
        try:
            self._run_repair()
            self._wait_until_healthy()
        except ClusterError as error:
            observer.run.note(events.Whole(block=observer.block, lacks=error.reason))
            self.error = error

    def _command_environment(self) -> dict[str, str]:
        return {"LABKIT_TRIAL": str(self._observer.block), **about("LABKIT_OLD_PRIMARY", self._observer.old)}

    def _wait_out_fault(self, tail: ledger.LedgerTail) -> None:
        """Keep writing while the fault lasts, which is `watch_s` if that is set.

        Otherwise wait until the fault has had an effect and writes have then succeeded for `after_s`, but at most for
        `outage_s`. Raises ClusterError if the fault has no visible effect.
        """
        observer, p = self._observer, self._p
        if p.watch_s:
            observer.go_on(p.watch_s)
            return
        last_disruption: float | None = None
        deadline, rows, claims = time.monotonic() + p.command_s, 0, (1, [observer.old.name])
        acknowledged_ns = [observer.fault_ns]
        while (now := time.monotonic()) < deadline:
            now_ns, ended = observer.run.now_ns(), [entry for entry in tail.fresh() if entry.kind != ledger.INTENT]
            # Use the ledger's timestamps: a stall may have begun and ended while the command ran.
            acknowledged_ns = sorted([acknowledged_ns[-1], *(entry.t_ns for entry in ended if entry.kind == ledger.OK)])
            pause_ns = max(later - earlier for earlier, later in itertools.pairwise([*acknowledged_ns, now_ns]))
            rows += len(acknowledged_ns) - 1
            new_claims = sum(claim.from_ns > observer.fault_ns for claim in observer.claims.found())
            before, claims = claims, (1 + new_claims, observer.claims.now())
            stopped = pause_ns / 1e9 > _STALL_S + p.think_s or any(entry.kind != ledger.OK for entry in ended)
            if stopped or claims != before or not claims[1]:
                deadline = now + p.outage_s if last_disruption is None else deadline
                last_disruption, rows = now, 0
            elif last_disruption is not None and now - last_disruption >= p.after_s and rows > p.writers:
                return
            observer.go_on(_POLL_INTERVAL_S)
        if last_disruption is None:
            raise ClusterError(
                f"fault_command had no visible effect: for {p.command_s:g} s after it {observer.old.name} stayed the "
                "only primary, and no write failed or stalled",
                remedy=[advice("check the command"), advice("set watch_s for a fault that may have no visible effect")],
            )

    def _run_repair(self) -> None:
        """Run the repair command, if there is one. Raises ClusterError."""
        observer = self._observer
        for repair in self._repair:
            with interrupts.shielded():
                primary = None
                try:
                    primary = last_primary(self._cluster)
                finally:  # querying a dead host takes seconds, and Ctrl-C may arrive meanwhile
                    self.healed_ns = observer.run.now_ns()
                    repair.run(self._command_environment() | about("LABKIT_PRIMARY", primary), finish=True)
            observer.run.note(events.Healed(block=observer.block, node=observer.old.name))

    def _repair_after_abort(self) -> None:
        """Run the repair command when the trial aborts, so that the servers are not left broken."""
        if not self._repair:
            notice("the trial is aborted, and there is no repair_command: check your servers")
            return
        notice("the trial is aborted: running repair_command first")
        try:
            self._run_repair()
        except ClusterError as error:
            notice(f"{error.reason}: check your servers")
        else:
            notice("repair_command has ended; labkit does not wait until the cluster is healthy")

    def _wait_until_healthy(self) -> None:
        """Wait until the cluster is healthy and acknowledges writes. Raises WaitTimeout, LoadError."""
        observer, p = self._observer, self._p
        try:
            wait_whole(self._cluster, observer.replication, p.return_s)
            self.back_ns = observer.run.now_ns()
            observer.load.wait_acknowledged(p.writers + 1, p.return_s)
        except WaitTimeout as error:
            check = "check repair_command" if self._repair else "give a repair_command"
            error.remedies = (advice(check), advice("raise return_s"))
            raise
        observer.run.note(events.Whole(block=observer.block))
