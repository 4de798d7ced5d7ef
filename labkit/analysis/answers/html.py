"""An answer as HTML: the first screen of a report, and what a notebook shows of a run."""

from __future__ import annotations

import re
from collections.abc import Callable

from markupsafe import Markup

from labkit.analysis.charts import Chart, styled
from labkit.analysis.charts.markup import tag
from labkit.analysis.charts.notebook import Output, html_output
from labkit.analysis.words import not_valid
from labkit.results.schema.answer import Answer, Next

_LONG = 160  # characters of a heading that needs smaller type


def html(answer: Answer, picture: Chart | None, anchor: Callable[[str], str], heading: str = "h1") -> Markup:
    """Question, answer, doubt, the picture and the next questions.

    `anchor` gives the id of a section by its heading, or nothing if the page lacks that section.
    """
    return tag(
        "div.lk.lk-answer",
        tag(f"{heading}.question", answer.question),
        [tag("p.invalid", with_code(problem)) for problem in not_valid(answer.problems)],
        tag(
            f"p.says.{'long' * (len(answer.heading) > _LONG)}",
            tag("strong", unbroken(answer.says)),
            " ",
            unbroken(answer.adds),
        ),
        tag("p.doubt", with_code(f"{answer.doubt}.")) if answer.doubt else "",
        picture.html() if picture else "",
        tag("div.cards", [_card(each, anchor) for each in answer.next]) if answer.next else "",
    )


def in_notebook(answer: Answer, picture: Chart | None, below: str = "") -> str:
    """With its styles. JupyterLab names a heading by its words, with hyphens between them."""
    return styled(html(answer, picture, lambda section: section.replace(" ", "-"), "p") + tag("small", below))


def summary_output(answer: Answer) -> Output:
    """Return the answer's sentence and its most serious warning, as a notebook shows them above the figure."""
    return html_output(
        *(tag("strong", with_code(problem)) for problem in not_valid(answer.problems)),
        tag("span", tag("strong", unbroken(answer.says)), " ", unbroken(answer.adds), style="font-size:1.25em"),
        with_code(f"{answer.doubt}.") if answer.doubt else "",
    )


def next_output(answer: Answer, below: str) -> Output:
    """Return the further questions and their answers, as a notebook shows them below the figure."""
    items = [
        tag("li", tag("b", each.question), " ", with_code(f"{each.answer} `{each.command}`".removesuffix(" ``")))
        for each in answer.next
    ]
    return html_output(tag("ul", items) if items else "", tag("em", below))


def with_code(sentence: str) -> Markup:
    """Text in which `this` is code."""
    parts = re.split("`([^`]+)`", sentence)
    return Markup().join(tag("code", part) if i % 2 else unbroken(part) for i, part in enumerate(parts))


def unbroken(sentence: str) -> str:
    """A number stays on one line with its unit, and an interval stays whole."""
    return re.sub(r"(?<=\d) (?=%|…|(m?s|cores?)\b)|(?<=[±…]) (?=[−+\d])", "\N{NO-BREAK SPACE}", sentence)


def _card(asked: Next, anchor: Callable[[str], str]) -> Markup:
    place = anchor(asked.section) if asked.section else ""
    more = tag("a", "More", href=f"#{place}", title=asked.section) if place else ""
    command = tag("code", asked.command) if asked.command else ""
    return tag("section", tag("b", asked.question), tag("p", with_code(asked.answer), " ", command, " ", more))
