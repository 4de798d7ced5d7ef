"""What a report asks of an experiment: the protocols of its modules `findings` and `answer`, and a run in short."""

from __future__ import annotations

from typing import Any, Protocol, runtime_checkable

import pandas as pd

from labkit.analysis.answers import changes, doubts, text
from labkit.analysis.charts import Chart
from labkit.analysis.frames import disturbed_blocks, outages, searches, unaccounted
from labkit.results.checkers import evidence
from labkit.results.schema import IMPORTED, Summary
from labkit.results.schema.answer import Answer
from labkit.results.store import Run


class Findings(Protocol):
    """The figures of one kind of run. All are pure functions of the run; a module with these names will do."""

    def headline(self, run: Run, /) -> pd.DataFrame:
        """The figures to compute with."""
        ...

    def table(self, run: Run, /) -> pd.DataFrame:
        """The figures to read."""
        ...

    def validity(self, run: Run, /) -> list[str]:
        """What makes the run worthless, one sentence each; empty if nothing does."""
        ...


@runtime_checkable
class Compares(Protocol):
    """Findings of experiments that compare arms."""

    def differences(self, run: Run, /) -> pd.DataFrame:
        """What each arm changed against the first, with intervals."""
        ...


class Answers(Protocol):
    """What is said of one kind of run."""

    def answer(self, run: Run, /) -> Answer:
        """What it found. `completed` adds what can be wrong with runs of any kind."""
        ...

    def picture(self, run: Run, /) -> Chart | None:
        """The one figure that shows it; None if there is nothing to draw."""
        ...


def problems(run: Run, findings: Findings) -> list[str]:
    """What makes the run worthless, each once: outages come first, then what is missing of it or damaged."""
    return list(dict.fromkeys([*outages.problems(run), *evidence.problems(run), *findings.validity(run)]))


def disturbed(run: Run) -> bool | None:
    """Whether other programs took CPU while it was measured; None if that is not known."""
    unknown = unaccounted(run) or not run.blocks or run.experiment == IMPORTED
    return True if disturbed_blocks(run) else None if unknown else False


def completed(run: Run, findings: Findings, answer: Answer) -> Answer:
    """An experiment's answer with its outages, why the run is not valid, and what is known of the machine."""
    if down := outages.summary(run):
        # The problems, which are shown above the answer, have the duration of the other outages.
        says = " ".join(f"{outage}." for outage in outages.outages(run) if outage.is_injected) or f"{down}."
        answer = answer.changed(says=says, adds=answer.heading, short=f"{down}; {answer.short}")
    timed = any(isinstance(row.value, float) for row in answer.rows)  # noise changes no count
    whole = {
        "short": changes.fitted(answer.short),
        "problems": problems(run, findings),
        "doubts": [
            *doubts.with_disturbance(run, answer.doubts),
            *doubts.unaccounted(run),
            *(doubts.noise(run) * timed),
        ],
        "notes": [*answer.notes, *searches.found(run)],
    }
    return Answer.model_validate(answer.model_dump() | whole)


def summary(run: Run, findings: Findings, answer: Answer) -> Summary:
    """What a script wants to know of a run."""
    return Summary(
        id=run.id,
        path=str(run.path),
        status=run.status,
        valid=not answer.problems,
        problems=list(answer.problems),
        disturbed=disturbed(run),
        answer=Answer.model_validate(answer.model_dump()),  # with its defaults: scripts find every key
        headline=records(findings.headline(run)),
        differences=records(findings.differences(run)) if isinstance(findings, Compares) else [],
        verdicts=list(text.sentences(answer)),
    )


def unknown(run: Run, reason: str) -> Summary:
    """The same where a part is damaged that the findings rest on: nothing is known but what is wrong."""
    return Summary(
        id=run.id,
        path=str(run.path),
        status=run.status,
        valid=False,
        problems=list(dict.fromkeys([reason, *evidence.problems(run)])),
        answer=None,
        headline=[],
        differences=[],
        verdicts=[f"What the run shows is unknown: {reason}."],
    )


def records(frame: pd.DataFrame) -> list[dict[str, Any]]:
    """Rows as dictionaries that JSON can hold."""
    plain = frame.astype(object).where(frame.notna(), None)
    return [{str(name): value for name, value in row.items()} for row in plain.to_dict("records")]
