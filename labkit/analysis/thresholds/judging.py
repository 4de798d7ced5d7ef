"""Held, broken, or cannot tell: the range decides."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TypeVar

from labkit._internal.units import count
from labkit.analysis import frames
from labkit.analysis.answers import digits
from labkit.analysis.frames.diagnosis import ERROR_LIMIT, too_many_errors
from labkit.analysis.statistics import compare, intervals
from labkit.analysis.statistics.intervals import FEWEST
from labkit.analysis.thresholds import measures, ranges, subjects
from labkit.analysis.thresholds.measures import Blocks
from labkit.analysis.thresholds.ranges import Ranged
from labkit.analysis.thresholds.results import Decided, Decision, Decisions
from labkit.analysis.thresholds.subjects import Subject
from labkit.analysis.thresholds.written import Threshold
from labkit.analysis.words import arm_words
from labkit.errors import BadInput
from labkit.results.checkers import evidence
from labkit.results.store import Run

T = TypeVar("T")
Side = Sequence[Run]
Figure = tuple[str, Ranged, str]
"""What it is of, the figure, and a remark."""


def decision(threshold: Threshold, found: Ranged) -> Decision:
    """Held if all of the range is within the limit, broken if none of it is."""
    inside = threshold.allows(found.low), threshold.allows(found.high)
    if all(inside):
        return "held"
    return "cannot tell" if any(inside) or found.low < threshold.limit < found.high else "broken"


def judged(thresholds: Sequence[Threshold], runs: Side, against: Side = (), *, strict: bool = False) -> Decisions:
    """Changes are those from the runs `against`, or without them between the arms of one run. Limits are for `runs`.

    Raises BadInput for thresholds that would judge nothing, RunUnreadable for a run that has measured nothing.
    """
    every = [*against, *runs]
    for run in every:
        if nothing := evidence.nothing_finished(run):
            raise nothing
    if problems := misfits(thresholds, runs, against):
        raise BadInput(problems, subject="thresholds")
    excused = {run: _excused(thresholds, run) for run in every}
    invalid: list[str] = []
    allowed: list[str] = []
    for run in every:
        for why in run.answer.problems:
            (allowed if why in excused[run] else invalid).append(f"{run.id}: {why}" if len(every) > 1 else why)
    figures = _of_trials if subjects.has_trials(runs[0].experiment) else _of_loads
    rows = [
        _decided(threshold, figure, runs, against, is_valid=not invalid)
        for threshold in thresholds
        for figure in figures(threshold, runs, against)
    ]
    notes = []
    if allowed:
        notes.append(f"Your threshold on errors replaces labkit's limit of {100 * ERROR_LIMIT:g} %.")
        notes.append("Latencies are those of the requests that succeeded.")
    notes += _unseen(rows, runs)
    if not subjects.has_trials(runs[0].experiment):
        notes += _doubts(thresholds, runs, against)
    name = compare.label_of(runs) or ",".join(run.id for run in runs)
    return Decisions(runs[0].experiment, name, tuple(rows), tuple(invalid), tuple(notes), strict, tuple(allowed))


def misfits(thresholds: Sequence[Threshold], runs: Side, against: Side = ()) -> list[str]:
    """A sentence for each threshold that would judge nothing of these runs."""
    experiment = runs[0].experiment
    if not subjects.has_trials(experiment) and not subjects.has_loads(experiment):
        return subjects.misfits(thresholds, experiment, None, None)
    mine, theirs = _subjects(runs), _subjects(against)
    if against:
        return subjects.misfits(thresholds, experiment, mine, list(_matched(mine, theirs)), subjects.ON_ONE_SIDE)
    return subjects.misfits(thresholds, experiment, mine, list(_arms(runs, mine)))


def _subjects(side: Side) -> list[Subject]:
    found = (measures.trials(run) if subjects.has_trials(run.experiment) else measures.loads(run) for run in side)
    return list(dict.fromkeys(subject for of_run in found for subject in of_run))


def _together(of_run: Callable[[Run], Mapping[Subject, T]], side: Side) -> dict[Subject, list[T]]:
    found: dict[Subject, list[T]] = {}
    for run in side:
        for subject, blocks in of_run(run).items():
            found.setdefault(subject, []).append(blocks)
    return found


def _matched(mine: Sequence[Subject], theirs: Sequence[Subject]) -> dict[Subject, Subject]:
    """With what each is compared. Where each side has one, they are compared whatever they are called."""
    if len(mine) == len(theirs) == 1:
        return {mine[0]: theirs[0]}
    return {subject: subject for subject in mine if subject in theirs}


def _arms(runs: Side, mine: Sequence[Subject]) -> dict[Subject, Subject]:
    """The same within one run."""
    if len(runs) > 1 or subjects.has_trials(runs[0].experiment):
        return {}
    against = {pair.arm: pair.against for pair in reversed(compare.comparisons(runs[0]))}
    pairs = ((each, each.on(against[each.names[1]])) for each in mine if each.names[1] in against)
    return {subject: other for subject, other in pairs if other in mine}


def _of_loads(threshold: Threshold, runs: Side, against: Side) -> Iterator[Figure]:
    mine, theirs = _together(measures.loads, runs), _together(measures.loads, against)
    others = _matched(list(mine), list(theirs)) if against else _arms(runs, list(mine))
    for subject in (each for each in mine if each.is_meant(threshold)):
        title, blocks = subject.title(list(mine)), mine[subject]
        if threshold.of != "change":
            found = measures.of_load(threshold, _units(blocks))
            if threshold.metric != "errors" and found.is_too_wide and decision(threshold, found) != "held":
                found = found._replace(high=math.inf, why="the rounds differ too much for an upper limit")
            yield title, _as_far_as_proven(threshold, found, blocks), ""
        elif against and subject in others:
            found = measures.between_runs(threshold, theirs[others[subject]], blocks)
            yield title, _as_far_as_proven(threshold, found, [*theirs[others[subject]], *blocks]), ""
        elif against:
            yield title, Ranged(math.nan, -1.0, math.inf, "the other side has not measured it"), ""
        elif subject in others:
            found = measures.between_arms(threshold, mine[others[subject]][0], blocks[0], runs[0])
            found = _as_far_as_proven(threshold, found, [*mine[others[subject]], *blocks])
            yield title, found, f"against {arm_words(others[subject].names[1])}"


def _as_far_as_proven(threshold: Threshold, found: Ranged, of_runs: Sequence[Blocks]) -> Ranged:
    """Open the interval of a figure that an imported log leaves in doubt. Logged errors still break a limit."""
    figure = threshold.metric if threshold.metric in ("errors", "requests/s") else "latency"
    why = next(filter(None, (block.facts.why_undecided(figure) for run in of_runs for block in run)), "")
    if not why:
        return found
    if figure == "errors":
        return found._replace(high=math.inf if threshold.is_counted else 1.0, why=why)
    return found._replace(low=-1.0 if threshold.of == "change" else 0.0, high=math.inf, why=why)


def _units(of_runs: Sequence[Blocks]) -> Sequence[Blocks]:
    """Runs where there are enough of them, else their rounds."""
    return of_runs if len(of_runs) >= FEWEST else [each for run in of_runs for each in measures.rounds(run).values()]


def _of_trials(threshold: Threshold, runs: Side, against: Side) -> Iterator[Figure]:
    mine, theirs = _together(measures.trials, runs), _together(measures.trials, against)
    others = _matched(list(mine), list(theirs))
    for subject in (each for each in mine if each.is_meant(threshold)):
        title, some = subject.title(list(mine)), [trial for run in mine[subject] for trial in run]
        if threshold.of != "change":
            found = measures.of_trials(threshold, some)
            is_worst = threshold.is_counted and threshold.metric != "losing" and len(some) > 1
            yield title, found, "the worst of " * is_worst + count(len(some), "trial")
        elif subject in others:
            before = measures.outages([trial for run in theirs[others[subject]] for trial in run])
            yield title, ranges.change_apart(before, measures.outages(some), "trials"), ""
        else:
            yield title, Ranged(math.nan, -1.0, math.inf, "the other side has not tried it"), ""


def _decided(threshold: Threshold, figure: Figure, runs: Side, against: Side, *, is_valid: bool) -> Decided:
    title, found, remark = figure
    said = decision(threshold, found)
    why = found.why if said == "cannot tell" else ""
    if said == "held" and not is_valid and threshold.metric not in ("lost", "losing"):
        said, why = "cannot tell", "the run is not valid"
    elif said != "cannot tell" and threshold.of == "change" and against:
        # Other programs only slow a side down: they cannot explain that it is the faster one.
        is_worse = (found.value < threshold.limit) == (threshold.metric == "requests/s")
        if any(map(frames.disturbed_blocks, runs if is_worse else against)):
            said, why = "cannot tell", "other programs slowed one side down, and may be the cause"
    return Decided(threshold, title, said, found.value, found.low, found.high, why or remark)


def _excused(thresholds: Sequence[Threshold], run: Run) -> set[str]:
    """Why the run is not valid for labkit, where its user has allowed that many errors."""
    limits = [each for each in thresholds if each.metric == "errors" and each.comparison.startswith("<")]
    if not limits or not subjects.has_loads(run.experiment):
        return set()
    refused = set()
    for subject, blocks in measures.loads(run).items():
        mine = [each for each in limits if subject.is_meant(each)]
        if not mine or not all(each.allows(measures.of_load(each, [blocks]).value) for each in mine):
            refused.add(subject.names[:2])
    return {why for load, why in too_many_errors(run).items() if load not in refused}


def _unseen(rows: Sequence[Decided], runs: Side) -> list[str]:
    """No range knows of what has not happened yet. Says how often that could still be, where it matters."""
    held = [row.threshold for row in rows if row.verdict == "held" and row.threshold.of != "change"]
    if subjects.has_trials(runs[0].experiment):
        tried = min(sum(map(len, each)) for each in _together(measures.trials, runs).values())
        said = "What held in {n} may still break in up to {share} of failovers."
        n, matters = count(tried, "trial"), any(each.is_counted for each in held)
    else:
        loads = _together(measures.loads, runs).values()
        tried = min(sum(len(measures.rounds(blocks)) for blocks in each) for each in loads)
        said = "{n} can miss stalls or bursts of errors that strike up to {share} of rounds."
        n, matters = count(tried, "round"), any(each.metric in ("errors", "max") or each.percent >= 90 for each in held)
    return [said.format(n=n, share=digits.percent(intervals.share_at_most(0, tried), math.ceil))] * matters


def _doubts(thresholds: Sequence[Threshold], runs: Side, against: Side) -> list[str]:
    found = []
    if against and (mixed := compare.mixed(against, runs)):
        found.append(f"Runs of one side differ in {', '.join(mixed)}: they do not repeat one measurement.")
    mine, theirs = _subjects(runs), _subjects(against)
    if left_out := [each.title(theirs) for each in theirs if each not in _matched(mine, theirs).values()]:
        found.append(f"Not judged, as only the first side has measured it: {'; '.join(left_out)}.")
    if against and min(len(runs), len(against)) < FEWEST and any(each.of == "change" for each in thresholds):
        assumed = f"{100 * ranges.BETWEEN_RUNS:g} % at least"
        found.append(f"With fewer than {FEWEST} runs a side, the noise between runs is assumed: {assumed}.")
    if any(map(frames.disturbed_blocks, runs)) and any(each.metric != "errors" for each in thresholds):
        found.append("Other programs took CPU meanwhile: times and rates may be better without them.")
    return found
