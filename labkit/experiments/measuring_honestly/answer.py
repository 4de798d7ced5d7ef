"""The answer of measuring-honestly: what the p99 of each kind of load shows of a stall."""

from __future__ import annotations

import math
from typing import Any

from labkit._internal.units import count
from labkit.analysis import frames
from labkit.analysis.answers import digits
from labkit.analysis.charts import Axis, Beside, Chart, Mark, Plot, Series, Tone
from labkit.analysis.frames.rows import each
from labkit.analysis.statistics.intervals import most_by_chance
from labkit.experiments.measuring_honestly import findings
from labkit.results.checkers.comparisons import CLOSED, OPEN
from labkit.results.schema.answer import Answer, Doubt, Next, Row
from labkit.results.store import Run

SLOW = 0.1
"""A latency below this share of a stall's length shows nothing of the stall."""
_SIDES = {CLOSED: "closed loop", OPEN: "constant rate"}
_TITLES: dict[str, tuple[str, Tone]] = {
    CLOSED: ("Closed loop: users wait", "blue"),
    OPEN: ("Constant rate: requests keep coming", "red"),
}
_COLUMNS = 100


def answer(run: Run) -> Answer:
    """Of the two blocks in which the server stalled; the other pitfalls are the next questions."""
    loads = _loads(run)
    stalls = {arm: when for arm in loads if (when := findings.stall(run, arm))}
    asked, notes = _noise(run)
    others = (*_averaging(run, loads), asked)
    if reason := _unknown(loads, stalls):
        return Answer(
            question="Does a load test show that the server stalled?",
            says="Cannot tell.",
            adds=reason,
            short="cannot tell: no stall measured",
            doubts=_littles_law(run),
            next=others,
            notes=notes,
        )
    lasted = [1e3 * (end - begin) for begin, end in stalls.values()]
    slow_ms = SLOW * min(lasted)
    slow = [findings.slower(run, arm, slow_ms) for arm in _SIDES]
    closed, opened = loads[CLOSED], loads[OPEN]
    p99 = [digits.duration(load.p99_ms) for load in (closed, opened)]
    says, adds = _heading(closed.p99_ms, opened.p99_ms, slow_ms)
    counted = (
        f"{slow[0]:,} of the loop's {closed.requests:,} requests were slow, and {slow[1]:,} of {opened.requests:,} at "
        "a constant rate. Users who wait send nothing."
    )
    return Answer(
        question=f"Does a load test show that the server stalled for {digits.duration(min(lasted))}?",
        says=says,
        adds=adds,
        short=f"p99 of a stall: closed loop {p99[0]}, constant rate {p99[1]}",
        rows=(
            _row("latency", "p99, ms", closed.p99_ms, opened.p99_ms),
            _row("service time", "p99, ms", closed.service_p99_ms, opened.service_p99_ms),
            Row(label=f"slower than {digits.duration(slow_ms)}", measure="requests", before=slow[0], value=slow[1]),
            Row(label="all", measure="requests", before=int(closed.requests), value=int(opened.requests)),
            _row("stall", "ms", *lasted),
        ),
        sides=(_SIDES[CLOSED], _SIDES[OPEN]),
        doubts=_littles_law(run),
        next=(
            Next(question="How many requests met the stall?", answer=counted, section="Coordinated omission"),
            *others,
        ),
        notes=notes,
    )


def picture(run: Run) -> Chart | None:
    """The slowest request of each moment under both loads, on one scale, with the stall and the p99."""
    loads = {arm: load for arm, load in _loads(run).items() if load.requests}
    y = Axis(unit="ms", high=1.2 * max((load.max_ms for load in loads.values()), default=0))
    plots = []
    for arm, load in loads.items():
        title, tone = _TITLES[arm]
        spans = findings.moments(run, arm, load.measured_s / _COLUMNS)
        series = Series("slowest request", spans["second"].tolist(), spans["max_ms"].tolist(), tone, "columns")
        marks = [Mark(f"p99: {digits.duration(load.p99_ms)}", y=load.p99_ms, tone=tone)]
        if when := findings.stall(run, arm):
            marks.append(Mark("stall", x=when[0], until=when[1]))
        x = Axis("when the request was due", "s", high=load.measured_s)
        plots.append(Plot(title, [series], x, y, marks, hint="slowest request, ms", height=12))
    return Beside(plots) if plots else None


def _loads(run: Run) -> dict[str, Any]:
    """The rows of `frames.headline` for the two loads, as far as they were measured."""
    found = {row.arm: row for row in each(frames.headline(run))}
    return {arm: found[arm] for arm in _SIDES if arm in found}


def _unknown(loads: dict[str, Any], stalls: dict[str, tuple[float, float]]) -> str:
    """Why the two loads cannot be compared; empty if they can."""
    if len(loads) < len(_SIDES):
        return "The run was cut off before both loads were measured."
    if missed := [f"the {name}" for arm, name in _SIDES.items() if arm not in stalls]:
        return f"No stall fell into the measured part of {' or '.join(missed)}."
    return "" if all(load.requests for load in loads.values()) else "One load got no correct answer."


def _heading(closed_ms: float, open_ms: float, slow_ms: float) -> tuple[str, str]:
    closed, opened = digits.duration(closed_ms), digits.duration(open_ms)
    if max(closed_ms, open_ms) <= slow_ms:
        return "Neither p99 shows it.", f"It was {closed} in a closed loop and {opened} at a constant rate."
    if closed_ms <= slow_ms:
        return f"A closed loop hides it: its p99 was {closed}.", f"At a constant rate the p99 was {opened}."
    if closed_ms < open_ms / 2:  # beside a short stall, an ordinary p99 is above `slow_ms` too
        return f"A closed loop hides most of it: its p99 was {closed}.", f"At a constant rate the p99 was {opened}."
    return f"Here the closed loop did not hide it: its p99 was {closed}.", f"At a constant rate it was {opened}."


def _row(label: str, measure: str, closed: float, opened: float) -> Row:
    return Row(label=label, measure=measure, before=digits.known(closed), value=digits.known(opened))


def _averaging(run: Run, loads: dict[str, Any]) -> list[Next]:
    if OPEN not in loads or not loads[OPEN].requests:
        return []
    worst = max(each(findings.averaged(run, OPEN)), key=lambda row: abs(math.log(row.averaged_ms / row.pooled_ms)))
    said = (
        f"No. The mean p99 of {worst.span_s:g} s spans was {digits.duration(worst.averaged_ms)}; "
        f"the p99 of all requests was {digits.duration(worst.pooled_ms)}."
    )
    return [Next(question="Can I average percentiles?", answer=said, section="Percentiles are not averaged")]


def _littles_law(run: Run) -> tuple[Doubt, ...]:
    """Of the blocks that are run to check it: those that are named after their users."""
    found = frames.littles_law(run)
    off = found.loc[found["arm"].str.fullmatch(r"[0-9,]+ users?") & ~found["ok"], "deviation_percent"].abs()
    if off.empty:
        return ()
    size = digits.percent(off.max() / 100)
    return (Doubt(phrase=f"Little's law is off by up to {size}: requests may be lost or mistimed", tag="Little's law"),)


def _noise(run: Run) -> tuple[Next, tuple[str, ...]]:
    """How often the server differed from itself, and a note on how small a difference that noise hides."""
    same, notes = findings.self_comparisons(run), []
    wrong, likely = int(same["differs"].sum()), most_by_chance(len(same))
    said = f"In {wrong} of {count(len(same), 'comparison')} the server seemed to differ from itself. "
    if same.empty:
        said = "No comparison of the server with itself was finished."
    elif wrong <= likely:
        said += f"Chance explains up to {likely}."
    else:
        said += f"Chance explains only {likely}: the ranges are too narrow here."
    if len(widths := (same["relative_high"] - same["relative_low"]).dropna()):
        pairs, half = count(int(same["n"].iloc[0]), "pair"), digits.points(float(widths.median()) / 2)
        notes.append(f"With {pairs} of rounds, a real difference of {half} % would be missed about half of the time.")
    asked = Next(question="Can noise look like a result?", answer=said, section="Noise: a server against itself")
    return asked, tuple(notes)
