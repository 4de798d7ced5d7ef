"""The table of the steps of a failover and of a failover trial: their names, prerequisites and events.

The code that executes the steps and the code that analyses their events do not import each other, so both use this
table. To add a step, add an entry to FAILOVER or TRIAL, and a method of the same name to FailoverSteps or
FailoverTrialSteps.
"""

from collections.abc import Container
from dataclasses import dataclass

from labkit.results.schema import Event
from labkit.results.schema import trial_events as events


@dataclass(frozen=True)
class StepDefinition:
    """A step of a failover or trial. On completion, a failover step records an event whose kind is the step's name.

    Attributes:
        name: the name of the method that executes the step; FailoverDrill has a method of the same name.
        does: its description, as an imperative sentence.
        event_classes: the classes of the events that it records, in order.
        needs: the steps that must be completed before it.
    """

    name: str
    does: str
    event_classes: tuple[type[events.StepEvent], ...]
    needs: tuple[StepDefinition, ...] = ()

    @property
    def failure_event_kind(self) -> str:
        """The event kind that is recorded when the step fails."""
        return f"{self.name}_failed"

    def list_missing_prerequisites(self, taken: Container[str]) -> list[str]:
        """Return the names of the prerequisite steps that are not in `taken`."""
        return [step.name for step in self.needs if step.name not in taken]

    def __str__(self) -> str:
        return self.name


def get_event_time_ns(event: Event) -> int:
    """Return an event's time on the run's clock: the injection time for a fault, else the time of recording."""
    return event.at_ns if isinstance(event, events.FaultInjected) else event.t_ns


# --- the table ----------------------------------------------------------------------------------------------------

WRITE = StepDefinition(
    "write", "Start the writers, and wait for `before_s`.", (events.SyncReplicationConfigured, events.WritersStarted)
)
LOSE_PRIMARY = StepDefinition(
    "lose_primary",
    "Hold replicas back if the fault requires it, inject the fault, and detect the primary's loss.",
    (events.ReplicasHeldBack, events.FaultInjected, events.FailureDetected),
)
SURVEY = StepDefinition(
    "survey", "Query each surviving replica's LSNs, once it can receive no more WAL.", (events.WalPositionsRead,)
)
DECIDE = StepDefinition(
    "decide", "Choose the candidate, or refuse if rows could be lost.", (events.CandidateChosen,), needs=(SURVEY,)
)
PREFLIGHT = StepDefinition(
    "preflight",
    "Check for problems that would make the promotion crash or fail. Raises Refused if there are any.",
    (events.PreflightChecked,),
    needs=(SURVEY, DECIDE),
)
FENCE = StepDefinition(
    "fence",
    "Make sure that the old primary cannot come back as a second primary.",
    (events.OldPrimaryFenced,),
    needs=(SURVEY, DECIDE),
)
PROMOTE = StepDefinition(
    "promote",
    "Promote the candidate to primary.",
    (events.PromoteCalled, events.CandidatePromoted),
    needs=(SURVEY, DECIDE, PREFLIGHT, FENCE),
)
REPAIR = StepDefinition(
    "repair",
    "Change inherited settings that would block the new primary.",
    (events.SettingsRepaired,),
    needs=(PROMOTE,),
)
ROUTE = StepDefinition(
    "route",
    "Send the writers to the new primary. With `hold_writes`, writes are served only after `repoint`.",
    (events.WritersRedirected,),
    needs=(PROMOTE,),
)
REPOINT = StepDefinition(
    "repoint",
    "Have the other replicas follow the new primary, and wait for a row that it acknowledges.",
    (events.FirstWrite, events.ReplicasRepointed, events.WritesResumed),
    needs=(PROMOTE,),
)
STOP_WRITING = StepDefinition("stop_writing", "Wait for `after_s`, and stop the writers.", (events.WritersStopped,))
READ_BACK = StepDefinition(
    "read_back",
    "Read the rows of the new primary, and audit every row that was written.",
    (events.RowsReadBack, events.WritesAudited),
)
REJOIN = StepDefinition(
    "rejoin",
    "Read the old primary's unreplicated rows, and make it a replica. Needs the parameter `rejoin`.",
    (events.UnreplicatedRowsFound, events.RewindFailed, events.Rejoined),
)

FAILOVER = (SURVEY, DECIDE, PREFLIGHT, FENCE, PROMOTE, REPAIR, ROUTE, REPOINT)
"""The steps of a failover, in their order."""
TRIAL = (WRITE, LOSE_PRIMARY, *FAILOVER, STOP_WRITING, READ_BACK, REJOIN)
"""The steps of a trial: a failover, with the steps before and after it."""


def list_event_classes() -> list[type[events.StepEvent]]:
    """Return the event classes of all steps of a trial, in order."""
    return [event_class for step in TRIAL for event_class in step.event_classes]
