"""A failover as a drill: one verb per step, taken by hand, or all at once and looked at afterwards."""

from __future__ import annotations

import atexit
import contextlib
import functools
import inspect
import threading
from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

from labkit._internal import interrupts
from labkit._internal.progress import Progress, notice, waiting
from labkit._internal.remedies import advice
from labkit.errors import BadInput, ClusterError, LabkitError, RunError
from labkit.experiments.failover.parameters import Failover
from labkit.experiments.failover.step_summary import DrillLook, StepSummary, step_summary
from labkit.experiments.recorded import recorded
from labkit.ha.failover import Policy
from labkit.results import steps
from labkit.results.schema.events import ClosingFailed
from labkit.results.schema.trial_events import Decide
from labkit.results.steps import Step
from labkit.results.store import Run

if TYPE_CHECKING:
    from labkit.clusters.cluster import Cluster
    from labkit.experiments.failover.trial import Trial, TrialSteps

_LONG = {steps.WRITE: "starting the writers", steps.REJOIN: "reading the old primary, and rewinding it"}
"""The steps that take seconds, and what is said meanwhile."""


def _with_verbs(drill: type[FailoverDrill]) -> type[FailoverDrill]:
    """A method for each step of a trial that has none yet, and a list of them in the class's docstring."""

    def made(step: Step) -> Callable[[FailoverDrill], StepSummary]:
        def verb(self: FailoverDrill) -> StepSummary:
            return self._verb(step)

        verb.__name__, verb.__qualname__, verb.__doc__ = step.name, f"{drill.__name__}.{step.name}", step.does
        return verb

    for step in steps.TRIAL:
        if step.name not in vars(drill):
            setattr(drill, step.name, made(step))
    listed = "\n".join(f"    {f'{step}()':<16}{step.does}" for step in steps.TRIAL)
    # Python 3.13 and later have taken the indentation out already.
    drill.__doc__ = f"{inspect.getdoc(drill)}\n\nThe verbs, in their order:\n\n{listed}\n"
    return drill


@_with_verbs
class FailoverDrill:
    """One failover experiment, a verb for each of its steps.

        drill = labkit.FailoverDrill(labkit.Failover.build({"by_hand": True}))
        drill.write()
        ...                     # the other verbs, in their order
        drill.close()

    A verb takes its step, unless it has been taken, and returns what the step did, to be shown. With `by_hand` false
    all steps are taken at once when the drill is made; with `run_id` none are, and the recorded ones are shown.

    `run` is its Run, `cluster` its servers (None for a recorded run). Out of order, a verb raises ClusterError and does
    nothing. After a step of the failover that failed or was refused, nothing is torn down: look at it, repair it, and
    go on with `survey`, or with another `decide`. If Python ends before `close` (also by SIGTERM), or another drill
    begins on the same cluster, the drill is closed as failed. Raises LabkitError.
    """

    @interrupts.sigterm()
    def __init__(self, parameters: Failover) -> None:
        self.parameters = parameters
        self.cluster: Cluster | None = None
        self._steps: TrialSteps | None = None
        self._taken: list[Step] = []
        self._unseen: list[Step] = []
        self._trouble = ""
        self._stack = contextlib.ExitStack()
        if parameters.run_id:
            self.run = recorded(parameters)
            return
        # Not before: a recorded drill is also shown where there is no psycopg.
        from labkit.clusters import logins
        from labkit.experiments.failover.trial import TrialSteps
        from labkit.experiments.run_sampling import sampled
        from labkit.experiments.run_setup import held, replication_restored
        from labkit.loadgen.generator.shards import Generators

        if parameters.cluster in _left_open:
            _left_open[parameters.cluster].leave()
        with contextlib.ExitStack() as stack:
            begun = functools.cache(lambda: stack.enter_context(Generators(wait=False)))
            self.run, self.cluster = stack.enter_context(held(parameters, by_hand=parameters.by_hand, beside=begun))
            generators = stack.enter_context(begun())  # once more, so that they end before the servers
            generators.wait_ready()
            with logins.shared():
                stack.enter_context(replication_restored(self.cluster))
                replication = parameters.replication
                self.cluster.synchronous(replication.mode, replication.k, replication.level)
            sampling = sampled(self.run, self.cluster, parameters.sample_interval_s, generators.pids)
            sampler = stack.enter_context(sampling)
            taking = TrialSteps(_trial(parameters), self.cluster, self.run, generators, sampler)
            self._steps = stack.enter_context(taking)
            self._stack = stack.pop_all()
        _left_open[parameters.cluster] = self
        _see_to_the_end()
        if not parameters.by_hand:
            with self:
                self.take_all()

    # --- the verbs: those that are not here are made of the table --------------------------------------------------

    def decide(self, *, to: str | None = None, accept_data_loss: bool = False) -> StepSummary:
        """Choose the replica `to`, or else the one that has the most. Until `fence`, another one can be named.

        Raises BadInput. Raises Refused if rows could be lost, unless `accept_data_loss`; the next try asks the
        survivors again.
        """
        if to is not None:
            self._make_way_for(to)
        if self._trouble and self._steps is not None:
            self._verb(steps.SURVEY)
        return self._verb(steps.DECIDE, to=to, accept_data_loss=accept_data_loss)

    def look(self) -> DrillLook:
        """What the verbs since the last look did. While the servers run, also their picture: that takes a second."""
        summaries = tuple(step_summary(self.run, step) for step in dict.fromkeys(self._unseen))
        self._unseen.clear()
        if self._steps is None or not self._taken:
            return DrillLook(summaries)
        from labkit.experiments.failover import standing

        return DrillLook(summaries, standing.frame(self._steps, self._taken[-1]))

    def close(self) -> Run:
        """End the run, and take the servers down unless `keep_cluster`. Before `read_back` it ends as failed."""
        if self._steps is not None and steps.READ_BACK in self._taken and not self._trouble:
            self._end()
        else:
            self.leave()
        return self.run

    # --- all of them ----------------------------------------------------------------------------------------------

    def take_all(self) -> None:
        """Take every step that is left, with nothing but a bar shown in between."""
        about_s = self.parameters.before_s + self.parameters.after_s + 3
        with Progress("writing, losing the primary, promoting", len(steps.TRIAL), "steps", about_s=about_s) as bar:
            for number, step in enumerate(steps.TRIAL, start=1):
                if self._steps is not None and step not in self._taken:
                    self._take(step)
                bar.update(number)

    def leave(self, why: str = "") -> None:
        """Close a drill before its end: the run is marked failed and says how far it came.

        `why` is given as the reason, unless a step has failed. It does nothing if the drill is closed.
        """
        if self._steps is None:
            return
        last = f"after {self._taken[-1]}()" if self._taken else "before its first step"
        because = self._trouble or why
        left = RunError(f"the drill was left {last}, before its end" + (f"; {because}" if because else ""))
        if steps.LOSE_PRIMARY in self._taken and steps.REJOIN not in self._taken:
            assert self.cluster is not None
            helps = self.cluster.remedy("down", "clears it away", purge=True)
            left = RunError(f"{left.reason}. Its cluster is not whole", remedy=helps)
        # At once: what ends this process may not wait for the servers to stop.
        self.run.mark("failed", str(left))
        try:
            self._end(left)
        except LabkitError as error:
            self.run.note(ClosingFailed(reason=str(error)))
        self.run.mark("failed", str(left))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self.close()
        else:
            self._end(error)

    # --- parts ----------------------------------------------------------------------------------------------------

    def _make_way_for(self, to: str) -> None:
        """Take back the choice of another replica, or say that it is too late for that."""
        if self._steps is not None:
            replicas = [node.name for node in self._steps.cluster.nodes if node.name != self._steps.old.name]
            if to not in replicas:
                raise BadInput(f"to: {to!r} is no replica; there are: {', '.join(replicas)}")
        decided = self.run.events_of(Decide)
        if not decided or decided[-1].chosen == to:
            return
        if self._steps is None or steps.FENCE in self._taken:
            notice(f"It is too late to choose {to}: this failover has gone on with {decided[-1].chosen}.")
        else:
            self._taken = [step for step in self._taken if step not in (steps.DECIDE, steps.PREFLIGHT)]

    def _verb(self, step: Step, **how: Any) -> StepSummary:
        if self._steps is not None and step not in self._taken:
            with waiting(_LONG[step], about_s=3) if step in _LONG else contextlib.nullcontext():
                self._take(step, **how)
        elif step not in self._taken and not self.parameters.run_id:
            reason = f"{step}() cannot be done any more: the drill is closed"
            raise ClusterError(reason, remedy=advice("begin another"))
        self._unseen.append(step)
        return step_summary(self.run, step)

    @interrupts.sigterm()
    def _take(self, step: Step, **how: Any) -> None:
        assert self._steps is not None
        missing = [earlier for earlier in steps.TRIAL[: steps.TRIAL.index(step)] if earlier not in self._taken]
        if missing:
            raise ClusterError(f"{step}() cannot be done yet, and nothing was changed: {missing[0]}() comes first")
        try:
            self._steps.take(step, **how)
        except BaseException as error:
            by_hand = isinstance(error, KeyboardInterrupt)
            how_so = f"ended with {type(error).__name__}{f': {error}' if str(error) else ''}"
            self._trouble = f"{step}() was {interrupts.reason(error)}" if by_hand else f"{step}() {how_so}"
            if step in steps.FAILOVER:
                # What was read of the survivors need not hold any more.
                self._taken = [taken for taken in self._taken if taken not in steps.FAILOVER]
            raise
        self._trouble = ""
        self._taken.append(step)
        if self._steps.facts is not None:
            self.run.note_block(self._steps.facts)

    def _end(self, error: BaseException | None = None) -> None:
        """Unwind what the drill holds, once."""
        self._steps = None
        stack, self._stack = self._stack, contextlib.ExitStack()
        if _left_open.get(self.parameters.cluster) is self:
            del _left_open[self.parameters.cluster]
        with interrupts.shielded():
            if error is None:
                stack.close()
            else:
                stack.__exit__(type(error), error, error.__traceback__)


def _trial(p: Failover) -> Trial:
    from labkit.experiments.failover.trial import Trial

    policy = Policy(p.max_lag_bytes, p.accept_data_loss, hold_writes=p.hold_writes)
    return Trial(p, p.replication, p.fault, policy, p.before_s, p.seed, rejoin=p.rejoin, think_s=p.think_s)


_left_open: dict[str, FailoverDrill] = {}
"""Cluster -> the drill that is under way there."""


def _leave_all(why: str = "") -> None:
    for drill in list(_left_open.values()):
        drill.leave(why)


@functools.cache
def _see_to_the_end() -> None:
    """Have open drills closed when this process ends, however it ends, if it has the time."""
    # Functions of atexit are called after the load generators were waited for, who would go on writing. Those that are
    # registered here are called in reverse order, so this one must come after the generators' own.
    getattr(threading, "_register_atexit", atexit.register)(_leave_all)
    # A notebook server sends SIGTERM to a kernel that does not end at once.
    interrupts.before_the_end(_leave_all)
