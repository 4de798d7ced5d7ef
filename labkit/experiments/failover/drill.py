"""The failover drill: a failover that the user runs step by step, or runs at once and then reviews step by step."""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

from labkit._internal import exit_hooks, interrupts
from labkit._internal.missing_packages import refuse_import_on_windows
from labkit._internal.notices import print_notice
from labkit._internal.progress import Progress, show_step_in_notebook
from labkit._internal.remedies import make_text_remedy
from labkit.errors import BadInput, ClusterError, LabkitError, RunError
from labkit.experiments.failover.parameters import Failover
from labkit.experiments.failover.step_summary import DrillStatus, StepSummary, summarize_step
from labkit.failover import Policy
from labkit.kit.measuring.run_lookup import open_recorded_run
from labkit.results import failover_steps
from labkit.results.failover_steps import StepDefinition
from labkit.results.schema.events import DrillCleanupFailed
from labkit.results.schema.trial_events import CandidateChosen
from labkit.results.store import Run

if TYPE_CHECKING:
    from labkit.clusters.cluster import Cluster
    from labkit.experiments.failover.trial import FailoverTrialSettings, FailoverTrialSteps

_SLOW_STEPS = {
    failover_steps.WRITE: "starting the writers",
    failover_steps.REJOIN: "reading and rewinding the old primary",
}
"""The progress message for each step that takes several seconds."""


def _add_step_methods(drill_class: type[FailoverDrill]) -> type[FailoverDrill]:
    """Class decorator: add a method for each failover step, such as `promote()`, unless the class defines it.

    Also append the list of steps to the class's docstring.
    """

    def make_step_method(step: StepDefinition) -> Callable[[FailoverDrill], StepSummary]:
        def method(self: FailoverDrill) -> StepSummary:
            return self._run_and_summarize(step)

        method.__name__ = step.name
        method.__qualname__ = f"{drill_class.__name__}.{step.name}"
        method.__doc__ = step.does
        return method

    for step in failover_steps.TRIAL:
        if step.name not in vars(drill_class):
            setattr(drill_class, step.name, make_step_method(step))
    step_list = "\n".join(f"    {f'{step}()':<16}{step.does}" for step in failover_steps.TRIAL)
    drill_class.__doc__ = f"{inspect.getdoc(drill_class)}\n\nThe step methods, in order:\n\n{step_list}\n"
    return drill_class


@_add_step_methods
class FailoverDrill:
    """One failover experiment, with a method for each of its steps.

        drill = labkit.FailoverDrill(labkit.Failover.build({"by_hand": True}))
        drill.write()
        ...                     # the other steps, in order
        drill.close()

    Each method runs its step, unless the step has already run, and returns a summary for display. With `by_hand` false,
    the constructor runs all steps. With `run_id` no step runs, and the methods show the recorded steps.

    `run` is the Run, and `cluster` the servers (None for a recorded run). A method called out of order raises
    ClusterError and changes nothing. If a failover step fails or is refused, the servers stay up: inspect and repair
    them, then continue with `survey` or another `decide`. If Python exits before `close` (also on SIGTERM), or another
    drill starts on the same cluster, the drill is closed as failed. Raises LabkitError.
    """

    @interrupts.raise_on_sigterm()
    def __init__(self, parameters: Failover) -> None:
        self.parameters = parameters
        self.cluster: Cluster | None = None
        self._steps: FailoverTrialSteps | None = None
        self._completed: list[StepDefinition] = []
        self._steps_since_last_look: list[StepDefinition] = []
        self._failure = ""
        self._stack = contextlib.ExitStack()
        if parameters.run_id:
            self.run = open_recorded_run(parameters)
            return
        refuse_import_on_windows(__name__)
        # Import these here, so that a recorded drill can be shown without psycopg.
        from labkit.clusters.queries import connection_reuse
        from labkit.experiments.failover.trial import FailoverTrialSteps
        from labkit.experiments.shared.preserved_sync_setting import preserve_sync_replication
        from labkit.kit.measuring.metrics_sampling import sample_all_metrics
        from labkit.kit.measuring.run_setup import run_on_cluster_with_generators
        from labkit.loadgen.generator.generator_pool import GeneratorPool

        if parameters.cluster in _open_drills:
            _open_drills[parameters.cluster].abort()
        with contextlib.ExitStack() as stack:
            self.run, self.cluster, generators = stack.enter_context(
                run_on_cluster_with_generators(
                    parameters, lambda: GeneratorPool(wait=False), by_hand=parameters.by_hand
                )
            )
            generators.wait_ready()
            with connection_reuse.reuse_connections():
                stack.enter_context(preserve_sync_replication(self.cluster))
                replication = parameters.replication
                self.cluster.synchronous(replication.mode, replication.k, replication.level)
            sampling = sample_all_metrics(self.run, self.cluster, parameters.sample_interval_s, generators.pids)
            sampler = stack.enter_context(sampling)
            trial_steps = FailoverTrialSteps(
                _build_trial_settings(parameters), self.cluster, self.run, generators, sampler
            )
            self._steps = stack.enter_context(trial_steps)
            self._stack = stack.pop_all()
        _open_drills[parameters.cluster] = self
        exit_hooks.register(self.abort)
        interrupts.register_cleanup(self.abort)  # Jupyter sends SIGTERM to a kernel that does not exit promptly.
        if not parameters.by_hand:
            with self:
                self.run_remaining_steps()

    # --- step methods (`_add_step_methods` generates the others) --------------------------------------------------

    def decide(self, *, to: str | None = None, accept_data_loss: bool = False) -> StepSummary:
        """Choose the replica to promote: `to` if given, or else the replica with the most WAL.

        The choice can be changed until `fence`. Raises BadInput if `to` is not a replica. Raises Refused if rows could
        be lost, unless `accept_data_loss` is set. After a refusal, the next call surveys the replicas again.
        """
        if to is not None:
            self._reset_replica_choice(to)
        if self._failure and self._steps is not None:
            self._run_and_summarize(failover_steps.SURVEY)
        return self._run_and_summarize(failover_steps.DECIDE, to=to, accept_data_loss=accept_data_loss)

    def look(self) -> DrillStatus:
        """Return a summary of the steps called since the last `look`.

        While the servers run, the summary includes a diagram of their state, which takes a second to collect.
        """
        summaries = tuple(summarize_step(self.run, step) for step in dict.fromkeys(self._steps_since_last_look))
        self._steps_since_last_look.clear()
        if self._steps is None or not self._completed:
            return DrillStatus(summaries)
        from labkit.experiments.failover import drill_animation

        return DrillStatus(summaries, drill_animation.build_animation_frame(self._steps, self._completed[-1]))

    def close(self) -> Run:
        """End the run and stop the servers, unless `keep_cluster` is set.

        If the audit of the rows (`read_back`) has not run yet, or the last step failed, the run is marked as failed.
        """
        if self._steps is not None and failover_steps.READ_BACK in self._completed and not self._failure:
            self._release_resources()
        else:
            self.abort()
        return self.run

    # --- running and ending the drill -----------------------------------------------------------------------------

    def run_remaining_steps(self) -> None:
        """Run all remaining steps, showing only a progress bar."""
        about_s = self.parameters.before_s + self.parameters.after_s + 3
        with Progress(
            "writing, losing the primary, promoting", len(failover_steps.TRIAL), "steps", about_s=about_s
        ) as bar:
            for number, step in enumerate(failover_steps.TRIAL, start=1):
                if self._steps is not None and step not in self._completed:
                    self._run_step(step)
                bar.update(number)

    def abort(self, why: str = "") -> None:
        """Abort the drill: mark the run as failed, and record the last completed step.

        `why` is recorded as the reason, unless a step has failed. Does nothing if the drill is already closed.
        """
        if self._steps is None:
            return
        stopped_at = f"after {self._completed[-1]}()" if self._completed else "before its first step"
        cause = self._failure or why
        abort_error = RunError(f"the drill was left {stopped_at}, unfinished" + (f"; {cause}" if cause else ""))
        if failover_steps.LOSE_PRIMARY in self._completed and failover_steps.REJOIN not in self._completed:
            assert self.cluster is not None
            remedy = self.cluster._make_remedy("down", "removes it", purge=True)
            abort_error = RunError(f"{abort_error.reason}. The cluster is not healthy", remedy=remedy)
        # Mark the run as failed first: the process may be killed before the servers have stopped.
        self.run.set_status("failed", str(abort_error))
        try:
            self._release_resources(abort_error)
        except LabkitError as error:
            self.run.record_event(DrillCleanupFailed(reason=str(error)))
        self.run.set_status("failed", str(abort_error))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self.close()
        else:
            self._release_resources(error)

    # --- helpers --------------------------------------------------------------------------------------------------

    def _reset_replica_choice(self, to: str) -> None:
        """If an earlier `decide` chose a replica other than `to`, discard that decision so that the step runs again.

        Once the old primary is fenced the decision is final, and only a notice is printed.
        """
        if self._steps is not None:
            replicas = [node.name for node in self._steps.cluster.nodes if node.name != self._steps.old_primary.name]
            if to not in replicas:
                raise BadInput(f"to: {to!r} is not a replica; the replicas are: {', '.join(replicas)}")
        choices = self.run._events_of(CandidateChosen)
        if not choices or choices[-1].chosen == to:
            return
        if self._steps is None or failover_steps.FENCE in self._completed:
            print_notice(
                f"It is too late to choose {to}: this failover has continued with {choices[-1].chosen}.",
                in_hand_in=True,
            )
        else:
            self._completed = [
                step for step in self._completed if step not in (failover_steps.DECIDE, failover_steps.PREFLIGHT)
            ]

    def _run_and_summarize(self, step: StepDefinition, **options: Any) -> StepSummary:
        if self._steps is not None and step not in self._completed:
            with (
                show_step_in_notebook(_SLOW_STEPS[step], about_s=3) if step in _SLOW_STEPS else contextlib.nullcontext()
            ):
                self._run_step(step, **options)
        elif step not in self._completed and not self.parameters.run_id:
            reason = f"{step}() can no longer be called: the drill is closed"
            raise ClusterError(reason, remedy=make_text_remedy("start a new drill"))
        self._steps_since_last_look.append(step)
        return summarize_step(self.run, step)

    @interrupts.raise_on_sigterm()
    def _run_step(self, step: StepDefinition, **options: Any) -> None:
        assert self._steps is not None
        for earlier in failover_steps.TRIAL[: failover_steps.TRIAL.index(step)]:
            if earlier not in self._completed:
                raise ClusterError(f"{step}() cannot be called yet, and nothing was changed: {earlier}() comes first")
        try:
            self._steps.run_step(step, **options)
        except BaseException as error:
            interrupted = isinstance(error, KeyboardInterrupt)
            outcome = f"ended with {type(error).__name__}{f': {error}' if str(error) else ''}"
            self._failure = (
                f"{step}() was {interrupts.describe_interrupt(error)}" if interrupted else f"{step}() {outcome}"
            )
            if step in failover_steps.FAILOVER:
                # Require all failover steps to run again: the replicas' WAL positions may have changed meanwhile.
                self._completed = [done for done in self._completed if done not in failover_steps.FAILOVER]
            raise
        self._failure = ""
        self._completed.append(step)
        if self._steps.trial_block is not None:
            self.run.record_blocks(self._steps.trial_block)

    def _release_resources(self, error: BaseException | None = None) -> None:
        """Stop the writers, the sampler and the servers, and end the run. Later calls do nothing."""
        self._steps = None
        stack, self._stack = self._stack, contextlib.ExitStack()
        if _open_drills.get(self.parameters.cluster) is self:
            del _open_drills[self.parameters.cluster]
        with interrupts.defer_sigterm():
            exit_hooks.unregister(self.abort)
            interrupts.unregister_cleanup(self.abort)
            if error is None:
                stack.close()
            else:
                stack.__exit__(type(error), error, error.__traceback__)


def _build_trial_settings(p: Failover) -> FailoverTrialSettings:
    from labkit.experiments.failover.trial import FailoverTrialSettings

    policy = Policy(p.max_lag_bytes, p.accept_data_loss, hold_writes=p.hold_writes)
    return FailoverTrialSettings(
        p, p.replication, p.fault, policy, p.before_s, p.seed, rejoin=p.rejoin, think_s=p.think_s
    )


_open_drills: dict[str, FailoverDrill] = {}
"""The open drills, keyed by cluster name."""
