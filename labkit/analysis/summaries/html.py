"""HTML rendering of a run's summary (an `Answer` object), for the top of a report and for notebooks."""

import re
from collections.abc import Callable

from markupsafe import Markup

from labkit.analysis.formatting import describe_validity_problems
from labkit.analysis.html_charts import Chart, with_style_sheet
from labkit.analysis.html_charts.markup import tag
from labkit.analysis.html_charts.notebook_output import CellOutput, build_html_output
from labkit.analysis.report.markdown_text import split_code_spans
from labkit.results.schema.answer import Answer, FollowUp, list_setup_lines

_LONG_HEADING_CHARS = 160  # a longer heading gets a smaller font


def render_summary_html(
    answer: Answer, picture: Chart | None, anchor: Callable[[str], str], heading: str = "h1"
) -> Markup:
    """Render a run's summary as HTML: its question, conclusion, main warning, chart and follow-up questions.

    `anchor` maps a section's heading to its id, or to an empty string if the page has no such section.
    """
    size = "long" if len(answer.heading) > _LONG_HEADING_CHARS else ""
    cards = [_render_follow_up_card(follow_up, anchor) for follow_up in answer.next]
    return tag(
        "div.lk.lk-answer",
        tag(f"{heading}.question", answer.question),
        [tag("p.invalid", render_inline_code(problem)) for problem in describe_validity_problems(answer.problems)],
        tag(f"p.says.{size}", _render_conclusion(answer)),
        render_warnings(answer),
        picture.html() if picture else "",
        render_settings(answer),
        tag("div.cards", cards) if cards else "",
    )


def render_warnings(answer: Answer) -> list[Markup]:
    """Render the warnings that appear beside a summary's conclusion."""
    return [tag("p.doubt", render_inline_code(f"{warning}.")) for warning in answer.leading_warnings]


def render_settings(answer: Answer) -> Markup:
    """Render the conditions and the server settings of a summary, a paragraph for each that it has."""
    return Markup().join(tag("p", tag("small", line)) for line in list_setup_lines(answer))


def _render_conclusion(answer: Answer) -> list[str]:
    return [tag("strong", add_no_break_spaces(answer.says)), " ", render_inline_code(answer.adds)]


def render_for_notebook(answer: Answer, picture: Chart | None, below: str = "") -> str:
    """Render a summary with its style sheet. Links use JupyterLab's anchors: the heading with hyphens for spaces."""
    return with_style_sheet(
        render_summary_html(answer, picture, lambda section: section.replace(" ", "-"), "p") + tag("small", below)
    )


def build_summary_output(answer: Answer) -> CellOutput:
    """Return a notebook cell output with the summary's conclusion, main warnings and settings."""
    return build_html_output(
        *(tag("strong", render_inline_code(problem)) for problem in describe_validity_problems(answer.problems)),
        tag("span", _render_conclusion(answer), style="font-size:1.25em"),
        *(render_inline_code(f"{warning}.") for warning in answer.leading_warnings),
        *(tag("span", line, style="font-size:smaller") for line in list_setup_lines(answer)),
    )


def build_follow_up_questions_output(answer: Answer, below: str) -> CellOutput:
    """Return a notebook cell output with a summary's follow-up questions and answers. `below` is a footer text."""
    items = []
    for follow_up in answer.next:
        text = f"{follow_up.answer} `{follow_up.command}`".removesuffix(" ``")
        items.append(tag("li", tag("b", follow_up.question), " ", render_inline_code(text)))
    return build_html_output(tag("ul", items) if items else "", tag("em", below))


def render_inline_code(sentence: str) -> Markup:
    """Escape a sentence for HTML, and turn its code spans into <code> elements."""
    parts = split_code_spans(sentence)
    return Markup().join(tag("code", text) if is_code else add_no_break_spaces(text) for text, is_code in parts)


def add_no_break_spaces(sentence: str) -> str:
    """Insert no-break spaces between a number and its unit, and inside a confidence interval."""
    return re.sub(r"(?<=\d) (?=%|…|(m?s|cores?)\b)|(?<=[±…]) (?=[−+\d])", "\N{NO-BREAK SPACE}", sentence)


def _render_follow_up_card(follow_up: FollowUp, anchor: Callable[[str], str]) -> Markup:
    section_id = anchor(follow_up.section) if follow_up.section else ""
    link = tag("a", "More", href=f"#{section_id}", title=follow_up.section) if section_id else ""
    command = tag("code", follow_up.command) if follow_up.command else ""
    text = tag("p", render_inline_code(follow_up.answer), " ", command, " ", link)
    # A longer text gets a wider card, which keeps the row of cards low.
    characters = len(follow_up.question) + len(follow_up.answer) + len(follow_up.command)
    return tag("section", tag("b", follow_up.question), text, style=f"flex-grow:{characters}")
