"""The colours, line styles and helpers that all matplotlib figures share, and their Figure subclass."""

from __future__ import annotations

import contextlib
import io
import re
import textwrap
from collections.abc import Iterable, Iterator
from typing import Any, Literal

import matplotlib as mpl
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.colors import to_hex, to_rgb
from matplotlib.figure import Figure
from matplotlib.ticker import EngFormatter, Formatter, FuncFormatter, LogLocator, NullFormatter

from labkit._internal import names
from labkit._internal.sync_replication_setting import ASYNC, SyncCommitLevel
from labkit.analysis.formatting import SMALL_FONT_PT

# M. Okabe, K. Ito, "Color Universal Design" (2008): safe for colour-blind readers. Dashes help in greyscale.
BLUE, VERMILLION, GREEN, PURPLE, ORANGE, SKY = "#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9"
BLACK, GREY = "#000000", "#767676"

_ARM_COLOURS = {
    names.PRIMARY_ONLY: BLUE,
    names.REPLICAS: VERMILLION,
    names.ALL_NODES: BLACK,
    names.PRIMARY_ONLY_MORE_CONNECTIONS: GREEN,
    names.REPLICAS_MORE_CONNECTIONS: PURPLE,
    names.service_bypass_arm_name(names.PRIMARY_ONLY): SKY,
    names.service_bypass_arm_name(names.REPLICAS): ORANGE,
}
_NON_SERVER_STYLES = {
    "host": (BLACK, "-"),
    "generator": (PURPLE, "-."),
    "service": (BLACK, "--"),
    "lab": (GREY, ":"),
    "kernel": (GREY, "--"),
    "docker-proxy": (SKY, "-."),
}
_SERVER_STYLES = [(BLUE, "-"), (VERMILLION, "--"), (GREEN, ":"), (ORANGE, "-."), (SKY, "--"), (PURPLE, ":")]
LINE_STYLES = [
    *_SERVER_STYLES,
    *zip(("#332288", "#882255", "#999933", "#663300", "#44AA99", "#444444"), ("-", "--", "-.") * 2, strict=True),
]
"""The colours and dashes of nodes and containers."""
DASHES = ("-", "--", ":")
_OTHER_ARM_COLOURS = [GREEN, PURPLE, ORANGE, SKY, BLACK]
_MODE_COLOURS = {ASYNC: VERMILLION, "FIRST 1": ORANGE, "ANY 1": BLUE, "ANY 2": GREEN}
_LEVEL_STYLES: dict[SyncCommitLevel, tuple[str, str]] = {
    "off": (GREY, ":"),
    "local": (ORANGE, "-."),
    "remote_write": (SKY, "--"),
    "on": (BLUE, "-"),
    "remote_apply": (GREEN, "--"),
}
_LEVEL_MARKERS: dict[SyncCommitLevel, str] = {
    "off": "x",
    "local": "v",
    "remote_write": "s",
    "on": "o",
    "remote_apply": "D",
}

_RC_PARAMS: Any = {
    "font.family": "DejaVu Sans",
    "font.size": 10,
    "axes.titlesize": 10,
    "axes.labelsize": 10,
    "xtick.labelsize": SMALL_FONT_PT,
    "ytick.labelsize": SMALL_FONT_PT,
    "legend.fontsize": SMALL_FONT_PT,
    "legend.frameon": False,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.grid": True,
    "axes.axisbelow": True,
    "grid.color": "#e4e4e4",
    "grid.linewidth": 0.7,
    "lines.linewidth": 1.5,
    "svg.fonttype": "none",
    "svg.hashsalt": "labkit",
}
WIDTH_IN = 5.8
"""At this figure width, the text is still readable on a screen 400 px wide."""


def arm_colour(arm: str) -> str:
    """Return the colour of an arm, which is the same in every figure."""
    return _ARM_COLOURS.get(arm) or _OTHER_ARM_COLOURS[sum(arm.encode()) % len(_OTHER_ARM_COLOURS)]


def darken_for_text(colour: str) -> str:
    """Darken a colour until text in it has a contrast of 4.5:1 on white (WCAG 2.1, 1.4.3)."""
    while 1.05 / (_compute_luminance(colour) + 0.05) < 4.5:
        red, green, blue = to_rgb(colour)
        colour = to_hex((0.98 * red, 0.98 * green, 0.98 * blue))
    return colour


def _compute_luminance(colour: str) -> float:
    """Return the relative luminance from 0 (black) to 1 (white), as WCAG 2.1 defines it."""
    linear = [part / 12.92 if part <= 0.03928 else ((part + 0.055) / 1.055) ** 2.4 for part in to_rgb(colour)]
    return 0.2126 * linear[0] + 0.7152 * linear[1] + 0.0722 * linear[2]


def sort_arms(arms: Iterable[str]) -> list[str]:
    """Return the distinct arms in the order that all figures use: standard arms first, then others as given."""
    standard_arms = list(_ARM_COLOURS)
    return sorted(
        dict.fromkeys(arms), key=lambda arm: standard_arms.index(arm) if arm in standard_arms else len(standard_arms)
    )


def node_style(node: str, number: int | None = None) -> dict[str, Any]:
    """Return the colour and line style of a server, a container, the host, the load generator or labkit itself.

    `number` comes from `containers.number_lines`. It distinguishes the names other than pg1, pg2 and so on.
    """
    if number is None or re.fullmatch(r"pg\d+", node):
        number = (int("".join(filter(str.isdigit, node)) or 1) - 1) % len(_SERVER_STYLES)
    colour, dashes = _NON_SERVER_STYLES.get(node) or LINE_STYLES[number % len(LINE_STYLES)]
    return {"color": colour, "linestyle": dashes}


def style_context() -> Any:
    """Return a context manager that applies labkit's matplotlib settings without changing the global ones."""
    return mpl.rc_context(_RC_PARAMS)


class FigureWithAltText(Figure):
    """A matplotlib Figure with alt text (`alt`), which a notebook displays as SVG without pyplot."""

    alt = ""

    def svg(self) -> str:
        """Render the figure as one SVG element, with the alt text as its title."""
        buffer, layout = io.StringIO(), self.get_layout_engine()
        with style_context():
            if layout is not None:
                # Compute the layout here. Otherwise `savefig` would draw the figure twice, once only for the layout.
                layout.execute(self)
                self.set_layout_engine(None)
            self.savefig(buffer, format="svg", metadata={"Date": None, "Title": self.alt})
            self.set_layout_engine(layout)
        # The SVG embeds no fonts. Readers may lack matplotlib's DejaVu Sans; Verdana is as wide and more common.
        text = buffer.getvalue().replace("'DejaVu Sans'", "'DejaVu Sans', Verdana")
        return re.sub(rf'<g id="{_TOOLTIP_PREFIX}([^"]*)">', r"<g><title>\1</title>", text)

    def _repr_mimebundle_(self, **_: Any) -> tuple[dict[str, str], dict[str, dict[str, str]]]:
        data = {"image/svg+xml": self.svg(), "text/plain": self.alt}
        return data, {"image/svg+xml": {"alt": self.alt}}


@contextlib.contextmanager
def new_figure(height_in: float) -> Iterator[FigureWithAltText]:
    """Yield an empty figure of the standard width, with labkit's matplotlib settings applied."""
    with style_context():
        yield FigureWithAltText(figsize=(WIDTH_IN, height_in), layout="constrained")


_TOOLTIP_PREFIX = "value: "


def set_tooltip(artist: Artist, value: str) -> None:
    """Give a bar or point a tooltip. It becomes an SVG <title>, so it needs no JavaScript."""
    artist.set_gid(_TOOLTIP_PREFIX + value)


def wrap_text(text: str, width: int) -> str:
    return "\n".join(textwrap.wrap(text, width))


def draw_message(ax: Axes, text: str) -> None:
    """Hide the Axes and show a message in its place."""
    ax.set_axis_off()
    ax.text(0.5, 0.5, wrap_text(text, 68), ha="center", va="center", color=GREY, transform=ax.transAxes)


def make_message_figure(message: str) -> FigureWithAltText:
    """Return a figure that contains only a message, such as why there is nothing to draw."""
    with new_figure(0.8) as sheet:
        draw_message(sheet.subplots(), message)
    sheet.alt = message
    return sheet


PLAIN_FORMATTER = FuncFormatter(lambda value, _: f"{value:g}".replace("-", "−"))


def make_count_tick_formatter() -> Formatter:
    """Return a formatter for ticks such as 500, 10k and 2M. Each axis needs its own instance."""
    return EngFormatter(sep="")


def set_log_axis(ax: Axes, axis: Literal["x", "y"], formatter: Formatter, steps: tuple[int, ...] = (1, 2, 5)) -> None:
    """Make an axis logarithmic, with ticks at `steps` in each decade and labels from `formatter`."""
    (ax.set_xscale if axis == "x" else ax.set_yscale)("log")
    scale = ax.xaxis if axis == "x" else ax.yaxis
    scale.set_major_locator(LogLocator(subs=steps))
    scale.set_major_formatter(formatter)
    scale.set_minor_formatter(NullFormatter())


def replication_mode_colour(mode: str) -> str:
    """Return the colour of a replication mode (async, FIRST k, ANY k), which is the same in every figure."""
    return _MODE_COLOURS.get(mode, PURPLE)


def commit_level_style(level: SyncCommitLevel) -> dict[str, Any]:
    """Return the colour and line style of a `synchronous_commit` level."""
    colour, dashes = _LEVEL_STYLES[level]
    return {"color": colour, "linestyle": dashes}


def commit_level_marker(level: SyncCommitLevel) -> str:
    """Return the marker of a `synchronous_commit` level."""
    return _LEVEL_MARKERS[level]
