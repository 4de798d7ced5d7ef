"""Charts as PNG images, drawn by matplotlib. Unlike a chart's HTML, an image survives every export of a notebook."""

import base64
import io
import itertools
import math
import textwrap
from collections.abc import Iterable, Sequence
from typing import Any

import matplotlib as mpl
import numpy as np
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Patch

from labkit._internal.number_formatting import finite_or_none, format_number, format_relative_change
from labkit.analysis.formatting import format_row_interval, name_row_limits
from labkit.analysis.html_charts.bars import Bar, BarChart, Segment
from labkit.analysis.html_charts.change_chart import (
    ChangeChart,
    choose_row_colour,
    format_change_tick,
    get_metric_title,
)
from labkit.analysis.html_charts.markup import COLOURS
from labkit.analysis.html_charts.notebook_output import CellOutput
from labkit.analysis.html_charts.scales import format_tick
from labkit.analysis.html_charts.xy_plot import Annotation, Plot, Series, stack_labels
from labkit.analysis.matplotlib_plots.style import style_context

Drawable = BarChart | ChangeChart | Plot
_WIDTH_IN, _COLUMN_IN = 6.4, 3.7
_DPI, _CSS_PX_PER_IN, _CHARS_PER_IN = 160, 100, 12
_SMALL_PT = 9
_LINE_STYLES = {"line": "-", "dashed": "--", "dotted": ":", "line and dots": "-", "dots": "none"}


def render_image(charts: Sequence[Drawable], title: str = "") -> CellOutput:
    """Draw charts next to each other, and return the image as a notebook's output."""
    width_in = max(_WIDTH_IN, _COLUMN_IN * len(charts))
    height_in = max(map(_estimate_height_inches, charts)) + (0.4 if title else 0)
    buffer = io.BytesIO()
    with style_context(ignore_user_style=True):
        # Do not parse dollar signs in users' labels as mathtext.
        mpl.rcParams.update({"text.parse_math": False, "legend.fontsize": _SMALL_PT})
        figure = Figure(figsize=(width_in, height_in), layout="constrained")
        line_chars = int(_CHARS_PER_IN * width_in / len(charts))
        for chart, part in zip(charts, figure.subfigures(1, len(charts), squeeze=False)[0], strict=True):
            ax = part.subplots()
            ax.yaxis.set_label_coords(0, 0.5)  # The label is empty, so skip its costly automatic placement.
            if isinstance(chart, Plot):
                handles = _draw_plot(chart, ax, line_chars)
            elif isinstance(chart, BarChart):
                handles = _draw_bars(chart, ax, line_chars)
            else:
                handles = _draw_changes(chart, ax, line_chars)
            if handles:
                columns = max(1, line_chars // (max(map(len, handles)) + 7))
                part.legend(handles.values(), handles, loc="outside lower left", ncols=columns)
        if title:
            figure.suptitle(textwrap.fill(title, line_chars * len(charts)), x=0.01, ha="left", size=11, weight="bold")
        figure.savefig(buffer, format="png", dpi=_DPI, facecolor="white", bbox_inches="tight")
    alt = "; ".join(filter(None, [title, *map(_build_alt_text, charts)]))
    data = {"image/png": base64.b64encode(buffer.getvalue()).decode(), "text/plain": alt}
    return CellOutput(data, {"image/png": {"alt": alt, "width": round(_CSS_PX_PER_IN * width_in)}})


def _estimate_height_inches(chart: Drawable) -> float:
    if isinstance(chart, Plot):
        return 1.2 + 0.15 * chart.height
    if isinstance(chart, BarChart):
        return 0.7 + 0.55 * len(chart.bars) + 0.3 * math.ceil(len({p.name for b in chart.bars for p in b.parts}) / 2)
    return 1.3 + 0.7 * len(chart.rows)


def _build_alt_text(chart: Drawable) -> str:
    if isinstance(chart, Plot):
        return f"{chart.title} by {chart.x.label}"
    if isinstance(chart, BarChart):
        bars = (f"{bar.label} {bar.text or format_number(bar.value)}" for bar in chart.bars)
        return f"{chart.title}: {', '.join(bars)}"
    return ", ".join(f"{row.label}, {row.measure}: {format_relative_change(row.change)}" for row in chart.rows)


def _set_title(ax: Axes, title: str, hint: str, line_chars: int) -> None:
    hint = textwrap.fill(hint, line_chars)
    pad_pt = 6 + 12 * len(hint.splitlines())
    # Without `y`, matplotlib measures the tick labels in every layout pass to place the title.
    ax.set_title(textwrap.fill(title, line_chars * 7 // 8), loc="left", weight="bold", pad=pad_pt, y=1)
    ax.annotate(hint, (0, 1), (0, 5), xycoords="axes fraction", textcoords="offset points", size=_SMALL_PT, alpha=0.7)


def _draw_bars(chart: BarChart, ax: Axes, line_chars: int) -> dict[str, Artist]:
    """Draw each bar below its label and value, so that long labels do not shorten it. Return the legend."""
    _set_title(ax, chart.title, chart.hint, line_chars)
    for index, bar in enumerate(chart.bars):
        value, low, high = (finite_or_none(number) for number in (bar.value, bar.low, bar.high))
        left = 0.0
        for part in bar.parts or [Segment(bar.label, value or 0.0, tone=bar.tone)]:
            ax.barh(index, part.value, 0.36, left, color=part.fill, edgecolor="white", linewidth=0.5)
            left += part.value
        if low is not None and high is not None:
            ax.plot([low, high], [index, index], color="black", linewidth=1, marker="|")
        ax.text(0, index - 0.22, _wrap_label(bar, line_chars * 9 // 8), va="bottom", size=_SMALL_PT, linespacing=1)
    ax.set(xlim=(0, chart.compute_scale().high * 1.01), ylim=(len(chart.bars) - 0.7, -0.7))
    ax.set_axis_off()
    return {part.name: Patch(color=part.fill) for bar in chart.bars for part in bar.parts}


def _wrap_label(bar: Bar, width: int) -> str:
    """Break a bar's label and value into lines. Its note, such as "(+73 %)", moves to a new line if it must."""
    lines = textwrap.wrap(": ".join(filter(None, [bar.label, bar.text or format_number(bar.value)])), width)
    if bar.small:
        note = f"({bar.small})"
        if lines and len(f"{lines[-1]} {note}") <= width:
            lines[-1] += f" {note}"
        else:
            lines += textwrap.wrap(note, width)
    return "\n".join(lines)


def _draw_changes(chart: ChangeChart, ax: Axes, line_chars: int) -> dict[str, Artist]:
    """Draw a ChangeChart: each change, its confidence interval and a dot per round. Return the legend's handles."""
    _set_title(ax, f"Change from {chart.sides[0]} to {chart.sides[1]}", "", line_chars)
    scale = chart.compute_scale()
    handles: dict[str, Artist] = {}
    for index, row in enumerate(chart.rows):
        colour = COLOURS[choose_row_colour(row)]
        if row.low is not None and row.high is not None:
            limits, name = [row.low, row.high], name_row_limits(chart.rows)
            (handles[name],) = ax.plot(limits, [index] * 2, color=colour, lw=8, alpha=0.4, solid_capstyle="butt")
        if row.rounds:
            unit = "batch of turns" if row.interleaved else chart.unit
            rounds = np.clip(row.rounds, scale.low, scale.high)
            handles[f"one {unit}"] = ax.scatter(rounds, [index] * len(rounds), 9, "black", alpha=0.5, clip_on=False)
        if row.change is not None:
            ax.plot(row.change, index, color=colour, marker="|", markersize=14, markeredgewidth=2.5)
        values = f"{format_number(row.before)} → {format_number(row.value)}"
        values += f", {format_relative_change(row.change)}"
        if interval := format_row_interval(row):
            values += f" ({interval})"
        label = textwrap.fill(f"{get_metric_title(row.measure)}: {row.label}", line_chars * 9 // 8) + f"\n{values}"
        ax.text(scale.low, index - 0.2, label, va="bottom", size=_SMALL_PT, bbox={"color": "white", "pad": 0})
    ax.axvline(0, color="black", linewidth=0.8, zorder=1)
    ax.set_xticks(scale.ticks(6), map(format_change_tick, scale.ticks(6)))
    ax.set(xlim=(scale.low, scale.high), ylim=(len(chart.rows) - 0.7, -0.75), yticks=[])
    ax.spines["left"].set_visible(False)
    return handles


def _draw_plot(chart: Plot, ax: Axes, line_chars: int) -> dict[str, Artist]:
    """Draw a Plot with the same axis limits as in its HTML form. Return the legend's handles by label."""
    _set_title(ax, chart.title, chart.hint, line_chars)
    x, y = chart.compute_scales()
    ax.set(xscale="log" if x.log else "linear", yscale="log" if y.log else "linear", xlabel=chart.x.label)
    handles = {series.name: _draw_series(series, ax, y.low) for series in chart.series}
    for divider in chart.dividers:
        ax.axvline(divider, color=COLOURS["grey"], linewidth=0.5, alpha=0.4)
    for mark in chart.marks:
        _draw_annotation(mark, ax, extends_left=mark.x is not None and x.to_axis_fraction(mark.x) > 0.7)
    points = [point for series in chart.series for point in zip(series.x, series.y, series.labels, strict=False)]
    labels = [
        (x.to_axis_fraction(px), y.to_axis_fraction(py), label) for px, py, label in points if math.isfinite(px + py)
    ]
    _draw_labels(ax, labels, line_chars)
    ax.set_xticks(x.ticks(6), map(format_tick, x.ticks(6)))
    ax.set_yticks(y.ticks(5), map(format_tick, y.ticks(5)))
    ax.minorticks_off()
    ax.set(xlim=(x.low, x.high), ylim=(y.low, y.high))
    return {name: key for name, key in handles.items() if name and len(handles) > 1}


def _draw_series(series: Series, ax: Axes, bottom: float) -> Artist:
    """Draw one series, and return its legend handle."""
    colour, x, y = COLOURS[series.tone], np.array(series.x, float), np.array(series.y, float)
    if len(series.low):
        ax.vlines(x, np.array(series.low, float), np.array(series.high, float), color=colour, linewidth=1)
    if series.shape == "columns":
        half = min((b - a for a, b in itertools.pairwise(x)), default=1.0) / 2
        # Draw all columns as one polygon, because there may be thousands of them.
        edges = np.column_stack([x - half, x - half, x + half, x + half]).ravel()
        floor = np.full(len(y), bottom)
        tops = np.column_stack([floor, *[np.fmax(y, bottom)] * 2, floor]).ravel()
        return ax.fill_between(edges, bottom, tops, color=colour, linewidth=0)
    marker = "o" if "dots" in series.shape or np.isfinite(y).sum() == 1 else ""
    return ax.plot(x, y, color=colour, linestyle=_LINE_STYLES[series.shape], marker=marker, markersize=4)[0]


def _draw_annotation(mark: Annotation, ax: Axes, *, extends_left: bool) -> None:
    colour = COLOURS[mark.tone]
    text: dict[str, Any] = {"color": colour, "size": _SMALL_PT, "textcoords": "offset points", "in_layout": False}
    if mark.x is None:
        ax.axhline(mark.y or 0.0, color=colour, linestyle="--", linewidth=1)
        ax.annotate(mark.text, (0, mark.y or 0.0), (3, 3), xycoords=("axes fraction", "data"), **text)
        return
    if mark.until is None:
        ax.axvline(mark.x, color=colour, linestyle="--", linewidth=1)
    else:
        ax.axvspan(mark.x, mark.until, color=colour, alpha=0.15, linewidth=0)
    offset, alignment = ((-3, -2), "right") if extends_left else ((3, -2), "left")
    ax.annotate(mark.text, (mark.x, 1), offset, xycoords=("data", "axes fraction"), ha=alignment, va="top", **text)


def _draw_labels(ax: Axes, labels: Iterable[tuple[float, float, str]], line_chars: int) -> None:
    """Draw each label just above its point, stacked so that none overlap. Positions are fractions of the axes."""
    for label in stack_labels((point for point in labels if point[2]), char_width=1 / line_chars, line_height=0.08):
        leader = {"arrowstyle": "-", "color": COLOURS["grey"], "linewidth": 0.5} if label.needs_leader else None
        options: dict[str, Any] = {"xycoords": "axes fraction", "ha": "right" if label.extends_left else "left"}
        position = label.x, label.height + 0.02
        ax.annotate(label.text, (label.x, label.y), position, arrowprops=leader, size=_SMALL_PT, va="bottom", **options)
