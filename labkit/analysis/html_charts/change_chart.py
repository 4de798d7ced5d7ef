"""A chart of the relative changes in a run's summary, each with its 95 % confidence interval and a dot per round."""

import itertools
from collections.abc import Sequence
from dataclasses import dataclass

from markupsafe import Markup

from labkit._internal.number_formatting import format_number, format_relative_change
from labkit.analysis.formatting import format_row_interval, list_row_notes, name_row_limits
from labkit.analysis.html_charts.markup import Chart, Tone, format_css_position, render_legend, tag
from labkit.analysis.html_charts.scales import Scale
from labkit.analysis.summaries import measures
from labkit.results.schema.answer import KeyFigure

_TITLES = {
    "requests/s": "Requests per second",
    measures.MEAN: "Mean latency, ms",
    measures.P50: "Median latency, ms",
    measures.P99: "Latency of the slowest 1 % (p99), ms",
}
_DIRECTION_HINTS = {"more": "more is better →", "less": "← less is better", None: ""}
_TONES: dict[str, Tone] = {"better": "blue", "worse": "red", "nothing": "grey"}
_SLIGHT_TONES: dict[str, Tone] = {"better": "sky", "worse": "yellow", "nothing": "grey"}


@dataclass(frozen=True)
class ChangeChart(Chart):
    """A chart of relative changes with confidence intervals, and a dot for the change in each `unit` (round or run).

    `sides` holds the names of the baseline and the candidate. `hint` appears below the chart.
    """

    rows: Sequence[KeyFigure]
    sides: tuple[str, str]
    unit: str = "round"
    hint: str = ""

    def html(self) -> Markup:
        scale = self.compute_scale()
        # Omit the ticks at either end of the axis, because their labels would overlap the adjacent column headers.
        inner_ticks = [tick for tick in scale.ticks(5) if 0.04 < scale.to_axis_fraction(tick) < 0.96]
        ticks = [tag("span", format_change_tick(tick), style=_position_at(tick, scale)) for tick in inner_ticks]
        names = [tag("span.n", name) for name in self.sides]
        corner = tag("span", "in a typical run" if self.unit == "run" else "")
        change_header = Markup("change,<br>") + name_row_limits(self.rows)
        parts = [tag("div.head", corner, names, tag("span.track", ticks), tag("span.n", change_header))]
        for (measure, better), rows in itertools.groupby(self.rows, lambda row: (row.measure, row.better)):
            parts.append(tag("div.measure", get_metric_title(measure), " ", tag("small", _DIRECTION_HINTS[better])))
            parts += [_render_row(row, scale) for row in rows]
        notes = [tag("small", note) for note in self.list_notes()]
        return tag("figure.changes", parts, self._render_legend(), notes)

    def _render_legend(self) -> Markup:
        has_intervals = any(row.low is not None for row in self.rows)
        has_ranges = any(row.is_range for row in self.rows)
        limits = name_row_limits(self.rows) if has_ranges else "95 % confidence interval"
        meaning = f"{limits}: grey if it includes “same”"
        if any(row.is_slight for row in self.rows):
            meaning += "; yellow or light blue if the change is slight"
        legend_entries = [(meaning, "range")] if has_intervals else []
        units = dict.fromkeys("batch of turns" if row.interleaved else self.unit for row in self.rows if row.rounds)
        legend_entries += [(f"one {' or '.join(units)}", "round")] if units else []
        return render_legend(legend_entries)

    def list_notes(self) -> list[str]:
        """Return the sentences that appear below the chart."""
        return [note for note in (*list_row_notes(self.rows), self.hint) if note]

    def compute_scale(self) -> Scale:
        """Return a scale that covers all confidence intervals and all rounds except far outliers."""
        limits = [limit for row in self.rows for limit in (row.low, row.high) if limit is not None]
        limits += [row.change for row in self.rows if row.change is not None and not row.rounds]
        rounds = [change for row in self.rows for change in row.rounds]
        low, high = min([-0.05, *(limits or rounds)]), max([0.05, *(limits or rounds)])
        width = high - low
        included_rounds = [change for change in rounds if low - width / 2 <= change <= high + width / 2]
        return Scale(min([low, *included_rounds]) - width / 12, max([high, *included_rounds]) + width / 12)


def get_metric_title(measure: str) -> str:
    return _TITLES.get(measure, measure)


def choose_row_colour(row: KeyFigure) -> Tone:
    """Return the colour of a row's verdict: grey unless the change is significant, and lighter if it is slight."""
    return (_SLIGHT_TONES if row.is_slight else _TONES)[row.significant_direction]


def format_change_tick(share: float) -> str:
    return format_relative_change(share) if abs(share) > 1e-9 else "same"


def _position_at(change: float, scale: Scale) -> str:
    return format_css_position(left=scale.to_axis_fraction(change))


def _render_row(row: KeyFigure, scale: Scale) -> Markup:
    shapes = [tag("i.zero", style=_position_at(0, scale))]
    if row.low is not None and row.high is not None:
        left = scale.to_axis_fraction(row.low)
        shapes.append(
            tag("i.range", style=format_css_position(left=left, width=scale.to_axis_fraction(row.high) - left))
        )
    for change in row.rounds:
        clipped_class = "" if scale.low <= change <= scale.high else "beyond"
        tooltip = format_relative_change(change)
        shapes.append(tag(f"i.round.{clipped_class}", style=_position_at(change, scale), title=tooltip))
    change_text = format_relative_change(row.change)
    if row.change is not None:
        shapes.append(tag("i.middle", style=_position_at(row.change, scale), title=change_text))
    return tag(
        f"div.row.{choose_row_colour(row)}",
        tag("span", row.label),
        tag("span.n.before", format_number(row.before)),
        tag("span.n", format_number(row.value)),
        tag("span.track", shapes),
        tag("span.n.change", change_text, tag("small", format_row_interval(row))),
    )
