"""Input fields for the student's guesses, and the display that compares each guess with the run's answer."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from markupsafe import Markup

from labkit._internal.number_formatting import format_duration, format_number
from labkit.analysis.html_charts import Chart
from labkit.analysis.html_charts.markup import tag
from labkit.analysis.html_charts.notebook_output import CellOutput
from labkit.analysis.summaries.html import render_inline_code
from labkit.course.runtime.lesson_spec import MeasuredAnswer, Question
from labkit.course.runtime.widget_card import build_widget_container

_CLOSE_GUESS_TOLERANCE = 0.25
_MIN_CLEAR_DIFFERENCE = 0.1


@dataclass(frozen=True)
class QuestionList:
    """A plain list of the questions, for notebooks that are not interactive."""

    questions: Sequence[Question]

    def _repr_mimebundle_(self, **_: Any) -> dict[str, str]:
        listed = "\n".join(f"{number}. {question.text}" for number, question in enumerate(self.questions, start=1))
        return {"text/plain": listed, "text/markdown": listed}


def build_guess_widget(questions: Sequence[Question], guesses: dict[int, str], on_change: Callable[[], None]) -> Any:
    """Build a widget with a field or buttons per question. Each edit updates `guesses` and calls `on_change`."""
    import ipywidgets

    def build_question_row(number: int, question: Question) -> list[Any]:
        def store_guess(change: Any) -> None:
            guesses[number] = change.new or ""
            on_change()

        earlier_guess = guesses.get(number, "")
        if question.choices:
            field = ipywidgets.ToggleButtons(options=question.choices, value=earlier_guess or None)
            line = [field]
        else:
            field = ipywidgets.Text(earlier_guess, placeholder="your guess", layout={"width": "8em"})
            line = [field, ipywidgets.Label(question.unit)]
        field.observe(store_guess, "value")
        text = ipywidgets.HTML(str(tag("span", tag("b", f"{number}. "), render_inline_code(question.text))))
        return [text, ipywidgets.HBox(line, layout={"margin": "0 0 0 1em"})]

    rows = [part for number, question in enumerate(questions, start=1) for part in build_question_row(number, question)]
    return build_widget_container(rows, QuestionList(questions)._repr_mimebundle_()["text/plain"])


@dataclass(frozen=True)
class GuessResult:
    """A question, the student's guess and the measured answer.

    If the student's run was inconclusive, the answer from a sample run is included too.
    """

    question: Question
    guess: str
    answer: MeasuredAnswer
    sample_answer: MeasuredAnswer | None = None

    @property
    def heading(self) -> str:
        """The guess and the answer in one line, such as `You guessed 2 s. The result was 170 ms.`"""
        guess = self.guess if self.question.choices or (number := _parse_number(self.guess)) is None else number
        guessed = f"You guessed {self._format_value(guess)}. " if self.guess else ""
        if self.answer.value is None:
            return f"{guessed}This run is inconclusive."
        actual = self._format_value(self.answer.value)
        if not self.guess:
            return f"The answer: {actual}."
        if self.question.choices:
            return f"{guessed}{'Right.' if guess == self.answer.value else f'The answer is {actual}.'}"
        return f"{guessed}The result was {actual}.{' Close!' if self.is_good_guess else ''}"

    @property
    def is_good_guess(self) -> bool:
        """Whether the guess is the correct choice or, for a numeric question, close to the measured value."""
        value = self.answer.value
        if value is None or isinstance(value, str):
            return self.guess == value
        if (number := _parse_number(self.guess)) is None:
            return False
        neutral_value = self.question.neutral_value
        if (
            neutral_value is not None
            and abs(value - neutral_value) > _MIN_CLEAR_DIFFERENCE * neutral_value
            and (number - neutral_value) * (value - neutral_value) <= 0
        ):
            return False
        return abs(number - value) <= _CLOSE_GUESS_TOLERANCE * abs(value)

    def _format_value(self, value: float | str) -> str:
        if isinstance(value, str):
            return f"“{value}”"
        if self.question.unit == "ms" and value >= 0:
            return format_duration(value)
        digits = 2 if abs(value) < 100 else 3
        figure = format_number(int(value)) if value == int(value) else format_number(value, digits)
        return f"{figure} {self.question.unit}".strip() if figure != "1" else _format_one(self.question.unit)

    def _describe_sample_answer(self) -> str:
        if self.sample_answer is None or self.sample_answer.value is None:
            return ""
        return f"The recorded run: {self._format_value(self.sample_answer.value)}. {self.sample_answer.explanation}"

    def render_unstyled_html(self) -> Markup:
        """Return a list item that needs no style sheet."""
        lines = [
            render_inline_code(self.question.text),
            tag("strong", render_inline_code(self.heading)),
            render_inline_code(self.answer.explanation),
        ]
        if sample_answer := self._describe_sample_answer():
            lines.append(tag("em", render_inline_code(sample_answer)))
        return tag("li", [tag("div", line) for line in lines], style="margin-bottom:1em")

    def html(self) -> Markup:
        tone = "grey" if self.answer.value is None else "green" if self.is_good_guess else "blue"
        sample_answer = self._describe_sample_answer()
        return tag(
            f"li.{tone}",
            tag("p.asks", render_inline_code(self.question.text)),
            tag("p.was", render_inline_code(self.heading)),
            tag("p", render_inline_code(self.answer.explanation)),
            tag("p.recorded", render_inline_code(sample_answer)) if sample_answer else "",
        )


@dataclass(frozen=True)
class GuessResults(Chart):
    """The numbered list of questions with their guesses and answers."""

    results: Sequence[GuessResult]

    @property
    def title(self) -> str:
        lines = (f"{result.question.text} {result.heading} {result.answer.explanation}" for result in self.results)
        return "\n".join(f"{number}. {line}" for number, line in enumerate(lines, start=1))

    def html(self) -> Markup:
        return tag("ol.replies", [result.html() for result in self.results])

    def to_cell_output(self) -> CellOutput:
        html = tag("ol", [result.render_unstyled_html() for result in self.results])
        return CellOutput({"text/html": str(html), "text/plain": self.title})

    def to_cell_outputs(self) -> list[CellOutput]:
        return [self.to_cell_output()]


def _format_one(unit: str) -> str:
    """Format the value 1 with a unit, which may be a plural."""
    return {"times": "1.0 times", "rows": "1 row", "users": "1 user"}.get(unit, f"1 {unit}".strip())


def _parse_number(typed: str) -> float | None:
    """Parse a guess as a number. Return None for other text, such as `2 s`, which is then quoted as typed."""
    try:
        number = float(typed.replace("−", "-").removesuffix("%"))
    except ValueError:
        return None
    return number if math.isfinite(number) else None
