"""The one picture of a lesson, followed by the recorded sample's where the student's run is inconclusive."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from labkit.analysis.answers.html import summary_output, unbroken, with_code
from labkit.analysis.charts import Chart, styled
from labkit.analysis.charts.markup import tag
from labkit.analysis.charts.notebook import Output, display_outputs, html_output
from labkit.analysis.report.findings import disturbed
from labkit.analysis.words import not_valid
from labkit.results.store import Run

_NOISE = ("shared CPU", "noisy", "CPU quota")  # tags of the doubts that the machine is to blame for


@dataclass(frozen=True)
class Recorded:
    """A sample with its chart. `why` says what the student's run lacks; `is_short`, that it was the short version."""

    run: Run
    chart: Chart | None
    why: str
    is_short: bool


@dataclass(frozen=True)
class Pictured:
    """A run's answer and chart. `carried` is what `run` shows, by which reports and `collect` know a notebook's run."""

    run: Run
    chart: Chart | None
    carried: Mapping[str, Any]
    recorded: Recorded | None = None

    def outputs(self) -> list[Output]:
        """Return the text and images that a notebook shows."""
        own = [*(self.chart.outputs() if self.chart else ()), html_output(tag("em", f"run {self.run.id}"))]
        if self.recorded is None:
            first, rest = summary_output(self.run.answer), own
        else:
            first, rest = self._inconclusive(self.recorded), [*own, *_sample_outputs(self.recorded)]
        return [Output({**self.carried, **first.data}), *rest]

    def _ipython_display_(self) -> None:
        display_outputs(self.outputs())

    def _repr_mimebundle_(self, **_: Any) -> dict[str, Any]:
        """Return the styled HTML that the site shows."""
        answer = self.run.answer
        html = tag(
            "div.lk.lk-answer",
            [tag("p.invalid", with_code(problem)) for problem in not_valid(answer.problems)],
            tag("p.says", tag("strong", unbroken(answer.says)), " ", unbroken(answer.adds)),
            tag("p.doubt", with_code(f"{answer.doubt}.")) if answer.doubt else "",
            self.chart.html() if self.chart else "",
            tag("small", f"run {self.run.id}"),
        )
        return {**self.carried, "text/html": styled(html)}

    def _inconclusive(self, recorded: Recorded) -> Output:
        """Say why the run is inconclusive, and what helps."""
        answer = self.run.answer
        sentences = [recorded.why, *(f"{doubt.phrase}." for doubt in answer.doubts if doubt.tag in _NOISE)]
        sentences += ["Close other programs and run it again."] * bool(disturbed(self.run))
        sentences += ["`quick = False` measures more."] * (recorded.is_short and not answer.problems)
        heading = tag("strong", "Your run is inconclusive.") + " So a recorded one follows it."
        return html_output(heading, with_code(" ".join(sentences)))


def _sample_outputs(recorded: Recorded) -> list[Output]:
    answer = recorded.run.answer
    setup = f" ({answer.setup})" if answer.setup else ""
    heading = html_output(tag("strong", f"Recorded{setup}: ") + unbroken(answer.heading))
    return [heading, *(recorded.chart.outputs() if recorded.chart else ())]
