"""The plot of a max-throughput search."""

import pandas as pd
from matplotlib.ticker import MaxNLocator

from labkit._internal.number_formatting import format_number
from labkit.analysis.matplotlib_plots.style import (
    PLAIN_FORMATTER,
    FigureSize,
    FigureWithAltText,
    make_count_tick_formatter,
    new_figure,
    set_log_axis,
    theme,
)


def plot_rate_search(
    trials: pd.DataFrame, limit_ms: float, found_per_s: float | None, *, figsize: FigureSize = None
) -> FigureWithAltText:
    """Plot each trial's p99 latency against its offered rate, and the offered rates in the order of the trials."""
    with new_figure(5.2, figsize) as sheet:
        above, below = sheet.subplots(2, 1, height_ratios=[3, 2])
        for passed, colour, marker, label in (
            (True, theme.green, "o", "passed"),
            (False, theme.vermillion, "x", "failed"),
        ):
            subset = trials[trials["holds"] == passed]
            above.plot(subset["offered_per_s"], subset["p99_ms"], marker, color=colour, label=label)
            below.plot(subset.index + 1, subset["offered_per_s"], marker, color=colour)
        above.axhline(limit_ms, color=theme.black, linestyle="--", linewidth=1, label=f"limit, {limit_ms:g} ms")
        set_log_axis(above, "x", make_count_tick_formatter())
        set_log_axis(above, "y", PLAIN_FORMATTER)
        above.set_xlabel("offered requests/s (logarithmic)")
        above.set_ylabel("p99 latency, ms (logarithmic)")
        below.plot(trials.index + 1, trials["offered_per_s"], color=theme.grey, linewidth=0.8, zorder=1)
        below.set_xlabel("trial")
        below.set_ylabel("offered requests/s")
        set_log_axis(below, "y", make_count_tick_formatter())
        below.xaxis.set_major_locator(MaxNLocator(integer=True))
        if found_per_s is not None:
            label = f"maximum rate, {format_number(found_per_s)}/s"
            above.axvline(found_per_s, color=theme.blue, linewidth=1, label=label)
            below.axhline(found_per_s, color=theme.blue, linewidth=1)
        sheet.legend(*above.get_legend_handles_labels(), loc="outside upper center", ncols=2)
    sheet.alt = f"p99 latency against the offered rate, with the limit of {limit_ms:g} ms, and the order of the trials"
    return sheet
