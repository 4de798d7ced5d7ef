"""The data of one animation frame. Every string is displayed as text, never as HTML."""

from dataclasses import dataclass
from typing import Literal

Tone = Literal["plain", "strong", "good", "late", "bad"]
Icon = Literal["", "plug", "kill", "freeze", "cut", "start", "crown", "copy", "switch", "fence"]
"""The name of an icon on a button or on the time slider. js/dom.js defines the shapes."""


@dataclass(frozen=True, slots=True)
class TextSpan:
    """A span of text with one style."""

    text: str
    tone: Tone = "plain"


RichText = tuple[TextSpan | str, ...]
"""Spans of text that are concatenated without a separator."""


def bold_span(text: str) -> TextSpan:
    return TextSpan(text, "strong")


def success_span(text: str) -> TextSpan:
    return TextSpan(text, "good")


def failure_span(text: str) -> TextSpan:
    return TextSpan(text, "bad")


def to_plain_text(text: RichText) -> str:
    """Return the text without its styles."""
    return "".join(span if isinstance(span, str) else span.text for span in text)


@dataclass(frozen=True, slots=True)
class ActionButton:
    """A button on a server in the diagram. A click calls the page's JavaScript callback as `act(verb, server name)`."""

    verb: str
    words: str
    sign: Icon = ""
    note: str = ""
    """A second line of text on the button, such as "26 orders lost". It may change in every frame."""
    tone: Tone = "plain"
    wide: bool = False
    """Whether the button takes a full line, to stand out as the action that resolves the current fault."""
    urged: bool = False
    """Highlight the button, because the hint shown to the user suggests clicking it."""
    explanation: str = ""
    """One sentence, for a tooltip and for screen readers."""
    spare: bool = False
    """Hide the button until the user clicks "more", because its action is not relevant at the moment."""


@dataclass(frozen=True, slots=True)
class PotentialLoss:
    """The number of acknowledged rows that would be lost if a server were promoted now."""

    rows: int
    at_least: bool = False
    at_most: int | None = None
    """If `at_least` is true, the loss is between `rows` and this number. None if no upper bound is known."""


@dataclass(frozen=True, slots=True)
class ServerView:
    """One server in a frame. An unresponsive server keeps its last known role and WAL positions."""

    name: str
    role: Literal["primary", "replica"]
    state: Literal["up", "dead", "frozen", "starting"] = "up"
    cut_off: bool = False
    timeline: int | None = None
    wal_lsn: int | None = None
    """The flushed LSN on a primary, or the received LSN on a replica."""
    replayed_lsn: int | None = None
    pid: int | None = None
    follows: str | None = None
    wire: Literal["whole", "cut"] = "whole"
    """The state of the replication link from the node named in `follows`.

    The link is also drawn as cut if either node is dead or partitioned.
    """
    has: int | None = None
    """The number of acknowledged rows on the server; None if unknown."""
    lacks: int | None = None
    """The number of acknowledged rows missing on the server. They are drawn as dots on its replication link."""
    alone: int = 0
    """The number of acknowledged rows that only this primary has, during a split brain."""
    price: PotentialLoss | None = None
    """The rows that promoting this server would lose.

    The number is shown on the promote button, or as a line of text if the server has no buttons.
    """
    offers: tuple[ActionButton, ...] = ()
    caption: str = ""
    """The text next to the server's name. The default is `captions.describe_role_and_state()`."""
    holds: RichText = ()
    """The text below the bar that shows the server's rows. The default is `captions.describe_rows()`."""


@dataclass(frozen=True, slots=True)
class WriterStats:
    """The state of the writing clients."""

    confirmed: int
    """The total number of acknowledged rows. It never decreases."""
    per_s: float
    to: tuple[str, ...] = ()
    """The servers that the writers use or try to reach."""
    latency_ms: float | None = None
    waiting: int = 0
    """The number of writers whose commit is blocked."""


@dataclass(frozen=True, slots=True)
class ReaderStats:
    """The state of the reading clients."""

    ask: tuple[str, ...]
    stale_share: float | None
    """The fraction of reads that missed the newest row; None if no read succeeded."""


@dataclass(frozen=True, slots=True)
class SelectorOption:
    """One option of an OptionSelector. `words` is its label. `urged` highlights it as the suggested choice."""

    value: str
    words: str
    urged: bool = False
    explanation: str = ""


@dataclass(frozen=True, slots=True)
class OptionSelector:
    """A setting that the user can switch: its label (`words`), its options (`notches`), and the current `value`.

    A click on an option calls the page's JavaScript callback as `act(name, option value)`.
    """

    name: str
    words: str
    notches: tuple[SelectorOption, ...]
    value: str
    enabled: bool = True


@dataclass(frozen=True, slots=True)
class PlaygroundQuest:
    """A goal for the user of the playground. Its explanation and lesson link appear once the goal is reached."""

    name: str
    words: str
    done: bool = False
    explanation: str = ""
    lesson: str = ""
    """The text of the link to the lesson that covers this goal."""
    link: str = ""
    """The target of the lesson link: a notebook's file name or a URL. If empty, `lesson` is shown as plain text."""


@dataclass(frozen=True, slots=True)
class LostOrDivergedRows:
    """A list of rows from an audit: lost rows, or rows that only one of two primaries has."""

    title: str
    """The heading of the list, such as "Only on pg1". The count is appended."""
    count: int
    rows: tuple[str, ...] = ()
    """A sample of at most about 50 rows. The component shows how many more there are."""
    tone: Tone = "bad"


@dataclass(frozen=True, slots=True)
class EventMark:
    """A marker on the time slider for an event, such as a fault.

    The marker stays visible after the first frame that lists it. Later frames may repeat it without duplicating it.
    """

    time_s: float
    sign: Icon
    words: str


@dataclass(frozen=True, slots=True)
class LeaderLease:
    """An HA manager's leader lease. When it expires, the manager elects another primary."""

    manager: str
    holder: str | None
    left_s: float
    ttl_s: float


@dataclass(frozen=True, slots=True)
class ActionStatus:
    """The status line of the user's last action, shown while the action runs or after it was refused or failed.

    While an action is in progress, all buttons are disabled.
    """

    words: str
    server: str | None = None
    refused: bool = False


@dataclass(frozen=True, slots=True)
class Frame:
    """One moment of the animation. Without servers, as during startup, only the texts `story` and `hint` are shown."""

    time_s: float
    """The time of the frame in seconds, which increases from frame to frame."""
    story: RichText
    hint: RichText = ()
    servers: tuple[ServerView, ...] = ()
    """The servers, in the same order in every frame."""
    writers: WriterStats | None = None
    readers: ReaderStats | None = None
    at_risk: int | None = None
    """The number of rows that a failover would lose now, which the time slider shows as a chart.

    The default is the smallest loss that promoting any one server would cause (`ServerView.price`).
    """
    switches: tuple[OptionSelector, ...] = ()
    quests: tuple[PlaygroundQuest, ...] = ()
    audit: tuple[LostOrDivergedRows, ...] = ()
    marks: tuple[EventMark, ...] = ()
    lease: LeaderLease | None = None
    doing: ActionStatus | None = None
    noun: Literal["order", "row"] = "order"
