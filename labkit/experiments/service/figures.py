"""Stacked bar charts of a service request's latency and CPU time."""

from collections.abc import Mapping, Sequence

from matplotlib.axes import Axes

from labkit._internal.number_formatting import format_number, format_percent
from labkit.analysis.formatting import wrap_arm_label
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.frames.search_hit_ratio import with_workload_labels
from labkit.analysis.matplotlib_plots.style import (
    BLACK,
    BLUE,
    GREEN,
    GREY,
    ORANGE,
    PURPLE,
    SKY,
    VERMILLION,
    WHITE,
    FigureSize,
    FigureWithAltText,
    adapt_colour,
    choose_text_colour,
    draw_message,
    new_figure,
    scale_font,
)
from labkit.experiments.service import request_breakdown
from labkit.results.store import Run

_PART_COLOURS = dict(zip(request_breakdown.PART_LABELS.values(), (GREY, PURPLE, ORANGE, BLUE, SKY), strict=True))
_PROCESS_COLOURS = {"servers": BLUE, "service": VERMILLION, "load generator": GREEN}
_MIN_LABELLED_SHARE = 0.1
"""A segment shorter than this share of the longest bar is too small for a label."""

Bar = tuple[str, Mapping[str, tuple[float, str]]]
"""A stacked bar, as (label, {segment name: (length, text in the segment)})."""


def plot_latency_breakdown(run: Run, *, figsize: FigureSize = None) -> FigureWithAltText:
    """Plot the mean latency of each workload and service arm, broken down into its parts."""
    rows = with_workload_labels(run, request_breakdown.compute_latency_breakdown(run))
    bars: list[Bar] = [
        (
            f"{workload}\n{wrap_arm_label(str(arm), 16)}",
            {request_breakdown.PART_LABELS[row.part]: (row.ms, format_percent(row.share)) for row in iter_rows(parts)},
        )
        for (workload, arm), parts in rows.groupby(["workload", "arm"], sort=False)
    ]
    return _build_stacked_bar_figure(bars, _PART_COLOURS, "mean latency, ms", "Latency breakdown of a request", figsize)


def plot_cpu_per_request(run: Run, *, figsize: FigureSize = None) -> FigureWithAltText:
    """Plot the CPU that a request uses in PostgreSQL, the HTTP service and the load generator, as stacked bars.

    Each workload has one bar for requests through the service, and one for direct database connections.
    """
    rows = with_workload_labels(run, request_breakdown.compute_cpu_breakdown(run))
    bars: list[Bar] = [
        (
            f"{workload}\n{'through the service' if through else 'direct'}",
            {row.process: (row.us, format_number(row.us)) for row in iter_rows(parts)},
        )
        for (workload, through), parts in rows.groupby(["workload", "through"], sort=False)
    ]
    return _build_stacked_bar_figure(
        bars, _PROCESS_COLOURS, "CPU per request, µs", "CPU per request of each process", figsize
    )


def _build_stacked_bar_figure(
    bars: Sequence[Bar], colours: Mapping[str, str], unit: str, title: str, figsize: FigureSize
) -> FigureWithAltText:
    with new_figure(0.62 * max(2, len(bars)) + (1.4 if len(colours) > 3 else 1.1), figsize) as sheet:
        ax = sheet.subplots()
        if bars:
            _plot_bars(ax, bars, colours)
            ax.set_xlabel(unit)
            sheet.legend(loc="outside upper center", ncols=2 if len(colours) > 3 else 3)
        else:
            draw_message(ax, "not measured")
    sheet.alt = f"{title}: {'; '.join(label.replace(chr(10), ', ') for label, _ in bars) or 'not measured'}"
    return sheet


def _plot_bars(ax: Axes, bars: Sequence[Bar], colours: Mapping[str, str]) -> None:
    longest = max(sum(length for length, _ in parts.values()) for _, parts in bars)
    starts = [0.0] * len(bars)
    for name, colour in colours.items():
        lengths = [parts[name][0] if name in parts else 0.0 for _, parts in bars]
        ax.barh(range(len(bars)), lengths, left=starts, color=adapt_colour(colour), height=0.62, label=name)
        text_colour = choose_text_colour(adapt_colour(colour), BLACK if colour in (SKY, ORANGE) else WHITE)
        for index, (start, length) in enumerate(zip(starts, lengths, strict=True)):
            if length >= _MIN_LABELLED_SHARE * longest:
                middle, text = start + length / 2, bars[index][1][name][1]
                ax.text(middle, index, text, ha="center", va="center", color=text_colour, fontsize=scale_font())
        starts = [start + length for start, length in zip(starts, lengths, strict=True)]
    ax.set_yticks(range(len(bars)), [label for label, _ in bars])
    ax.invert_yaxis()
    ax.grid(visible=False, axis="y")
