"""What a threshold is about: a workload on an arm, or the trials of one kind. And which thresholds fit which runs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from labkit._internal.names import PRIMARY_ONLY
from labkit._internal.units import count
from labkit.analysis.thresholds.written import OF_TRIALS, Threshold, about
from labkit.analysis.words import arm_words
from labkit.results.schema import BLOCKS, AuditedBlock, Block, LoadBlock, RouteBlock

_MOST_NAMED = 12
_IN_ONE_RUN = "that is compared with nothing in this run; for a change between runs use `labkit compare`"
ON_ONE_SIDE = "only one side has measured that, so there is no change to judge"


@dataclass(frozen=True)
class Subject:
    """Its names, as a run records them. Of a load they are workload and arm, and in a sweep the users."""

    names: tuple[str, ...]

    @classmethod
    def of_load(cls, workload: str, arm: str, vus: float | None = None) -> Subject:
        return cls((workload, arm, *([] if vus is None else [count(round(vus), "user").replace(",", "")])))

    def on(self, arm: str) -> Subject:
        """The same load on another arm."""
        return Subject((self.names[0], arm, *self.names[2:]))

    def is_meant(self, threshold: Threshold) -> bool:
        """Whether it has all the names that a threshold gives: as they are recorded, or as tables show them."""
        called = [*self.names, *map(arm_words, self.names), *["primary"] * (PRIMARY_ONLY in self.names)]
        return {part.strip() for name in called for part in name.casefold().split(",")} >= set(threshold.names)

    def title(self, among: Sequence[Subject]) -> str:
        """The names that tell it from the others; all, where it is alone."""
        own = [name for name in self.names if not all(name in other.names for other in among)]
        return ", ".join(map(arm_words, own or self.names))


def has_trials(experiment: str) -> bool:
    return issubclass(BLOCKS.get(experiment, Block), AuditedBlock)


def has_loads(experiment: str) -> bool:
    """Whether its rounds repeat one load. Those of a search are at different rates, and routing has faults in them."""
    kind = BLOCKS.get(experiment, Block)
    return issubclass(kind, LoadBlock) and not issubclass(kind, RouteBlock) and experiment != "max-throughput"


def misfits(
    thresholds: Sequence[Threshold],
    experiment: str,
    subjects: Sequence[Subject] | None,
    compared: Sequence[Subject] | None,
    uncompared: str = _IN_ONE_RUN,
) -> list[str]:
    """A sentence for each threshold that would judge nothing. `compared` are the subjects that have a change; None
    stands for what is not known yet."""

    def lacks_change(each: Threshold) -> bool:
        return each.of == "change" and compared is not None and not any(other.is_meant(each) for other in compared)

    found = ((each, _misfit(each, experiment, subjects) or uncompared * lacks_change(each)) for each in thresholds)
    return [about(each.text, problem) for each, problem in found if problem]


def _misfit(threshold: Threshold, experiment: str, subjects: Sequence[Subject] | None) -> str:
    if not has_trials(experiment) and not has_loads(experiment):
        those = ", ".join(name for name in BLOCKS if has_trials(name) or has_loads(name))
        return f"{experiment} takes no thresholds; these do: {those}"
    if (threshold.metric in OF_TRIALS) != has_trials(experiment):
        has = ", ".join(OF_TRIALS) if has_trials(experiment) else "requests/s, mean, percentiles, max and errors"
        return f"{experiment} has no such figure; it has {has}"
    if subjects is not None and not any(each.is_meant(threshold) for each in subjects):
        names = [*dict.fromkeys(arm_words(name) for each in subjects for name in each.names)]
        there = ", ".join(names[:_MOST_NAMED]) + " and more" * (len(names) > _MOST_NAMED)
        return f"nothing that is measured is called {' and '.join(threshold.names)}; there are: {there}"
    return ""
