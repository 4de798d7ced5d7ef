"""What a run found. Terminal, report, notebook, lists and JSON all render this one record."""

from __future__ import annotations

from typing import Literal

from labkit.results.schema.base import Record

Better = Literal["more", "less"]
MOST_SHORT = 80
"""The most characters that an answer has in a list."""


class Row(Record):
    """One of the few figures that carry an answer. None stands for what is not known; whole numbers are counts."""

    label: str  # of what: a workload, a mode, a manager
    measure: str  # what was measured, with its unit: `requests/s`, `p99, ms`
    value: int | float | None
    before: int | float | None = None  # the same on the side that it is compared with
    change: float | None = None  # value ÷ before − 1; of a typical round, as both of them are
    low: float | None = None  # 95 % range: of the change where there is a `before`, else of the value
    high: float | None = None
    better: Better | None = None
    rounds: tuple[float, ...] = ()  # the change in each round
    interleaved: bool = False  # the change and `rounds` are of batches of short turns; the values are not
    remark: str = ""  # a few words: `0 of 5 trials`

    @property
    def shows(self) -> Literal["better", "worse", "nothing"]:
        """What its range shows of the change."""
        if self.before is None or self.low is None or self.high is None or not self.better:
            return "nothing"
        if self.low <= 0 <= self.high:
            return "nothing"
        return "better" if (self.low > 0) == (self.better == "more") else "worse"


class Doubt(Record):
    """A reason to trust an answer less."""

    phrase: str  # without a full stop
    tag: str  # two or three words for a list: `shared CPU`


class Next(Record):
    """What a reader asks next, with its answer and the way to more."""

    question: str
    answer: str
    section: str = ""  # the heading in the report and in the notebook under which there is more
    command: str = ""  # or what measures it


class Answer(Record):
    """What a run found. It claims no more than its 95 % ranges show.

    `says` answers the `question` in one sentence, `adds` may be a second one, and `short` is the answer in a few words.
    `rows` are the figures behind it. `doubts` are reasons to trust it less, the heaviest first. `problems` say why the
    run is not valid; a valid run has none. `next` holds further questions with their answers.
    """

    question: str
    says: str  # the answer, in one short sentence
    adds: str = ""  # a second one
    short: str  # the same for a list, in `MOST_SHORT` characters at most
    setup: str = ""  # what was tried, in a phrase
    rows: tuple[Row, ...] = ()
    sides: tuple[str, str] = ("", "")  # the names of `before` and `value` of its rows
    doubts: tuple[Doubt, ...] = ()  # the heaviest first: that one stands beside the answer
    next: tuple[Next, ...] = ()
    notes: tuple[str, ...] = ()  # for those who want more: sentences on what no table holds
    problems: tuple[str, ...] = ()  # why the run is not valid

    def __str__(self) -> str:
        warnings = [f"Not valid: {problem}." for problem in self.problems] + [f"! {self.doubt}."] * bool(self.doubt)
        return "\n".join([f"{self.question}  ({self.setup})" if self.setup else self.question, self.heading, *warnings])

    @property
    def heading(self) -> str:
        """The answer in its one or two sentences."""
        return f"{self.says} {self.adds}".strip()

    @property
    def doubt(self) -> str:
        """The heaviest doubt; empty if there is none."""
        return self.doubts[0].phrase if self.doubts else ""

    @property
    def tag(self) -> str:
        """What a list notes beside the answer."""
        return "not valid" if self.problems else self.doubts[0].tag if self.doubts else ""
