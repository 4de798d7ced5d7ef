"""The figure that tells how many connections are enough."""

from __future__ import annotations

import numpy as np

from labkit._internal.units import count
from labkit.analysis.plots.style import (
    BLUE,
    GREEN,
    GREY,
    PLAIN,
    VERMILLION,
    Sheet,
    counts,
    ink,
    logarithmic,
    new_sheet,
    say,
)
from labkit.experiments.service.pool_size import WORTH, enough, levels, rates, theory
from labkit.results.store import Run


def pool_size(run: Run) -> Sheet:
    """Throughput and latency against connections per node, with the fewest that are enough, and queueing theory."""
    found = levels(run)
    with new_sheet(5.6) as sheet:
        if found.empty:
            say(sheet.subplots(), "no pool sizes were tried")
            sheet.alt = "No pool sizes were tried"
            return sheet
        above, below = sheet.subplots(2, 1, sharex=True, height_ratios=(3, 2))
        at, mean = found["connections"].to_numpy(), found["mean"].to_numpy()
        errors = np.nan_to_num(np.abs(found[["low", "high"]].to_numpy().T - mean))
        above.errorbar(at, mean, errors, fmt="o", color=BLUE, capsize=3, label="measured, 95 % interval", zorder=3)
        law = theory(run)
        if law is not None:
            every = np.arange(1, at.max() + 1)
            dashes, words = ("-", "queueing theory") if law.holds else (":", "queueing theory, not confirmed")
            above.plot(every, [law.per_s(int(each)) for each in every], dashes, color=GREY, label=words)
        answer = enough(rates(run)).shown
        if answer is not None:
            for ax in (above, below):
                ax.axvline(answer, color=GREEN, linewidth=6, alpha=0.3, zorder=0)
            words = f"{count(answer, 'connection')} per node {'is' if answer == 1 else 'are'} enough"
            above.set_title(words, color=ink(GREEN), weight="bold")
        else:
            above.set_title("not shown how many are enough", color=GREY, weight="bold")
        above.axhspan(
            mean.max() / (1 + WORTH),
            mean.max(),
            color=BLUE,
            alpha=0.08,
            linewidth=0,
            label=f"within {100 * WORTH:g} % of the best",
        )
        above.set_ylim(0, None)
        above.set_ylabel("requests/s")
        above.yaxis.set_major_formatter(counts())
        for name, colour, dashes in (("p50_ms", BLUE, "-"), ("p99_ms", VERMILLION, "--")):
            below.plot(at, found[name], dashes, marker="o", markersize=4, color=colour, label=name.removesuffix("_ms"))
        below.set_ylabel("latency, ms")
        below.set_ylim(0, 1.35 * np.nanmax(found["p99_ms"]))  # with room for the legend
        below.legend(ncols=2, loc="upper right")
        below.set_xlabel("connections per node (logarithmic)")
        logarithmic(below, "x", PLAIN)
        below.set_xticks(at)
        below.minorticks_off()
        sheet.legend(*above.get_legend_handles_labels(), loc="outside upper center", ncols=2)
    sheet.alt = f"Throughput and latency against connections per node, from {at.min()} to {at.max()}"
    return sheet
