"""A grid of matplotlib panels: a column per arm or run, with a shared y axis, and a row per workload."""

import functools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import pandas as pd
from matplotlib.axes import Axes
from matplotlib.lines import Line2D
from matplotlib.transforms import Bbox, BboxBase

from labkit.analysis.formatting import arm_label, wrap_arm_label
from labkit.analysis.frames import containers, metric_series, node_roles, node_time_series
from labkit.analysis.matplotlib_plots.style import (
    LINE_STYLES,
    FigureSize,
    FigureWithAltText,
    arm_colour,
    darken_for_text,
    draw_message,
    new_figure,
    scale_font,
    sort_arms,
    theme,
    wrap_text,
)
from labkit.results.checkers.host_cpu import NON_SERVERS

DrawFunction = Callable[[pd.DataFrame, Axes], Axes]
_Group = tuple[str, ...]
LINE_NUMBER = "line_number"
"""The column that `beside` adds to rows of `resources`, so that a node has the same colour in every panel."""
_RESOURCE_COLUMNS = {"round", "second", "node", "metric", "value"}  # the columns that identify rows of `resources`

_ROW_IN, _LINE_IN, _EMPTY_ROW_IN, _TOP_IN = 1.8, 0.16, 0.8, 0.5
_TICK_OVERHANG_IN = 0.14  # how far the first and last tick labels overhang a panel
_MAX_PER_LINE = 3  # the most panels side by side; more are spread evenly over several rows
_TITLE_CHARS = 62  # the number of title characters that fit across the figure


@dataclass(frozen=True)
class Panel:
    """The definition of one plot that `beside` repeats for each workload and arm, such as throughput or CPU usage.

    `draw(frame, ax)` draws the rows of one workload and arm into `ax`. For a resource metric, `metrics` and `nodes`
    select the rows of the `resources` frame; otherwise they are empty. If there are no rows, the panel shows the reason
    from the `not_measured` frame.
    """

    title: str
    draw: DrawFunction
    metrics: tuple[str, ...] = ()
    nodes: str = ""  # whose samples to draw: "servers", "host", or "" for both

    def select_rows(self, frame: pd.DataFrame) -> pd.DataFrame:
        """Return the rows of `frame` that match this panel's `metrics` and `nodes`; all rows if it names no metrics."""
        return metric_series.select_sample_rows(frame, self.metrics, self.nodes) if self.metrics else frame

    def explain_no_data(self, missing: pd.DataFrame | None) -> str:
        """Explain why the panel has no data."""
        reasons = list(self.select_rows(missing)["reason"].unique()) if missing is not None and self.metrics else []
        return "not measured: " + ("; ".join(reasons) or "the metric was not sampled")

    def explain_missing_nodes(self, frame: pd.DataFrame, missing: pd.DataFrame | None) -> str:
        """Explain which nodes are missing from the panel, and why; empty if none is."""
        if missing is None or not self.metrics:
            return ""
        drawn = set(self.select_rows(frame)["node"])
        return metric_series.describe_missing_nodes(
            metric_series.group_nodes_by_reason(self.select_rows(missing), drawn)
        )


def beside(
    frame: pd.DataFrame,
    panels: Panel | Sequence[Panel],
    missing: pd.DataFrame | None = None,
    *,
    columns: str = "arm",
    figsize: FigureSize = None,
) -> FigureWithAltText:
    """Draw each of `panels` for each workload, with the arms side by side on a shared y axis.

    `frame` needs the columns workload and arm. With `columns="run"`, runs are placed side by side instead of arms, and
    `frame` also needs the column run. `missing` is the result of `frames.not_measured`. If a node's role changed, the
    legend lists its roles.
    """
    node_labels = {}
    if _RESOURCE_COLUMNS.issubset(frame):
        frame, node_labels = node_time_series.drop_invalid_lag(frame), node_roles.label_changed_nodes(frame)
        frame = _add_line_numbers(frame)
    panels = [panels] if isinstance(panels, Panel) else list(panels)
    names = sort_arms(frame[columns]) or ["nothing was measured"]
    titles = {name: wrap_arm_label(name, _TITLE_CHARS // _count_grid_columns(names)) for name in names}
    # A group is a workload or, if the columns are runs, a workload and an arm.
    group_keys = [key for key in ("workload", "arm") if key != columns]
    groups = _list_groups(frame, group_keys)
    rows = _list_figure_rows(frame, groups, panels)
    heights_in = [_compute_row_height_in(frame, panel, titles) for _, panel in rows]
    with new_figure(sum(heights_in) + _TOP_IN, figsize) as sheet:
        bands = sheet.subfigures(len(rows), 1, squeeze=False, height_ratios=heights_in)[:, 0]
        for (group, panel), band in zip(rows, bands, strict=True):
            selected = panel.select_rows(frame)
            if len(selected):
                _set_row_title(band, " · ".join([*map(arm_label, group), panel.title]))
                is_in_group = (selected[group_keys] == list(group)).all(axis="columns")
                _draw_row(band, selected[is_in_group], panel, titles, columns)
            else:
                _set_row_title(band, panel.title)
                draw_message(band.subplots(), panel.explain_no_data(missing))
        _add_note_on_missing_nodes(sheet, frame, panels, missing)
        _add_legend(sheet, node_labels)
    sheet.alt = _build_alt_text(panels, names, groups)
    return sheet


def _add_line_numbers(frame: pd.DataFrame) -> pd.DataFrame:
    """Add the column `LINE_NUMBER` to rows of `resources`."""
    # Nodes, which have a role, come before containers, as in `side_by_side`.
    nodes = set(frame.loc[frame["metric"] == "in_recovery", "node"])
    lines = sorted(set(frame["node"]) - set(NON_SERVERS), key=lambda name: (name not in nodes, name.lower()))
    numbers = containers.number_lines(lines, len(LINE_STYLES))
    return frame.assign(**{LINE_NUMBER: [numbers.get(name, 0) for name in frame["node"]]})


def _list_groups(frame: pd.DataFrame, keys: list[str]) -> list[_Group]:
    """List the distinct values of the columns `keys`, in order. An empty frame has one group without a name."""
    groups = list(dict.fromkeys(frame[keys].itertuples(index=False, name=None)))
    return groups or [tuple("" for _ in keys)]


def _list_figure_rows(
    frame: pd.DataFrame, groups: Sequence[_Group], panels: Sequence[Panel]
) -> list[tuple[_Group, Panel]]:
    """List a row for each group and panel. A panel without any data becomes one line of text, which appears once."""
    rows = []
    empty_panels: list[Panel] = []
    for group in groups:
        for panel in panels:
            if panel in empty_panels:
                continue
            rows.append((group, panel))
            if not _has_data(frame, panel):
                empty_panels.append(panel)
    return rows


def _has_data(frame: pd.DataFrame, panel: Panel) -> bool:
    return len(panel.select_rows(frame)) > 0


def _compute_row_height_in(frame: pd.DataFrame, panel: Panel, titles: Mapping[str, str]) -> float:
    if not _has_data(frame, panel):
        return _EMPTY_ROW_IN
    extra_title_lines = max(title.count("\n") for title in titles.values())
    return _count_grid_rows(list(titles)) * (_ROW_IN + _LINE_IN * extra_title_lines)


def _set_row_title(band: Any, title: str) -> None:
    band.suptitle(title, x=0.01, ha="left", fontsize=scale_font(11), fontweight="bold")


def _add_note_on_missing_nodes(
    sheet: FigureWithAltText, frame: pd.DataFrame, panels: Sequence[Panel], missing: pd.DataFrame | None
) -> None:
    """Explain below the figure which nodes are missing from the panels that have data."""
    notes: list[str] = []
    for panel in panels:
        if not _has_data(frame, panel):
            continue
        note = panel.explain_missing_nodes(frame, missing)
        if note and note not in notes:
            notes.append(note)
    if notes:
        sheet.supxlabel(wrap_text("; ".join(notes), 76), fontsize=scale_font(), color=theme.grey)


def _build_alt_text(panels: Sequence[Panel], names: Sequence[str], groups: Sequence[_Group]) -> str:
    panel_titles = "; ".join(panel.title for panel in panels)
    column_titles = " beside ".join(map(arm_label, names))
    group_titles = ", ".join(" ".join(map(arm_label, group)) for group in groups)
    return f"{panel_titles}: {column_titles}, for {group_titles}"


def _count_grid_rows(names: Sequence[str]) -> int:
    return math.ceil(len(names) / _MAX_PER_LINE)


def _count_grid_columns(names: Sequence[str]) -> int:
    return math.ceil(len(names) / _count_grid_rows(names))


def _draw_row(band: Any, part: pd.DataFrame, panel: Panel, titles: Mapping[str, str], columns: str) -> None:
    row_count, column_count = _count_grid_rows(list(titles)), _count_grid_columns(list(titles))
    axes = band.subplots(row_count, column_count, sharey=True, sharex=True, squeeze=False).flatten()
    for ax in axes[len(titles) :]:
        ax.set_axis_off()
    for (name, title), ax in zip(titles.items(), axes, strict=False):
        selected = part[part[columns] == name]
        colour = arm_colour(name) if columns == "arm" else theme.black
        ax.set_title(title, color=darken_for_text(colour))
        if len(selected):
            panel.draw(selected, ax)
        else:
            draw_message(ax, "no sample in these rounds")
    for index, ax in enumerate(axes):
        if index % column_count:
            ax.set_ylabel("")
            ax.get_tightbbox = functools.partial(_bbox_without_ticks, ax)


def _bbox_without_ticks(ax: Axes, renderer: Any = None, **_: Any) -> BboxBase:
    """Return a panel's bounding box for matplotlib's layout, without measuring the panel's tick labels.

    Measuring tick labels is the slowest part of the layout. This function is used only for panels to the right of the
    first column. They share its axes, so their labels need no extra room.
    """
    panel, overhang = ax.get_window_extent(renderer), _TICK_OVERHANG_IN * ax.figure.dpi
    left_and_right = Bbox.from_extents(panel.x0 - overhang, panel.y0, panel.x1 + overhang, panel.y1)
    return Bbox.union([left_and_right, ax.title.get_window_extent(renderer)])


def _add_legend(sheet: FigureWithAltText, node_labels: Mapping[str, str]) -> None:
    """Add one legend for all panels, outside them, unless there is only one kind of line."""
    handles: dict[str, Any] = {}
    for ax in (ax for band in sheet.subfigs for ax in band.axes):
        for handle, label in zip(*ax.get_legend_handles_labels(), strict=True):
            first = handles.setdefault(label, handle)
            if isinstance(handle, Line2D) and first.get_color() != handle.get_color():
                # Lines with this label have a different colour in each arm's panel. Draw their legend entry in black,
                # so that only the line style identifies them.
                handles[label] = Line2D([], [], color=theme.black, linestyle=handle.get_linestyle())
    if len(handles) > 1:
        labels = [node_labels.get(name, name) for name in handles]
        max_columns = 3 if node_labels else 6
        sheet.legend(list(handles.values()), labels, loc="outside upper right", ncols=min(len(handles), max_columns))
