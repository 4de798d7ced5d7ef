"""What imported requests show: whether the sides differ, or how fast the only one was."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sequence

from labkit._internal.units import count
from labkit.analysis import frames
from labkit.analysis.answers import changes, digits, doubts, loads, offered_rates
from labkit.analysis.charts import Bar, Bars, Changes, Chart
from labkit.analysis.frames.recorded import groups
from labkit.analysis.frames.rows import each, grouped, matching
from labkit.analysis.statistics import compare, intervals
from labkit.analysis.thresholds import measures, written
from labkit.experiments.imported.findings import blocks
from labkit.experiments.imported.recording import WHOLE
from labkit.results.schema import ImportedBlock
from labkit.results.schema.answer import Answer, Better, Doubt, Next, Row
from labkit.results.store import Run

_RATE, _MEAN, _P50, _P99 = "requests/s", "mean, ms", "p50, ms", "p99, ms"
_MEASURES: dict[str, tuple[str, Better]] = {
    "requests_per_s": (_RATE, "more"),
    "mean_ms": (_MEAN, "less"),
    "p50_ms": (_P50, "less"),
    "p99_ms": (_P99, "less"),
}
_NOUNS = {_RATE: "throughput", _MEAN: "mean latency", _P50: "median latency", _P99: "p99 latency"}
Said = tuple[str, str, str]
"""`says`, `adds` and `short` of an answer."""


def answer(run: Run) -> Answer:
    """With several sides, each against the first."""
    return loads.if_answered(_answer)(run) if compare.comparisons(run) else _answer(run)


def _answer(run: Run) -> Answer:
    every = blocks(run)
    first, *others = dict.fromkeys(block.arm for block in every)
    changed = list(_changes(run)) if others else []
    rows = [row for _, row in changed] if others else list(_figures(run))
    sides = grouped(changed, lambda pair: pair[0]).values()
    offered = [offered_rates.among([row for _, row in side], every) for side in sides]
    given = [row for side in offered for row in side.undeciding]
    other_loads = [row for side in offered for row in side.other_loads]
    says, adds, short = _differences(rows, first, given, other_loads) if others else _alone(run)
    rounds = len({block.round for block in every})
    # Where rows are too many, what is shown stays, then the median; the mean goes first.
    kept = sorted(rows, key=lambda row: (row.shows == "nothing", row.measure == _MEAN, row.measure != _P50))[
        : changes.MOST_ROWS
    ]
    return Answer(
        question=f"Does {others[0] if len(others) == 1 else 'a side'} differ from {first}?"
        if others
        else "How fast were these requests?",
        says=says,
        adds=adds,
        short=short,
        setup=f"{run.parameter('tool', str)}, {count(rounds, 'piece' if all(b.cut for b in every) else 'round')}",
        rows=tuple(row for row in rows if row in kept),
        sides=(first, others[0] if len(others) == 1 else "other") if others else ("", ""),
        doubts=tuple(_doubts(run, other_loads)),
        next=(_how_sure(every),),
        notes=tuple(_notes(every)),
    )


def picture(run: Run) -> Chart | None:
    """The changes with their ranges; without any, the latencies of each side."""
    found = answer(run)
    if any(row.change is not None for row in found.rows):
        return Changes(found.rows, found.sides, "piece" if all(block.cut for block in blocks(run)) else "round")
    loads = list(each(frames.headline(run)))[: changes.MOST_ROWS]
    bars = [
        Bar(f"{_label(run, load.workload, load.arm)}, {name}", digits.known(getattr(load, f"{name}_ms")))
        for load in loads
        for name in (("p50", "p90", "p95", "p99") if len(loads) == 1 else ("p50", "p99"))
    ]
    return Bars("Latency, ms", bars)


def _label(run: Run, workload: str, side: str, *, sides_from: int = 2) -> str:
    """What tells a load from the others of the run."""
    several = len({block.arm for block in blocks(run)}) >= sides_from
    return ", ".join([side] * several + [workload] * (workload != WHOLE or not several))


def _changes(run: Run) -> Iterator[tuple[str, Row]]:
    """Each with its side."""
    rounds = frames.rounds(run)
    for metric, (measure, better) in _MEASURES.items():
        for found in each(compare.arms(run, [metric])):
            pairs = changes.pairs(matching(rounds, workload=found.workload), found.arm, found.against, metric)
            row = changes.paired(_label(run, found.workload, found.arm, sides_from=3), measure, better, *pairs)
            low, high = found.relative_low, found.relative_high
            if low < -0.9 and high > 9:  # from a tenth to ten times as much
                low = high = math.nan
            yield found.arm, row.changed(low=digits.known(low), high=digits.known(high))


def _figures(run: Run) -> Iterator[Row]:
    """Of all requests, as other tools report them, with the ranges by which thresholds are judged."""
    limits, _ = written.read(["requests/s > 1", "mean < 1 ms", "p50 < 1 ms", "p99 < 1 ms"])
    for limit, (measure, _) in zip(limits, _MEASURES.values(), strict=True):
        for workload, _, mine in groups(run):
            found = measures.of_load(limit, [[block] for block in mine])
            slowest_ms = max((block.slowest_ms for block in mine if block.right), default=math.inf)
            is_useful = not found.why and not found.is_too_wide and (measure == _RATE or found.high <= slowest_ms)
            low, high = map(digits.known, (found.low, found.high)) if is_useful else (None, None)
            yield Row(label=workload, measure=measure, value=digits.known(found.value), low=low, high=high)


def _alone(run: Run) -> Said:
    loads = frames.headline(run)
    rate = f"{digits.figure(float(loads['requests_per_s'].sum()))} requests a second"
    if loads["p99_ms"].isna().all():
        return "No request succeeded.", "", "no request succeeded"
    p50, p99 = (digits.duration(loads[name].max()) for name in ("p50_ms", "p99_ms"))
    adds = f"Half of the answers took up to {p50}, and 99 % up to {p99}{', in every workload' * (len(loads) > 1)}."
    return f"{rate}.", adds, f"{rate}, p99 {p99}"


def _differences(rows: Sequence[Row], first: str, given: Sequence[Row], other_loads: Sequence[Row]) -> Said:
    """Throughput or the median decides, whichever moved more: of four figures, one would too often differ by chance."""
    if not rows:
        return "Cannot tell.", "The sides have no workload and round in common.", "nothing compared"
    ranged = [row for row in rows if row.low is not None and row not in given]
    usual = _P50 if any(row.measure == _P50 for row in ranged) else _MEAN
    deciding = [row for row in ranged if row.measure in (_RATE, usual)]
    if not deciding:
        rounds = min(len(row.rounds) for row in rows if row.measure == _RATE)
        unequal = "The rounds differ too much, or not at all: there is no useful confidence interval."
        return "Cannot tell.", changes.no_range(rounds) if rounds < intervals.FEWEST else unequal, "cannot tell"
    moved = sorted(
        (row for row in deciding if row.shows != "nothing"), key=lambda row: -abs(math.log1p(row.change or 0))
    )
    if not moved:
        mine = [row for row in deciding if row.measure == usual] or deciding
        most, where = max(max(abs(row.low or 0), abs(row.high or 0)) for row in mine), f"in {_NOUNS[mine[0].measure]}"
        says, adds, short = changes.not_shown("difference", mine, most, where, f" {where}")
        tails = [row for row in ranged if row.measure == _P99 and row.shows != "nothing"]
        if other := next(iter([*tails, *other_loads]), None):
            short = f"only {_moved(other)}" if tails else f"no difference shown {where}"
            return f"No difference shown {where}.", f"But it has {_moved(other)}.", short
        return says, adds, short
    best = next((row for row in moved if _stands_out(row, among=len(deciding))), None)
    if best is None:
        chance = f"That may be chance, as {len(deciding)} figures were compared."
        return f"Perhaps: {_moved(moved[0])}.", chance, f"perhaps {_moved(moved[0])}"
    tails = [row for row in ranged if row.measure == _P99]
    more = [row for row in (*moved, *other_loads, *tails) if row.label == best.label]
    second = next((row for row in more if row.shows != "nothing" and row is not best), None)
    return (
        f"Yes: {_moved(best)}.",
        f"It also has {_moved(second, named=False)}." if second else "",
        f"{_moved(best)} against {first}",
    )


def _stands_out(row: Row, among: int) -> bool:
    """Whether its range excludes no change also when the 5 % risk of error is divided among so many rows."""
    middle, high = math.log1p(row.change or 0), math.log1p(row.high or 0)
    return abs(middle) > (high - middle) * intervals.wider_for(among, len(row.rounds))


def _moved(row: Row, *, named: bool = True) -> str:
    """`12 % lower throughput`, `6.3 times the median latency for login`."""
    change, noun = row.change or 0.0, _NOUNS[row.measure]
    said = f"{digits.points(change)} % {'higher' if change > 0 else 'lower'} {noun}"
    if change >= 1:
        said = f"{digits.rough(1 + change)} times the {noun}"
    return f"{said} for {row.label}" if named and row.label != WHOLE else said


def _doubts(run: Run, other_loads: Sequence[Row]) -> Iterator[Doubt]:
    every = blocks(run)
    if other_loads and not frames.validity(run):  # requests that fail lower the throughput too
        yield offered_rates.OTHER_LOADS
    for phrase in dict.fromkeys(phrase for block in every for phrase in block.doubts):
        yield Doubt(phrase=phrase, tag="see the log")
    sides = grouped(every, lambda block: block.arm).values()
    spans = sorted((min(block.from_ns for block in side), max(block.to_ns for block in side)) for side in sides)
    if any(earlier[1] <= later[0] for earlier, later in itertools.pairwise(spans)):
        phrase = "The sides did not take turns: whatever else changed in between looks like their difference"
        yield Doubt(phrase=phrase, tag="not in turns")
    if any(block.cut for block in every):
        phrase = "The rounds are pieces of a recording: they do not show how one test differs from the next"
        yield Doubt(phrase=phrase, tag="pieces")
    elif (fewest := min(map(len, grouped(every, lambda block: block.cell).values()))) < intervals.FEWEST:
        yield doubts.no_range(fewest)
    yield from doubts.few_errors(run)


def _how_sure(every: Sequence[ImportedBlock]) -> Next:
    said = "Each round counts as one value, so the ranges include the noise between rounds."
    if factors := [block.widened_by for block in every if block.cut]:
        times = digits.span(factors, digits.rough)
        said = f"Pieces may resemble their neighbours, so the confidence intervals were made {times} times as wide."
        if times == "1":
            said = "The pieces do not resemble their neighbours, so the confidence intervals were hardly widened."
        said += " Three tests a side, in turns, tell more."
    elif len({block.round for block in every}) < intervals.FEWEST:
        said = "There are too few requests, or seconds, to cut rounds out of them."
    return Next(question="How sure is this?", answer=said, section="Each round")


def _notes(every: Sequence[ImportedBlock]) -> Iterator[str]:
    yield from dict.fromkeys(remark for block in every for remark in block.remarks)
    if sampled := [block.one_in for block in every if block.one_in > 1]:
        one_in = digits.span(sampled, digits.rough)
        yield f"The log holds one in {one_in} transactions: requests/s is scaled up, counts are those of the log."
    if not all(block.errors_recorded for block in every):
        yield "Nobody recorded which requests failed: errors are unknown, and all requests count as answered."
    sides = grouped(every, lambda block: block.arm).values()
    workloads = [{block.workload for block in side} for side in sides]
    if lone := sorted(set().union(*(workloads[0] ^ other for other in workloads[1:]))):
        yield f"Not on both sides, and left out of the differences: {', '.join(lone)}."
    numbers = [{block.round for block in side} for side in sides]
    if alone := set().union(*(numbers[0] ^ other for other in numbers[1:])):
        yield f"{count(len(alone), 'round is', 'rounds are')} not on both sides, and left out of the differences."
