"""The live chart of a running load, and the line of its latest figures, which a progress bar also shows.

The SVG is built as text, because matplotlib would exceed the chart's budget of 3 % of a core.
"""

import itertools
import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from html import escape

from labkit._internal.names import shorten_arm_name
from labkit._internal.number_formatting import format_quantity
from labkit.loadgen.generator import records
from labkit.loadgen.generator.arrivals import Arrivals, ClosedLoop
from labkit.loadgen.generator.live_history import WINDOW_S, LiveBlock, LiveHistory
from labkit.loadgen.generator.live_stats import PerSecondStats
from labkit.results.schema import LoadBlock

_WIDTH, _HEIGHT, _LEFT, _TOP, _GAP, _BOTTOM = 640, 120, 64, 58, 26, 36
_COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
_CPU_COLOURS = (*_COLOURS, "#7B3294", "#8C510A", "#999933", "#888888")
_GREY, _RED = "#5b6470", "#c00000"
_MAX_OPERATION_LABELS, _MAX_LEGEND_CHARACTERS = 6, 80
_MIN_BAR_SLOTS = 24  # The bar chart leaves room for this many bars, so that the first few are not too wide.
_TIME_TICKS_S = (1, 2, 5, 10, 20, 30, 60)
_ERROR_NAMES = {
    records.DEADLINE_EXCEEDED: "timeout",
    records.SQLSTATE_DROPPED: "dropped",
    records.SQLSTATE_WRONG_RESPONSE: "wrong response",
    records.CANNOT_CONNECT: "no connection",
    records.CONNECTION_LOST: "connection lost",
}


@dataclass(frozen=True)
class ClusterActivity:
    """The recent CPU use of a cluster, and the operations on it. Times are seconds of the monotonic clock."""

    until_s: float
    cpu_percent: Mapping[str, Mapping[float, float]]
    """The series of each node and busy container. NaN marks a gap."""
    operations: Sequence[tuple[float, str]]


class LiveChart:
    """A chart of throughput, errors, p50/p99 latency and CPU, whose series keep their colours when it is redrawn.

    Blocks that are too short for per-second values are shown as one bar each.
    """

    def __init__(self) -> None:
        self._cpu_colours: dict[str, str] = {}

    def render(self, history: LiveHistory, activity: ClusterActivity | None) -> str:
        """Render the chart as SVG; "" if there is nothing to show yet."""
        colours, status = dict(zip(history.arms, itertools.cycle(_COLOURS))), describe_status(history)
        for name in activity.cpu_percent if activity else ():
            self._cpu_colours.setdefault(name, _CPU_COLOURS[len(self._cpu_colours) % len(_CPU_COLOURS)])
        if history.blocks:
            origin = history.first_second or history.created_second
            return _render_time_series(history.blocks, colours, origin, status, activity, self._cpu_colours)
        markup = _render_bar_chart(history.short_blocks, colours, status) if history.short_blocks else ""
        if activity:
            markup += _render_activity_chart(activity, self._cpu_colours, history.created_second)
        return markup


def describe_status(history: LiveHistory) -> str:
    """Describe the latest throughput and p99, and all errors so far."""
    if history.blocks:
        status = _describe_latest_second(history.blocks[-1])
    elif history.short_blocks:
        status = f"{_compute_block_rate(history.short_blocks[-1]):,.0f}/s"
    else:
        return ""
    errors = history.count_errors()
    status += f", {format_quantity(errors.total(), 'error')}"
    if errors:
        status += f" ({'mostly ' if len(errors) > 1 else ''}{_name_error(errors.most_common(1)[0][0])})"
    return status


def _describe_block(block: LiveBlock) -> str:
    """Return the chart's heading: workload, round, arm and load."""
    cell = block.cell
    change = "nothing changed" if cell.intervention == "nothing" else cell.intervention
    phase = ": ".join(filter(None, (cell.phase, change)))
    round_ = f"round {cell.round + 1} ({phase})" if phase else f"round {cell.round + 1}"
    return f"{cell.workload} · {round_} · {shorten_arm_name(cell.arm)} · {_describe_arrivals(block.arrivals)}"


def _describe_arrivals(arrivals: Arrivals) -> str:
    """Describe an arrival process in words, such as "10 users, then 20"."""
    if isinstance(arrivals, ClosedLoop):
        load = format_quantity(arrivals.users, "user")
    else:
        load = f"{arrivals.rate:,.0f} requests/s offered"
    return ", then ".join([load, *(f"{stage.value:,g}" for stage in arrivals.stages)])


def _select_recent_seconds(
    blocks: Sequence[LiveBlock], first_second: int
) -> list[tuple[LiveBlock, dict[int, PerSecondStats]]]:
    """Return the blocks of the last two minutes, each with its statistics by second since `first_second`.

    Only blocks of the current workload count, since workloads differ in scale.
    """
    window_start = max((second for block in blocks for second in block.seconds), default=0) - WINDOW_S
    selected = []
    for block in blocks:
        recent = {second - first_second: stats for second, stats in block.seconds.items() if second > window_start}
        if recent and block.cell.workload == blocks[-1].cell.workload:
            selected.append((block, recent))
    return selected


def _render_time_series(
    blocks: Sequence[LiveBlock],
    colours: Mapping[str, str],
    first_second: int,
    status: str,
    activity: ClusterActivity | None,
    cpu_colours: Mapping[str, str],
) -> str:
    """Render an SVG chart of throughput, errors, latency and CPU over time, with `status` in its heading.

    Latency has a log scale, and p99 is dashed. The time axis starts at `first_second`, when the load began.
    """
    shown = _select_recent_seconds(blocks, first_second)
    shown_seconds = [second for _, seconds in shown for second in seconds]
    span = (min(shown_seconds, default=0), max(shown_seconds, default=0))
    if activity:  # Time passes even while the generator writes nothing.
        end = math.ceil(activity.until_s) - first_second
        span = (span[0] if shown else end - 1, end)

    def build_lines(read: Callable[[PerSecondStats], float], dashes: str = "", colour: str = "") -> list[_Line]:
        return [
            _Line({second: read(stats) for second, stats in seconds.items()}, colour or colours[block.cell.arm], dashes)
            for block, seconds in shown
        ]

    rates, rate_title = build_lines(lambda s: s.ok / s.span_s), "requests/s"
    if any(stats.errors for _, seconds in shown for stats in seconds.values()):
        rates += build_lines(lambda s: s.errors / s.span_s, "1 4", _RED)
        rate_title += f': successful, <tspan fill="{_RED}" font-weight="bold">errors dotted</tspan>'
    latencies = build_lines(lambda s: s.percentile_ms(0.5)) + build_lines(lambda s: s.percentile_ms(0.99), "5 3")
    body = _render_heading(_describe_block(blocks[-1]), status)
    body += _render_legend([block.cell.arm for block, _ in shown], colours)
    body += _render_panel(_TOP, rate_title, rates, _AxisScale.linear(_list_values(rates)), span)
    top, latency_title = _TOP + _HEIGHT + _GAP, "latency, ms (logarithmic): p50, p99 dashed"
    body += _render_panel(top, latency_title, latencies, _AxisScale.logarithmic(_list_values(latencies)), span)
    if activity and activity.cpu_percent:
        panel, top = _render_cpu_panel(top + _HEIGHT + _GAP, activity, cpu_colours, first_second, span)
        body += panel
    body += _render_time_axis(top + _HEIGHT, [min(seconds) for _, seconds in shown], span)
    if activity:
        body += _render_operations(_TOP, top + _HEIGHT, activity, first_second, span)
    return _wrap_in_svg(body, top + _HEIGHT + _BOTTOM)


def _render_activity_chart(activity: ClusterActivity, colours: Mapping[str, str], first_second: int) -> str:
    """Render only CPU and operations, for a run without per-second request statistics, such as a recording."""
    if not activity.cpu_percent and not activity.operations:
        return ""
    end = math.ceil(activity.until_s) - first_second
    span = (max(0, end - WINDOW_S), end)
    body, top = _render_cpu_panel(_GAP, activity, colours, first_second, span) if activity.cpu_percent else ("", _GAP)
    body += _render_time_axis(top + _HEIGHT, [], span)
    body += _render_operations(top, top + _HEIGHT, activity, first_second, span)
    return _wrap_in_svg(body, top + _HEIGHT + _BOTTOM)


def _render_cpu_panel(
    top: int, activity: ClusterActivity, colours: Mapping[str, str], first_second: int, span: tuple[int, int]
) -> tuple[str, int]:
    """Render the legend and the CPU panel below it. Return the markup and the panel's top."""
    names, text = list(activity.cpu_percent), ""
    per_row = max(1, _MAX_LEGEND_CHARACTERS // (4 + max(map(len, names))))
    for first in range(0, len(names), per_row):
        text += _render_legend(names[first : first + per_row], colours, top - 2)
        top += 20
    lines = [
        _Line({at - first_second: value for at, value in series.items() if at - first_second >= span[0]}, colours[name])
        for name, series in activity.cpu_percent.items()
    ]
    return text + _render_panel(top, "CPU, % of one core", lines, _AxisScale.linear(_list_values(lines)), span), top


def _render_operations(top: int, base: int, activity: ClusterActivity, first_second: int, span: tuple[int, int]) -> str:
    """Render a vertical line for each operation. The latest ones get labels, each in a row of its own."""
    marks = [
        (_second_to_x_position(max(at - first_second, span[0]), span), operation)
        for at, operation in activity.operations
        if at - first_second >= span[0] - 1  # the first point covers the second before it
    ]
    text = "".join(f'<line x1="{x:.1f}" x2="{x:.1f}" y1="{top}" y2="{base}" stroke="#222"/>' for x, _ in marks)
    halo = 'font-weight="bold" stroke="white" stroke-width="4" paint-order="stroke"'
    for row, (x, operation) in enumerate(marks[-_MAX_OPERATION_LABELS:], 1):
        fits_on_the_left = x > 8 * len(operation)  # Labels on both sides of close lines would read in the wrong order.
        anchor = 'text-anchor="end" dx="-4"' if fits_on_the_left else 'dx="4"'
        text += f'<text x="{x:.1f}" y="{top + 14 * row}" {anchor} {halo}>{escape(operation)}</text>'
    return text


def _compute_block_rate(block: LoadBlock) -> float:
    return block.measured / block.measured_s if block.measured_s > 0 else 0.0


def _render_bar_chart(blocks: Sequence[LoadBlock], colours: Mapping[str, str], status: str) -> str:
    """Render an SVG bar chart of each block's throughput, in the order of measurement."""
    rates = [_compute_block_rate(block) for block in blocks]
    scale, width = _AxisScale.linear(rates), (_WIDTH - _LEFT) / max(len(blocks), _MIN_BAR_SLOTS)
    title = f"{blocks[-1].workload} · round {blocks[-1].round + 1}"
    body = _render_heading(title, status)
    body += _render_panel(_TOP, "requests/s", [], scale, (0, 1))
    for index, (block, rate) in enumerate(zip(blocks, rates, strict=True)):
        bar_height = scale.height(rate) * _HEIGHT
        geometry = f'x="{_LEFT + index * width:.1f}" y="{_TOP + _HEIGHT - bar_height:.1f}" width="{0.8 * width:.1f}"'
        tooltip = f"<title>{escape(block.workload)}, {escape(shorten_arm_name(block.arm))}: {rate:,.0f}/s</title>"
        body += f'<rect {geometry} height="{bar_height:.1f}" fill="{colours[block.arm]}">{tooltip}</rect>'
    arms, y = list(dict.fromkeys(block.arm for block in blocks)), _TOP + _HEIGHT
    for first in range(0, len(arms), 2):  # only two arm names fit on a line
        y += 18
        body += _render_legend(arms[first : first + 2], colours, y)
    return _wrap_in_svg(body, y + 10)


def _wrap_in_svg(body: str, height: int) -> str:
    size = f'viewBox="0 0 {_WIDTH + 10} {height}" width="{_WIDTH + 10}"'
    style = 'font-family="sans-serif" font-size="12" style="display:block; background:white; max-width:100%"'
    return f'<svg xmlns="http://www.w3.org/2000/svg" {size} {style}>{body}</svg>'


def _describe_latest_second(block: LiveBlock) -> str:
    if not block.seconds:
        return "no response yet"
    latest = block.seconds[max(block.seconds)]
    if not latest.ok:
        return "0/s"
    p99_ms = latest.percentile_ms(0.99)
    return f"{latest.ok / latest.span_s:,.0f}/s, p99 {p99_ms:{'.3g' if p99_ms < 100 else ',.0f'}} ms"


def _name_error(sqlstate: str) -> str:
    return _ERROR_NAMES.get(sqlstate) or re.sub(r"^LK(?=[1-9])", "HTTP ", sqlstate)


def _render_heading(title: str, status: str) -> str:
    text = f'<text x="8" y="16" font-weight="bold">{escape(title)}</text>'
    y = _TOP - 6 if len(status) < 50 else 34  # A longer status would run into the panel's title.
    return f'{text}<text x="{_WIDTH}" y="{y}" text-anchor="end">{escape(status)}</text>'


def _render_legend(arms: Sequence[str], colours: Mapping[str, str], y: int = 34) -> str:
    labels = {arm: escape(shorten_arm_name(arm)) for arm in arms}
    spans = "".join(f'<tspan fill="{colours[arm]}">━ {label}  </tspan>' for arm, label in labels.items())
    return f'<text x="8" y="{y}" xml:space="preserve">{spans}</text>'


@dataclass(frozen=True)
class _Line:
    values: Mapping[float, float]
    colour: str
    dashes: str = ""


def _list_values(lines: Sequence[_Line]) -> list[float]:
    return [value for line in lines for value in line.values.values() if not math.isnan(value)]


@dataclass(frozen=True)
class _AxisScale:
    """A vertical axis. It holds the ticks, and maps a value to a fraction of the panel's height."""

    ticks: tuple[float, ...]
    log: bool

    @classmethod
    def linear(cls, values: Sequence[float]) -> _AxisScale:
        """Build a linear axis that starts at zero, and ends at the maximum rounded up to one of 1, 2, 5, 10, 20, …."""
        top = _find_enclosing_ticks([max(values, default=1.0) or 1.0])[-1]
        return cls((0, top / 2, top), log=False)

    @classmethod
    def logarithmic(cls, values: Sequence[float]) -> _AxisScale:
        """Build a log axis that encloses the values, with ticks at 1, 2, 5, 10, 20, ….

        If that gives more than five ticks, keep only the two ends and the powers of ten.
        """
        steps = _find_enclosing_ticks([v for v in values if v > 0] or [1.0])
        inner = [step for step in steps[1:-1] if len(steps) <= 5 or math.log10(step) % 1 == 0]
        margin = (steps[-1] / steps[0]) ** 0.1  # The labels of ticks within a tenth of the axis would overlap.
        inner = [step for step in inner if steps[0] * margin < step < steps[-1] / margin]
        return cls((steps[0], *inner, steps[-1]), log=True)

    def height(self, value: float) -> float:
        low, high = self.ticks[0], self.ticks[-1]
        return math.log(value / low, high / low) if self.log else (value - low) / (high - low)


def _find_enclosing_ticks(values: Sequence[float]) -> list[float]:
    """Return the ticks from the series 1, 2, 5, 10, … that enclose the values: [3, 12] gives [2, 5, 10, 20]."""
    decades = range(math.floor(math.log10(min(values))) - 1, math.floor(math.log10(max(values))) + 2)
    steps = [float(f"{digit}e{decade}") for decade in decades for digit in (1, 2, 5)]
    below = max(step for step in steps if step < min(values))
    above = min(step for step in steps if step >= max(values))
    return [step for step in steps if below <= step <= above]


def _render_panel(top: int, title: str, lines: Sequence[_Line], scale: _AxisScale, span: tuple[int, int]) -> str:
    """Render one panel of the chart. A line has a gap where its value is NaN."""
    base = top + _HEIGHT
    text = f'<text x="{_LEFT}" y="{top - 6}" fill="{_GREY}">{title}</text>'
    for tick in scale.ticks:
        y = base - scale.height(tick) * _HEIGHT
        text += f'<line x1="{_LEFT}" x2="{_WIDTH}" y1="{y:g}" y2="{y:g}" stroke="#ddd"/>'
        text += f'<text x="{_LEFT - 6}" y="{y + 4:g}" text-anchor="end">{tick:,.6g}</text>'
    x_per_s = _second_to_x_position(span[0] + 1, span) - _LEFT
    for line in lines:
        for is_gap, segment in itertools.groupby(line.values.items(), lambda point: math.isnan(point[1])):
            if is_gap:
                continue
            points = [
                f"{_LEFT + (second - span[0]) * x_per_s:.1f},{base - scale.height(v) * _HEIGHT:.1f}"
                for second, v in segment
            ]
            dashed = f' stroke-dasharray="{line.dashes}"' if line.dashes else ""
            stroke = f'fill="none" stroke="{line.colour}" stroke-width="1.8" stroke-linecap="round"'
            # Repeat a single point: the round caps make the zero-length line visible.
            text += f'<polyline points="{" ".join(points * (1 + (len(points) == 1)))}" {stroke}{dashed}/>'
    return text


def _second_to_x_position(second: float, span: tuple[int, int]) -> float:
    return _LEFT + (second - span[0]) * (_WIDTH - _LEFT) / max(span[1] - span[0], 1)


def _render_time_axis(base: int, block_starts: Sequence[int], span: tuple[int, int]) -> str:
    """Render the time axis in seconds, with a faint vertical line at the start of each block."""
    step = next((step for step in _TIME_TICKS_S if (span[1] - span[0]) / step <= 10), _TIME_TICKS_S[-1])
    text = ""
    for second in range(-(-span[0] // step) * step, span[1] + 1, step):
        x = _second_to_x_position(second, span)
        text += f'<text x="{x:.1f}" y="{base + 16}" text-anchor="middle">{second}</text>'
    for begin in block_starts:
        x = _second_to_x_position(begin - 0.5, span)
        if x > _LEFT:
            text += f'<line x1="{x:.1f}" x2="{x:.1f}" y1="{_TOP}" y2="{base}" stroke="#bbb" stroke-dasharray="1 3"/>'
    middle = (_LEFT + _WIDTH) / 2
    return f'{text}<text x="{middle:g}" y="{base + 31}" text-anchor="middle">seconds since the start</text>'
