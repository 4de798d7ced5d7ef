"""A live chart of a running load in JupyterLab. Outside Jupyter, only the progress bar is shown.

The SVG is built as text, because matplotlib would exceed the chart's budget of 2 % of a core.
"""

from __future__ import annotations

import math
import os
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from html import escape
from pathlib import Path
from typing import Any

from labkit._internal.number_formatting import format_quantity
from labkit.loadgen.generator.arrivals import Arrivals, ClosedLoop
from labkit.loadgen.generator.live_stats import LiveStatsReader, PerSecondStats
from labkit.results import layout
from labkit.results.schema import BlockSchedulePosition, LoadBlock

_WIDTH, _HEIGHT, _LEFT, _TOP, _GAP, _BOTTOM = 640, 120, 64, 58, 26, 36
_COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
_GREY = "#5b6470"
_WINDOW_S = 120
_REFRESH_S = 1.0
_MIN_BLOCK_S = 2.0
_MIN_BAR_SLOTS = 24  # The bar chart leaves room for this many bars, so that the first few are not too wide.
_MAX_BARS = 72
_TIME_TICKS_S = (1, 2, 5, 10, 20, 30, 60)


def is_in_jupyter() -> bool:
    """Return whether this process is a notebook kernel started by a Jupyter server, so that a user is watching.

    Both tests are needed: papermill's kernel lacks JPY_SESSION_NAME, and a script started from a notebook inherits that
    variable but is not a kernel.
    """
    shell = sys.modules["IPython"].get_ipython() if "IPython" in sys.modules else None
    has_session = "JPY_SESSION_NAME" in os.environ
    return has_session and hasattr(shell, "kernel")


@dataclass
class ChartedBlock:
    """A block in the live chart: its schedule position, a description of its load, and its per-second statistics."""

    cell: BlockSchedulePosition
    load: str
    seconds: dict[int, PerSecondStats] = field(default_factory=dict)

    @property
    def title(self) -> str:
        """The chart's heading: workload, round, arm and load."""
        cell = self.cell
        change = "nothing changed" if cell.intervention == "nothing" else cell.intervention
        phase = ": ".join(filter(None, (cell.phase, change)))
        round_ = f"round {cell.round + 1} ({phase})" if phase else f"round {cell.round + 1}"
        return f"{cell.workload} · {round_} · {cell.arm} · {self.load}"


class LiveView:
    """A chart of throughput and p50/p99 latency per second, updated in place at most once a second.

    Blocks that are too short for per-second values are shown as one bar each, after they end.
    """

    def __init__(self, folder: Path, display: Callable[..., Any]) -> None:
        self._folder, self._display = folder, display
        self._blocks: list[ChartedBlock] = []
        self._colours: dict[str, str] = {}
        self._reader: LiveStatsReader | None = None
        self._first_second, self._shown_at = 0, 0.0
        self._handle: Any = None
        self._short_blocks: list[LoadBlock] = []

    def is_charted_per_second(self, duration_s: float) -> bool:
        """Return whether a block of this length is charted second by second, rather than as a single bar."""
        return duration_s >= _MIN_BLOCK_S

    def add_short_block(self, block: LoadBlock) -> None:
        """Show a finished block as one bar, because it was too short for per-second values.

        Do nothing if a per-second chart is already shown.
        """
        if not self._blocks:
            self._short_blocks = [*self._short_blocks, block][-_MAX_BARS:]
            self._colours.setdefault(block.arm, _COLOURS[len(self._colours) % len(_COLOURS)])
            self._display_chart(render_bar_chart(self._short_blocks, self._colours))

    def get_stats_path(self, block: int) -> Path:
        """Return the path of a block's statistics file. Each shard adds its number to the name."""
        return layout.live_stats_path(self._folder, block)

    def begin_block(self, cell: BlockSchedulePosition, arrivals: Arrivals, files: Sequence[Path]) -> None:
        """Start showing a new block, whose generators write their statistics to `files`."""
        self._reader = LiveStatsReader(files)
        newest = max((second for block in self._blocks for second in block.seconds), default=0)
        self._blocks = [block for block in self._blocks if any(second > newest - _WINDOW_S for second in block.seconds)]
        self._blocks.append(ChartedBlock(cell, describe_arrivals(arrivals)))
        self._colours.setdefault(cell.arm, _COLOURS[len(self._colours) % len(_COLOURS)])

    def update(self) -> None:
        """Redraw the chart with the new statistics, at most once a second."""
        if self._reader is None or time.monotonic() - self._shown_at < _REFRESH_S:
            return
        self._shown_at = time.monotonic()
        self._blocks[-1].seconds = self._reader.read_stats_by_second()
        self._first_second = self._first_second or min(self._blocks[-1].seconds, default=0)
        self._display_chart(render_time_series(self._blocks, self._colours, self._first_second))

    def _display_chart(self, markup: str) -> None:
        if self._handle is None:
            self._handle = self._display(_HtmlOutput(markup), display_id=True)
        else:
            self._handle.update(_HtmlOutput(markup))

    def close(self) -> None:
        """Remove the live chart after the run: the final charts replace it, and it breaks in an exported notebook."""
        if self._handle is not None:
            self._handle.update({"text/plain": ""}, raw=True)

    def end_block(self, files: Sequence[Path]) -> None:
        """Draw the finished block in full, and delete its statistics files."""
        self._shown_at = 0.0
        self.update()
        for file in files:
            file.unlink(missing_ok=True)


def describe_arrivals(arrivals: Arrivals) -> str:
    """Describe an arrival process in words, such as "10 users, then 20"."""
    if isinstance(arrivals, ClosedLoop):
        load = format_quantity(arrivals.users, "user")
    else:
        load = f"{arrivals.rate:,.0f} requests/s offered"
    return ", then ".join([load, *(f"{stage.value:,g}" for stage in arrivals.stages)])


class _HtmlOutput:
    def __init__(self, text: str) -> None:
        self._text = text

    def _repr_html_(self) -> str:
        return self._text


def create_live_view(folder: Path) -> LiveView | None:
    """Return a live view if running in Jupyter, and None otherwise."""
    if not is_in_jupyter():
        return None
    from IPython.display import display

    return LiveView(folder, display)


def render_time_series(blocks: Sequence[ChartedBlock], colours: Mapping[str, str], first_second: int = 0) -> str:
    """Render an SVG chart of throughput and latency over time, with the latest block's values as its heading.

    Latency has a log scale, and p99 is dashed. The chart covers the last two minutes. It shows only blocks of the
    current workload, since workloads differ in scale. The time axis starts at `first_second`, when the load began.
    """
    current = blocks[-1]
    last_second = max((second for block in blocks for second in block.seconds), default=0)
    same_workload = [block for block in blocks if block.cell.workload == current.cell.workload]
    shown = [
        (block, {second - first_second: s for second, s in block.seconds.items() if second > last_second - _WINDOW_S})
        for block in same_workload
    ]
    shown = [(block, seconds) for block, seconds in shown if seconds]
    shown_seconds = [second for _, seconds in shown for second in seconds]
    span = (min(shown_seconds, default=0), max(shown_seconds, default=0))
    rates = [(block, {second: float(s.ok) for second, s in seconds.items()}) for block, seconds in shown]
    p50, p99 = (
        [(block, {second: s.percentile_ms(q) for second, s in seconds.items()}) for block, seconds in shown]
        for q in (0.5, 0.99)
    )
    linear = _AxisScale.linear([v for _, line in rates for v in line.values()])
    logarithmic = _AxisScale.logarithmic([v for _, line in (*p50, *p99) for v in line.values()])
    latency_top = _TOP + _HEIGHT + _GAP
    body = _render_heading(current, [block.cell.arm for block, _ in shown], colours)
    body += _render_panel(_TOP, "requests/s", [(rates, "")], linear, colours, span)
    latency_title = "latency, ms (logarithmic): p50, p99 dashed"
    body += _render_panel(latency_top, latency_title, [(p50, ""), (p99, "5 3")], logarithmic, colours, span)
    body += _render_time_axis(latency_top + _HEIGHT, [min(seconds) for _, seconds in shown], span)
    return _wrap_in_svg(body, latency_top + _HEIGHT + _BOTTOM)


def render_bar_chart(blocks: Sequence[LoadBlock], colours: Mapping[str, str]) -> str:
    """Render an SVG bar chart of each block's throughput, in the order of measurement."""
    rates = [block.measured / block.measured_s if block.measured_s > 0 else 0.0 for block in blocks]
    scale, width = _AxisScale.linear(rates), (_WIDTH - _LEFT) / max(len(blocks), _MIN_BAR_SLOTS)
    title = f"{blocks[-1].workload} · round {blocks[-1].round + 1}"
    body = f'<text x="8" y="16" font-weight="bold">{escape(title)}</text>'
    body += _render_panel(_TOP, "requests/s", [], scale, colours, (0, 1))
    for index, (block, rate) in enumerate(zip(blocks, rates, strict=True)):
        bar_height = scale.height(rate) * _HEIGHT
        geometry = f'x="{_LEFT + index * width:.1f}" y="{_TOP + _HEIGHT - bar_height:.1f}" width="{0.8 * width:.1f}"'
        tooltip = f"<title>{escape(block.workload)}, {escape(block.arm)}: {rate:,.0f}/s</title>"
        body += f'<rect {geometry} height="{bar_height:.1f}" fill="{colours[block.arm]}">{tooltip}</rect>'
    arms, y = list(dict.fromkeys(block.arm for block in blocks)), _TOP + _HEIGHT
    for first in range(0, len(arms), 2):  # only two arm names fit on a line
        y += 18
        body += _render_legend(arms[first : first + 2], colours, y)
    return _wrap_in_svg(body, y + 10)


def _wrap_in_svg(body: str, height: int) -> str:
    size = f'viewBox="0 0 {_WIDTH + 10} {height}" width="{_WIDTH + 10}"'
    style = 'font-family="sans-serif" font-size="12" style="background:white; max-width:100%"'
    return f'<svg xmlns="http://www.w3.org/2000/svg" {size} {style}>{body}</svg>'


def _render_heading(current: ChartedBlock, arms: Sequence[str], colours: Mapping[str, str]) -> str:
    newest = current.seconds[max(current.seconds)] if current.seconds else PerSecondStats()
    summary = f"{newest.ok:,}/s, p99 {newest.percentile_ms(0.99):,.3g} ms" if newest.ok else "no response yet"
    text = f'<text x="8" y="16" font-weight="bold">{escape(current.title)}</text>'
    text += f'<text x="{_WIDTH}" y="34" text-anchor="end">{summary}</text>'
    return text + _render_legend(arms, colours)


def _render_legend(arms: Sequence[str], colours: Mapping[str, str], y: int = 34) -> str:
    spans = "".join(f'<tspan fill="{colours[arm]}">━ {escape(arm)}  </tspan>' for arm in dict.fromkeys(arms))
    return f'<text x="8" y="{y}" xml:space="preserve">{spans}</text>'


_Lines = Sequence[tuple[ChartedBlock, Mapping[int, float]]]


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
        return cls((steps[0], *inner, steps[-1]), log=True)

    def height(self, value: float) -> float:
        low, high, value = ((math.log(v) if self.log else v) for v in (self.ticks[0], self.ticks[-1], value))
        return (value - low) / (high - low)


def _find_enclosing_ticks(values: Sequence[float]) -> list[float]:
    """Return the ticks from the series 1, 2, 5, 10, … that enclose the values: [3, 12] gives [2, 5, 10, 20]."""
    decades = range(math.floor(math.log10(min(values))) - 1, math.floor(math.log10(max(values))) + 2)
    steps = [float(f"{digit}e{decade}") for decade in decades for digit in (1, 2, 5)]
    below = max(step for step in steps if step < min(values))
    above = min(step for step in steps if step >= max(values))
    return [step for step in steps if below <= step <= above]


def _render_panel(
    top: int,
    title: str,
    lines: Sequence[tuple[_Lines, str]],
    scale: _AxisScale,
    colours: Mapping[str, str],
    span: tuple[int, int],
) -> str:
    """Render one panel of the chart, with a line for each block. Seconds without a response are skipped."""
    base = top + _HEIGHT
    text = f'<text x="{_LEFT}" y="{top - 6}" fill="{_GREY}">{title}</text>'
    for tick in scale.ticks:
        y = base - scale.height(tick) * _HEIGHT
        text += f'<line x1="{_LEFT}" x2="{_WIDTH}" y1="{y:g}" y2="{y:g}" stroke="#ddd"/>'
        text += f'<text x="{_LEFT - 6}" y="{y + 4:g}" text-anchor="end">{tick:,.6g}</text>'
    for blocks, dashes in lines:
        for block, line in blocks:
            known = {second: v for second, v in line.items() if not math.isnan(v)}
            points = [
                f"{_second_to_x_position(second, span):.1f},{base - scale.height(v) * _HEIGHT:.1f}"
                for second, v in known.items()
            ]
            dashed = f' stroke-dasharray="{dashes}"' if dashes else ""
            stroke = f'fill="none" stroke="{colours[block.cell.arm]}" stroke-width="1.8" stroke-linecap="round"'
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
    return f'{text}<text x="{middle:g}" y="{base + 31}" text-anchor="middle">seconds since the load began</text>'
