"""The steps of a failover, and of a trial around one: what each is called, what it needs, what it notes.

One table for everyone who deals with steps. The lab takes them and records what they did; findings, figures and the
command line read that. The two sides do not see each other, so the table is where they meet. A new step is one
entry here, at its place in FAILOVER or TRIAL, and the method of that name that takes it, of FailoverSteps or of
TrialSteps. Pure.
"""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass

from labkit.results.schema import Event
from labkit.results.schema import trial_events as events


@dataclass(frozen=True)
class Step:
    """One step. One of a failover records an event of its own name when it ends, and any step its `failed` if it fails.

    Attributes:
        name: of the method that takes it, and of the drill's verb.
        does: what it does, as a sentence that asks for it.
        moments: what it notes, in order.
        needs: the steps that a failover must have taken before it.
    """

    name: str
    does: str
    moments: tuple[type[events.StepEvent], ...]
    needs: tuple[Step, ...] = ()

    @property
    def failed(self) -> str:
        """The kind of event that is recorded when it could not be taken."""
        return f"{self.name}_failed"

    def missing(self, taken: Container[str]) -> list[str]:
        """The names of the steps that it needs and that are not among those `taken`."""
        return [step.name for step in self.needs if step.name not in taken]

    def __str__(self) -> str:
        return self.name


def at_ns(event: Event) -> int:
    """When it was, on the run's clock: when it was recorded, unless it says itself."""
    return event.at_ns if isinstance(event, events.Fault) else event.t_ns


# --- the table ----------------------------------------------------------------------------------------------------

WRITE = Step("write", "Start the writers, and wait for `before_s`.", (events.Synchronous, events.Writing))
LOSE_PRIMARY = Step(
    "lose_primary",
    "Hold replicas back where the fault says so, inject it, and notice that the primary is gone.",
    (events.HeldBack, events.Fault, events.Detected),
)
SURVEY = Step("survey", "Ask every survivor for its LSNs, once nothing more can arrive there.", (events.Survey,))
DECIDE = Step("decide", "Choose the candidate, or refuse where rows could be lost.", (events.Decide,), needs=(SURVEY,))
PREFLIGHT = Step(
    "preflight",
    "Look for what would make the promotion crash or be refused. Raises Refused if there is anything.",
    (events.Preflight,),
    needs=(SURVEY, DECIDE),
)
FENCE = Step(
    "fence",
    "Make sure that the old primary cannot come back as a second one.",
    (events.Fence,),
    needs=(SURVEY, DECIDE),
)
PROMOTE = Step(
    "promote",
    "Make the candidate a primary.",
    (events.PromoteCalled, events.Promote),
    needs=(SURVEY, DECIDE, PREFLIGHT, FENCE),
)
REPAIR = Step(
    "repair", "Undo what the new primary has inherited and would hang on.", (events.Repair,), needs=(PROMOTE,)
)
ROUTE = Step(
    "route",
    "Send the writers to the new primary. With `hold_writes` it answers them after `repoint`.",
    (events.Route,),
    needs=(PROMOTE,),
)
REPOINT = Step(
    "repoint",
    "Have the other replicas follow the new primary, and wait for a row that it acknowledges.",
    (events.FirstWrite, events.Repoint, events.WritingAgain),
    needs=(PROMOTE,),
)
STOP_WRITING = Step("stop_writing", "Wait for `after_s`, and stop the writers.", (events.Written,))
READ_BACK = Step(
    "read_back",
    "Read the rows of the new primary, and judge every row that was written.",
    (events.ReadBack, events.Audited),
)
REJOIN = Step(
    "rejoin",
    "Read what the old primary alone has, and make it a replica; nothing without the parameter `rejoin`.",
    (events.GhostsFound, events.RewindFailed, events.Rejoined),
)

FAILOVER = (SURVEY, DECIDE, PREFLIGHT, FENCE, PROMOTE, REPAIR, ROUTE, REPOINT)
"""The steps of a failover, in their order."""
TRIAL = (WRITE, LOSE_PRIMARY, *FAILOVER, STOP_WRITING, READ_BACK, REJOIN)
"""The steps of a trial: a failover with what is done before and after it."""


def moments() -> list[type[events.StepEvent]]:
    """Everything that the steps of a trial note, in their order."""
    return [moment for step in TRIAL for moment in step.moments]
