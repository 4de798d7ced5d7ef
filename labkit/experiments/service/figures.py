"""Where the time and the CPU of a request go, as figures."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from matplotlib.axes import Axes

from labkit.analysis.frames.rows import each
from labkit.analysis.frames.searches import labelled
from labkit.analysis.plots.style import BLACK, BLUE, GREEN, GREY, ORANGE, PURPLE, SKY, VERMILLION, Sheet, new_sheet, say
from labkit.analysis.words import SMALL_PT, arm_lines, number, percent
from labkit.experiments.service import attribution
from labkit.results.store import Run

_PARTS = dict(zip(attribution.PARTS.values(), (GREY, PURPLE, ORANGE, BLUE, SKY), strict=True))
_PROCESSES = {"servers": BLUE, "service": VERMILLION, "load generator": GREEN}
_LABELLED = 0.1
"""A part shorter than this share of the longest bar has no room for its words."""

Bar = tuple[str, Mapping[str, tuple[float, str]]]
"""A bar's label, and of each of its parts the length and what is written on it."""


def time(run: Run) -> Sheet:
    """The mean latency of each workload and arm through the service, in its parts."""
    rows = labelled(run, attribution.shares(run))
    bars: list[Bar] = [
        (
            f"{workload}\n{arm_lines(str(arm), 16)}",
            {attribution.PARTS[row.part]: (row.ms, percent(row.share, signed=False)) for row in each(parts)},
        )
        for (workload, arm), parts in rows.groupby(["workload", "arm"], sort=False)
    ]
    return _stacked(bars, _PARTS, "mean latency, ms", "Where the time of a request goes")


def cpu(run: Run) -> Sheet:
    """CPU per request of servers, service and load generator, through the service and direct."""
    rows = labelled(run, attribution.cpu(run))
    bars: list[Bar] = [
        (
            f"{workload}\n{'through the service' if through else 'direct'}",
            {row.process: (row.us, number(row.us)) for row in each(parts)},
        )
        for (workload, through), parts in rows.groupby(["workload", "through"], sort=False)
    ]
    return _stacked(bars, _PROCESSES, "CPU per request, µs", "CPU per request of each process")


def _stacked(bars: Sequence[Bar], colours: Mapping[str, str], unit: str, title: str) -> Sheet:
    with new_sheet(0.62 * max(2, len(bars)) + (1.4 if len(colours) > 3 else 1.1)) as sheet:
        ax = sheet.subplots()
        if bars:
            _bars(ax, bars, colours)
            ax.set_xlabel(unit)
            sheet.legend(loc="outside upper center", ncols=2 if len(colours) > 3 else 3)
        else:
            say(ax, "not measured")
    sheet.alt = f"{title}: {'; '.join(label.replace(chr(10), ', ') for label, _ in bars) or 'not measured'}"
    return sheet


def _bars(ax: Axes, bars: Sequence[Bar], colours: Mapping[str, str]) -> None:
    longest = max(sum(length for length, _ in parts.values()) for _, parts in bars)
    starts = [0.0] * len(bars)
    for name, colour in colours.items():
        lengths = [parts[name][0] if name in parts else 0.0 for _, parts in bars]
        ax.barh(range(len(bars)), lengths, left=starts, color=colour, height=0.62, label=name)
        for place, (start, length) in enumerate(zip(starts, lengths, strict=True)):
            if length >= _LABELLED * longest:
                middle, words = start + length / 2, bars[place][1][name][1]
                ax.text(middle, place, words, ha="center", va="center", color=_ink(colour), fontsize=SMALL_PT)
        starts = [start + length for start, length in zip(starts, lengths, strict=True)]
    ax.set_yticks(range(len(bars)), [label for label, _ in bars])
    ax.invert_yaxis()
    ax.grid(visible=False, axis="y")


def _ink(colour: str) -> str:
    """Black on light colours, white on dark ones."""
    return BLACK if colour in (SKY, ORANGE) else "white"
