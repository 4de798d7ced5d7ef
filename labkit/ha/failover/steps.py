"""Failover step by step: each method is one step, and `run` takes them all in order.

    failover = FailoverSteps(cluster, cluster.node("pg1"))
    failover.survey()
    ...                     the other steps of labkit.results.steps.FAILOVER, in their order
    failover.close()

Every step is logged with its time, and is refused before the steps that it needs. Cut off anywhere, it can be begun
again with new FailoverSteps: they find out where it is by asking the servers, and from the note on disk.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NoReturn, TypeVar

import psycopg

from labkit._internal.remedies import Remedy, advice
from labkit._internal.replication import Replication
from labkit.clusters import promotion, sql, synchronize
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.errors import ClusterError
from labkit.ha.failover import (
    candidates,
    failed_primary,
    fencing,
    note,
    offline_state,
    preflight,
    rules,
    strays,
    survivors,
)
from labkit.ha.failover.answering import within
from labkit.ha.failover.candidates import Decision, SurveyedReplica
from labkit.ha.failover.followers import Followers
from labkit.ha.failover.note import Note
from labkit.ha.failover.old_primary import OldPrimary
from labkit.ha.failover.policy import Policy
from labkit.ha.failover.refused import Refused as Refused
from labkit.ha.failover.rules import Rule
from labkit.results import steps
from labkit.results.schema import trial_events as happened
from labkit.results.steps import Step

Log = Callable[..., None]
T = TypeVar("T")
_SPARE_S = 60.0  # beyond the deadline of a step's waits: only a server that hangs takes it


class FailoverSteps:
    """One failover: each method is a step, and `run` takes them all in order. `close` it afterwards.

    `old` is the primary that failed; by default that of a failover that was cut off, else the one node that does not
    answer. `primary_lsn`, `replication` and `timeline` are what was last known of it. `sessions` are open connections
    to survivors, which are closed here. A Watch has all four.

    Raises ClusterError if another failover of this cluster is under way, or it is not known which node has failed.
    """

    def __init__(
        self,
        cluster: Cluster,
        old: Node | str | None = None,
        policy: Policy | None = None,
        *,
        primary_lsn: int | None = None,
        replication: Replication | None = None,
        timeline: int | None = None,
        sessions: Mapping[str, sql.Connection] | None = None,
        log: Log | None = None,
    ) -> None:
        old = cluster.node(old) if isinstance(old, str) else old
        cluster.check_owned("failed over")
        self.cluster, self.policy = cluster, policy or Policy()
        self.primary_lsn, self.replication = primary_lsn, replication
        self.decision: Decision | None = None
        self.new: Node | None = None
        self._survivors: list[SurveyedReplica] = []
        self._marked: list[Node] = []
        self._promoted: Node | None = None
        """The survivor that an earlier failover, cut off later, had promoted already."""
        self.times_ns: dict[str, int] = {}
        """Step -> when it ended, on the monotonic clock."""
        self._sessions = dict(sessions or {})
        self._followers = Followers(cluster, self._sessions)
        self.left_behind = self._followers.left_behind
        """Survivors that cannot follow the new primary now -> why, and what helps."""
        self.weakened = ""
        """In words, if commits wait for fewer replicas afterwards than they were to."""
        self._log = log
        self._held = contextlib.ExitStack()
        try:
            self._held.enter_context(note.alone_on(cluster))
            before = note.read(cluster)
            self.old = old or (cluster.node(before.old) if before else failed_primary.find(cluster))
        except ClusterError:
            self.close()
            raise
        self._known = OldPrimary(self.old, primary_lsn, replication, timeline)
        self._begun = before is not None and before.old == self.old.name
        self._note_on_disk = before if before and self._begun else Note(self.old.name, steps.FAILOVER[0].name)

    # --- the steps ------------------------------------------------------------------------------------------------

    def survey(self) -> list[SurveyedReplica]:
        """What every other node has: LSNs, timeline, replay. Nothing more can arrive on any of them afterwards."""
        if not self._known.watched:
            fenced, certain = self._note_on_disk.fenced, self.policy.accept_data_loss
            failed_primary.check(self.old, fenced=fenced, certain=certain, others=self._others)
        with self._step(steps.SURVEY) as details:
            promoting = self._note_on_disk.promoting
            if promoting and offline_state.promotion_crashed(self.cluster.node(promoting)):
                fencing.withdraw_crashed_candidate(self.cluster.node(promoting))
                self._write_note(new=None, promoting=None)
            self._look()
            self._promoted = self._primary_among(self._survivors)
            details["primary_lsn"] = self.primary_lsn
            details["survivors"] = [vars(survivor) for survivor in self._survivors]
            details["replication"] = f"{self._wanted()}/{self._wanted().level}"
        return self._survivors

    def decide(self) -> Decision:
        """Choose the candidate, or refuse. Raises Refused; the replicas then go on waiting for the old primary."""
        with self._step(steps.DECIDE) as details:
            self.decision = decision = self._judge()
            details["loss"] = str(decision.loss or "")
            if self._promoted is not None:
                self.new = self._promoted
                details["chosen"] = f"{self.new.name}, promoted before,"
                return decision
            details |= {"table": decision.table(), "choices": decision.choices, "refusals": decision.refusals}
            if decision.impossible:
                self._refuse(list(decision.impossible), overridable=False, remedies=decision.remedies)
            if decision.refusals and not self.policy.accept_data_loss:
                self._refuse(list(decision.refusals), overridable=True, remedies=decision.remedies)
            assert decision.chosen is not None
            self.new = self.cluster.node(decision.chosen.name)
            details["chosen"] = self.new.name
        return decision

    def preflight(self) -> list[str]:
        """Look for what would make the promotion crash or be refused. Raises Refused if there is anything."""
        with self._step(steps.PREFLIGHT) as details:
            new = self._chosen()
            if self._promoted is None and sql.role(self._session(new)) == "primary":
                self._promoted = new  # an earlier failover had asked for it, and was cut off before it was done
            if self._promoted is not None:
                details["primary"] = new.name
                return []
            problems, helps = self._preflight(new)
            details["problems"] = problems
            if problems:
                self._refuse([Rule.PROMOTED.refuses(each) for each in problems], overridable=False, remedies=helps)
        return problems

    def fence(self) -> None:
        """Mark the data of the old primary as a replica's, so that it is no second primary if it is started again, and
        end it.

        The same goes for every node that does not answer and could be one. Raises Refused if one of them answers by
        now, or if what was decided does not hold any more.
        """
        with self._step(steps.FENCE) as details:
            if not self.policy.fences:
                details["unfenced"] = [f"{self.old.name} is not fenced, as was asked"]
                return
            silent = [self.cluster.node(s.name) for s in self._survivors if not s.answers]
            told = self._note_on_disk.promoting
            suspects = [node for node in silent if fencing.could_be_primary(node, was_told=node.name == told)]
            replicas = [node for node in suspects if offline_state.has_standby_signal(node)]
            if self._note_on_disk.fenced and self.cluster.roles()[self.old.name] == "replica":
                details["replica"] = self.old.name
            else:
                suspects = [self.old, *suspects]
            self._each(suspects, failed_primary.check_silent)
            strays.remember(self.cluster, self._known.strays)  # the marks would hide who was a primary
            unmarked = [node for node in suspects if node not in replicas]  # a refusal takes back what is marked here
            details["unfenced"] = unfenced = [problem for node in unmarked if (problem := self._mark(node))]
            if unfenced and not self.policy.accept_data_loss:
                self._refuse([Rule.SILENCE.refuses(problem) for problem in unfenced], overridable=True)
            ended = any(self._each(suspects, fencing.end))
            self._each(replicas, fencing.call_off_promotion)
            if self._promoted is None and (ended or self._known.has_run_since()):
                details["loss"] = str(self._judge_again().loss or "")

    def promote(self) -> Node:
        """Promote the candidate. If it crashes before its recovery ends, promote the next one that the rules allow.

        Raises ClusterError with the log's last lines, Refused if the next candidate would lose commits, WaitTimeout.
        """
        with self._step(steps.PROMOTE) as details:
            crashed: dict[str, ClusterError] = {}
            while self._promoted is None and (crash := self._promote(self._chosen())):
                crashed[self._chosen().name] = crash
                self._choose_next(crash)
            new = self._chosen()
            self._followers.sort_out([s for s in self._survivors if s.name not in crashed], new)
            for name, crash in crashed.items():
                then = self.cluster.remedy("rejoin", "brings it back", node=name)
                self.left_behind[name] = ClusterError(crash.reason, node=name, remedy=[*crash.remedies, then])
            details |= {"node": new.name, "left_behind": self._followers.reasons()}
        return new

    def repair(self) -> dict[str, str | None]:
        """Undo what the new primary has inherited and would hang on: waiting for replicas that are not there."""
        with self._step(steps.REPAIR) as details:
            new = self._chosen()
            note.remove_return(self.cluster, new.name)  # of a rejoin that was cut off when its data was whole
            if not self._is_back():
                note.promise(self.cluster, self.old.name, self._wanted())
            wanted = synchronize.settings(self._quorum(held=self.policy.hold_writes), self._standbys())
            inherited = sql.known_settings(self._session(new), wanted)
            changes = {name: value for name, value in wanted.items() if value != inherited[name]}
            if changes:
                sql.configure(self._session(new), changes)
            details |= {"settings": changes, "found": inherited}
        return changes

    def route(self, send: Callable[[Node], None]) -> None:
        """Send the writers to the new primary: `send` is called with it."""
        with self._step(steps.ROUTE):
            send(self._chosen())

    def repoint(self) -> list[str]:
        """Have the other survivors follow the new primary, slot first, and wait until they stream; their names.

        Those in `left_behind` are not waited for, and not told to if they need a rejoin. A replica that does not stream
        in time is left behind as well, and no commit waits for it.
        """
        with self._step(steps.REPOINT) as details:
            new = self._chosen()
            held = len(self._followers.counted)
            self._followers.repoint(new, self.policy.deadline_s)
            followers = self._followers.counted
            # What it had been told as a replica would count again after a demotion, and on copies of it.
            sql.configure(self._session(new), dict.fromkeys(("primary_conninfo", "primary_slot_name", survivors.DELAY)))
            quorum = self._quorum(held=True)
            if not self.policy.hold_writes or len(followers) < held:
                sql.configure(self._session(new), synchronize.settings(quorum, self._standbys()))
            self.weakened = rules.weakened(self._wanted(), quorum)
            details |= {"followers": followers, "left_behind": self._followers.reasons()}
        note.remove(self.cluster)
        return followers

    def close(self) -> None:
        """Close the connections and release the failover lock."""
        for connection in self._sessions.values():
            with contextlib.suppress(psycopg.Error):
                connection.close()
        self._sessions.clear()
        self._held.close()

    def serves_again(self) -> bool:
        """Whether a failover from `old` was cut off, and `old` is the only primary again: call `give_up` then."""
        return self._begun and failed_primary.serves_again(self.cluster, self.old)

    def give_up(self) -> None:
        """The old primary serves again: its replicas follow it, as before the failover."""
        survivors.connect(self._others, self._sessions)
        survivors.follow_again(self.old, self.cluster, self._sessions)
        note.remove(self.cluster)

    def run(self, on_promoted: Callable[[Node], None] | None = None) -> Node:
        """Take all steps and return the new primary. `on_promoted` sends the writers there.

        Raises Refused, ClusterError, WaitTimeout.
        """
        for step in steps.FAILOVER:
            if step is not steps.ROUTE:
                getattr(self, step.name)()
            elif on_promoted is not None:
                self.route(on_promoted)
        return self._chosen()

    # --- parts ----------------------------------------------------------------------------------------------------

    def _note(self, kind: str, **details: object) -> None:
        if self._log is not None:
            self._log(kind, **details)

    def _session(self, node: Node) -> sql.Connection:
        return self._sessions[node.name]

    def _chosen(self) -> Node:
        if self.new is None:
            raise ClusterError("no candidate is chosen yet", remedy=advice("survey() and decide() come first"))
        return self.new

    def _wanted(self) -> Replication:
        if self.replication is None:
            raise ClusterError("what commits waited for is not known yet", remedy=advice("survey() comes first"))
        return self.replication

    def _write_note(self, **changes: str | bool | None) -> None:
        self._note_on_disk = replace(self._note_on_disk, **changes)  # type: ignore[arg-type]
        note.write(self.cluster, self._note_on_disk)

    @contextlib.contextmanager
    def _step(self, step: Step) -> Iterator[dict[str, object]]:
        if missing := step.missing(self.times_ns):
            first = ", then ".join(f"{name}()" for name in missing)
            raise ClusterError(f"{step}() does nothing yet: {first} must come first")
        self._write_note(step=step.name, new=self.new.name if self.new else self._note_on_disk.new)
        began = time.monotonic_ns()
        details: dict[str, object] = {}
        try:
            with within(self.policy.deadline_s + _SPARE_S, self._sessions):
                yield details
        except BaseException as error:
            self._note(step.failed, problem=f"{type(error).__name__}: {error}", **details)
            raise
        ended = self.times_ns[step.name] = time.monotonic_ns()
        self._note(step.name, took_ms=(ended - began) / 1e6, **details)

    def _primary_among(self, found: Sequence[SurveyedReplica]) -> Node | None:
        """The survivor that an earlier failover, cut off later, had promoted already."""
        primaries = [survivor.name for survivor in found if survivor.role == "primary"]
        if len(primaries) > 1:
            helps = advice("stop the one that is outdated")
            raise ClusterError(f"{' and '.join(primaries)} are both primaries", remedy=helps)
        return self.cluster.node(primaries[0]) if primaries else None

    @property
    def _others(self) -> list[Node]:
        return [node for node in self.cluster.nodes if node is not self.old]

    def _look(self) -> None:
        """Look at the survivors, once nothing more can arrive there, and at what is known of the old primary."""
        others = self._others
        survivors.connect(others, self._sessions)
        self._each(
            [self.old], lambda old: survivors.stop_receivers(old, others, self._sessions, self.policy.deadline_s)
        )
        found = survivors.look_at_all(others, self._sessions, self.policy.priorities)
        self._survivors = self._known.tell_apart(self.cluster, found, self._sessions)
        self._known.look_at(self.cluster, self._survivors, self._sessions)
        self.primary_lsn, self.replication = self._known.lsn, self._known.promised

    def _judge(self) -> Decision:
        decision = self._known.judge(self._survivors, self.policy.max_lag_bytes, self.policy.to)
        if self._promoted is None:
            return candidates.as_begun(decision, self._note_on_disk.promoting)
        by_hand = self._promoted.name != self._note_on_disk.promoting
        return self._known.judge_promoted(decision, self._session(self._promoted), by_hand=by_hand)

    def _judge_again(self) -> Decision:
        """Something of the old primary ran until now: what it did since the survey counts as well."""
        self._look()
        self.decision = decision = candidates.keeping_choice(self._judge(), self._chosen().name)
        if decision.chosen is None or decision.chosen.name != self._chosen().name:
            reason = f"{self._chosen().name} no longer has the most WAL"
            self._refuse([Rule.PROMOTED.refuses(reason)], overridable=False, remedies=[advice("begin again")])
        if decision.refusals and not self.policy.accept_data_loss:
            helps = self.cluster.remedy("up", f"starts {self.old.name} again, which has everything")
            self._refuse(list(decision.refusals), overridable=True, remedies=[helps, *decision.remedies])
        return decision

    def _preflight(self, new: Node) -> tuple[list[str], list[Remedy]]:
        seen = next(s for s in self._survivors if s.name == new.name)
        others = [self.cluster.node(name) for name in self._sessions if name not in (new.name, self.old.name)]
        return preflight.find(new, self._session(new), seen, self.old, others)

    def _promote(self, new: Node) -> ClusterError | None:
        """Promote a replica. If it dies while still in recovery, leave it a replica and return the error."""
        self._write_note(new=new.name, promoting=new.name)
        strays.remember(self.cluster, self._known.strays_beside(new, self._survivors))
        promotion.pass_over_timelines(self._session(new), self._known.newest_timeline(self._survivors))
        self._note(happened.PromoteCalled.named(), node=new.name)
        try:
            promotion.promote(new, self._session(new), self.policy.deadline_s)
        except ClusterError as error:
            if not self._session(new).broken or not fencing.withdraw_crashed_candidate(new):
                raise
            self._sessions.pop(new.name).close()
            self._write_note(new=None, promoting=None)
            return error
        return None

    def _choose_next(self, crash: ClusterError) -> None:
        """Decide again without the candidate that crashed. Its survey still holds: nothing can have arrived since."""
        self._survivors = [replace(s, priority=0) if s.name == crash.node else s for s in self._survivors]
        self.decision = decision = self._judge()
        reason = f"{crash.node}: {crash.reason}"
        if decision.chosen is None:
            raise crash
        if decision.refusals and not self.policy.accept_data_loss:
            self._refuse([reason, *decision.refusals], overridable=True, remedies=crash.remedies)
        self.new = self.cluster.node(decision.chosen.name)
        problems, helps = self._preflight(self.new)
        if problems:
            self._refuse([reason, *problems], overridable=False, remedies=[*crash.remedies, *helps])

    def _standbys(self) -> list[str]:
        """The new primary's possible replicas, those that can follow at once first."""
        return rules.listed((n.name for n in self.cluster.nodes if n is not self._chosen()), self._followers.counted)

    def _quorum(self, *, held: bool) -> Replication:
        """What the new primary's commits wait for; nothing if they are not `held`."""
        followers = len(self._followers.counted) + (self.policy.old_returns or self._is_back()) if held else 0
        return rules.promised_again(self._wanted(), followers)

    def _is_back(self) -> bool:
        """Whether the old primary follows the new one already, since a failover that was cut off at its end."""
        return self._promoted is not None and self.old.name in sql.followers(self._session(self._promoted), 0)

    def _refuse(self, reasons: list[str], *, overridable: bool, remedies: Sequence[Remedy] = ()) -> NoReturn:
        """Undo what was done, so that all go on as before; unless a replica was told to become primary."""
        survivors.follow_again(self.old, self.cluster, self._sessions)
        if self._note_on_disk.promoting is None:
            marked = {*self._marked, *([self.old] if self._note_on_disk.fenced else [])}
            if self.old in {node for node in marked if fencing.unmark(node)}:
                self._write_note(fenced=False)
        if not self._note_on_disk.fenced:
            note.remove(self.cluster)
        raise Refused(reasons, self.decision, overridable=overridable, remedies=remedies)

    def _mark(self, node: Node) -> str:
        """Mark its data as a replica's; why that could not be done, or nothing."""
        if node is self.old:
            self._write_note(fenced=True)  # before it is: cut off here, the next failover looks at it again
        if not (problem := fencing.mark(node)):
            self._marked.append(node)
        elif node is self.old:
            self._write_note(fenced=False)
        return problem

    def _each(self, nodes: Sequence[Node], do: Callable[[Node], T]) -> list[T]:
        """What is done to each; where it cannot be done to one, the failover is refused."""
        try:
            return [do(node) for node in nodes]
        except ClusterError as error:
            self._refuse([f"{error.node}: {error.reason}"], overridable=False, remedies=error.remedies)
