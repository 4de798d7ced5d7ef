"""Figures of `streaming-replication`: WAL positions, replication lag, and the visibility of new rows over time."""

from collections.abc import Callable, Sequence

import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.ticker import PercentFormatter

from labkit._internal.number_formatting import MIB
from labkit.analysis.frames.row_helpers import group_by
from labkit.analysis.matplotlib_plots.legends import set_default_label
from labkit.analysis.matplotlib_plots.overlay import read_used_y_limits, separate_colours
from labkit.analysis.matplotlib_plots.style import (
    BLUE,
    GREEN,
    ORANGE,
    PLAIN_FORMATTER,
    VERMILLION,
    FigureSize,
    FigureWithAltText,
    adapt_colour,
    commit_level_style,
    new_figure,
    theme,
)
from labkit.experiments.streaming_replication.findings import compute_visibility_delay_ms, read_required_events
from labkit.results.schema.events import CommitLatencies, CommitVisibilityDelays, LagSample
from labkit.results.store import Run

_LINE_STYLES = {"sent": (BLUE, "-"), "write": (ORANGE, "--"), "flush": (GREEN, "-."), "replay": (VERMILLION, ":")}


def plot_bytes_behind(frame: pd.DataFrame, ax: Axes) -> Axes:
    """Plot how far one replica's WAL positions are behind the primary. `frame` holds its `position` events."""
    used_limits = read_used_y_limits(ax)
    for name, (colour, dashes) in _LINE_STYLES.items():
        ax.plot(frame["second"], frame[f"{name}_behind_bytes"] / MIB, dashes, label=name, color=adapt_colour(colour))
    separate_colours([ax], ax.get_lines()[-len(_LINE_STYLES) :])
    set_default_label(ax.yaxis, "MiB behind")
    ax.autoscale(axis="y")
    ax.set_ylim(min([0, *used_limits]), max([*ax.get_ylim(), *used_limits]))
    return ax


def plot_wal_positions(run: Run, *, figsize: FigureSize = None) -> FigureWithAltText:
    """Plot sent, written, flushed and replayed WAL under write load, one panel per replica."""
    alt = "WAL positions of each replica behind the primary under write load"
    return _stack_panels(_load_wal_positions_by_replica(run), plot_bytes_behind, _TIME_LABEL, alt, figsize=figsize)


def plot_replication_lag(run: Run, *, figsize: FigureSize = None) -> FigureWithAltText:
    """Plot write_lag, flush_lag and replay_lag from pg_stat_replication, one panel per replica."""

    def draw_replica_panel(node_data: pd.DataFrame, ax: Axes) -> Axes:
        for name in ("write", "flush", "replay"):
            colour, dashes = _LINE_STYLES[name]
            ax.plot(
                node_data["second"], 1e3 * node_data[f"{name}_lag_s"], dashes, label=name, color=adapt_colour(colour)
            )
        ax.set_ylabel("lag, ms")
        ax.autoscale(axis="y")  # An earlier panel has fixed the shared limits.
        ax.set_ylim(bottom=0)
        return ax

    alt = "Write, flush and replay lag of each replica"
    return _stack_panels(_load_wal_positions_by_replica(run), draw_replica_panel, _TIME_LABEL, alt, figsize=figsize)


_TIME_LABEL = "seconds since the write load began"


def _load_wal_positions_by_replica(run: Run) -> list[tuple[str, pd.DataFrame]]:
    """Return each replica's name and WAL positions over time. Values that the primary did not report are NaN."""
    frame = pd.DataFrame([position.model_dump() for position in read_required_events(run, LagSample)])
    numbers = [name for name in frame if str(name).endswith(("_behind_bytes", "_lag_s"))]
    return [(str(node), node_data) for node, node_data in frame.astype(dict.fromkeys(numbers, float)).groupby("node")]


def plot_row_visibility(run: Run, *, figsize: FigureSize = None) -> FigureWithAltText:
    """Plot the share of rows that a read found, by the time between the commit and the read.

    There is one panel per replica and one line per synchronous_commit level.
    The value at 0 ms is the share of rows that no read missed after the commit was acknowledged.
    """
    visibilities = read_required_events(run, CommitVisibilityDelays)
    longest_ms = max(1.0, *(compute_visibility_delay_ms(visibility).max() for visibility in visibilities))

    def draw_replica_panel(node_data: Sequence[CommitVisibilityDelays], ax: Axes) -> Axes:
        for visibility in node_data:
            missed = np.sort(compute_visibility_delay_ms(visibility))
            never_missed = int((missed == 0).sum())
            share = np.arange(never_missed, len(missed) + 1) / len(missed)
            x, y = [0.0, *missed[never_missed:], longest_ms], [*share, 1.0]
            ax.step(x, y, where="post", label=visibility.level, **commit_level_style(visibility.level))
        ax.axvline(0, color=theme.black, linewidth=0.8)
        ax.set_xscale("symlog", linthresh=1)
        ax.xaxis.set_major_formatter(PLAIN_FORMATTER)
        ax.set_ylabel("share of rows visible")
        ax.set_ylim(0, 1.05)
        ax.yaxis.set_major_formatter(PercentFormatter(1))
        return ax

    synchronous = {commits.synchronous for commits in read_required_events(run, CommitLatencies)}
    nodes = group_by(visibilities, lambda visibility: visibility.node)
    panels = [(f"{node} ({'' if node in synchronous else 'a'}synchronous)", data) for node, data in nodes.items()]
    xlabel = "ms from the commit to the read (linear to 1 ms, then logarithmic)"
    alt = "Share of rows that reads found on each replica, by the time between commit and read"
    return _stack_panels(panels, draw_replica_panel, xlabel, alt, figsize=figsize)


def _stack_panels[T](
    groups: Sequence[tuple[str, T]],
    draw: Callable[[T, Axes], Axes],
    xlabel: str,
    alt: str,
    *,
    figsize: FigureSize = None,
) -> FigureWithAltText:
    """Stack one panel per group, with shared axes."""
    with new_figure(1.9 * len(groups) + 0.8, figsize) as sheet:
        axes = sheet.subplots(len(groups), 1, squeeze=False, sharex=True, sharey=True)[:, 0]
        for ax, (name, data) in zip(axes, groups, strict=True):
            draw(data, ax)
            ax.set_title(name, loc="left")
        axes[-1].set_xlabel(xlabel)
        handles, labels = axes[0].get_legend_handles_labels()
        sheet.legend(handles, labels, loc="outside upper center", ncols=len(labels), columnspacing=1.2)
    sheet.alt = alt
    return sheet
