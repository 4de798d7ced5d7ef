"""The result of a run. The terminal, report, notebook, run list and JSON output all render this one record."""

import math
from typing import Literal

from labkit.results.schema.base import StoredModel

BetterDirection = Literal["more", "less"]
ChangeVerdict = Literal["higher", "lower", "slightly higher", "slightly lower", "about the same", "inconclusive"]
MAX_SHORT_LENGTH = 80
"""The maximum length of a run's conclusion in the list of runs."""
MIN_SUBSTANTIAL_CHANGE = 0.1
"""A smaller relative change is called slight, even if it is significant.

The ratio between two arms drifts by several percent within minutes, which the interval of one run cannot show.
"""
ABOUT_THE_SAME_LIMIT = 0.15
"""Two figures are about the same only if the confidence interval of their change is within ± this share."""
NO_FSYNC_TAG = "fsync off"
"""The tag of the warning that commits were measured without fsync."""
STALE_REPLICA_TAG, PAUSED_REPLAY_TAG = "stale replica", "replay paused"
"""The tags of the warnings that a replica's reads may be stale."""
CONTAINER_EXIT_TAG, NO_PORTS_TAG, SERVER_ERROR_TAG = "container exit", "no ports", "server error"
WAITING_COMMITS_TAG = "waiting commits"
RESETS_TAG = "resets"
"""The tags of the observed facts, which precede all other warnings."""
STALL_TAG = "stall"
"""The tag of the warning that no request succeeded for a while."""
STALE_LAG_S = 10.0
"""A replica that serves reads with a higher lag gets a warning."""


def judge_change(relative: float | None, low: float | None, high: float | None) -> ChangeVerdict:
    """Return the verdict on a relative change with the limits of its 95 % CI. None and NaN mean unknown.

    Every sentence, colour and table that judges a change uses this verdict. docs/statistics.md defines the words.
    """
    if relative is None or low is None or high is None or math.isnan(relative + low + high):
        return "inconclusive"
    is_small = abs(relative) < MIN_SUBSTANTIAL_CHANGE
    if low > 0:
        return "slightly higher" if is_small else "higher"
    if high < 0:
        return "slightly lower" if is_small else "lower"
    if is_small and max(-low, high) <= ABOUT_THE_SAME_LIMIT:
        return "about the same"
    return "inconclusive"


class KeyFigure(StoredModel):
    """A measured value that supports a run's conclusion. None means unknown, and integers are counts."""

    label: str  # what was measured: a workload, a replication mode or a failover manager
    measure: str  # the metric and its unit: `requests/s`, `p99, ms`
    value: int | float | None
    before: int | float | None = None  # the baseline's value
    change: float | None = None  # the relative change, value / before - 1
    low: float | None = None  # `low` and `high` bound the 95 % CI of `change`, or of `value` if there is no `before`.
    high: float | None = None
    is_range: bool = False  # whether `low` and `high` are instead the range of two imported logs' time segments
    better: BetterDirection | None = None
    rounds: tuple[float, ...] = ()  # the change in each round, or in each batch of turns
    interleaved: bool = False  # whether the row was measured in turns
    separate: bool = False  # whether these turns followed the continuous load that the run's charts show
    remark: str = ""  # a short note, such as `0 of 5 trials`

    @property
    def significant_direction(self) -> Literal["better", "worse", "nothing"]:
        """The direction of the change: `better` or `worse` if it is statistically significant, else `nothing`."""
        if not self.better or self.verdict in ("about the same", "inconclusive"):
            return "nothing"
        has_risen = self.verdict in ("higher", "slightly higher")
        return "better" if has_risen == (self.better == "more") else "worse"

    @property
    def substantial_direction(self) -> Literal["better", "worse", "nothing"]:
        """The `significant_direction` if the change is at least 10 %, else `nothing`. Conclusions use this."""
        return "nothing" if self.is_slight else self.significant_direction

    @property
    def verdict(self) -> ChangeVerdict:
        """How `value` compares with `before`. The row's sentence and its colour both use this verdict."""
        return judge_change(self.change, self.low, self.high)

    @property
    def is_slight(self) -> bool:
        """Whether the change is significant, but under 10 %."""
        return self.verdict in ("slightly higher", "slightly lower")

    @property
    def is_about_the_same(self) -> bool:
        """Whether the change is not significant, and its confidence interval rules out a large one."""
        return self.verdict == "about the same"


class Caveat(StoredModel):
    """A warning that a run's conclusion may be unreliable."""

    phrase: str  # the warning, without a full stop
    tag: str  # a short label that `labkit runs` shows, such as `shared CPU`


class FollowUp(StoredModel):
    """A follow-up question, with its answer and a pointer to more detail."""

    question: str
    answer: str
    section: str = ""  # the heading in the report and notebook that has the details
    command: str = ""  # the labkit command that would answer the question, if the report does not


class Answer(StoredModel):
    """The conclusion of a run. It states only what the 95 % confidence intervals support.

    Attributes:
        question: what the experiment asks.
        says: the conclusion, in one short sentence.
        adds: an optional second sentence.
        short: the conclusion in a few words.
        rows: the measured values that support the conclusion.
        rows_note: a sentence that says how many labels or figures `rows` lists, if it omits some.
        doubts: warnings, the most serious first.
        problems: why the run is not valid. A valid run has none.
        next: follow-up questions with their answers.
        notes: further details that the tables do not show, as sentences.
        settings: the server settings that decide the result, such as fsync, with their values during the run.
        conditions: the memory limits, cpusets and concurrent loads of the run, by label.
    """

    question: str
    says: str
    adds: str = ""
    short: str  # summary for the list of runs, at most `MAX_SHORT_LENGTH` characters
    setup: str = ""  # the experimental setup, in a phrase
    rows: tuple[KeyFigure, ...] = ()
    rows_note: str = ""  # separate from `adds`, which also appears above charts that omit nothing
    sides: tuple[str, str] = ("", "")  # the names of the baseline (`before`) and the candidate (`value`)
    doubts: tuple[Caveat, ...] = ()  # warnings, most serious first; the first appears beside the run's conclusion
    next: tuple[FollowUp, ...] = ()
    notes: tuple[str, ...] = ()  # further details that the tables do not show, as sentences
    problems: tuple[str, ...] = ()
    settings: dict[str, str] = {}
    conditions: dict[str, str] = {}

    def __str__(self) -> str:
        lines = [f"{self.question}  ({self.setup})" if self.setup else self.question, self.heading]
        lines += [f"Not valid: {problem}." for problem in self.problems]
        lines += [f"! {warning}." for warning in self.leading_warnings]
        return "\n".join(filter(None, [*lines, *list_setup_lines(self)]))

    @property
    def heading(self) -> str:
        """The run's conclusion, in one or two sentences."""
        return f"{self.says} {self.adds}".strip()

    @property
    def leading_warnings(self) -> list[str]:
        """The warnings shown beside the conclusion: observed facts, stalls, stale replicas, fsync, and the next one."""
        facts = (WAITING_COMMITS_TAG, CONTAINER_EXIT_TAG, NO_PORTS_TAG, RESETS_TAG, SERVER_ERROR_TAG)
        always_shown = (*facts, STALL_TAG, STALE_REPLICA_TAG, PAUSED_REPLAY_TAG, NO_FSYNC_TAG)
        positions = [position for position, warning in enumerate(self.doubts, 1) if warning.tag in always_shown]
        return [warning.phrase for warning in self.doubts[: max(positions, default=0) + 1]]

    @property
    def settings_line(self) -> str:
        """The settings as one line of text; empty if the run recorded none."""
        listed = "; ".join(f"{name} = {value}" for name, value in self.settings.items())
        return f"Settings: {listed}" if listed else ""

    @property
    def short_warning(self) -> str:
        """The short warning that the list of runs shows next to the run's conclusion."""
        return "not valid" if self.problems else self.doubts[0].tag if self.doubts else ""


def format_condition(label: str, value: str) -> str:
    """Return a condition as a sentence, such as "Memory limit: 192 MiB for each node."."""
    return f"{label.capitalize()}: {value}."


def list_setup_lines(answer: Answer) -> list[str]:
    """Return a line with a summary's conditions and one with its settings, each only if it has any."""
    conditions = " ".join(format_condition(label, value) for label, value in answer.conditions.items())
    return [line for line in (conditions, answer.settings_line) if line]
