"""The one picture of a lesson, and beside it the recorded sample's where the student's run cannot tell."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from markupsafe import Markup

from labkit.analysis.answers.html import unbroken, with_code
from labkit.analysis.charts import Chart, styled
from labkit.analysis.charts.markup import tag, unstyled
from labkit.analysis.report import figures
from labkit.analysis.report.cells import shown
from labkit.analysis.report.findings import disturbed
from labkit.analysis.words import not_valid
from labkit.run.store import Run

_NOISE = ("shared CPU", "noisy", "CPU quota")  # tags of the doubts that the machine is to blame for


@dataclass(frozen=True)
class Pictured:
    """A picture for a cell. It carries what `run` would, by which reports and `collect` know a notebook's run."""

    html: Markup
    carried: Mapping[str, Any]

    def _repr_mimebundle_(self, **_: Any) -> dict[str, Any]:
        return {"text/plain": "the picture", **self.carried, "text/html": styled(self.html)}


def drawn(picture: object) -> Markup:
    """A chart, or whatever else shows itself."""
    if picture is None or isinstance(picture, Chart):
        return picture.html() if picture else Markup()
    output = shown(picture)
    if svg := output["data"].get("image/svg+xml"):
        return Markup(figures.embedding()(svg, output["metadata"].get("image/svg+xml", {}).get("alt", "")))
    html = output["data"].get("text/html")
    return Markup(unstyled(html)) if html else tag("pre", output["data"]["text/plain"])


def alone(run: Run, picture: object) -> Markup:
    """The answer in a sentence, its heaviest doubt, and the picture."""
    answer = run.answer
    return tag(
        "div.lk.lk-answer",
        [tag("p.invalid", with_code(problem)) for problem in not_valid(answer.problems)],
        _says(run),
        tag("p.doubt", with_code(f"{answer.doubt}.")) if answer.doubt else "",
        drawn(picture),
        tag("small", f"run {run.id}"),
    )


def beside(run: Run, picture: object, why: str, sample: Run, recorded: object, *, short: bool) -> Markup:
    """Why the run cannot tell and what helps, then both pictures. `short`: it is of the short version."""
    noise = [f"{doubt.phrase}." for doubt in run.answer.doubts if doubt.tag in _NOISE]
    advice = "Close other programs and run it again." if disturbed(run) else ""
    if short and not run.answer.problems:
        advice += " `quick = False` measures more."
    setup = f" ({sample.answer.setup})" if sample.answer.setup else ""
    return tag(
        "div.lk.lk-answer",
        tag("p.says", tag("strong", "Your run cannot tell."), " So here is a recorded one beside it."),
        tag("p.doubt", with_code(" ".join([why, *noise, advice.strip()]).strip())),
        tag(
            "div.both",
            tag("section", tag("b", "Your run"), drawn(picture), tag("small", f"run {run.id}")),
            tag("section", tag("b", f"Recorded{setup}: "), unbroken(sample.answer.heading), drawn(recorded)),
        ),
    )


def _says(run: Run) -> Markup:
    return tag("p.says", tag("strong", unbroken(run.answer.says)), " ", unbroken(run.answer.adds))
