"""A frame: all that the picture shows of one moment. Every string is shown as text, never as HTML."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

Tone = Literal["plain", "strong", "good", "late", "bad"]
Sign = Literal["", "plug", "kill", "freeze", "cut", "start", "crown", "copy", "switch", "fence"]
"""The small drawing on a button, or on the strip of time."""


@dataclass(frozen=True, slots=True)
class Piece:
    """Words in one tone."""

    text: str
    tone: Tone = "plain"


Phrase = tuple[Piece | str, ...]
"""Pieces that are shown one after the other, with nothing between them."""


def strong(text: str) -> Piece:
    return Piece(text, "strong")


def good(text: str) -> Piece:
    return Piece(text, "good")


def bad(text: str) -> Piece:
    return Piece(text, "bad")


def spoken(phrase: Phrase) -> str:
    """A phrase without its tones."""
    return "".join(each if isinstance(each, str) else each.text for each in phrase)


@dataclass(frozen=True, slots=True)
class Offer:
    """A button on a server. A click calls `act(verb, the server's name)`."""

    verb: str
    words: str
    sign: Sign = ""
    note: str = ""
    """A second line, such as `price_words()`. It may change in every frame."""
    tone: Tone = "plain"
    wide: bool = False
    """On a line of its own: a way out of the present trouble."""
    urged: bool = False
    """The button that the hint speaks of."""
    explanation: str = ""
    """One sentence, for a tooltip and for screen readers."""
    spare: bool = False
    """Beside the point at the moment: it is shown when the reader asks for more."""


@dataclass(frozen=True, slots=True)
class Price:
    """The confirmed rows that would be lost if a server took over now."""

    rows: int
    at_least: bool = False
    at_most: int | None = None
    """Of a lower bound, if that is known too."""


@dataclass(frozen=True, slots=True)
class ServerView:
    """One server. One that does not answer keeps the role and the positions that it had last."""

    name: str
    role: Literal["primary", "replica"]
    state: Literal["up", "dead", "frozen", "starting"] = "up"
    cut_off: bool = False
    timeline: int | None = None
    wal_lsn: int | None = None
    """Flushed on a primary, received on a replica."""
    replayed_lsn: int | None = None
    pid: int | None = None
    follows: str | None = None
    wire: Literal["whole", "cut"] = "whole"
    """Of the wire from the server that it follows. It is drawn as cut, too, if one end is dead or cut off."""
    has: int | None = None
    """Confirmed rows that it has. None: not known."""
    lacks: int | None = None
    """Confirmed rows that it has not. They are the dots on its wire."""
    alone: int = 0
    """Confirmed rows that only this primary has, beside another one."""
    price: Price | None = None
    """Shown as a line on a server without offers; an offer to take over carries it as its note."""
    offers: tuple[Offer, ...] = ()
    caption: str = ""
    """Beside the name. Without it, `words.caption()`."""
    holds: Phrase = ()
    """Below the bar of rows. Without it, `words.holdings()`."""


@dataclass(frozen=True, slots=True)
class Writers:
    """The clients that write."""

    confirmed: int
    """Rows since the beginning. It never falls."""
    per_s: float
    to: tuple[str, ...] = ()
    """The servers that they send to, or try to."""
    latency_ms: float | None = None
    waiting: int = 0
    """Writers whose commit hangs."""


@dataclass(frozen=True, slots=True)
class Readers:
    """The clients that read."""

    ask: tuple[str, ...]
    stale_share: float | None
    """From 0 to 1: reads that did not see the newest row. None: no read was answered."""


@dataclass(frozen=True, slots=True)
class Notch:
    """One position of a switch."""

    value: str
    words: str
    urged: bool = False
    explanation: str = ""


@dataclass(frozen=True, slots=True)
class Switch:
    """A sentence with a choice at its end. A click calls `act(name, the notch's value)`."""

    name: str
    words: str
    notches: tuple[Notch, ...]
    value: str
    enabled: bool = True


@dataclass(frozen=True, slots=True)
class Quest:
    """Something to bring about. Its explanation and its lesson are shown once it is done."""

    name: str
    words: str
    done: bool = False
    explanation: str = ""
    lesson: str = ""
    """The words of the link."""
    link: str = ""
    """The file name of the notebook, or an address; see `lessonHref`. Without it, `lesson` is plain text."""


@dataclass(frozen=True, slots=True)
class Listing:
    """Rows that an audit found: those that are gone, or those that only one of two primaries has."""

    title: str
    """Such as "Confirmed, and gone" or "Only on pg1". The count is put behind it."""
    count: int
    rows: tuple[str, ...] = ()
    """Some of them, about 50 at most. The picture says how many more there are."""
    tone: Tone = "bad"


@dataclass(frozen=True, slots=True)
class Happening:
    """A mark on the strip of time. It is enough that one frame has it; the same one in later frames counts once."""

    time_s: float
    sign: Sign
    words: str


@dataclass(frozen=True, slots=True)
class Lease:
    """A manager's lease: when it runs out, the manager chooses another primary."""

    manager: str
    holder: str | None
    left_s: float
    ttl_s: float


@dataclass(frozen=True, slots=True)
class Doing:
    """The verb under way, during which no button can be pressed; or why the last one was refused or failed."""

    words: str
    server: str | None = None
    refused: bool = False


@dataclass(frozen=True, slots=True)
class Frame:
    """One moment. A frame without servers shows its story and its hint only, as while the servers start."""

    time_s: float
    """Rises from frame to frame."""
    story: Phrase
    hint: Phrase = ()
    servers: tuple[ServerView, ...] = ()
    """Always in the same order."""
    writers: Writers | None = None
    readers: Readers | None = None
    at_risk: int | None = None
    """Drawn below the line of the strip. Without it, the lowest price."""
    switches: tuple[Switch, ...] = ()
    quests: tuple[Quest, ...] = ()
    audit: tuple[Listing, ...] = ()
    marks: tuple[Happening, ...] = ()
    lease: Lease | None = None
    doing: Doing | None = None
    noun: Literal["order", "row"] = "order"
