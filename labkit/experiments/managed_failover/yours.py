"""The answer for one's own cluster, fault or proxy: the outage is the writers' whole one, and nothing is chosen."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from labkit._internal.units import count
from labkit.analysis.answers import digits
from labkit.analysis.charts import Bar, Bars, Chart, Part
from labkit.analysis.frames.managed import trials
from labkit.analysis.frames.rows import each
from labkit.analysis.statistics.intervals import share_at_most
from labkit.experiments.managed_failover.findings import cells
from labkit.results.checkers.acknowledged import PAUSE_NS
from labkit.results.schema import ManagedBlock
from labkit.results.schema.answer import Answer, Doubt, Next
from labkit.results.store import Run

QUESTION = "How long do writes stop when your cluster fails, and what is lost?"
_MOST_BARS = 12


def applies(run: Run) -> bool:
    return bool(run.parameters.get("fault_command") or run.parameters.get("through"))


def answer(run: Run, general: Answer) -> Answer:
    """`general` is what would be said of any manager."""
    (cell,), through = each(cells(run)), run.parameters.get("through")
    outage = _time(cell.rto_p50_ms)
    if not cell.timed or math.isinf(cell.rto_p50_ms):
        says = "Writes did not come back." if cell.timed else "How long writes stopped is unknown."
    elif not trials(run)["failed_over"].any() and cell.rto_max_ms <= PAUSE_NS / 1e6:
        says = f"Writes went on: their longest pause took {_time(cell.rto_max_ms)}."
    elif cell.timed == 1:
        says = f"Writes stopped for {outage}."
    else:
        says = f"Writes stopped for {outage} (median of {cell.timed} trials; longest: {_time(cell.rto_max_ms)})."
    lost, divided, _ = general.next
    return general.changed(
        question=QUESTION,
        says=says,
        short=f"no writes for {outage}" if math.isfinite(cell.rto_p50_ms) else "outage unknown",
        setup=f"{cell.mode}/{cell.level}" + f", through {through}" * bool(through),
        rows=[row.changed(label="your cluster", **_median_s(cell)) for row in general.rows],
        doubts=[*_doubts(run, cell), *(each for each in general.doubts if each.tag in ("no end", "no writes"))],
        next=(lost, divided, _spread(cell)),
        notes=[f"Times leave out the {count(cell.disturbed, 'trial')} that other programs disturbed."]
        * bool(cell.disturbed),
    )


def _median_s(cell: Any) -> dict[str, float | None]:
    value, low, high = (digits.known(ms / 1e3) for ms in (cell.rto_p50_ms, cell.rto_low_ms, cell.rto_high_ms))
    return {"value": value, "low": None if high is None else low, "high": high}


def _doubts(run: Run, cell: Any) -> list[Doubt]:
    found, tried = [], count(cell.trials, "trial")
    if stayed := int((~trials(run)["failed_over"]).sum()):
        found.append(Doubt(phrase=f"In {stayed} of {tried} no other server became primary", tag="no failover"))
    # Of the outages that ended after the repair had begun: whether they also began after that.
    late = [
        (block.last_before_ns or 0) > block.healed_ns
        for block in run.blocks_of(ManagedBlock)
        if block.healed_ns is not None and block.healed_ns < (block.first_after_ns or 0)
    ]
    if lasted := late.count(False):
        phrase = f"In {lasted} of {tried} the outage lasted into the repair: it includes labkit's wait for that"
        found.append(Doubt(phrase=phrase, tag="until repair"))
    if caused := late.count(True):
        phrase = f"In {caused} of {tried} the longest pause came after the repair began, not with the fault"
        found.append(Doubt(phrase=phrase, tag="in repair"))
    if cell.timed and math.isnan(cell.rto_low_ms):
        found.append(Doubt(phrase=f"Only {count(cell.timed, 'timed trial')}: a range takes 6", tag="few trials"))
    return found


def _spread(cell: Any) -> Next:
    said = "Unknown: no trial was timed."
    if cell.timed:
        # Outages beyond the longest are a kind of trial that was seen in none.
        longer = digits.percent(share_at_most(0, cell.timed), math.ceil)
        said = f"The shortest outage took {_time(cell.rto_min_ms)}."
        if math.isfinite(cell.rto_max_ms):
            longest = f"The longest of {count(cell.timed, 'outage')} took {_time(cell.rto_max_ms)}."
            said = f"{longest} Up to {longer} of such outages could take longer."
    return Next(question="How long can it take?", answer=said, section="How long could nobody write?")


def _time(ms: float) -> str:
    return "no end" if np.isinf(ms) else "unknown" if np.isnan(ms) else digits.duration(ms)


def picture(run: Run) -> Chart | None:
    """The outage of each trial, shortest first; of many trials, some at even distances."""
    every = trials(run)
    timed = list(each(every[~every["disturbed"] & np.isfinite(every["rto_ms"])].sort_values("rto_ms")))
    if not timed:
        return None
    places = np.linspace(0, len(timed) - 1, min(len(timed), _MOST_BARS)).round().astype(int)
    some = f"; {len(places)} of {len(timed)} trials, from the shortest to the longest" * (len(places) < len(timed))
    bars = [_bar(timed[place]) for place in places]
    return Bars("The outage in each trial", bars, f"time without a confirmed row{some}")


def _bar(trial: Any) -> Bar:
    parts = []
    if np.isfinite(later := trial.client_ms):
        first = trial.rto_ms - later
        reach = "until writers reach it" + " through your proxy" * trial.through
        parts = [
            Part("until a primary takes writes", first, _time(first), "blue"),
            Part(reach, later, _time(later), "sky"),
        ]
    lost = f"{count(trial.lost, 'row')} lost" * bool(trial.lost)
    return Bar(f"trial {trial.block}", trial.rto_ms, _time(trial.rto_ms), lost, parts=parts)
