"""Figures of managed clusters: how long writes stopped, what a short outage costs, and two primaries at once."""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.lines import Line2D
from matplotlib.patches import Patch

from labkit._internal.replication import ASYNC
from labkit._internal.units import count
from labkit.analysis.frames.managed import FLOOR, PHASES, overlap_ns
from labkit.analysis.frames.rows import each
from labkit.analysis.plots.style import (
    BLACK,
    BLUE,
    GREY,
    ORANGE,
    SKY,
    VERMILLION,
    WIDTH_IN,
    Sheet,
    drawing,
    mode_colour,
    node_style,
    say,
    wrapped,
)
from labkit.analysis.words import SMALL_PT, UNKNOWN, number, whole
from labkit.experiments.managed_failover.findings import in_words, outcomes
from labkit.results.schema import Acknowledged, Claim, ManagedBlock, SplitBrain

_LANE_IN = 0.28
_PALE = 0.35
_STACK = dict(zip(PHASES, (VERMILLION, ORANGE, SKY), strict=True)) | {"it takes writes": BLUE, "first row": GREY}
"""What an outage consists of: the time until this."""


_NONE = "None of these faults stopped writes."


def outages(trials: pd.DataFrame, cells: pd.DataFrame, *, fatal: bool = True) -> Sheet:
    """How long writes stopped with every manager and preset, one panel per fault, the quickest first.

    `trials` and `cells`: of `findings`. Of faults that the old primary did not survive, else of those (`fatal`: false)
    that stopped writes all the same. Bars are median outages, split where the managers' logs say that a phase was over;
    dots are single trials, brackets what is promised. Restarts have bars of their own; labkit's own steps come last.
    """
    shown = cells[(cells["fatal"] == fatal) & cells["stopped"] & (cells["timed"] > 0)]
    timed = trials[~trials["disturbed"] & trials["rto_ms"].notna()]
    timed = shown[["arm", "fault", "mode", "level"]].merge(timed)
    timed["note"] = np.where(timed["restarted"], [f" ({outcome})" for outcome in outcomes(timed)], "")
    panels = {
        str(fault): sorted((lane for _, lane in group.groupby(["arm", "note"], sort=False)), key=_place)
        for fault, group in timed.groupby("fault", sort=False)
    }
    with drawing():
        if not panels:
            of_kind = cells[cells["fatal"] == fatal]
            if of_kind.empty:
                return _nothing("No such fault was tried.")
            return _nothing(_NONE if of_kind["timed"].any() else "How long writes stopped is unknown: see the table.")
        lanes = [len(arms) for arms in panels.values()]
        sheet = Sheet(figsize=(WIDTH_IN, _LANE_IN * sum(lanes) + 0.45 * len(lanes) + 0.9), layout="constrained")
        axes = sheet.subplots(len(lanes), 1, sharex=True, squeeze=False, height_ratios=lanes)[:, 0]
        end_s = _end_s(pd.concat([arm for arms in panels.values() for arm in arms]))
        for ax, (fault, arms) in zip(axes, panels.items(), strict=True):
            _lanes(ax, arms, end_s)
            _promised(ax, arms, shown[shown["fault"] == fault], end_s)
            ax.set_title(fault, loc="left")
        axes[0].set_xlim(0, end_s * 1.2)
        axes[-1].set_xlabel("time without an acknowledged row, s")
        known: list[str] = [name for name in PHASES if timed[f"{name}_ms"].notna().any()]
        known += ["it takes writes"] if timed["client_ms"].notna().any() else []
        marks: list[Any] = [Patch(color=_STACK[name], label=f"until {name}") for name in (*known, "first row")]
        marks.append(Line2D([], [], linestyle="", marker="o", markersize=3, color=BLACK, label="a trial"))
        if shown["promised_high_s"].notna().any():
            marks.append(Line2D([], [], marker="|", markersize=6, color=BLACK, linewidth=1, label="promised"))
        sheet.legend(handles=marks, loc="outside upper right", ncols=4, columnspacing=1.0, handlelength=1.2)
    sheet.alt = "Time without an acknowledged row by fault, manager and preset, with the phases of the failover"
    return sheet


def _name(row: Any) -> str:
    """Of a manager and preset beside its bar."""
    return f"{row.arm}{' (the floor)' * (row.manager == FLOOR)}"


def _place(trials: pd.DataFrame) -> tuple[bool, float]:
    return trials["manager"].iloc[0] == FLOOR, float((trials["rto_ms"] - trials["client_ms"].fillna(0)).median())


def _end_s(timed: pd.DataFrame) -> float:
    """Where the axis of outages ends: at the longest, or where those without an end were no longer watched."""
    rto = timed["rto_ms"].where(np.isfinite(timed["rto_ms"]), timed["watched_ms"])
    return max(float(rto.max()), 1.0) / 1e3


def _lanes(ax: Axes, arms: list[pd.DataFrame], end_s: float) -> None:
    for lane, trials in enumerate(arms):
        rto_s = trials["rto_ms"].to_numpy(dtype=float) / 1e3
        begins = 0.0
        for name, until in _stack(trials).items():
            upto = min(until / 1e3, end_s)
            ax.barh(lane, upto - begins, 0.62, left=begins, color=_STACK[name], linewidth=0)
            begins = upto
        ends = np.isfinite(rto_s)
        ax.plot(rto_s[ends], np.full(ends.sum(), lane), "o", color=BLACK, markersize=3, alpha=0.45, markeredgewidth=0)
        ax.plot(np.full((~ends).sum(), end_s), np.full((~ends).sum(), lane), ">", color=BLACK, markersize=4)
        farthest = end_s if (~ends).any() else float(rto_s.max())
        words = in_words(float(np.median(rto_s)) * 1e3) + trials["note"].iloc[0]
        ax.annotate(words, (farthest, lane), (5, 0), textcoords="offset points", va="center", fontsize=SMALL_PT)
    ax.set_yticks(range(len(arms)), [_name(trials.iloc[0]) for trials in arms])
    ax.set_ylim(len(arms) - 0.4, -0.6)
    ax.grid(visible=False, axis="y")


def _stack(trials: pd.DataFrame) -> dict[str, float]:
    """Phase -> the median ms of the outage until it was over. One that a log lacks is part of the next."""
    rto = trials["rto_ms"]
    reached = pd.DataFrame({name: trials[f"{name}_ms"] - trials["silent_ms"] for name in PHASES})
    reached["it takes writes"] = rto - trials["client_ms"]
    reached = reached.dropna(axis="columns", how="all").assign(**{"first row": rto}).bfill(axis="columns")
    inside = reached.clip(lower=0).clip(upper=rto, axis="index").cummax(axis="columns")
    return {str(name): float(value) for name, value in inside.median().items()}


def _promised(ax: Axes, arms: list[pd.DataFrame], cells: pd.DataFrame, end_s: float) -> None:
    """A bracket for each; of one that goes on beyond the axis only how it begins, with an arrow."""
    lanes = {trials["arm"].iloc[0]: lane for lane, trials in enumerate(arms)}
    for row in each(cells[cells["promised_high_s"].notna()].drop_duplicates("arm")):
        at = lanes[row.arm] + 0.4
        low, high = row.promised_low_s, row.promised_high_s
        ax.plot([low], [at], "|", color=BLACK, markersize=5)
        if high > end_s * 1.2:
            ax.annotate("", (low + end_s / 12, at), (low, at), arrowprops={"arrowstyle": "->", "linewidth": 1})
        else:
            ax.plot([low, high], [at, at], "|-", color=BLACK, linewidth=1, markersize=5)


def price(arms: pd.DataFrame) -> Sheet:
    """What a short outage costs: managers and presets in the order of their outage, beside it the share of trials with
    a failover that nobody needed, and of those that lost acknowledged rows. `arms`: of `findings`."""
    ordered = arms.assign(floor=arms["manager"] == FLOOR).sort_values(["floor", "net_p50_ms"], ignore_index=True)
    with drawing():
        sheet = Sheet(figsize=(WIDTH_IN, _LANE_IN * len(ordered) + 1.35), layout="constrained")
        outage, false, lost = sheet.subplots(1, 3, sharey=True, width_ratios=[1.1, 1, 1])
        for lane, row in enumerate(each(ordered)):
            _outage(outage, lane, row)
            _share(false, lane, row.false_failovers, row.watched_over, GREY)
            if row.judged:
                _share(lost, lane - 0.2, row.losing, row.judged, mode_colour(ASYNC), 0.36)
            if row.judged_waiting:
                _share(lost, lane + 0.2, row.losing_waiting, row.judged_waiting, mode_colour("ANY 1"), 0.36)
        outage.set_yticks(range(len(ordered)), [_name(row) for row in each(ordered)])
        outage.set_ylim(len(ordered) - 0.4, -0.6)
        outage.set_xlim(0, None)
        if not np.isfinite(ordered["net_p50_ms"]).any():
            outage.set_xticks([])
        for ax, title in zip(
            (outage, false, lost), ("median\noutage, s", "needless\nfailover", "lost rows"), strict=True
        ):
            ax.set_title(title, loc="left")
            ax.grid(visible=False, axis="y")
        for ax in (false, lost):
            ax.set_xlim(0, 1.45)
            ax.set_xticks([0, 1], ["0", "100 %"])
        colours = {"commits waited for no replica": mode_colour(ASYNC), "for one": mode_colour("ANY 1")}
        marks = [Patch(color=colour, label=label) for label, colour in colours.items()]
        sheet.legend(handles=marks, loc="outside lower right", ncols=2, handlelength=1.0)
    sheet.alt = "Median outage, needless failovers and trials that lost rows, by manager and preset"
    return sheet


def _outage(ax: Axes, lane: int, row: Any) -> None:
    if np.isfinite(row.net_p50_ms):
        ax.barh(lane, row.net_p50_ms / 1e3, 0.62, color=BLUE)
    at = row.net_p50_ms / 1e3 if np.isfinite(row.net_p50_ms) else 0
    words = in_words(row.net_p50_ms).removesuffix(" s")
    ax.annotate(words, (at, lane), (3, 0), textcoords="offset points", va="center", fontsize=SMALL_PT)


def _share(ax: Axes, lane: float, found: int, tried: int, colour: str, height: float = 0.62) -> None:
    share = found / tried if tried else 0.0
    ax.barh(lane, share, height, color=colour)
    words = f"{found}/{tried}" if tried else UNKNOWN
    ax.annotate(
        words,
        (share, lane),
        (3, 0),
        textcoords="offset points",
        va="center",
        fontsize=SMALL_PT,
        color=BLACK if colour == GREY else colour,
    )


def primaries(block: ManagedBlock) -> Sheet:
    """Who was primary when in one trial: for each node when it said so itself, and when it acknowledged rows.

    `block`: `findings.most_divided`.
    """
    nodes = sorted({claim.node for claim in block.claims} | {span.node for span in block.acknowledged})
    with drawing():
        if not nodes:
            return _nothing("Who was primary is unknown: no node said so, and none acknowledged a row.")
        sheet = Sheet(figsize=(WIDTH_IN, 0.62 * len(nodes) + 1.55), layout="constrained")
        ax = sheet.subplots()
        for lane, node in enumerate(nodes):
            colour = node_style(node)["color"]
            said = [_since(block, claim) for claim in block.claims if claim.node == node]
            served = [_since(block, span) for span in block.acknowledged if span.node == node]
            _bars(ax, lane - 0.24, 0.2, said, colour, _PALE)
            _bars(ax, lane + 0.1, 0.42, served, colour)
        marks = [
            Patch(color=GREY, alpha=_PALE, label="says it is primary"),
            Patch(color=GREY, label="acknowledges rows"),
        ]
        if block.split_brain:
            begins, ends = _since(block, block.split_brain)
            ax.axvspan(begins, ends, color=BLACK, alpha=0.14, linewidth=0, zorder=0)
            marks.append(Patch(color=BLACK, alpha=0.14, linewidth=0, label="two at once"))
        ax.axvline(0, color=BLACK, linewidth=1)
        ax.set_yticks(range(len(nodes)), [_rows_of(block, node) for node in nodes])
        ax.set_ylim(len(nodes) - 0.5, -0.5)
        ax.set_xlim(_since(block, block))
        ax.grid(visible=False, axis="y")
        ax.set_xlabel(f"time since {block.fault}, s")
        sheet.suptitle(f"{wrapped(_who(block), 66)}\n{block.cell}", x=0.01, ha="left", fontsize=10)
        sheet.legend(handles=marks, loc="outside lower right", ncols=3, handlelength=1.2)
    sheet.alt = f"Who was primary when, by its own word and by the rows it acknowledged. {_who(block)}"
    return sheet


def _bars(ax: Axes, at: float, height: float, spans: list[tuple[float, float]], colour: str, alpha: float = 1) -> None:
    widths, begins = [end - begin for begin, end in spans], [begin for begin, _ in spans]
    ax.barh([at] * len(spans), widths, height, left=begins, color=colour, alpha=alpha, linewidth=0)


def _since(block: ManagedBlock, span: Claim | Acknowledged | SplitBrain | ManagedBlock) -> tuple[float, float]:
    """Beginning and end of a span in seconds since the fault."""
    return (span.from_ns - block.fault_ns) / 1e9, (span.to_ns - block.fault_ns) / 1e9


def _rows_of(block: ManagedBlock, node: str) -> str:
    mine = [span for span in block.acknowledged if span.node == node]
    rows, survived = sum(span.rows for span in mine), [span.survived for span in mine]
    lost = None if None in survived else rows - sum(each or 0 for each in survived)
    return f"{node}: {count(rows, 'row')}" + (f"\n{whole(lost)} lost" if rows and lost is not None else "")


def _who(block: ManagedBlock) -> str:
    """What the trial shows, in a few words."""
    if both := block.split_brain:
        rows = sum(both.acknowledged.values())
        return f"Two nodes acknowledged {count(rows, 'row')} at the same time"
    if (together := overlap_ns(block.claims)) > 0:
        seconds = number(together / 1e9)
        return f"Two nodes were primary by their own word for {seconds} s, never both acknowledged rows"
    return "One primary at a time"


def _nothing(words: str) -> Sheet:
    sheet = Sheet(figsize=(WIDTH_IN, 0.8), layout="constrained")
    say(sheet.subplots(), words)
    sheet.alt = words
    return sheet
