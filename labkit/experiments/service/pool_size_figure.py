"""The figure of the pool size sweep."""

import numpy as np

from labkit._internal.number_formatting import format_quantity
from labkit.analysis.matplotlib_plots.style import (
    PLAIN_FORMATTER,
    FigureSize,
    FigureWithAltText,
    darken_for_text,
    draw_message,
    make_count_tick_formatter,
    new_figure,
    set_log_axis,
    theme,
)
from labkit.experiments.service.pool_size import (
    MIN_GAIN,
    compute_stats_by_pool_size,
    find_smallest_sufficient_pool_size,
    fit_queueing_model,
    tabulate_throughput_by_round_and_size,
)
from labkit.results.store import Run


def plot_pool_size_sweep(run: Run, *, figsize: FigureSize = None) -> FigureWithAltText:
    """Plot throughput and latency against connections per node, with the sufficient size and the queueing model."""
    stats = compute_stats_by_pool_size(run)
    with new_figure(5.6, figsize) as sheet:
        if stats.empty:
            draw_message(sheet.subplots(), "no pool sizes were tried")
            sheet.alt = "No pool sizes were tried"
            return sheet
        top, bottom = sheet.subplots(2, 1, sharex=True, height_ratios=(3, 2))
        connections, mean = stats["connections"].to_numpy(), stats["mean"].to_numpy()
        errors = np.nan_to_num(np.abs(stats[["low", "high"]].to_numpy().T - mean))
        top.errorbar(
            connections, mean, errors, fmt="o", color=theme.blue, capsize=3, label="measured, 95 % interval", zorder=3
        )
        model = fit_queueing_model(run)
        if model is not None:
            sizes = np.arange(1, connections.max() + 1)
            dashes, label = ("-", "queueing theory") if model.fits_data else (":", "queueing theory, not confirmed")
            top.plot(
                sizes, [model.predict_throughput(int(size)) for size in sizes], dashes, color=theme.grey, label=label
            )
        sufficient = find_smallest_sufficient_pool_size(tabulate_throughput_by_round_and_size(run)).smallest_confirmed
        if sufficient is not None:
            for ax in (top, bottom):
                ax.axvline(sufficient, color=theme.green, linewidth=6, alpha=0.3, zorder=0)
            label = f"{format_quantity(sufficient, 'connection')} per node {'is' if sufficient == 1 else 'are'} enough"
            top.set_title(label, color=darken_for_text(theme.green), weight="bold")
        else:
            top.set_title("sufficient pool size: inconclusive", color=theme.grey, weight="bold")
        band_label = f"within {100 * MIN_GAIN:g} % of the best"
        top.axhspan(
            mean.max() / (1 + MIN_GAIN), mean.max(), color=theme.blue, alpha=0.08, linewidth=0, label=band_label
        )
        top.set_ylim(0, None)
        top.set_ylabel("requests/s")
        top.yaxis.set_major_formatter(make_count_tick_formatter())
        for name, colour, dashes in (("p50_ms", theme.blue, "-"), ("p99_ms", theme.vermillion, "--")):
            label = name.removesuffix("_ms")
            bottom.plot(connections, stats[name], dashes, marker="o", markersize=4, color=colour, label=label)
        bottom.set_ylabel("latency, ms")
        bottom.set_ylim(0, 1.35 * np.nanmax(stats["p99_ms"]))  # Leave room for the legend.
        bottom.legend(ncols=2, loc="upper right")
        bottom.set_xlabel("connections per node (logarithmic)")
        set_log_axis(bottom, "x", PLAIN_FORMATTER)
        bottom.set_xticks(connections)
        bottom.minorticks_off()
        sheet.legend(*top.get_legend_handles_labels(), loc="outside upper center", ncols=2)
    sheet.alt = f"Throughput and latency against connections per node, from {connections.min()} to {connections.max()}"
    return sheet
