"""Drawing into Axes that may hold other plots: limits that hide nothing, unused colours, and one legend for all."""

import math
from collections.abc import Iterable, Sequence
from typing import Any, Literal

from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.colors import TABLEAU_COLORS, to_hex, to_rgb, to_rgba_array
from matplotlib.figure import Figure
from matplotlib.legend import Legend
from matplotlib.lines import Line2D

from labkit.analysis.matplotlib_plots.style import (
    LINE_STYLES,
    adapt_colour,
    advance_property_cycle,
    list_next_colours,
    list_style_colours,
)

_MIN_RGB_DISTANCE = 0.15  # Closer colours look the same in a thin line.


def extend_view(ax: Axes, axis: Literal["x", "y"], low: float, high: float) -> None:
    """Show the range from `low` to `high`, and everything that was or will be drawn on this axis."""
    limits = [low, high]
    if not getattr(ax, f"get_autoscale{axis}_on")():
        limits += getattr(ax, f"get_{axis}lim")()
    if getattr(ax, f"get_{axis}scale")() == "log":
        siblings = getattr(ax, f"get_shared_{axis}_axes")().get_siblings(ax)
        smallest = min(getattr(other.dataLim, f"minpos{axis}") for other in siblings)
        limits = [limit if limit > 0 else min(smallest, high) / 1.1 for limit in limits]
    ax.update_datalim([(limit, limit) for limit in limits], updatex=axis == "x", updatey=axis == "y")
    anchor = ax.add_artist(Artist())
    anchor.set_visible(False)
    getattr(anchor.sticky_edges, axis).extend(limits)  # Autoscaling adds no margin beyond a sticky edge.
    ax.autoscale(axis=axis)


def read_used_y_limits(ax: Axes) -> tuple[float, ...]:
    """Return the y limits that a new plot must keep in view; none if nothing is drawn on that axis yet."""
    return ax.get_ylim() if any(other.has_data() for other in ax.get_shared_y_axes().get_siblings(ax)) else ()


def list_twins(ax: Axes) -> list[Any]:
    """Return the other Axes that `twinx` has put in the same place."""
    others = [other for other in ax.get_shared_x_axes().get_siblings(ax) if other is not ax]
    return [other for other in others if other.figure is ax.figure and other.bbox.bounds == ax.bbox.bounds]


def read_colour(artist: Any) -> str:
    """Return the colour of a line, or the first fill colour of a patch or collection."""
    colours = to_rgba_array(artist.get_color() if isinstance(artist, Line2D) else artist.get_facecolor())
    return to_hex(colours[0] if len(colours) else "none")


def separate_colours(row: Sequence[Any], added: Sequence[Any]) -> None:
    """Recolour the `added` artists whose colour is in use in a row of Axes, and reserve their colours."""
    axes = list(row)
    for ax in row:
        axes += list_twins(ax)
    used = _read_used_colours(axes, added)
    added_by_colour: dict[str, list[Any]] = {}
    for artist in added:
        added_by_colour.setdefault(read_colour(artist), []).append(artist)
    if used:
        for old_colour, artists in added_by_colour.items():
            new_colour = _choose_distinct_colour(old_colour, used)
            used.add(new_colour)
            for artist in artists:
                artist.set_color(new_colour)
    if list_style_colours():
        for ax in axes:
            _skip_reserved_colours(ax, [*used, *added_by_colour])


def _read_used_colours(axes: Sequence[Any], added: Sequence[Any]) -> set[str]:
    """Return the colours of everything in the Axes, except for the `added` artists and the lines that mark faults."""
    colours = set()
    for ax in axes:
        for artist in (*ax.lines, *ax.patches, *ax.collections):
            if artist not in added and artist.get_gid() != "fault":
                colours.add(read_colour(artist))
    return colours


def _choose_distinct_colour(preferred: str, used: set[str]) -> str:
    """Return `preferred` if it differs from all `used` colours, or else the first colour of the palette that does."""
    palette = [adapt_colour(colour) for colour, _ in LINE_STYLES]
    for colour in (preferred, *palette, *TABLEAU_COLORS):
        if _is_distinct(colour, used):
            return colour
    return preferred  # Every colour is taken.


def _skip_reserved_colours(ax: Axes, reserved: Sequence[str]) -> None:
    """Advance the colour cycle, so that the user's next `ax.plot` does not repeat a reserved colour."""
    for colour in list_next_colours(ax):
        if _is_distinct(colour, reserved):
            return
        advance_property_cycle(ax)


def _is_distinct(colour: str, others: Iterable[str]) -> bool:
    return all(math.dist(to_rgb(colour), to_rgb(other)) > _MIN_RGB_DISTANCE for other in others)


def add_literal_legend(parent: Axes | Figure, entries: Sequence[tuple[str, Any]], **options: Any) -> Legend:
    """Add a legend of (label, artist) pairs whose labels are plain text."""
    # Set the labels afterwards: matplotlib hides those that begin with an underscore, and parses dollar signs.
    legend = parent.legend([artist for _, artist in entries], ["-"] * len(entries), **options)
    for text, (label, _) in zip(legend.get_texts(), entries, strict=True):
        text.set(text=label, parse_math=False)
    return legend
