"""What all charts are made of. Whatever is not Markup is text, and stays text."""

from __future__ import annotations

import itertools
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Literal

from markupsafe import Markup, escape

from labkit._internal import names
from labkit.analysis.charts.notebook import Output, display_outputs

Tone = Literal["blue", "red", "green", "purple", "yellow", "sky", "grey"]
"""Colours that colour-blind readers can distinguish. Red is for what is lost or worse, or the second of two sides."""
TONES: tuple[Tone, ...] = ("blue", "red", "green", "purple", "yellow", "sky", "grey")
COLOURS = dict(zip(TONES, ("#0072b2", "#c4480a", "#00855f", "#b0558a", "#b87800", "#4aa3d6", "#7b848f"), strict=True))
"""As in answer.css, on a light page."""
_ARMS: dict[str, Tone] = {names.PRIMARY_ONLY: "blue", names.REPLICAS: "red", names.PRIMARY_ONLY_MORE: "green"}


def arm_tones(arms: Iterable[str]) -> dict[str, Tone]:
    """Each arm once, with its colour: the usual arms have the same in every chart."""
    each_once = list(dict.fromkeys(arms))
    taken = {_ARMS[arm] for arm in each_once if arm in _ARMS}
    free = itertools.cycle([tone for tone in TONES if tone not in taken])
    return {arm: _ARMS[arm] if arm in _ARMS else next(free) for arm in each_once}


def tag(name: str, /, *content: str | Iterable[str], **attributes: object) -> Markup:
    """An element: `tag("p.small.faint", "text", data_x=1)`. Attributes that are None or empty are left out."""
    element, *classes = name.split(".")
    named = {"class": " ".join(filter(None, classes))} | attributes
    given = "".join(
        f' {key.replace("_", "-")}="{escape(value)}"' for key, value in named.items() if value not in (None, "")
    )
    inside = "".join(escape(part) for each in content for part in ([each] if isinstance(each, str) else each))
    return Markup(f"<{element}{given}>{inside}</{element}>")


def at(**shares: float) -> str:
    """A style that places something by shares of its parent: `at(left=0.25)`."""
    return ";".join(f"{name}:{100 * share:.4g}%" for name, share in shares.items())


def titled(kind: str, title: str, *content: str | Iterable[str], hint: str = "", **attributes: object) -> Markup:
    """A figure under its title."""
    caption = tag("figcaption", title, " ", tag("small", hint) if hint else "") if title else ""
    return tag(f"figure.{kind}", caption, *content, **attributes)


def legend(named: Iterable[tuple[str, str]]) -> Markup:
    """Of (name, classes of its key), each name once."""
    keys = [tag("span", tag(f"i.{kind}"), name, data_name=name) for name, kind in dict(named).items() if name]
    return tag("div.legend", keys) if keys else Markup()


@cache
def style() -> str:
    """The style sheet of all charts and of an answer. It holds within the class `lk`."""
    return "".join(file.read_text(encoding="utf-8") for file in sorted(Path(__file__).parent.glob("*.css")))


def styled(content: Markup) -> str:
    """For a notebook, which has no style sheet of ours."""
    return f"<style>{style()}</style>{content}"


def unstyled(shown: str) -> str:
    """What `styled` gave, for a page that has the style sheet; other HTML stays as it is."""
    return shown.partition("</style>")[2] if shown.startswith("<style>.lk") else shown


class Chart(ABC):
    """Something to look at."""

    @abstractmethod
    def html(self) -> Markup:
        """Its elements, for a place within the class `lk`."""

    def outputs(self) -> list[Output]:
        """Return the images, plain tables and text that a notebook's cell shows of the chart."""
        from labkit.analysis.charts.outputs import convert  # loads matplotlib

        return list(convert(self))

    def _ipython_display_(self) -> None:
        display_outputs(self.outputs())

    def _repr_html_(self) -> str:
        return styled(tag("div.lk", self.html()))

    def _repr_pretty_(self, printer: object, _: bool) -> None:
        printer.text(getattr(self, "title", type(self).__name__))  # type: ignore[attr-defined]


@dataclass(frozen=True)
class Beside(Chart):
    """Next to each other; on a narrow screen below each other."""

    charts: Sequence[Chart]

    def html(self) -> Markup:
        return tag("div.beside", [chart.html() for chart in self.charts])


@dataclass(frozen=True)
class Below(Chart):
    """Below each other."""

    charts: Sequence[Chart]

    def html(self) -> Markup:
        return tag("div.below", [chart.html() for chart in self.charts])
