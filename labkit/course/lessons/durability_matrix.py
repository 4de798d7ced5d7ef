"""Lesson 12: a failover that lost nothing may have been lucky."""

from __future__ import annotations

import itertools

from labkit._internal.units import count
from labkit.analysis.answers import digits
from labkit.analysis.frames.cells import waiting
from labkit.analysis.statistics.intervals import share_at_most
from labkit.course.runtime.declared import Lesson, Question, Told
from labkit.experiments.durability_matrix import findings
from labkit.experiments.durability_matrix.findings import KINDS
from labkit.results.store import Run

_NONE, _UNWAITED, _ALSO_WAITED = "none", "only those that wait for no replica", "also those that wait for one"


def _losers(run: Run) -> Told:
    every = findings.cells(run)
    if not every["judged"].any():
        return Told(None, "No trial could be checked.")
    waits = waiting(every)
    kinds = {True: every[waits], False: every[~waits]}
    said = " ".join(
        f"Commits that {KINDS[waited]} lost rows in {of['losing'].sum()} of {count(int(of['judged'].sum()), 'trial')}."
        for waited, of in kinds.items()
        if of["judged"].any()
    )
    if kinds[True]["losing"].any():
        return Told(_ALSO_WAITED, said)
    if not all(of["judged"].any() for of in kinds.values()):
        return Told(None, f"{said} It takes trials of commits that wait, and of commits that do not.")
    if not every["losing"].any():
        return Told(None, f"{said} Nothing promises that of those that do not wait: try `kill-all-behind`.")
    return Told(_UNWAITED, said)


def _price(run: Run) -> Told:
    quiet = findings.undisturbed(run).dropna(subset="commit_p50_ms")
    waits = waiting(quiet)
    if waits.all() or not waits.any():
        return Told(None, "It takes undisturbed trials of commits that wait, and of commits that do not.")
    with_ms, without_ms = (float(of["commit_p50_ms"].median()) for of in (quiet[waits], quiet[~waits]))
    return Told(
        with_ms / without_ms,
        f"{digits.duration(with_ms)} instead of {digits.duration(without_ms)}, the medians of the trials. "
        "Lesson 10 measures it with a range.",
    )


def _still_possible(run: Run) -> Told:
    every = findings.cells(run)
    clean = every[(every["judged"] > 0) & (every["losing"] == 0)]
    if clean.empty:
        return Told(None, "No setting came through without a loss.")
    fewest = int(clean["judged"].min())
    enough = next(trials for trials in itertools.count(1) if share_at_most(0, trials) < 0.01)
    return Told(
        100 * share_at_most(0, fewest),
        f"That is all that {count(fewest, 'clean trial')} of one setting and fault can show, with 95 % confidence. To "
        f"get below 1 % takes {enough:,}. So rely on a setting because of how it works, and test it on a bad day.",
    )


LESSON = Lesson(
    experiment="durability-matrix",
    shown={
        "modes": "for whom a commit waits: async, FIRST 1, ANY 1, ANY 2",
        "levels": "on: it waits for a replica's disk; local: for the primary's only",
        "faults": "how the primary dies; explained below",
        "kills": "trials of each combination, a few seconds each",
    },
    questions=(
        Question("Which commits lose confirmed rows?", _losers, choices=(_NONE, _UNWAITED, _ALSO_WAITED)),
        Question("How many times as long does a commit take that waits for a replica?", _price, unit="times", same=1),
        Question(
            "A setting loses nothing in this run. How many of 100 failovers could still lose rows, for all we know?",
            _still_possible,
            unit="%",
        ),
    ),
    quick_s=25,
)
