"""A trial on somebody else's servers whose fault and repair are commands of the user's."""

from __future__ import annotations

import contextlib
import itertools
import random
import time

from labkit._internal import interrupts
from labkit._internal.progress import notice
from labkit._internal.remedies import advice
from labkit.clusters.cluster import Cluster
from labkit.clusters.powers import Signalled
from labkit.errors import ClusterError, WaitTimeout
from labkit.experiments.managed_failover.parameters import ManagedFailover
from labkit.experiments.managed_failover.trial import Observed
from labkit.ha.managers.external import last_primary, wait_whole
from labkit.ha.managers.own_commands import OwnCommand, about
from labkit.results import layout, ledger
from labkit.results.schema import events

_LOOK_S = 0.1
_PAUSE_S = 1.0
"""Writers that get no answer for longer, beyond their own wait, have been stopped."""


def commands(p: ManagedFailover) -> list[OwnCommand]:
    """That of the fault, then that of the repair, as far as they are given."""
    given = {"fault_command": p.fault_command, "repair_command": p.repair_command}
    return [OwnCommand(name, text, p.command_s) for name, text in given.items() if text]


class CommandedTrial:
    """What is done while the writers of `seen` write.

    `healed_ns`: when the repair began. `back_ns`: when the cluster was whole again. `trouble`: why no trial can follow
    this one, whose rows are judged nevertheless.
    """

    def __init__(self, seen: Observed, cluster: Cluster) -> None:
        self._seen, self._cluster, self._p = seen, cluster, seen.p
        self._fault, *self._repair = commands(seen.p)
        self.healed_ns: int | None = None
        self.back_ns: int | None = None
        self.trouble: ClusterError | None = None

    def drive(self) -> None:
        """Raises ClusterError or LoadError if there was no fault to judge. Once that has begun, the repair is run."""
        seen, p = self._seen, self._p
        # A trial begins when the manager has just acted: a fixed time later would always be the same part of its cycle.
        seen.go_on(p.before_s * (1 + random.Random(seen.seed).random()))
        if wait_whole(self._cluster, seen.replication, p.return_s) is not seen.old:
            raise ClusterError(f"{seen.old.name} is no longer the primary, though fault_command was not run yet")
        notice(f"trial {seen.block}: fault_command, with {seen.old.name} as primary")
        with contextlib.closing(ledger.LedgerTail(layout.ledger(seen.run.path, seen.block))) as tail:
            tail.fresh()
            seen.note_fault(seen.old, Signalled(time.monotonic_ns()))
            try:
                self._fault.run(self._variables() | about("LABKIT_PRIMARY", seen.old))
                self._let_it_last(tail)
                if seen.old.name in (claiming := seen.claims.now()) and len(claiming) > 1:
                    seen.read_second(seen.old)  # the repair may take its rows back
            except BaseException:
                self._mend_early()
                raise
        try:
            self._mend()
            self._becomes_whole()
        except ClusterError as error:
            seen.run.note(events.Whole(block=seen.block, lacks=error.reason))
            self.trouble = error

    def _variables(self) -> dict[str, str]:
        return {"LABKIT_TRIAL": str(self._seen.block), **about("LABKIT_OLD_PRIMARY", self._seen.old)}

    def _let_it_last(self, tail: ledger.LedgerTail) -> None:
        """For `watch_s` if that is given. Else until the fault has shown, and writers have since had no trouble for
        `after_s`; or for `outage_s`, if the trouble goes on. Raises ClusterError if it does not show.
        """
        seen, p = self._seen, self._p
        if p.watch_s:
            seen.go_on(p.watch_s)
            return
        troubled: float | None = None
        give_up, rows, claims = time.monotonic() + p.command_s, 0, (1, [seen.old.name])
        answered = [seen.fault_ns]
        while (now := time.monotonic()) < give_up:
            now_ns, ended = seen.run.now_ns(), [entry for entry in tail.fresh() if entry.kind != ledger.INTENT]
            # By the ledger's times: a stall may have begun and ended while the command ran.
            answered = sorted([answered[-1], *(entry.t_ns for entry in ended if entry.kind == ledger.OK)])
            pause_ns = max(later - earlier for earlier, later in itertools.pairwise([*answered, now_ns]))
            rows += len(answered) - 1
            since = sum(claim.from_ns > seen.fault_ns for claim in seen.claims.found())
            before, claims = claims, (1 + since, seen.claims.now())
            stopped = pause_ns / 1e9 > _PAUSE_S + p.think_s or any(entry.kind != ledger.OK for entry in ended)
            if stopped or claims != before or not claims[1]:
                give_up = now + p.outage_s if troubled is None else give_up
                troubled, rows = now, 0
            elif troubled is not None and now - troubled >= p.after_s and rows > p.writers:
                return
            seen.go_on(_LOOK_S)
        if troubled is None:
            raise ClusterError(
                f"fault_command did nothing that shows: for {p.command_s:g} s after it {seen.old.name} stayed the only "
                "primary, and no write failed or stalled",
                remedy=[advice("check the command"), advice("set watch_s for a fault that need not show")],
            )

    def _mend(self) -> None:
        """Raises ClusterError."""
        seen = self._seen
        for repair in self._repair:
            with interrupts.shielded():
                primary = None
                try:
                    primary = last_primary(self._cluster)
                finally:  # a dead host takes seconds to ask, and Ctrl-C may come meanwhile
                    self.healed_ns = seen.run.now_ns()
                    repair.run(self._variables() | about("LABKIT_PRIMARY", primary), finish=True)
            seen.run.note(events.Healed(block=seen.block, node=seen.old.name))

    def _mend_early(self) -> None:
        """The trial breaks off, and the servers must not stay broken for that."""
        if not self._repair:
            notice("the trial breaks off, and there is no repair_command: check your servers")
            return
        notice("the trial breaks off: running repair_command first")
        try:
            self._mend()
        except ClusterError as error:
            notice(f"{error.reason}: check your servers")
        else:
            notice("repair_command has ended; labkit does not wait until the cluster is whole")

    def _becomes_whole(self) -> None:
        """Raises WaitTimeout, LoadError."""
        seen, p = self._seen, self._p
        try:
            wait_whole(self._cluster, seen.replication, p.return_s)
            self.back_ns = seen.run.now_ns()
            seen.load.wait_acknowledged(p.writers + 1, p.return_s)
        except WaitTimeout as error:
            check = "check repair_command" if self._repair else "give a repair_command"
            error.remedies = (advice(check), advice("raise return_s"))
            raise
        seen.run.note(events.Whole(block=seen.block))
