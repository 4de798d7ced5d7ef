"""Figures of `managed-failover`: outage lengths, the side effects of fast failover, and split brain."""

from typing import Any

import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.lines import Line2D
from matplotlib.patches import Patch

from labkit._internal.number_formatting import UNKNOWN, format_count, format_number, format_quantity
from labkit._internal.sync_replication_setting import ASYNC
from labkit.analysis.frames.managed_trials import BUILTIN_MANAGER, PHASES, longest_dual_primary_ns
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.matplotlib_plots.style import (
    BLUE,
    GREY,
    ORANGE,
    SKY,
    VERMILLION,
    FigureSize,
    FigureWithAltText,
    adapt_colour,
    make_message_figure,
    new_figure,
    node_style,
    replication_mode_colour,
    scale_font,
    theme,
    wrap_text,
)
from labkit.experiments.managed_failover.findings import classify_recovery_actions, format_seconds_with_unit
from labkit.results.schema import AcknowledgementSpan, ManagedFailoverBlock, ReportedPrimaryPeriod, SplitBrain

_ROW_HEIGHT_IN = 0.28
_PALE_ALPHA = 0.35
_SEGMENT_COLOURS = dict(zip(PHASES, (VERMILLION, ORANGE, SKY), strict=True)) | {
    "it takes writes": BLUE,
    "first row": GREY,
}
"""The colour of each segment of an outage bar, keyed by the event that ends the segment."""


def plot_outages(
    trials: pd.DataFrame, cells: pd.DataFrame, *, fatal: bool = True, figsize: FigureSize = None
) -> FigureWithAltText:
    """Plot the outage of every manager and preset, with one panel per fault and the shortest outage first.

    Pass `findings.tabulate_managed_trials(run)` as `trials`, and `findings.summarize_by_manager_and_fault(run)` as
    `cells`. With `fatal=True`, show the faults that took the old primary down. With `fatal=False`, show the faults that
    left it running but still stopped writes.

    Bars are median outages, split into the phases that the manager logged. Dots are single trials, and brackets show
    the range that the manager's documentation predicts. Each replication mode gets its own bars, and so do the trials
    in which the manager restarted the old primary. labkit's built-in failover is last.
    """
    shown = cells[(cells["fatal"] == fatal) & cells["stopped"] & (cells["timed"] > 0)]
    timed = trials[trials["rto_ms"].notna()]
    timed = shown[["arm", "fault", "mode", "level"]].merge(timed)
    timed["note"] = np.where(timed["restarted"], [f" ({outcome})" for outcome in classify_recovery_actions(timed)], "")
    timed["setting"] = [f", {row.mode}/{row.level}" for row in iter_rows(timed)]
    if timed["setting"].nunique() == 1:
        timed["setting"] = ""
    bar_keys = ["arm", "setting", "note"]
    panels = {
        str(fault): sorted((lane for _, lane in group.groupby(bar_keys, sort=False)), key=_rank_by_median_outage)
        for fault, group in timed.groupby("fault", sort=False)
    }
    if not panels:
        tested = cells[cells["fatal"] == fatal]
        if tested.empty:
            return make_message_figure("No fault of this kind was tested.", figsize)
        if tested["timed"].any():
            return make_message_figure("None of these faults stopped writes.", figsize)
        return make_message_figure("How long writes stopped is unknown: see the table.", figsize)
    bars_per_panel = [len(arms) for arms in panels.values()]
    with new_figure(_ROW_HEIGHT_IN * sum(bars_per_panel) + 0.45 * len(bars_per_panel) + 0.9, figsize) as sheet:
        axes = sheet.subplots(len(bars_per_panel), 1, sharex=True, squeeze=False, height_ratios=bars_per_panel)[:, 0]
        end_s = _compute_axis_end_s(pd.concat([arm for arms in panels.values() for arm in arms]))
        for ax, (fault, arms) in zip(axes, panels.items(), strict=True):
            _draw_outage_bars(ax, arms, end_s)
            _draw_documented_outage_bounds(ax, arms, shown[shown["fault"] == fault], end_s)
            ax.set_title(fault, loc="left")
        axes[0].set_xlim(0, end_s * 1.2)
        axes[-1].set_xlabel("time without an acknowledged row, s")
        shown_phases: list[str] = [name for name in PHASES if timed[f"{name}_ms"].notna().any()]
        shown_phases += ["it takes writes"] if timed["client_ms"].notna().any() else []
        handles: list[Any] = [
            Patch(color=adapt_colour(_SEGMENT_COLOURS[name]), label=f"until {name}")
            for name in (*shown_phases, "first row")
        ]
        handles.append(Line2D([], [], linestyle="", marker="o", markersize=3, color=theme.black, label="a trial"))
        if shown["promised_high_s"].notna().any():
            handles.append(
                Line2D([], [], marker="|", markersize=6, color=theme.black, linewidth=1, label="documented range")
            )
        sheet.legend(handles=handles, loc="outside upper right", ncols=4, columnspacing=1.0, handlelength=1.2)
    sheet.alt = "Time without an acknowledged row by fault, manager and preset, with the phases of the failover"
    return sheet


def _format_arm_label(row: Any) -> str:
    return f"{row.arm}{' (lower bound)' if row.manager == BUILTIN_MANAGER else ''}"


def _rank_by_median_outage(trials: pd.DataFrame) -> tuple[bool, float]:
    return trials["manager"].iloc[0] == BUILTIN_MANAGER, float(trials["rto_ms"].median())


def _compute_axis_end_s(timed: pd.DataFrame) -> float:
    """Return the axis limit, which is the longest outage. An outage that never ended counts as its observed length."""
    rto = timed["rto_ms"].where(np.isfinite(timed["rto_ms"]), timed["watched_ms"])
    return max(float(rto.max()), 1.0) / 1e3


def _draw_outage_bars(ax: Axes, arms: list[pd.DataFrame], end_s: float) -> None:
    for position, trials in enumerate(arms):
        rto_s = trials["rto_ms"].to_numpy(dtype=float) / 1e3
        start_s = 0.0
        for name, phase_end_ms in _compute_phase_ends_ms(trials).items():
            stop_s = min(phase_end_ms / 1e3, end_s)
            ax.barh(
                position, stop_s - start_s, 0.62, left=start_s, color=adapt_colour(_SEGMENT_COLOURS[name]), linewidth=0
            )
            start_s = stop_s
        ended = np.isfinite(rto_s)
        ax.plot(
            rto_s[ended],
            np.full(ended.sum(), position),
            "o",
            color=theme.black,
            markersize=3,
            alpha=0.45,
            markeredgewidth=0,
        )
        ax.plot(np.full((~ended).sum(), end_s), np.full((~ended).sum(), position), ">", color=theme.black, markersize=4)
        label_x_s = end_s if (~ended).any() else float(rto_s.max())
        text = format_seconds_with_unit(float(np.median(rto_s)) * 1e3) + trials["note"].iloc[0]
        _draw_bar_label(ax, text, label_x_s, position, gap_pt=5)
    ax.set_yticks(range(len(arms)), [_format_arm_label(trials.iloc[0]) + trials["setting"].iloc[0] for trials in arms])
    ax.set_ylim(len(arms) - 0.4, -0.6)
    ax.grid(visible=False, axis="y")


def _draw_bar_label(ax: Axes, text: str, x: float, y: float, gap_pt: int = 3, **style: Any) -> None:
    ax.annotate(text, (x, y), (gap_pt, 0), textcoords="offset points", va="center", fontsize=scale_font(), **style)


def _compute_phase_ends_ms(trials: pd.DataFrame) -> dict[str, float]:
    """Return when each failover phase ended (median over the trials), in ms since the outage began.

    If the manager's log does not show the end of a phase, that phase is merged with the next one.
    """
    rto = trials["rto_ms"]
    phase_ends = pd.DataFrame({name: trials[f"{name}_ms"] - trials["silent_ms"] for name in PHASES})
    phase_ends["it takes writes"] = rto - trials["client_ms"]
    phase_ends = phase_ends.dropna(axis="columns", how="all").assign(**{"first row": rto}).bfill(axis="columns")
    clipped = phase_ends.clip(lower=0).clip(upper=rto, axis="index").cummax(axis="columns")
    return {str(name): float(value) for name, value in clipped.median().items()}


def _draw_documented_outage_bounds(ax: Axes, arms: list[pd.DataFrame], cells: pd.DataFrame, end_s: float) -> None:
    """Mark the outage range that each manager's documentation predicts: a bracket, or an arrow if it is too long."""
    positions = {tuple(trials[["arm", "mode", "level"]].iloc[0]): position for position, trials in enumerate(arms)}
    for row in iter_rows(cells[cells["promised_high_s"].notna()]):
        y = positions[row.arm, row.mode, row.level] + 0.4
        low, high = row.promised_low_s, row.promised_high_s
        ax.plot([low], [y], "|", color=theme.black, markersize=5)
        if high > end_s * 1.2:
            ax.annotate("", (low + end_s / 12, y), (low, y), arrowprops={"arrowstyle": "->", "linewidth": 1})
        else:
            ax.plot([low, high], [y, y], "|-", color=theme.black, linewidth=1, markersize=5)


def plot_failover_tradeoffs(arms: pd.DataFrame, *, figsize: FigureSize = None) -> FigureWithAltText:
    """Plot three results per manager and preset: failover time, and the shares of needless and lossy failovers.

    The failover time is the outage without the time that writers need to find the new primary.
    A failover is needless if the old primary could still serve. A trial is lossy if it lost acknowledged rows. Pass
    `findings.summarize_by_manager_preset(run)` as `arms`. The shortest failover time is at the top.
    """
    is_builtin = arms["manager"] == BUILTIN_MANAGER
    ordered = arms.assign(is_builtin=is_builtin).sort_values(["is_builtin", "net_p50_ms"], ignore_index=True)
    with new_figure(_ROW_HEIGHT_IN * len(ordered) + 1.35, figsize) as sheet:
        async_colour, sync_colour = replication_mode_colour(ASYNC), replication_mode_colour("ANY 1")
        outage_ax, needless_ax, loss_ax = sheet.subplots(1, 3, sharey=True, width_ratios=[1.1, 1, 1])
        for position, row in enumerate(iter_rows(ordered)):
            _draw_median_failover_time(outage_ax, position, row)
            _draw_proportion_bar(needless_ax, position, row.false_failovers, row.watched_over, theme.grey)
            if row.judged:
                _draw_proportion_bar(loss_ax, position - 0.2, row.losing, row.judged, async_colour, 0.36)
            if row.judged_waiting:
                _draw_proportion_bar(loss_ax, position + 0.2, row.losing_waiting, row.judged_waiting, sync_colour, 0.36)
        outage_ax.set_yticks(range(len(ordered)), [_format_arm_label(row) for row in iter_rows(ordered)])
        outage_ax.set_ylim(len(ordered) - 0.4, -0.6)
        outage_ax.set_xlim(0, None)
        if not np.isfinite(ordered["net_p50_ms"]).any():
            outage_ax.set_xticks([])
        titles = {outage_ax: "median failover\ntime, s", needless_ax: "needless\nfailover", loss_ax: "lost rows"}
        for ax, title in titles.items():
            ax.set_title(title, loc="left")
            ax.grid(visible=False, axis="y")
        for ax in (needless_ax, loss_ax):
            ax.set_xlim(0, 1.45)
            ax.set_xticks([0, 1], ["0", "100 %"])
        colours = {"commits waited for no replica": async_colour, "for a replica": sync_colour}
        handles = [Patch(color=colour, label=label) for label, colour in colours.items()]
        sheet.legend(handles=handles, loc="outside lower right", ncols=2, handlelength=1.0)
    sheet.alt = "Median failover time, needless failovers and trials that lost rows, by manager and preset"
    return sheet


def _draw_median_failover_time(ax: Axes, position: int, row: Any) -> None:
    if np.isfinite(row.net_p50_ms):
        ax.barh(position, row.net_p50_ms / 1e3, 0.62, color=theme.blue)
    label_x_s = row.net_p50_ms / 1e3 if np.isfinite(row.net_p50_ms) else 0
    _draw_bar_label(ax, format_seconds_with_unit(row.net_p50_ms).removesuffix(" s"), label_x_s, position)


def _draw_proportion_bar(ax: Axes, position: float, hits: int, total: int, colour: str, height: float = 0.62) -> None:
    share = hits / total if total else 0.0
    ax.barh(position, share, height, color=colour)
    text = f"{hits}/{total}" if total else UNKNOWN
    _draw_bar_label(ax, text, share, position, color=theme.black if colour == theme.grey else colour)


def plot_split_brain(block: ManagedFailoverBlock, *, figsize: FigureSize = None) -> FigureWithAltText:
    """Plot when each node reported itself as primary, and when it acknowledged rows, in one trial.

    `block` is usually `findings.find_worst_split_brain_trial(run)`.
    """
    nodes = sorted({claim.node for claim in block.claims} | {span.node for span in block.acknowledged})
    if not nodes:
        return make_message_figure("The primary is unknown: no node reported that role or acknowledged a row.", figsize)
    with new_figure(0.62 * len(nodes) + 1.55, figsize) as sheet:
        ax = sheet.subplots()
        for position, node in enumerate(nodes):
            colour = node_style(node)["color"]
            claim_spans = [_get_seconds_since_fault(block, claim) for claim in block.claims if claim.node == node]
            write_spans = [_get_seconds_since_fault(block, span) for span in block.acknowledged if span.node == node]
            _draw_spans(ax, position - 0.24, 0.2, claim_spans, colour, _PALE_ALPHA)
            _draw_spans(ax, position + 0.1, 0.42, write_spans, colour)
        handles = [
            Patch(color=theme.grey, alpha=_PALE_ALPHA, label="claims to be primary"),
            Patch(color=theme.grey, label="acknowledges rows"),
        ]
        if block.split_brain:
            start_s, end_s = _get_seconds_since_fault(block, block.split_brain)
            ax.axvspan(start_s, end_s, color=theme.black, alpha=0.14, linewidth=0, zorder=0)
            handles.append(Patch(color=theme.black, alpha=0.14, linewidth=0, label="split brain"))
        ax.axvline(0, color=theme.black, linewidth=1)
        ax.set_yticks(range(len(nodes)), [_format_node_label(block, node) for node in nodes])
        ax.set_ylim(len(nodes) - 0.5, -0.5)
        ax.set_xlim(_get_seconds_since_fault(block, block))
        ax.grid(visible=False, axis="y")
        ax.set_xlabel(f"time since {block.fault}, s")
        sheet.suptitle(
            f"{wrap_text(_describe_primaries(block), 66)}\n{block.comparison_group_key}",
            x=0.01,
            ha="left",
            fontsize=scale_font(10),
        )
        sheet.legend(handles=handles, loc="outside lower right", ncols=3, handlelength=1.2)
    sheet.alt = f"When each node claimed to be primary, and when it acknowledged rows. {_describe_primaries(block)}"
    return sheet


def _draw_spans(
    ax: Axes, y: float, height: float, spans: list[tuple[float, float]], colour: str, alpha: float = 1
) -> None:
    widths, starts = [end - begin for begin, end in spans], [begin for begin, _ in spans]
    ax.barh([y] * len(spans), widths, height, left=starts, color=colour, alpha=alpha, linewidth=0)


def _get_seconds_since_fault(
    block: ManagedFailoverBlock, span: ReportedPrimaryPeriod | AcknowledgementSpan | SplitBrain | ManagedFailoverBlock
) -> tuple[float, float]:
    """Convert the `from_ns` and `to_ns` of `span` to seconds since the trial's fault."""
    return (span.from_ns - block.fault_ns) / 1e9, (span.to_ns - block.fault_ns) / 1e9


def _format_node_label(block: ManagedFailoverBlock, node: str) -> str:
    spans = [span for span in block.acknowledged if span.node == node]
    rows, survived = sum(span.rows for span in spans), [span.survived for span in spans]
    lost = None if None in survived else rows - sum(rows_kept or 0 for rows_kept in survived)
    loss_line = f"\n{format_count(lost)} lost" if rows and lost is not None else ""
    return f"{node}: {format_quantity(rows, 'row')}{loss_line}"


def _describe_primaries(block: ManagedFailoverBlock) -> str:
    """Describe briefly whether the trial had two primaries."""
    if split_brain := block.split_brain:
        rows = sum(split_brain.acknowledged.values())
        return f"Two nodes acknowledged {format_quantity(rows, 'row')} at the same time"
    if (overlap_ns := longest_dual_primary_ns(block.claims)) > 0:
        seconds = format_number(overlap_ns / 1e9)
        return f"Two nodes claimed to be primary for {seconds} s, but never both acknowledged rows"
    return "One primary at a time"
