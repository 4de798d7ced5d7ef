"""The answer of managed-failover: how long writes stop with each manager, and what is lost.

Managers are compared by when a primary takes writes again: the time that writers need to find it is left out.
labkit's own steps stand last, as the floor.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import pandas as pd

from labkit._internal.units import count
from labkit.analysis.answers import digits
from labkit.analysis.charts import Bar, Bars, Beside, Chart, Part
from labkit.analysis.frames.cells import waiting
from labkit.analysis.frames.managed import FLOOR, trials, watched
from labkit.analysis.frames.rows import each
from labkit.analysis.statistics.intervals import share_at_most
from labkit.experiments.managed_failover import yours
from labkit.experiments.managed_failover.choice import SOONEST, UNDECIDED, choices
from labkit.experiments.managed_failover.findings import arms, cells
from labkit.results.schema.answer import Answer, Doubt, Next, Row
from labkit.results.store import Run

QUESTION = "How long do writes stop after a fault, with each cluster manager?"
_USUAL = "node-killed"
_SILENT = ("host-silent", "primary-cut-off")
"""After these faults writers wait for their own timeout."""
_ADDS_MS = 500.0
"""Writers that find a new primary sooner have waited for no timeout."""
_PAUSE_MS = 1000.0
"""Writes went on if no pause was longer."""
_MOST_NAMED, _MOST_ROWS = 3, 6


def answer(run: Run) -> Answer:
    """Of one fault and mode. Rows are counted in all trials; only the undisturbed ones are timed."""
    every = _renamed(run, cells(run))
    shown = _panels(every)[0]
    first, rivals = shown.iloc[0], _rivals(shown)
    fault = str(first["fault"]).replace("-", " ")
    stopped, short = _outage(run, rivals)
    listed = list(each(shown))
    found = Answer(
        question=QUESTION,
        says=f"{fault[0].upper()}{fault[1:]}: {stopped}.",
        adds=_harm(every, rivals),
        short=f"{fault}: {short}",
        setup=f"{first['fault']}, {first['mode']}/{first['level']}" + f", preset {_preset(run)}" * bool(_preset(run)),
        rows=tuple(map(_row, listed if len(listed) <= _MOST_ROWS else [*listed[:3], *listed[-3:]])),
        doubts=tuple(_doubts(run, rivals)),
        next=(_lost(every), _divided(every), _choice(run)),
        notes=tuple(_notes(run, every, rivals)),
    )
    return yours.answer(run, found) if yours.applies(run) else found


def _preset(run: Run) -> str:
    """The preset that all managers were tried with, if there is exactly one."""
    tried = _rivals(cells(run)).groupby("manager")["preset"]
    shared = set.intersection(*(set(presets) for _, presets in tried))
    return str(shared.pop()) if len(shared) == 1 else ""


def _renamed(run: Run, rows: pd.DataFrame) -> pd.DataFrame:
    """Without the preset that all share: `Patroni fastest` beside the longest bar would mislead."""
    names = rows["arm"].str.removesuffix(f" {_preset(run)}")
    return rows.assign(arm=names.mask(rows["manager"] == FLOOR, "labkit's own steps"))


def _rivals(rows: pd.DataFrame) -> pd.DataFrame:
    """Without the floor, unless there is nothing else."""
    managers = rows[rows["manager"] != FLOOR]
    return managers if len(managers) else rows


def _panels(every: pd.DataFrame) -> list[pd.DataFrame]:
    """The cells of one fault, by mode: shortest outage first, the floor last.

    The fault and the first mode are those with which most managers were timed. Among equals a killed node is taken, and
    commits that wait for a replica.
    """
    has_rivals = (every["manager"] != FLOOR).any()

    def rank(group: pd.DataFrame) -> tuple[int, ...]:
        rivals, first = group[(group["manager"] != FLOOR) | (not has_rivals)], group.iloc[0]
        timed = rivals.loc[rivals["timed"] > 0, "manager"].nunique()
        kind = first["fatal"], first["fault"] == _USUAL, rivals["stopped"].any(), waiting(group)[0]
        return timed, len(rivals) > 0, *map(int, kind)

    ordered = every.assign(floor=every["manager"] == FLOOR).sort_values(["floor", "net_p50_ms"], kind="stable")
    groups = sorted((group for _, group in ordered.groupby(["fault", "mode", "level"])), key=rank, reverse=True)
    return [group for group in groups if group["fault"].iloc[0] == groups[0]["fault"].iloc[0]]


def _outage(run: Run, rivals: pd.DataFrame) -> tuple[str, str]:
    """For the heading, and for a list."""
    timed = rivals[rivals["timed"] > 0]
    if timed.empty:
        return "how long writes stopped is unknown", "outage unknown"
    if not timed["stopped"].any():
        # `stopped` goes by the median.
        longest = float(timed["rto_max_ms"].max())
        went_on = "writes mostly went on" if longest > _PAUSE_MS else "writes went on"
        return went_on + f" (longest stop: {_time(longest)})" * (longest > _PAUSE_MS), went_on
    ended, endless = timed[np.isfinite(timed["net_p50_ms"])], timed[np.isinf(timed["net_p50_ms"])]
    said, short = [], []
    if len(ended):
        named = _named(run, ended)
        said.append("stopped for " + ", ".join(f"{_span(group['net_p50_ms'])} ({name})" for name, group in named))
        short.append(f"no writes for {_span(pd.concat(group for _, group in named)['net_p50_ms'])}")
    if len(endless):
        never = f"did not {'always ' * bool((endless['endless'] < endless['timed']).any())}come back"
        said.append(f"{never} with {', '.join(endless['arm'])}")
        short.append("or no end" if len(ended) else f"writes {never}")
    return f"writes {', and '.join(said)}", ", ".join(short)


def _named(run: Run, rows: pd.DataFrame) -> list[tuple[str, pd.DataFrame]]:
    """Each manager with the preset that all share, else with all its presets. A few of one manager stand by name."""
    shared = rows[rows["preset"] == _preset(run)]
    if shared["manager"].nunique() == rows["manager"].nunique():
        rows = shared
    if len(rows) <= _MOST_NAMED or rows["manager"].is_unique:
        return [(str(arm), group) for arm, group in rows.groupby("arm", sort=False)]
    titles = {name: known.title for (name, _), known in watched(run).items()}
    return [(titles.get(str(name), str(name)), group) for name, group in rows.groupby("manager", sort=False)]


def _span(times: pd.Series[float]) -> str:
    return digits.span(times.tolist(), digits.duration)


def _harm(every: pd.DataFrame, shown: pd.DataFrame) -> str:
    """The worst that was counted: in the trials of the heading, or else in the others."""
    if divided := int(shown["divided"].sum()):
        return f"Two primaries took writes in {divided} of {count(int(shown['trials'].sum()), 'trial')}."
    if losing := int(shown["losing"].sum()):
        return f"Rows were lost in {losing} of {count(int(shown['judged'].sum()), 'trial')}."
    if shown["unknown"].any():
        return "Whether rows were lost is unknown."
    lost = every[every["losing"] > 0]
    theirs = lost[lost["manager"].isin(_rivals(every)["manager"])]
    if len(same := theirs[theirs["fault"].isin(shown["fault"])]):
        return f"With {' and '.join(sorted(set(same['mode'])))}, rows were lost."
    if len(lost):
        return (
            "No rows were lost; with other faults some were." if len(theirs) else "Only labkit's own steps lost rows."
        )
    if every["divided"].any():
        return "Other trials had two primaries."
    return "Other trials have no verdict." if every["unknown"].any() else "No row was lost."


def _label(row: Any) -> str:
    return "labkit (lower bound)" if row.manager == FLOOR else str(row.arm)


def _row(row: Any) -> Row:
    value, low, high = (digits.known(ms / 1e3) for ms in (row.net_p50_ms, row.net_low_ms, row.net_high_ms))
    remarks = [f"{row.timed} of {count(row.trials, 'trial')} timed"]
    remarks += [f"{row.endless} without an end"] * bool(row.endless)
    remarks += [f"{row.losing} with lost rows"] * bool(row.losing)
    low = None if high is None else low
    return Row(
        label=_label(row), measure="median outage, s", value=value, low=low, high=high, remark=", ".join(remarks)
    )


def _doubts(run: Run, shown: pd.DataFrame) -> list[Doubt]:
    every, timed, found = trials(run), shown[shown["timed"] > 0], []
    if len(endless := every[np.isinf(every["rto_ms"])]):
        least = digits.duration(float(endless["watched_ms"].min()), math.floor)
        phrase = f"In {len(endless)} of {count(len(every), 'trial')} writes were not back after {least}"
        found.append(Doubt(phrase=phrase, tag="no end"))
    if (shown["manager"] == FLOOR).all():
        found.append(Doubt(phrase="No manager was tried: labkit's own steps are only a lower bound", tag="no manager"))
    if (timed["stopped"] & timed["fault"].isin(_SILENT) & timed["writable_ms"].isna()).any():
        phrase = "These times include the writers' own timeouts; how much they add is unknown"
        found.append(Doubt(phrase=phrase, tag="with timeouts"))
    if (timed["client_ms"] >= _ADDS_MS).any():
        later = digits.duration(float(timed["client_ms"].max()))
        phrase = f"Writers needed up to {later} more to find the new primary: these times leave that out"
        found.append(Doubt(phrase=phrase, tag="writers later"))
    if timed["net_low_ms"].isna().any():
        few = count(int(timed["timed"].min()), "timed trial")
        found.append(Doubt(phrase=f"Only {few} of a manager: a range takes 6", tag="few trials"))
    if silent := int(every["rto_ms"].isna().sum()):
        phrase = f"No row was confirmed before the fault in {count(silent, 'trial')}: no outage is known there"
        found.append(Doubt(phrase=phrase, tag="no writes"))
    return found


def _where(rows: pd.DataFrame, column: str) -> str:
    """Where most of it was found."""
    summed = rows[rows[column] > 0].groupby(["arm", "fault"], sort=False)[column].sum().reset_index()
    most = summed.sort_values(column, ascending=False, kind="stable").iloc[0]
    return f"{most['arm']}, {most['fault']}" + ", and elsewhere" * (len(summed) > 1)


def _lost(every: pd.DataFrame) -> Next:
    waits, said = waiting(every), []
    for group, kind in ((every[waits], "waited for a replica"), (every[~waits], "did not wait")):
        if judged := int(group["judged"].sum()):
            losing = int(group["losing"].sum())
            # A loss that replication should have ruled out is named with its place.
            place = f" ({_where(group, 'losing')})" if losing and waiting(group).all() else ""
            said.append(f"in {losing} of {count(judged, 'trial')} where commits {kind}{place}")
    words = f"I{'; '.join(said)[1:]}." if said else "Unknown: no trial has a verdict."
    if said and not every["losing"].any():
        words += f" {_bound(every)}"
    return Next(question="Were confirmed rows lost?", answer=words, section="What was lost?")


def _bound(every: pd.DataFrame) -> str:
    """It belongs to the failovers of one manager, fault and mode: those of another say nothing about them."""
    if not every["failovers"].any():
        return "None of them had a failover."
    fewest = int(every.loc[every["failovers"] > 0, "failovers"].min())
    bound = digits.percent(share_at_most(0, fewest), math.ceil)
    return f"With {count(fewest, 'failover')} of a kind, up to {bound} still could."


def _divided(every: pd.DataFrame) -> Next:
    tried, divided = count(int(every["trials"].sum()), "trial"), every[every["divided"] > 0]
    said = f"In none of {tried} did two nodes confirm rows at the same time."
    if len(divided):
        survived = float(divided["by_two_survived"].sum(skipna=False))
        kept = "how many survived is unknown" if np.isnan(survived) else f"{survived:,.0f} survived"
        place = f" ({_where(divided, 'divided')})" * (len(every) > 1)
        said = (
            f"In {divided['divided'].sum()} of {tried}{place}. They confirmed "
            f"{count(int(divided['by_two'].sum()), 'row')} meanwhile; {kept}."
        )
    return Next(question="Did writers meet two primaries?", answer=said, section="Were there two primaries?")


def _choice(run: Run) -> Next:
    question, every = "Which one is back first?", _renamed(run, arms(run))
    soonest = [choice for choice in choices(every) if choice.want == SOONEST]
    if not soonest:
        said = "That takes two managers, timed after the same loss of the primary."
        return Next(question=question, answer=said, command="labkit run managed-failover -p trials=6")
    said = f"After the worst fault of each: {soonest[0].take}."
    if soonest[0].take == UNDECIDED:
        worst = _rivals(every[every["timed"] > 0]).sort_values("net_p50_ms").iloc[[0, -1]]
        ends = " to ".join(f"{_time(row.net_p50_ms)} ({row.arm})" for row in each(worst))
        few = _rivals(every[every["timed"] > 0])["net_low_ms"].isna().any()
        why = "there are too few trials to rank them" if few else "their ranges overlap"
        said = f"No winner is shown: {why}. Their worst faults took from {ends}."
    return Next(question=question, answer=said, section="Which one to choose?")


def _time(ms: float) -> str:
    return "no end" if np.isinf(ms) else "unknown" if np.isnan(ms) else digits.duration(ms)


def _notes(run: Run, every: pd.DataFrame, shown: pd.DataFrame) -> list[str]:
    found = []
    if disturbed := int(every["disturbed"].sum()):
        found.append(f"Times leave out the {count(disturbed, 'trial')} that other programs disturbed.")
    if every["client_ms"].max() >= _ADDS_MS and not shown["client_ms"].max() >= _ADDS_MS:  # else it is a doubt
        later = digits.duration(float(every["client_ms"].max()))
        found.append(f"Writers found the new primary up to {later} later (a median). The times here leave that out.")
    able = every[every["able"]]
    if needless := int(able["false_failovers"].sum()):
        tried = count(int(able["watched_over"].sum()), "trial")
        found.append(f"Another node took over in {needless} of the {tried} in which the old primary could still serve.")
    if (every["manager"] == FLOOR).any():
        found.append(
            "labkit's own steps are a lower bound, not a manager to choose: one watcher without a quorum, which can "
            "kill the old primary only because both are on one machine."
        )
    if out := run.record.left_out:
        found.append(f"Not tried: {'; '.join(f'{left.what} ({left.reason})' for left in out)}.")
    return found


def picture(run: Run) -> Chart | None:
    """The outage with each manager after the fault of the heading; beside it the same in another mode."""
    if yours.applies(run):
        return yours.picture(run)
    panels = [list(each(panel)) for panel in _panels(_renamed(run, cells(run)))[:2]]
    times = [ms for rows in panels for row in rows for ms in (row.net_p50_ms, row.net_high_ms) if np.isfinite(ms)]
    return Beside([_bars(rows, max(times), _preset(run)) for rows in panels]) if times else None


def _bars(rows: Sequence[Any], most: float, preset: str) -> Bars:
    # A restart has other phases than a failover, and not every manager's log says when it noticed.
    split = all(
        row.fatal and row.failovers == row.trials and np.isfinite([row.detected_ms, row.net_p50_ms]).all()
        for row in rows
        if row.manager != FLOOR
    )
    bars = [
        Bar(
            _label(row),
            row.net_p50_ms,
            _time(row.net_p50_ms),
            low=row.net_low_ms,
            high=row.net_high_ms,
            tone="grey" if row.manager == FLOOR else "blue",
            parts=_parts(row) if split and row.manager != FLOOR else (),
        )
        for row in rows
    ]
    waits = "a replica" if waiting(pd.DataFrame(rows))[0] else "no replica"
    timed = [int(row.timed) for row in rows if row.timed] or [0]
    of = f"{digits.span(timed)} {'trial' if max(timed) == 1 else 'trials'}"
    hint = f"time until a primary takes writes, median of {of}; {rows[0].mode}" + f"; preset {preset}" * bool(preset)
    return Bars(f"Commits wait for {waits}", bars, hint, most)


def _parts(row: Any) -> list[Part]:
    noticed = float(np.clip(row.detected_ms - row.silent_ms, 0, row.net_p50_ms))
    rest = row.net_p50_ms - noticed
    return [
        Part("until the loss is noticed", noticed, digits.duration(noticed), "blue"),
        Part("until a new primary takes writes", rest, digits.duration(rest), "sky"),
    ]
