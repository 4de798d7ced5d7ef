"""How things stand at one moment: what verbs, story and quests go by. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from labkit.analysis.animation import Listing, Readers, Writers
from labkit.course.playground.customers import WRITERS

_ON_THE_WAY = 150
"""Orders that a copy on another continent may lack without having fallen behind."""


@dataclass(frozen=True)
class Post:
    """One server.

    Attributes:
        leads: it is a primary, or would start as one.
        astray: it will not follow the primary by itself.
        alone: the orders that it has and another primary has not.
    """

    name: str
    state: Literal["up", "dead", "frozen", "starting"] = "starting"
    cut: bool = False
    leads: bool = False
    follows: str | None = None
    streams: bool = False
    astray: bool = False
    timeline: int | None = None
    wal_lsn: int | None = None
    replayed_lsn: int | None = None
    pid: int | None = None
    has: int = 0
    lacks: int = 0
    alone: int = 0

    @property
    def reached(self) -> bool:
        """Whether the other servers get an answer from it."""
        return self.state == "up" and not self.cut

    @property
    def trouble(self) -> str:
        """Why they get none, to follow "is"."""
        return self.state if self.state != "up" else "cut off" if self.cut else ""


@dataclass(frozen=True)
class Reckoning:
    """What the audit found on the one primary, after a promotion, its restart, or the end of a second primary.

    `switches` are as they stood when the primary before it last served. `lost` is None until the audit has ended.
    """

    after: Literal["promotion", "restart", "split"]
    primary: str
    switches: Mapping[str, str]
    old_died: bool = False
    took_s: float = 0.0
    lost: int | None = None
    listings: tuple[Listing, ...] = ()


@dataclass(frozen=True)
class Situation:
    """`primaries` are those that lead, the newest last; where none does, the last that did.

    `news`: nothing was done to a server since the `reckoning`. `full`: the writers pause, as the tables must not grow.
    `returning`: the server that is being made a copy. `vacant_s`: for how long nobody has held a manager's lease.
    """

    time_s: float
    posts: tuple[Post, ...]
    primaries: tuple[Post, ...]
    switches: Mapping[str, str]
    writers: Writers
    readers: Readers
    manager: str = ""
    reckoning: Reckoning | None = None
    news: bool = False
    listings: tuple[Listing, ...] = ()
    full: bool = False
    returning: str = ""
    vacant_s: float = 0.0

    def post(self, name: str) -> Post:
        return next(each for each in self.posts if each.name == name)

    @property
    def primary(self) -> Post:
        """The newest that serves, or else the newest."""
        return self.serving[-1] if self.serving else self.primaries[-1]

    @property
    def serving(self) -> list[Post]:
        """The primaries that copies can follow."""
        return [each for each in self.primaries if each.leads and each.reached]

    @property
    def copies(self) -> list[Post]:
        return [each for each in self.posts if each not in self.primaries]

    @property
    def is_split(self) -> bool:
        return len(self.primaries) > 1

    @property
    def candidates(self) -> list[Post]:
        """The copies that could take over now, the cheapest first."""
        if self.serving or self.is_split or self.primary.state == "starting":
            return []
        able = [each for each in self.copies if each.reached]
        return sorted(able, key=lambda each: (each.lacks, -(each.timeline or 0), -(each.wal_lsn or 0)))

    @property
    def following(self) -> list[Post]:
        """The copies that get the primary's WAL."""
        fed = [each for each in self.copies if each.streams and each.follows == self.primary.name]
        return [each for each in fed if each.reached and not each.astray and self.serving]

    @property
    def is_whole(self) -> bool:
        """One primary takes orders, and both copies keep up."""
        near = [each for each in self.following if each.lacks <= _ON_THE_WAY]
        return not self.returning and len(near) == len(self.posts) - 1 and self.writers.per_s > 0

    @property
    def waits_for_copy(self) -> bool:
        return self.switches["confirm"] != "primary"

    @property
    def all_wait(self) -> bool:
        """Whether the primary answers, and every commit hangs for want of a copy."""
        away = [bool(each.trouble or each.astray) for each in self.copies]
        lacks_copy = self.primary.cut or (any(away) if self.switches["confirm"] == "first" else all(away))
        return self.waits_for_copy and lacks_copy and self.primary.state == "up" and self.writers.waiting == WRITERS
