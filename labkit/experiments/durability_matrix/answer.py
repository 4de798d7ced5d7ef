"""The answer of durability-matrix: which commits survive a failover."""

from __future__ import annotations

import math

import pandas as pd

from labkit._internal.units import count
from labkit.analysis.answers import digits
from labkit.analysis.answers.wal_flush import unflushed_commits
from labkit.analysis.charts import Below, Beside, Chart, Grid, GridCell, Tone
from labkit.analysis.charts.grid import Legend
from labkit.analysis.frames.cells import waiting
from labkit.analysis.frames.lost_primaries import trials
from labkit.analysis.statistics.intervals import share_at_most
from labkit.experiments.durability_matrix import findings
from labkit.experiments.durability_matrix.findings import KINDS
from labkit.results.schema.answer import Answer, Doubt, Next, Row
from labkit.results.store import Run

QUESTION = "Which commits survive a failover?"
_LOST = "What is lost, and what does it cost?"
_MOST_FAULTS = 3
"""With more of them the rows hold all faults together."""
_MEANINGS: dict[Tone, str] = {
    "green": "waited for a replica, none lost",
    "grey": "did not wait, none lost this time",
    "red": "confirmed rows lost",
}
_FAULTS = {
    "kill": "Primary killed",
    "kill-one-behind": "Primary killed, one replica behind",
    "kill-all-behind": "Primary killed, all replicas behind",
}


def answer(run: Run) -> Answer:
    """Commits that waited for a replica, and the others. Rows are counted, so other programs cast no doubt on them."""
    every = _cells(run)
    kinds = _kinds(every)
    (first, cells), *others = kinds.items()
    most = int(cells["lost_max"].max())
    adds = f"The largest loss was {count(most, 'row')}." if most else ""
    if not first and not most and cells["judged"].any():
        adds = "That is no promise: another failover may lose some."
    return Answer(
        question=QUESTION,
        says=f"Commits that {KINDS[first]} {_fate(cells)}.",
        adds=f"The others {_fate(others[0][1])}." if others else adds,
        short="; ".join(f"{'waiting' if waited else 'not waiting'}: {_in_short(of)}" for waited, of in kinds.items()),
        setup=f"{count(int(every['trials'].sum()), 'failover')}: {', '.join(dict.fromkeys(every['fault']))}",
        rows=tuple(_rows(every)),
        doubts=(*_killed_in_turn(run), *unflushed_commits(run)),
        next=(_how_sure(every), _cost(run), _power_cut(every)),
        notes=tuple(_notes(run, every)),
    )


def _cells(run: Run) -> pd.DataFrame:
    every = findings.cells(run)
    return every.assign(waited=waiting(every))


def _kinds(rows: pd.DataFrame) -> dict[bool, pd.DataFrame]:
    """Those that waited for a replica first."""
    return {waited: rows[rows["waited"] == waited] for waited in KINDS if (rows["waited"] == waited).any()}


def _counts(cells: pd.DataFrame) -> tuple[int, int, int]:
    return int(cells["losing"].sum()), int(cells["judged"].sum()), int(cells["unknown"].sum())


def _fate(cells: pd.DataFrame) -> str:
    losing, judged, unknown = _counts(cells)
    if losing:
        return f"lost rows in {losing:,} of {count(judged, 'failover')}"
    if not judged:
        return "could not be checked"
    rest = f"; {unknown:,} more could not be checked" * bool(unknown)
    return f"survived {'all ' * (judged > 2 and not unknown)}{count(judged, 'failover')}{rest}"


def _in_short(cells: pd.DataFrame) -> str:
    losing, judged, _ = _counts(cells)
    return f"{losing:,} of {judged:,} lost rows" if judged else "unknown"


def _rows(every: pd.DataFrame) -> list[Row]:
    found = []
    for waited, cells in _kinds(every).items():
        by_fault = cells["fault"] if every["fault"].nunique() <= _MOST_FAULTS else ["all faults"] * len(cells)
        for fault, group in cells.assign(fault=by_fault).groupby("fault", sort=False):
            losing, judged, _ = _counts(group)
            lost = f"up to {count(int(group['lost_max'].max()), 'row')}"
            kept = f"{count(int(group['acknowledged'].sum()), 'row')} kept"
            found.append(
                Row(
                    label=f"{KINDS[waited]}, {fault}",
                    measure="trials with loss",
                    value=losing if judged else None,
                    remark=f"of {judged:,}, {lost if losing else kept}" if judged else "not checked",
                )
            )
    return found


def _killed_in_turn(run: Run) -> list[Doubt]:
    """Runs without `signalled_ms` killed the processes that send WAL first, and the others up to some 15 ms later."""
    if run.parameters.get("provider") != "embedded" or not _lost_by_kill(run)["signalled_ms"].isna().any():
        return []
    phrase = "This run killed a server's processes one by one, which loses rows more often than a crash"
    return [Doubt(phrase=phrase, tag="slow kill")]


def _lost_by_kill(run: Run) -> pd.DataFrame:
    return trials(run).query("lost > 0 and fault in ('kill', 'server-killed')")


def _how_sure(every: pd.DataFrame) -> Next:
    """A bound belongs to one mode, level and fault, not to all trials together."""
    safe = every[(every["judged"] > 0) & (every["losing"] == 0)]
    said = "Every confirmed row was looked up by its key on the new primary."
    if len(safe):
        fewest = int(safe["judged"].min())
        bound = digits.percent(share_at_most(0, fewest), math.ceil)
        said = (
            f"Rows were looked up by key. But no loss in {count(fewest, 'trial')} of a setting only shows that at most "
            f"{bound} of its failovers lose rows (95 % sure)."
        )
    elif unknown := int(every["unknown"].sum()):
        said = f"{count(unknown, 'trial has', 'trials have')} no verdict, so more rows may be lost."
    return Next(question="How sure is this?", answer=said, section=_LOST)


def _cost(run: Run) -> Next:
    quiet = findings.undisturbed(run).dropna(subset="commit_p50_ms")
    spans = []
    for waited, group in _kinds(quiet.assign(waited=waiting(quiet))).items():
        ms = group.groupby(["mode", "level"])["commit_p50_ms"].median()
        spans.append(f"{digits.span(ms.tolist(), digits.rough)} ms {'with' if waited else 'without'} waiting")
    said = f"A commit took {' and '.join(spans)}." if spans else "No undisturbed trial timed its commits."
    return Next(question="What does waiting cost?", answer=f"{said} For ranges:", command="labkit run quorum-commit")


def _power_cut(every: pd.DataFrame) -> Next:
    losing, judged, _ = _counts(every[(every["level"] == "remote_write") & every["waited"]])
    weaker = " `remote_write` lost nothing here, but it may then." if judged and not losing else ""
    said = f"Killing processes cannot show that.{weaker}"
    return Next(question="What if the machines crash too?", answer=said, section=_LOST)


def _notes(run: Run, every: pd.DataFrame) -> list[str]:
    found = []
    if late := int(_lost_by_kill(run)["lost_late"].fillna(0).sum()):
        found.append(
            f"For {count(late, 'lost row')}, writers read the answer after the first signal of the kill. "
            "These answers may have been on their way already."
        )
    if any(fault.endswith("all-behind") for fault in every.loc[every["waited"], "fault"]):
        found.append(
            f"Replicas that are held behind receive nothing for {digits.figure(run.parameter('behind_s', float))} s "
            "before the kill. Commits that wait for them stop then, so their outage includes that time."
        )
    if run.parameters.get("hold_writes") and len(_kinds(every)) > 1:
        found.append(
            "Where commits waited, the new primary also held writes until a replica followed it (`hold_writes`): "
            "two things differ between these outages and the others."
        )
    return found


def picture(run: Run) -> Chart | None:
    """Modes against levels, a grid for each fault; with more than two faults, the kinds of commits against faults."""
    every = _cells(run)
    hint = "trials that lost rows"
    if every["fault"].nunique() <= 2:
        grids = [
            _grid(_FAULTS.get(str(fault), f"Fault: {fault}"), hint, cells, "mode", "level")
            for fault, cells in every.groupby("fault", sort=False)
        ]
    else:
        grids = [_grid("Commits that …", hint, every.assign(kind=every["waited"].map(KINDS)), "kind", "fault")]
    tones = {cell.tone for grid in grids for cells in grid.rows.values() for cell in cells}
    return Below([Beside(grids), Legend({words: tone for tone, words in _MEANINGS.items() if tone in tones})])


def _grid(title: str, hint: str, cells: pd.DataFrame, down: str, across: str) -> Grid:
    columns = list(dict.fromkeys(cells[across]))
    rows = {
        str(name): [_cell(group[group[across] == column]) for column in columns]
        for name, group in cells.groupby(down, sort=False)
    }
    return Grid(title, columns, rows, hint)


def _cell(cells: pd.DataFrame) -> GridCell:
    losing, judged, unknown = _counts(cells)
    if not judged:
        return GridCell("unknown" if unknown else "not tried")
    if losing:
        most = count(int(cells["lost_max"].max()), "row")
        return GridCell(f"{losing:,} of {judged:,}", f"≤ {most}" if losing > 1 else most, "red")
    if unknown:
        return GridCell(f"0 of {judged:,}", f"{unknown:,} unknown")
    return GridCell(f"0 of {judged:,}", tone="green" if cells["waited"].all() else "grey")
