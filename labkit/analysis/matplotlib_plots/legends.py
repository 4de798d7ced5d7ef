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
    separate_colours(row, [artist for _, artist in entries])
    for artist in (artist for ax in row for artist in (*ax.lines, *ax.patches)):
        if artist.get_label() != _ASSIGNED_LABELS.get(artist):
            DRAWN_TEXTS.pop(artist, None)  # Treat a renamed line as the user's own.
    earlier = [artist for ax in row for artist in (*ax.lines, *ax.patches) if artist in DRAWN_TEXTS]
    for name, artist in entries:
        (title, run_id), suffix = columns[list(row).index(artist.axes)], f": {name}" if name else ""
        is_ambiguous = any(DRAWN_TEXTS[other] == title + suffix for other in earlier)
        DRAWN_TEXTS[artist] = (label or (run_id if is_ambiguous else title)) + suffix
    users = _list_users_entries(row)
    options |= {"loc": "center left", "bbox_to_anchor": (1, 0.5)}
    if label or earlier or (users and not all(name for name, _ in entries)):
        entries = [(DRAWN_TEXTS[artist], artist) for artist in (*earlier, *(artist for _, artist in entries))]
        for text, artist in entries:
            artist.set_label(text)
        if row[-1].figure.figure.get_layout_engine() is None:  # Nothing would make room for a legend outside the Axes.
            options |= {"loc": "best", "bbox_to_anchor": None, "frameon": has_frame}
    _ASSIGNED_LABELS.update({artist: artist.get_label() for _, artist in entries})
    for twin in list_twins(row[-1]):  # Put each legend inside, next to its y axis. Outside, it would cover the ticks.
        options.update(loc=f"center {row[-1].yaxis.get_label_position()}", bbox_to_anchor=None, frameon=has_frame)
        if (legend := twin.get_legend()) and any(text in DRAWN_TEXTS for text in legend.get_texts()):
            legend.set(loc=f"center {twin.yaxis.get_label_position()}", bbox_to_anchor=None, frame_on=has_frame)
    entries = [*users, *{(text, read_colour(artist)): (text, artist) for text, artist in entries}.values()]
    if any(text for text, _ in entries):
        texts = add_literal_legend(row[-1], entries, **options).get_texts()
        DRAWN_TEXTS.update({text: text.get_text() for text in texts[len(users) :]})
        for users_text in texts[: len(users)]:
            users_text.set_parse_math(mpl.rcParams["text.parse_math"])


def _list_users_entries(row: Any) -> LegendEntries:
    """Return the legend entries of the user's own artists, including those that only the current legend names."""
    labelled = [(text, a) for ax in row for a, text in zip(*ax.get_legend_handles_labels(), strict=True)]
    entries = [(text, artist) for text, artist in labelled if artist not in DRAWN_TEXTS]
    if legend := row[-1].get_legend():
        shown = zip(legend.get_texts(), legend.legend_handles, strict=False)
        entries += [(t.get_text(), a) for t, a in shown if t not in DRAWN_TEXTS and t.get_text() not in dict(labelled)]
    return entries
