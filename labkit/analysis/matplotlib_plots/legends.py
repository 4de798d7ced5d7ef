"""The legend and axis labels of Axes into which several runs, and the user, may have drawn."""

from collections.abc import Sequence
from typing import Any
from weakref import WeakKeyDictionary

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.axis import Axis

from labkit.analysis.matplotlib_plots.overlay import add_literal_legend, list_twins, read_colour, separate_colours

LegendEntries = list[tuple[str, Any]]  # legend labels and their artists
DRAWN_TEXTS: WeakKeyDictionary[Any, str] = WeakKeyDictionary()
"""The artists of earlier calls -> their text. A line's text names its run, for the legend of a shared Axes."""
_ASSIGNED_LABELS: WeakKeyDictionary[Any, str] = WeakKeyDictionary()
"""The labels that labkit gave to lines and axes. Any other label is the user's."""


def set_default_label(axis: Axis, text: str, **style: Any) -> None:
    """Label an axis, unless the user has labelled it."""
    if axis.get_label_text() in ("", _ASSIGNED_LABELS.get(axis)):
        axis.set_label_text(text, **style)
        _ASSIGNED_LABELS[axis] = text


def label_y_axis(ax: Axes, text: str) -> None:
    """Label the y axis. If it already shows another metric, keep that metric's name and unit too."""
    if ax.get_ylabel() and any(artist in DRAWN_TEXTS for artist in (*ax.lines, *ax.patches)):
        text = ax.get_ylabel() if text in ax.get_ylabel() else f"{ax.get_ylabel()}\n{text}"
    set_default_label(ax.yaxis, text, parse_math=False)


def add_row_legend(
    row: Any, columns: Sequence[tuple[str, str]], entries: LegendEntries, label: str, has_frame: bool, **options: Any
) -> None:
    """Distinguish a row's new artists from its earlier ones by colour and label, and list all in one legend.

    `columns` has the title and the run's id for each Axes of the row.
    """
    added = [artist for _, artist in entries]
    separate_colours(row, added)
    _forget_renamed_artists(row)
    earlier = [artist for artist in _list_lines_and_patches(row) if artist in DRAWN_TEXTS]
    _record_run_names(row, columns, entries, earlier, label)
    users_entries = _list_users_entries(row)

    ax = row[-1]
    options |= {"loc": "center left", "bbox_to_anchor": (1, 0.5)}
    has_unnamed_line = any(not name for name, _ in entries)
    needs_run_names = label or earlier or (users_entries and has_unnamed_line)
    if needs_run_names:
        entries = [(DRAWN_TEXTS[artist], artist) for artist in (*earlier, *added)]
        for text, artist in entries:
            artist.set_label(text)
        if ax.figure.figure.get_layout_engine() is None:  # Nothing would make room for a legend outside the Axes.
            options |= {"loc": "best", "bbox_to_anchor": None, "frameon": has_frame}
    for _, artist in entries:
        _ASSIGNED_LABELS[artist] = artist.get_label()
    for twin in list_twins(ax):  # Put each legend inside, next to its y axis. Outside, it would cover the ticks.
        options.update(loc=f"center {ax.yaxis.get_label_position()}", bbox_to_anchor=None, frameon=has_frame)
        _move_own_legend_inside(twin, has_frame)
    _draw_legend(ax, users_entries, _drop_duplicate_entries(entries), options)


def _list_lines_and_patches(row: Sequence[Axes]) -> list[Any]:
    artists: list[Any] = []
    for ax in row:
        artists += [*ax.lines, *ax.patches]
    return artists


def _forget_renamed_artists(row: Sequence[Axes]) -> None:
    """Treat a line that the user has renamed as the user's own."""
    for artist in _list_lines_and_patches(row):
        if artist.get_label() != _ASSIGNED_LABELS.get(artist):
            DRAWN_TEXTS.pop(artist, None)


def _record_run_names(
    row: Sequence[Axes], columns: Sequence[tuple[str, str]], entries: LegendEntries, earlier: Sequence[Any], label: str
) -> None:
    """Record in `DRAWN_TEXTS` a text for each new artist that names its run, such as "replicas: pg2".

    The run is named by `label`, or else by its column's title, or by its id if an earlier artist has that title.
    """
    earlier_texts = {DRAWN_TEXTS[artist] for artist in earlier}
    for name, artist in entries:
        title, run_id = columns[list(row).index(artist.axes)]
        suffix = f": {name}" if name else ""
        if label:
            DRAWN_TEXTS[artist] = label + suffix
        elif title + suffix in earlier_texts:
            DRAWN_TEXTS[artist] = run_id + suffix
        else:
            DRAWN_TEXTS[artist] = title + suffix


def _move_own_legend_inside(ax: Any, has_frame: bool) -> None:
    """Move the Axes' legend next to its y axis, unless the user made that legend."""
    legend = ax.get_legend()
    if legend is not None and any(text in DRAWN_TEXTS for text in legend.get_texts()):
        legend.set(loc=f"center {ax.yaxis.get_label_position()}", bbox_to_anchor=None, frame_on=has_frame)


def _drop_duplicate_entries(entries: LegendEntries) -> LegendEntries:
    """Keep one entry for each pair of text and colour, because the same line may appear in every column."""
    unique = {}
    for text, artist in entries:
        unique[text, read_colour(artist)] = text, artist
    return list(unique.values())


def _draw_legend(ax: Axes, users_entries: LegendEntries, own_entries: LegendEntries, options: dict[str, Any]) -> None:
    """Draw a legend of the user's entries, which may contain mathtext, followed by labkit's, which are plain text."""
    entries = [*users_entries, *own_entries]
    if not any(text for text, _ in entries):
        return
    texts = add_literal_legend(ax, entries, **options).get_texts()
    for own_text in texts[len(users_entries) :]:
        DRAWN_TEXTS[own_text] = own_text.get_text()
    for users_text in texts[: len(users_entries)]:
        users_text.set_parse_math(mpl.rcParams["text.parse_math"])


def _list_users_entries(row: Any) -> LegendEntries:
    """Return the legend entries of the user's own artists, including those that only the current legend names."""
    labelled = [(text, a) for ax in row for a, text in zip(*ax.get_legend_handles_labels(), strict=True)]
    entries = [(text, artist) for text, artist in labelled if artist not in DRAWN_TEXTS]
    if legend := row[-1].get_legend():
        shown = zip(legend.get_texts(), legend.legend_handles, strict=False)
        entries += [(t.get_text(), a) for t, a in shown if t not in DRAWN_TEXTS and t.get_text() not in dict(labelled)]
    return entries
