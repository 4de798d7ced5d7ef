"""The three questions: where a student guesses, and what the run says to each."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from markupsafe import Markup

from labkit.analysis.answers import digits
from labkit.analysis.answers.html import with_code
from labkit.analysis.charts import Chart
from labkit.analysis.charts.markup import tag
from labkit.analysis.charts.notebook import Output
from labkit.course.runtime.cards import card
from labkit.course.runtime.declared import Question, Told

_CLOSE = 0.25
_CLEAR = 0.1


@dataclass(frozen=True)
class Questions:
    """The questions alone, where nobody can answer them."""

    questions: Sequence[Question]

    def _repr_mimebundle_(self, **_: Any) -> dict[str, str]:
        listed = "\n".join(f"{number}. {each.asks}" for number, each in enumerate(self.questions, start=1))
        return {"text/plain": listed, "text/markdown": listed}


def fields(questions: Sequence[Question], guesses: dict[int, str], changed: Callable[[], None]) -> Any:
    """A widget with a field or buttons for each question, which keeps `guesses` up to date."""
    import ipywidgets

    def row(number: int, question: Question) -> list[Any]:
        def note(change: Any) -> None:
            guesses[number] = change.new or ""
            changed()

        before = guesses.get(number, "")
        if question.choices:
            field = ipywidgets.ToggleButtons(options=question.choices, value=before or None)
            line = [field]
        else:
            field = ipywidgets.Text(before, placeholder="your guess", layout={"width": "8em"})
            line = [field, ipywidgets.Label(question.unit)]
        field.observe(note, "value")
        asks = ipywidgets.HTML(str(tag("span", tag("b", f"{number}. "), with_code(question.asks))))
        return [asks, ipywidgets.HBox(line, layout={"margin": "0 0 0 1em"})]

    rows = [part for number, question in enumerate(questions, start=1) for part in row(number, question)]
    return card(rows, Questions(questions)._repr_mimebundle_()["text/plain"])


@dataclass(frozen=True)
class Reply:
    """A question with the guess, what the run says, and what the sample says where the run cannot tell."""

    question: Question
    guess: str
    seen: Told
    recorded: Told | None = None

    @property
    def heading(self) -> str:
        """`You guessed 2 s. It was 170 ms.`"""
        guess = self.guess if self.question.choices or (number := _number(self.guess)) is None else number
        guessed = f"You guessed {self._words(guess)}. " if self.guess else ""
        if self.seen.value is None:
            return f"{guessed}This run cannot tell."
        was = self._words(self.seen.value)
        if not self.guess:
            return f"The answer: {was}."
        if self.question.choices:
            return f"{guessed}{'Right.' if guess == self.seen.value else f'The answer is {was}.'}"
        return f"{guessed}It was {was}.{' Close!' * self.hit}"

    @property
    def hit(self) -> bool:
        """Whether the guess was the right choice, or near the number."""
        value = self.seen.value
        if value is None or isinstance(value, str):
            return self.guess == value
        if (number := _number(self.guess)) is None:
            return False
        same = self.question.same
        if same is not None and abs(value - same) > _CLEAR * same and (number - same) * (value - same) <= 0:
            return False
        return abs(number - value) <= _CLOSE * abs(value)

    def _words(self, value: float | str) -> str:
        if isinstance(value, str):
            return f"“{value}”"
        if self.question.unit == "ms" and value >= 0:
            return digits.duration(value)
        figure = (
            digits.figure(int(value)) if value == int(value) else digits.figure(value, 2 if abs(value) < 100 else 3)
        )
        return f"{figure} {self.question.unit}".strip()

    def _of_sample(self) -> str:
        if self.recorded is None or self.recorded.value is None:
            return ""
        return f"The recorded run: {self._words(self.recorded.value)}. {self.recorded.says}"

    def plain_html(self) -> Markup:
        """Return a list item that needs no style sheet."""
        lines = [with_code(self.question.asks), tag("strong", with_code(self.heading)), with_code(self.seen.says)]
        lines += [tag("em", with_code(self._of_sample()))] if self._of_sample() else []
        return tag("li", [tag("div", line) for line in lines], style="margin-bottom:1em")

    def html(self) -> Markup:
        tone = "grey" if self.seen.value is None else "green" if self.hit else "blue"
        recorded = self._of_sample()
        return tag(
            f"li.{tone}",
            tag("p.asks", with_code(self.question.asks)),
            tag("p.was", with_code(self.heading)),
            tag("p", with_code(self.seen.says)),
            tag("p.recorded", with_code(recorded)) if recorded else "",
        )


@dataclass(frozen=True)
class Replies(Chart):
    """The questions, answered by number."""

    replies: Sequence[Reply]

    @property
    def title(self) -> str:
        said = (f"{each.question.asks} {each.heading} {each.seen.says}" for each in self.replies)
        return "\n".join(f"{number}. {line}" for number, line in enumerate(said, start=1))

    def html(self) -> Markup:
        return tag("ol.replies", [each.html() for each in self.replies])

    def output(self) -> Output:
        return Output(
            {"text/html": str(tag("ol", [each.plain_html() for each in self.replies])), "text/plain": self.title}
        )

    def outputs(self) -> list[Output]:
        return [self.output()]


def _number(typed: str) -> float | None:
    """None for what is more than a number, such as `2 s`: that is quoted as it was typed."""
    try:
        number = float(typed.replace("−", "-").removesuffix("%"))
    except ValueError:
        return None
    return number if math.isfinite(number) else None
