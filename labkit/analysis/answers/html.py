"""HTML rendering of an Answer, for the top of a report and for notebooks."""

from __future__ import annotations

import re
from collections.abc import Callable

from markupsafe import Markup

from labkit.analysis.charts import Chart, styled
from labkit.analysis.charts.markup import tag
from labkit.analysis.charts.notebook import Output, html_output
from labkit.analysis.words import not_valid
from labkit.results.schema.answer import Answer, Next

_LONG_HEADING_CHARS = 160  # a longer heading gets a smaller font


def html(answer: Answer, picture: Chart | None, anchor: Callable[[str], str], heading: str = "h1") -> Markup:
    """Render the question, the answer, the main warning, the chart and the follow-up questions.

    `anchor` maps a section's heading to its id, or to an empty string if the page has no such section.
    """
    return tag(
        "div.lk.lk-answer",
        tag(f"{heading}.question", answer.question),
        [tag("p.invalid", with_code(problem)) for problem in not_valid(answer.problems)],
        tag(
            f"p.says.{'long' * (len(answer.heading) > _LONG_HEADING_CHARS)}",
            tag("strong", unbroken(answer.says)),
            " ",
            unbroken(answer.adds),
        ),
        tag("p.doubt", with_code(f"{answer.doubt}.")) if answer.doubt else "",
        picture.html() if picture else "",
        tag("div.cards", [_follow_up_card(follow_up, anchor) for follow_up in answer.next]) if answer.next else "",
    )


def in_notebook(answer: Answer, picture: Chart | None, below: str = "") -> str:
    """Render an Answer with its style sheet. Links use JupyterLab's anchors: the heading with hyphens for spaces."""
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
        tag(
            "li",
            tag("b", follow_up.question),
            " ",
            with_code(f"{follow_up.answer} `{follow_up.command}`".removesuffix(" ``")),
        )
        for follow_up in answer.next
    ]
    return html_output(tag("ul", items) if items else "", tag("em", below))


def with_code(sentence: str) -> Markup:
    """Escape a sentence for HTML, and turn text in backticks into <code> elements."""
    parts = re.split("`([^`]+)`", sentence)
    return Markup().join(tag("code", part) if i % 2 else unbroken(part) for i, part in enumerate(parts))


def unbroken(sentence: str) -> str:
    """Insert no-break spaces between a number and its unit, and inside a confidence interval."""
    return re.sub(r"(?<=\d) (?=%|…|(m?s|cores?)\b)|(?<=[±…]) (?=[−+\d])", "\N{NO-BREAK SPACE}", sentence)


def _follow_up_card(follow_up: Next, anchor: Callable[[str], str]) -> Markup:
    place = anchor(follow_up.section) if follow_up.section else ""
    more = tag("a", "More", href=f"#{place}", title=follow_up.section) if place else ""
    command = tag("code", follow_up.command) if follow_up.command else ""
    return tag("section", tag("b", follow_up.question), tag("p", with_code(follow_up.answer), " ", command, " ", more))
