"""matplotlib figures of runs.

    side_by_side(runs, metrics)         metrics over time: a row for each metric, a column for each run
    by_users(runs)                      throughput, errors and latency against the number of users
    cpu_shares(runs)                    who used the machine's cores, as a stacked bar for each workload and arm

The other figures take DataFrames:

    headline(rounds, reference)         throughput with confidence intervals, next to the reference report's results
    differences(frame, original)        relative differences with confidence intervals

These return a FigureWithAltText, which a notebook displays as SVG; its `savefig("x.png")` works as usual.
Only the figures of runs use pyplot, and nothing here changes matplotlib's global settings.
"""

from labkit.analysis.matplotlib_plots.cpu_share_bars import cpu_shares
from labkit.analysis.matplotlib_plots.over_time import side_by_side
from labkit.analysis.matplotlib_plots.style import FigureWithAltText
from labkit.analysis.matplotlib_plots.summary import differences, headline
from labkit.analysis.matplotlib_plots.user_counts import by_users

__all__ = ["FigureWithAltText", "by_users", "cpu_shares", "differences", "headline", "side_by_side"]
