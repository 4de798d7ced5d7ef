"""The colours, line styles and helpers that all matplotlib figures share, and their Figure subclass."""

import contextlib
import io
import math
import re
import sys
import textwrap
from collections.abc import Iterable, Iterator
from numbers import Real
from typing import Any, Literal

import matplotlib as mpl
import matplotlib.style
import numpy as np
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.colors import same_color, to_hex, to_rgb, to_rgba
from matplotlib.figure import Figure
from matplotlib.font_manager import FontProperties
from matplotlib.lines import Line2D
from matplotlib.rcsetup import cycler
from matplotlib.text import Text
from matplotlib.ticker import EngFormatter, Formatter, LogLocator, NullFormatter, StrMethodFormatter

from labkit._internal import names, notebook_context
from labkit._internal.sync_replication_setting import ASYNC, SyncCommitLevel
from labkit.analysis.formatting import SMALL_FONT_PT
from labkit.errors import BadInput

# M. Okabe, K. Ito, "Color Universal Design" (2008): safe for colour-blind readers. Dashes help in greyscale.
BLUE, VERMILLION, GREEN, PURPLE, ORANGE, SKY = "#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9"
BLACK, GREY, WHITE, FAULT_COLOUR = "#000000", "#767676", "#ffffff", "#b00020"
FigureSize = tuple[float, float] | None

_ARM_COLOURS = {
    names.PRIMARY_ONLY: BLUE,
    names.REPLICAS: VERMILLION,
    names.ALL_NODES: BLACK,
    names.PRIMARY_ONLY_MORE_CONNECTIONS: GREEN,
    names.REPLICAS_MORE_CONNECTIONS: PURPLE,
    names.service_bypass_arm_name(names.PRIMARY_ONLY): SKY,
    names.service_bypass_arm_name(names.REPLICAS): ORANGE,
}
_COLOURS_BY_SHORT_NAME = {names.shorten_arm_name(arm): colour for arm, colour in _ARM_COLOURS.items()}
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
    "axes.titlesize": "medium",
    "legend.frameon": False,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.grid": True,
    "axes.axisbelow": True,
    "grid.linewidth": 0.7,
}
WIDTH_IN = 5.8
"""At this figure width, the text is still readable on a screen 400 px wide."""
_CYCLE_LENGTHS = range(16, 1025)
"""The lengths to try for a property cycle. A shorter cycle is found as a multiple, even if it repeats a colour."""


def arm_colour(arm: str) -> str:
    """Return the colour of an arm, which is the same in every figure."""
    standard_colour = _COLOURS_BY_SHORT_NAME.get(names.shorten_arm_name(arm))
    return adapt_colour(standard_colour or _OTHER_ARM_COLOURS[sum(arm.encode()) % len(_OTHER_ARM_COLOURS)])


def list_style_colours() -> list[str]:
    """Return the colours of the user's `axes.prop_cycle`; none if they are matplotlib's default."""
    colours, default = (rc["axes.prop_cycle"].by_key().get("color", []) for rc in (mpl.rcParams, mpl.rcParamsDefault))
    return [] if list(map(to_hex, colours)) == list(map(to_hex, default)) else list(colours)


def advance_property_cycle(ax: Axes) -> Line2D:
    """Take the next entry of the Axes' property cycle by plotting an empty line, and return the removed line."""
    (line,) = ax.plot([], [], scalex=False, scaley=False)
    line.remove()
    return line


def list_next_colours(ax: Axes) -> list[str]:
    """Return the colours that `ax.plot` would use next.

    matplotlib's public API can only advance the property cycle. Once the same sequence of entries has appeared twice,
    the cycle is back at its starting position.
    """
    entries: list[tuple[Any, ...]] = []
    for length in _CYCLE_LENGTHS:
        while len(entries) < 2 * length:
            line = advance_property_cycle(ax)
            entries.append(
                (to_hex(line.get_color()), line.get_linestyle(), line.get_linewidth(), str(line.get_marker()))
            )
        if entries[:length] == entries[length:]:
            break
    return list(dict.fromkeys(colour for colour, *_ in entries[:32]))


def adapt_colour(colour: str) -> str:
    """Translate one of labkit's colours, which are chosen for matplotlib's defaults, to the user's style.

    The colours of `LINE_STYLES` become those of the style's cycle, and get paler each time that it repeats.
    Black becomes the colour of text, white that of the background, and a grey a mix of the two.
    """
    cycle, palette = list_style_colours(), [line_colour for line_colour, _ in LINE_STYLES]
    if cycle and colour in palette:
        repeats, index = divmod(palette.index(colour), len(cycle))
        return _mix_colours(_get_background(), cycle[index], 0.7**repeats) if repeats else cycle[index]
    if colour == FAULT_COLOUR:  # Red could be mistaken for a colour of the cycle.
        return darken_for_text(mpl.rcParams["text.color"] if cycle else colour)
    red, green, blue = to_rgb(colour)
    if red == green == blue:
        return _mix_colours(darken_for_text(mpl.rcParams["text.color"]), _get_background(), red)
    return darken_for_text(colour) if _is_dark(_get_background()) else colour


class _Theme:
    """This module's colour constants in the user's style: `theme.grey` is `adapt_colour(GREY)`."""

    def __getattr__(self, name: str) -> str:
        return adapt_colour(getattr(sys.modules[__name__], name.upper()))


theme = _Theme()


def darken_for_text(colour: str) -> str:
    """Darken a colour, or lighten it on a dark background, to a contrast of 4.5:1 (WCAG 2.1, 1.4.3)."""
    background = _get_background()
    for _ in range(200):
        darker, lighter = sorted(map(_compute_luminance, (colour, background)))
        if (lighter + 0.05) / (darker + 0.05) >= 4.5:
            break
        colour = _mix_colours(colour, WHITE if _is_dark(background) else BLACK, 0.02)
    return colour


def choose_text_colour(fill: str, default: str) -> str:
    """Return the colour of text on a bar or box: `default` on labkit's own colours, otherwise black or white."""
    if not list_style_colours():
        return default
    return WHITE if _is_dark(fill) else BLACK


def _get_background() -> str:
    layers = mpl.rcParams["axes.facecolor"], mpl.rcParams["figure.facecolor"]
    behind_figure = WHITE if _is_dark(mpl.rcParams["text.color"]) else BLACK
    return next((to_hex(colour) for colour in layers if to_rgba(colour)[3]), behind_figure)


def _mix_colours(first: str, second: str, share: float) -> str:
    red, green, blue = ((1 - share) * a + share * b for a, b in zip(to_rgb(first), to_rgb(second), strict=True))
    return to_hex((red, green, blue))


def _is_dark(colour: str) -> bool:
    return _compute_luminance(colour) < 0.18  # Below this luminance, white has more contrast than black.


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
        number = (int("".join(filter(str.isdigit, node)) or 1) - 1) % len(LINE_STYLES)
    repeats, index = divmod(number, len(LINE_STYLES))
    colour, dashes = _NON_SERVER_STYLES.get(node) or LINE_STYLES[index]
    if repeats and node not in _NON_SERVER_STYLES:  # The colour is taken, so use a dash with two or more dots.
        return {"color": adapt_colour(colour), "linestyle": (0, (4, 1, *(1, 1) * (repeats + 1)))}
    return {"color": adapt_colour(colour), "linestyle": dashes}


@contextlib.contextmanager
def style_context(ax: Axes | None = None, *, ignore_user_style: bool = False) -> Iterator[None]:
    """Apply labkit's matplotlib settings where the user's style has the defaults, and restore all of them on exit.

    The background and colour cycle of `ax` override the style's. Reports have their own theme, and ignore the style.
    """
    rc: Any = mpl.rcParams
    defaults: Any = mpl.rcParamsDefault
    with mpl.rc_context():
        if ignore_user_style or notebook_context.is_executing_report():
            matplotlib.style.use("default")
        if ax is not None:
            if not same_color(ax.get_facecolor(), rc["axes.facecolor"]):
                rc.update({"axes.facecolor": ax.get_facecolor(), "text.color": ax.title.get_color()})
            if set(colours := list_next_colours(ax)) != {to_hex(f"C{index}") for index in range(32)}:
                rc["axes.prop_cycle"] = cycler(color=colours)
        small_pt = SMALL_FONT_PT * rc["font.size"] / 10
        settings = _RC_PARAMS | dict.fromkeys(("xtick.labelsize", "ytick.labelsize", "legend.fontsize"), small_pt)
        settings["grid.color"] = adapt_colour("#e4e4e4")
        if not rc["axes.grid"] and same_color(rc["grid.color"], rc["text.color"]):
            settings["grid.alpha"] = 0.2  # The style expects no grid, and one in this colour would hide the lines.
        if rc["font.sans-serif"] == defaults["font.sans-serif"]:
            settings["font.family"] = "DejaVu Sans"
        rc.update({key: value for key, value in settings.items() if rc[key] == defaults[key]})
        rc.update({"svg.fonttype": "none", "svg.hashsalt": "labkit"})
        yield


def scale_font(size_pt: float = SMALL_FONT_PT) -> float:
    """Scale a font size as the user's style scales that of legends. Call this inside `style_context`."""
    return size_pt * FontProperties(size=mpl.rcParams["legend.fontsize"]).get_size_in_points() / SMALL_FONT_PT


def find_figure_size_problems(figsize: Any) -> list[str]:
    sides = list(figsize) if np.iterable(figsize) else []
    if figsize is None or (len(sides) == 2 and all(isinstance(x, Real) and 0 < float(x) < math.inf for x in sides)):
        return []
    return [f"figsize: expected a width and a height in inches, such as (6, 3), not {figsize!r}"]


def choose_figure_size(figsize: FigureSize, width_in: float, height_in: float) -> tuple[float, float]:
    """Return the user's `figsize`, or else the given size, enlarged as much as the style's fonts are."""
    if problems := find_figure_size_problems(figsize):
        raise BadInput(problems, subject="arguments")
    with style_context():
        scale = max(1, scale_font(1), FontProperties(size=mpl.rcParams["axes.labelsize"]).get_size_in_points() / 10)
    return (scale * width_in, scale * height_in) if figsize is None else figsize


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
            self.savefig(buffer, format="svg", facecolor="auto", metadata={"Date": None, "Title": self.alt})
            self.set_layout_engine(layout)
        # The SVG embeds no fonts. Readers may lack matplotlib's DejaVu Sans; Verdana is as wide and more common.
        text = buffer.getvalue().replace("'DejaVu Sans'", "'DejaVu Sans', Verdana")
        return re.sub(rf'<g id="{_TOOLTIP_PREFIX}([^"]*)">', r"<g><title>\1</title>", text)

    def _repr_mimebundle_(self, **_: Any) -> tuple[dict[str, str], dict[str, dict[str, str]]]:
        data = {"image/svg+xml": self.svg(), "text/plain": self.alt}
        return data, {"image/svg+xml": {"alt": self.alt}}


@contextlib.contextmanager
def new_figure(height_in: float, figsize: FigureSize = None, width_in: float = WIDTH_IN) -> Iterator[FigureWithAltText]:
    """Yield an empty figure with labkit's matplotlib settings applied. Its texts will be drawn literally."""
    with style_context():
        figure = FigureWithAltText(figsize=choose_figure_size(figsize, width_in, height_in), layout="constrained")
        yield figure
        keep_dollar_signs(figure)


def keep_dollar_signs(figure: Figure) -> None:
    """Draw the figure's present texts literally: in a user's name for a query, `$1 AND $2` is no formula.

    The setting `text.parse_math` would also affect the ticks of a log scale, and the labels that the user sets later.
    """
    for text in figure.findobj(Text):
        if "$" in text.get_text():
            text.set_parse_math(False)


_TOOLTIP_PREFIX = "value: "


def set_tooltip(artist: Artist, value: str) -> None:
    """Give a bar or point a tooltip. It becomes an SVG <title>, so it needs no JavaScript."""
    artist.set_gid(_TOOLTIP_PREFIX + value)


def wrap_text(text: str, width: int) -> str:
    return "\n".join(textwrap.wrap(text, width))


def draw_message(ax: Axes, text: str) -> None:
    """Hide the Axes and show a message in its place."""
    ax.set_axis_off()
    ax.text(0.5, 0.5, wrap_text(text, 68), ha="center", va="center", color=theme.grey, transform=ax.transAxes)


def make_message_figure(message: str, figsize: FigureSize = None) -> FigureWithAltText:
    """Return a figure that contains only a message, such as why there is nothing to draw."""
    with new_figure(0.8, figsize) as sheet:
        draw_message(sheet.subplots(), message)
    sheet.alt = message
    return sheet


PLAIN_FORMATTER = StrMethodFormatter("{x:g}")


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
    return adapt_colour(_MODE_COLOURS.get(mode, PURPLE))


def commit_level_style(level: SyncCommitLevel) -> dict[str, Any]:
    """Return the colour and line style of a `synchronous_commit` level."""
    colour, dashes = _LEVEL_STYLES[level]
    return {"color": adapt_colour(colour), "linestyle": dashes}


def commit_level_marker(level: SyncCommitLevel) -> str:
    """Return the marker of a `synchronous_commit` level."""
    return _LEVEL_MARKERS[level]
