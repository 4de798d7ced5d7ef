"""The answer of a comparison: whether the runs of side B differ from those of side A."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from labkit._internal.units import count
from labkit.analysis import frames
from labkit.analysis.answers import changes, digits, offered_rates
from labkit.analysis.answers.changes import MOST_ROWS
from labkit.analysis.charts import Bar, Bars, Beside, Changes, Chart
from labkit.analysis.frames.diagnosis import ERROR_LIMIT
from labkit.analysis.frames.host_cpu import shared
from labkit.analysis.frames.recorded import groups
from labkit.analysis.frames.requests import figures
from labkit.analysis.frames.rows import each
from labkit.analysis.statistics import compare, servers
from labkit.analysis.statistics.compare import FEWEST, Side
from labkit.analysis.thresholds.ranges import BETWEEN_RUNS
from labkit.analysis.thresholds.results import Decisions
from labkit.analysis.words import arm_words
from labkit.results.schema import IMPORTED, ImportedBlock
from labkit.results.schema.answer import Answer, Better, Doubt, Next, Row
from labkit.results.store import Run

_MOST_NAMED = 3
_OF_THE_LOAD = ("vus", "rate", "users", "connections", "workloads", "workload", "think_s", "hit_ratio", "replicas")
"""These are named first: they change the figures more than how long or how often was measured."""


class _Measure(NamedTuple):
    name: str
    better: Better
    noun: str
    up: str = "higher"
    down: str = "lower"


_MEASURES = {
    "requests_per_s": _Measure("requests/s", "more", "throughput"),
    "mean_ms": _Measure("mean, ms", "less", "mean latency"),
    "p50_ms": _Measure("p50, ms", "less", "median latency"),
    "p90_ms": _Measure("p90, ms", "less", "p90 latency"),
    "p95_ms": _Measure("p95, ms", "less", "p95 latency"),
    "p99_ms": _Measure("p99, ms", "less", "p99 latency"),
    "max_ms": _Measure("longest, ms", "less", "maximum latency"),
    "errors": _Measure("errors", "less", "errors", "more", "fewer"),
}


class _Told(NamedTuple):
    says: str
    adds: str
    short: str


@compare.of_sides
def answer(a: Side, b: Side, metrics: Sequence[str] = ()) -> Answer:
    """B against A, for each workload and arm that all runs have. A run is one value; a range takes three a side.

    `metrics` are some of `compare.METRICS`: by default throughput and p99 latency, or the latency alone where the rate
    of requests was fixed in some run.
    """
    if not metrics:
        metrics = ["p99_ms"] if any(map(_at_a_rate, [*a, *b])) else ["requests_per_s", "p99_ms"]
    found = {_MEASURES[metric]: _rows(a, b, metric) for metric in metrics}
    every = [row for rows in found.values() for row in rows]
    shown = sorted(sorted(every, key=lambda row: row.shows == "nothing")[:MOST_ROWS], key=every.index)
    n, sides = min(len(a), len(b)), compare.side_names(a, b)
    (first, _), (second, _) = compare.called(a, b)
    itself = len(a) == len(b) == 1 and bool(compare.one_run(a[0], b[0]))
    disturbed, errors = [] if itself else _disturbed(a, b), _errors(a, b)
    problems = tuple(dict.fromkeys(f"{run.id}: {why}" for run in (*a, *b) for why in run.answer.problems))
    offered = _offered(a, b) if "requests_per_s" in metrics and n >= FEWEST and not errors else offered_rates.Offered()
    if itself:
        said = _Told("A and B are the same run.", "Name two different runs.", "the same run")
    elif not every:
        said = _Told("Nothing was compared.", "No workload and arm is in all runs.", "nothing compared")
    elif n < FEWEST:
        said = _Told(f"Cannot tell from {_runs(a, b)}.", f"It takes {FEWEST} runs of each.", "cannot tell")
    elif errors and problems:
        said = _Told("Cannot tell.", "Too many requests failed.", "cannot tell")
    else:
        deciding = {measure: [r for r in rows if r not in offered.undeciding] for measure, rows in found.items()}
        deciding = {measure: rows for measure, rows in deciding.items() if rows} or found
        said = _said(deciding, second, disturbed=any(shared(run) is not None for run in (*a, *b)))
    return Answer(
        question=f"Does {second} differ from {first}?",
        says=said.says,
        adds=said.adds,
        short=changes.fitted(said.short),
        setup=f"{count(len(a), 'run')} of {first} and {len(b)} of {second}",
        rows=tuple(shown),
        sides=sides,
        doubts=(*errors, *[offered_rates.OTHER_LOADS] * bool(offered.other_loads), *_confounded(a, b), *disturbed),
        next=() if itself else (_what_differs(a, b), _how_sure(a, b)),
        notes=() if itself else (*_notes(a, b), *compare.disturbances(a, b)),
        problems=problems,
    )


def with_verdict(found: Answer, judged: Decisions, a: Side, b: Side) -> Answer:
    """The answer to show with thresholds. If it cannot tell and they can, it gives their verdict and its assumption."""
    broken = [row for row in judged.rows if row.verdict == "broken"]
    all_held = judged.passed and all(row.verdict == "held" for row in judged.rows)
    if found.short != "cannot tell" or not (broken or all_held):
        return found
    rows, (_, (name, _)) = broken or judged.rows, compare.called(a, b)
    texts = list(dict.fromkeys(row.threshold.text for row in rows))
    said = f"{name} {'breaks' if broken else 'holds'} {texts[0] if len(texts) == 1 else count(len(texts), 'threshold')}"
    short = changes.fitted(said)
    if min(len(a), len(b)) >= FEWEST or all(row.threshold.of != "change" for row in rows):
        return found.changed(says=f"{said}.", adds="", short=short)
    assumes = f"That assumes {100 * BETWEEN_RUNS:g} % of noise between runs, or that of their rounds if it is more."
    return found.changed(says=f"{said}.", adds=assumes, short=short)


def picture(found: Answer) -> Chart | None:
    """Each change with its range; where there are no ranges, the figures of both sides as bars."""
    rows = found.rows
    if any(row.low is not None for row in rows):
        return Changes(rows, found.sides, "run")
    bars: dict[str, list[Bar]] = {}
    for row in rows:
        first, second = (f"{row.label}: {side}" for side in found.sides)
        pair = [Bar(first, row.before, tone="grey"), Bar(second, row.value)]
        bars.setdefault(row.measure, []).extend(pair)
    return Beside([Bars(measure, pairs) for measure, pairs in bars.items()]) if bars else None


def _at_a_rate(run: Run) -> bool:
    return frames.is_open(run) or any(isinstance(block, ImportedBlock) and block.paced for block in run.blocks)


def _offered(a: Side, b: Side) -> offered_rates.Offered:
    """Of labkit's own runs the parameters tell the load."""
    if not (blocks := [block for run in (*a, *b) for block in run.blocks if isinstance(block, ImportedBlock)]):
        return offered_rates.Offered()
    rows = [row for metric in ("requests_per_s", "mean_ms", "p99_ms") for row in _rows(a, b, metric)]
    return offered_rates.among(rows, blocks)


def _notes(a: Side, b: Side) -> list[str]:
    """What people have noted of the runs, each once."""
    sides = compare.called(a, b)
    said = (f"Note on {name}: {run.record.note}" for name, side in sides for run in side if run.record.note)
    return list(dict.fromkeys(said))


def _rows(a: Side, b: Side, metric: str) -> list[Row]:
    """The values are those of a typical run, so that they agree with the change."""
    sides = [[{(load, arm): figures(blocks)[metric] for load, arm, blocks in groups(run)} for run in s] for s in (a, b)]
    rows = []
    for found in each(compare.runs(a, b, [metric])):
        before, value = (changes.typical([run[found.workload, found.arm] for run in side]) for side in sides)
        low, high = digits.known(found.relative_low), digits.known(found.relative_high)
        rows.append(
            Row(
                label=f"{found.workload}, {arm_words(found.arm)}",
                measure=_MEASURES[metric].name,
                before=before,
                value=value,
                change=None if low is None else digits.known(found.relative),
                low=low,
                high=high,
                better=_MEASURES[metric].better,
            )
        )
    return rows


def _said(found: dict[_Measure, list[Row]], side: str, *, disturbed: bool) -> _Told:
    """What the ranges show. Runs are not paired as rounds are, so other programs can cause or hide any difference.

    That it is unknown whether there were any, as with servers attached on this machine, is only a doubt.
    """
    differences = [said for measure, rows in found.items() if (said := _difference(measure, rows))]
    if disturbed:
        seen = "The runs differ, but other programs may be the cause." if differences else ""
        return _Told("Cannot tell.", seen or "Other programs may hide a difference.", "cannot tell")
    if differences:
        first, *more = differences
        return _Told(f"{side} has {first}.", f"It has {more[0]}." if more else "", f"{side}: {first}")
    measure, rows = next(iter(found.items()))
    limits = [limit for row in rows for limit in (row.low, row.high) if limit is not None]
    if not rows or len(limits) < 2 * len(rows):
        return _Told("Cannot tell.", changes.no_range(FEWEST, "run"), "cannot tell")
    where = f"in {measure.noun}"
    return _Told(*changes.not_shown("difference", rows, max(map(abs, limits)), where, f" {where}"))


def _difference(measure: _Measure, rows: Sequence[Row]) -> str:
    """`18 to 22 % higher throughput in 2 of 4 loads`; empty if every range includes no change."""
    moved = [row.change for row in rows if row.shows != "nothing" and row.change is not None]
    if not moved:
        return ""
    up, loads = sum(change > 0 for change in moved), count(len(rows), "load")
    if 0 < up < len(moved):
        return f"{measure.up} {measure.noun} in {up} of {loads}, {measure.down} in {len(moved) - up}"
    sizes = digits.span(map(abs, moved), digits.points)
    where = "" if len(moved) == len(rows) else f" in {len(moved)} of {loads}"
    return f"{sizes} % {measure.up if up else measure.down} {measure.noun}{where}"


def _errors(a: Side, b: Side) -> list[Doubt]:
    """Requests that failed have no latency, so a side that fails them can look faster."""
    found = []
    for name, side in compare.called(a, b):
        loads = [load for run in side for load in each(frames.headline(run)) if load.requests]
        if (most := max((load.errors / load.requests for load in loads), default=0.0)) > ERROR_LIMIT:
            share = digits.percent(most, math.ceil)
            phrase = f"Up to {share} of the requests of {name} failed: latency leaves them out"
            found.append(Doubt(phrase=phrase, tag="errors"))
    return found


def _disturbed(a: Side, b: Side) -> list[Doubt]:
    runs, found = [*a, *b], []
    if taken := sum(shared(run) is not None for run in runs):
        phrase = f"Other programs used the CPU in {taken} of {len(runs)} runs: times and rates may be off"
        found.append(Doubt(phrase=phrase, tag="shared CPU"))
    if unknown := sum(bool(frames.unaccounted(run)) for run in runs):
        phrase = f"For {unknown} of {len(runs)} runs it is unknown whether other programs used the machine"
        found.append(Doubt(phrase=phrase, tag="CPU unknown"))
    return found


def _confounded(a: Side, b: Side) -> list[Doubt]:
    found = []
    if mixed := compare.mixed(a, b):
        phrase = f"Runs of one side differ in {_named(mixed)}: they do not repeat one measurement"
        found.append(Doubt(phrase=phrase, tag="mixed side"))
    if len(differing := _differing(a, b)) > 1:
        things = "things" if servers.differences(a, b) else "parameters"
        phrase = f"{len(differing)} {things} differ: any of them may be the cause of a difference"
        found.append(Doubt(phrase=phrase, tag=f"{len(differing)} things differ"))
    return found


def _differing(a: Side, b: Side) -> list[str]:
    rows = [row for row in each(compare.parameters(a, b)) if row.parameter != "seed"]
    places = {name: place for place, name in enumerate(_OF_THE_LOAD)}
    # One that an earlier release did not record may not differ at all.
    rows.sort(key=lambda row: (row.A is None or row.B is None, places.get(row.parameter.split()[0], len(places))))
    return [f"{row.parameter} ({_value(row.A)} → {_value(row.B)})" for row in rows]


def _value(parameter: object) -> str:
    """A run of an earlier release lacks the parameters that came later."""
    return "not recorded" if parameter is None else str(parameter) or "empty"


def _named(names: Sequence[str]) -> str:
    more = f" and {len(names) - _MOST_NAMED} more" if len(names) > _MOST_NAMED else ""
    return ", ".join(names[:_MOST_NAMED]) + more


def _what_differs(a: Side, b: Side) -> Next:
    same = "No parameter differs. A difference would come from the machine, or from another version of the software."
    if all(run.experiment == IMPORTED for run in (*a, *b)):
        is_noted = all(run.record.label or run.record.note for run in (*a, *b))
        same = "Imported runs do not say." + ("" if is_noted else " Give them a label or a note to remember it.")
    elif servers.are_known([*a, *b]):
        same = "No parameter differs, nor any setting or index that labkit notes. The data or the machine may."
    differing = _differing(a, b)
    return Next(question="What was changed?", answer=f"{_named(differing)}." if differing else same)


def _runs(a: Side, b: Side) -> str:
    return f"{count(len(a), 'run')} a side" if len(a) == len(b) else f"{count(len(a), 'run')} against {len(b)}"


def _how_sure(a: Side, b: Side) -> Next:
    if min(len(a), len(b)) >= FEWEST:
        said = f"{_runs(a, b)}. Each run counts as one value, so the ranges include the noise between runs."
        return Next(question="How sure is this?", answer=said)
    said = f"Runs with the same parameters differ too. By how much shows only with {FEWEST} runs of each."
    return Next(question="Why more runs?", answer=said, command="labkit compare A1,A2,A3 B1,B2,B3")
