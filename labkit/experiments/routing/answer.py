"""The answer of routing: a balancer against round-robin in the code, in normal operation and in failures."""

from __future__ import annotations

from collections.abc import Sequence

import pandas as pd

from labkit._internal.units import count, named
from labkit.analysis import frames
from labkit.analysis.answers import changes, digits, doubts, loads
from labkit.analysis.charts import Axis, Changes, Chart, Plot, Series, Tone
from labkit.analysis.frames.rows import each
from labkit.experiments.routing.costs import costs, is_balancer
from labkit.experiments.routing.troubles import bad_seconds, of_writes, routes, troubles
from labkit.experiments.service import mutex
from labkit.results.checkers.comparisons import IN_TURN
from labkit.results.schema.answer import Answer, Doubt, Next, Row
from labkit.results.store import Run

_MOST_ROWS = 6
_NORMAL, _TROUBLE = "What does each route cost in normal operation?", "What does each route do in trouble?"
_WHEN = {"alike": "In normal operation", "slowed": "With one slow replica", "behind": "With one replica behind"}


def answer(run: Run) -> Answer:
    """Of the balancers, under the first load; of all other routes where no balancer was measured."""
    found = costs(run)
    condition = "alike" if (found["condition"] == "alike").any() else str(found["condition"].iloc[0])
    workloads = found.loc[found["condition"] == condition, "workload"].unique()
    rows = sorted(_rows(run, condition), key=lambda row: not is_balancer(row.label))
    balancers = [row for row in rows if is_balancer(row.label)]
    asked, bad_s = balancers or rows, bad_seconds(run)
    load = f" ({workloads[0].rpartition(', ')[0]})" if len(workloads) > 1 else ""
    who = asked[0].label if len(asked) == 1 else "balancers" if balancers else "other routes"
    reads = _reads(asked)
    # Where the routes differ, `reads` names them itself.
    whose = "" if " with " in reads else f" with {named([row.label for row in asked], 'route')}"
    return Answer(
        question=f"Does {'a balancer' if balancers else 'another route'} do better than {IN_TURN} in the code?",
        says=f"{_WHEN[condition]}{load}: {reads}{whose}." if rows else "Nothing was compared.",
        adds=_in_failures(run, asked) if rows else f"Name {IN_TURN} and another route in `routes`.",
        short=f"{who} against {IN_TURN}: {reads}" if rows else "nothing compared",
        setup=loads.setup(run),
        rows=tuple(_with_trouble(row, bad_s) for row in rows[:_MOST_ROWS]),
        sides=(IN_TURN, "this route"),
        doubts=(*_no_range(asked), *doubts.generator_busy(run), *_few_trials(run)),
        next=(*_slow(run), *_least_trouble(run), *_old_data(run)) or (loads.how_sure(rows, _NORMAL),),
        notes=(*mutex.note(run), *_not_tried(run)),
    )


def picture(run: Run) -> Chart | None:
    """CPU against seconds of trouble; without these, the requests per second."""
    found = routes(run).dropna()
    if found.empty:
        said = answer(run)
        return Changes(said.rows, said.sides) if said.rows else None
    between = found["route"].map(is_balancer).astype(bool)
    kinds: list[tuple[str, Tone, pd.DataFrame]] = [
        ("the client chooses", "blue", found[~between]),
        ("a balancer chooses", "red", found[between]),
    ]
    dots = [
        Series(name, list(rows["cpu_us"]), list(rows["bad_s"]), tone, "dots", labels=list(rows["route"]))
        for name, tone, rows in kinds
        if len(rows)
    ]
    least, most = float(found["cpu_us"].min()), float(found["cpu_us"].max())
    room = max(most - least, most / 10) / 10
    cpu = Axis("CPU per request in normal operation", "µs", low=max(0.0, least - room), high=most + room)
    hint = "mean of each kind of failure, summed; lower left is better"
    return Plot("Seconds in which reads failed or hung", dots, cpu, Axis(unit="s"), hint=hint, height=15)


def _rows(run: Run, condition: str) -> list[Row]:
    """Each route against round-robin in the same rounds, under the first load."""
    found, rounds = costs(run), frames.rounds(run)
    mine = rounds[rounds["workload"].isin(found.loc[found["condition"] == condition, "workload"].head(1))]
    rates = {str(arm): its.groupby("round")["requests_per_s"].first() for arm, its in mine.groupby("arm", sort=False)}
    if (before := rates.pop(IN_TURN, None)) is None:
        return []
    return [
        changes.paired(route, "requests/s", "more", before[both], after[both])
        for route, after in rates.items()
        if len(both := before.index.intersection(after.index))
    ]


def _reads(rows: Sequence[Row]) -> str:
    """What their ranges show: `16 % fewer reads`."""
    moved = [some for shows in ("better", "worse") if (some := [row for row in rows if row.shows == shows])]
    if not moved or len(moved[0]) == len(rows):
        return changes.gain(rows).short
    return ", ".join(f"{changes.gain(some).short} with {named([row.label for row in some], 'route')}" for some in moved)


def _in_failures(run: Run, rows: Sequence[Row]) -> str:
    bad_s = bad_seconds(run)
    theirs = [bad_s[row.label] for row in rows if row.label in bad_s]
    if not theirs or IN_TURN not in bad_s:
        return "No failure was tried."
    span = digits.span(theirs, digits.rough)
    return f"{_failures(run)}, reads failed or hung for {span} s instead of {_seconds(bad_s[IN_TURN])}."


def _failures(run: Run) -> str:
    """The seconds of a route are the mean over the trials of each kind of failure, summed over the kinds."""
    found = troubles(run)
    reads = found[~found["trouble"].map(of_writes)]
    kinds, fewest, most = reads["trouble"].nunique(), reads["trials"].min(), reads["trials"].max()
    if kinds > 1:
        return f"Across {kinds} failures" + ", on average" * int(most > 1)
    if most == 1:
        return "In one failure"
    return f"On average over {fewest}{' or more' * int(most > fewest)} failures"


def _with_trouble(row: Row, bad_s: dict[str, float]) -> Row:
    return row.model_copy(update={"remark": f"{_seconds(bad_s[row.label])} of trouble"}) if row.label in bad_s else row


def _seconds(seconds: float) -> str:
    return f"{digits.figure(seconds, 2)} s"


def _no_range(rows: Sequence[Row]) -> list[Doubt]:
    return [doubts.no_range(len(row.rounds)) for row in rows if row.low is None][:1]


def _few_trials(run: Run) -> list[Doubt]:
    if (found := troubles(run)).empty:
        return []
    trials = count(int(found["trials"].min()), "trial")
    return [Doubt(phrase=f"The seconds come from {trials} of each failure, and have no range", tag=trials)]


def _slow(run: Run) -> list[Next]:
    if not (rows := _rows(run, "slowed")):
        return []
    said = f"No route is shown to answer more reads than {IN_TURN}."
    if better := [row for row in rows if row.shows == "better"]:
        best = max(better, key=lambda row: row.change or 0.0)
        said = f"{best.label} answers {changes.gain([best]).short} than {IN_TURN} ({digits.range_of(best)} %)."
    return [Next(question="What if one replica is slow?", answer=said, section=_NORMAL)]


def _least_trouble(run: Run) -> list[Next]:
    if len(bad_s := bad_seconds(run)) < 2:
        return []
    ends = _ends({route: (value, _seconds(value)) for route, value in bad_s.items()})
    said = f"{_failures(run)}, reads failed or hung for {ends}."
    return [Next(question="Which route had the least trouble?", answer=said, section=_TROUBLE)]


def _old_data(run: Run) -> list[Next]:
    found = troubles(run)
    behind = found[(found["trouble"] == "behind") & found["misled"].notna()]
    if behind.empty:
        return []
    shares = _ends({row.route: (row.misled, digits.percent(row.misled)) for row in each(behind)})
    said = f"The share of reads that went to a replica that was behind: {shares}."
    return [Next(question="How many reads get old data?", answer=said, section=_TROUBLE)]


def _ends(figures: dict[str, tuple[float, str]]) -> str:
    """Of route -> (value, its words): the least and the most. Routes with the same words are named together."""
    ends = dict.fromkeys(pick(figures.values())[1] for pick in (min, max))
    return ", ".join(
        f"{end} with {named([r for r, (_, said) in figures.items() if said == end], 'route')}" for end in ends
    )


def _not_tried(run: Run) -> list[str]:
    left_out = [f"{part.what} ({part.reason})" for part in run.record.left_out]
    return [f"Not tried: {'; '.join(left_out)}."] if left_out else []
