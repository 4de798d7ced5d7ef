"""What commits wait for: the value (mode, k, level), how it is written, and what it promises. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal, cast, get_args

from labkit._internal.units import count
from labkit.errors import BadInput

Mode = Literal["off", "FIRST", "ANY"]


Level = Literal["off", "local", "remote_write", "on", "remote_apply"]


MODES = get_args(Mode)


LEVELS = get_args(Level)


REMOTE_LEVELS = LEVELS[2:]


ASYNC = "async"
"""How it is written that commits wait for no replica."""


@dataclass(frozen=True, eq=False)
class Replication(str):
    """Which replicas a commit waits for: none (`off`), the first `k` that are connected (`FIRST`), or any `k` (`ANY`).

    `level` is synchronous_commit, how far they must have come. It can also be used as text, which does not include the
    level.
    """

    mode: Mode = "off"
    k: int = 1
    level: Level = "on"

    def __new__(cls, mode: str = "off", k: int = 1, level: str = "on") -> Replication:
        del level
        return super().__new__(cls, ASYNC if mode == "off" else f"{mode} {k}")

    def __getnewargs__(self) -> tuple[str, int, str]:  # type: ignore[override]
        return self.mode, self.k, self.level

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, str):
            return NotImplemented
        return str.__eq__(self, other) and (not isinstance(other, Replication) or self.level == other.level)

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = str.__hash__

    @classmethod
    def of_arguments(cls, mode: Mode | str, k: int, level: Level) -> Replication:
        """Read the arguments of `Cluster.synchronous`, whose mode may include the count: `ANY 1`, or `async`."""
        has_count = isinstance(mode, str) and (mode == ASYNC or " " in mode) and k == 1
        return cls.parse(mode, level) if has_count else cls(cast("Mode", mode), k, level)

    @classmethod
    def parse(cls, words: str, level: str = "on") -> Replication:
        """From `off`, `async`, `FIRST 1` or `ANY 2`. Raises BadInput."""
        found = re.fullmatch(r"\s*(?:(off|async)|(FIRST|ANY)\s+(\d+))\s*", words, re.IGNORECASE)
        if found is None:
            raise BadInput(f"{words!r} is not a replication mode; there are: {ASYNC}, FIRST k, ANY k")
        made = cls("off") if found[1] else cls(found[2].upper(), int(found[3]))  # type: ignore[arg-type]
        return cls(made.mode, made.k, level)  # type: ignore[arg-type]

    @classmethod
    def from_setting(cls, names: str, level: str = "on") -> Replication:
        """What a value of synchronous_standby_names means, labkit's or not. Raises BadInput.

        A bare list is FIRST 1, and `2 (…)` is FIRST 2 (PostgreSQL's documentation of the setting).
        """
        if not names.strip():
            return cls.parse("off", level)
        before, listed, _ = names.partition("(")
        method = before.strip() if listed else "FIRST 1"
        return cls.parse(f"FIRST {method}" if method.isdigit() else method, level)

    def at(self, level: Level) -> Replication:
        """The same commits wait, at another level."""
        return replace(self, level=level)

    @property
    def promises(self) -> int:
        """On how many replicas an acknowledged commit is."""
        return self.k if self.mode != "off" and self.level in REMOTE_LEVELS else 0

    def standby_names(self, replicas: Sequence[str]) -> str:
        """The value of synchronous_standby_names."""
        return "" if self.mode == "off" else f"{self.mode} {self.k} ({', '.join(replicas)})"

    def sync_states(self, replicas: Sequence[str]) -> dict[str, str]:
        """What pg_stat_replication.sync_state must say of connected replicas, given in the order they are listed."""
        if self.mode == "off":
            return dict.fromkeys(replicas, "async")
        if self.mode == "ANY":
            return dict.fromkeys(replicas, "quorum")
        return {name: "sync" if place < self.k else "potential" for place, name in enumerate(replicas)}

    def check(self, replicas: int, down: Sequence[str] = (), cut: Sequence[str] = ()) -> None:
        """Raises BadInput naming all that is impossible with that many replicas, beside those `down` or `cut` off."""
        problems = []
        if self.mode not in MODES:
            problems.append(f"mode: {self.mode!r} is not among {', '.join(MODES)}")
        if self.level not in LEVELS:
            problems.append(f"level: {self.level!r} is not among {', '.join(LEVELS)}")
        if isinstance(self.k, bool) or not isinstance(self.k, int):
            problems.append(f"k: {self.k!r} is not a whole number")
        elif self.mode != "off" and self.k < 1:
            problems.append(f"k: {self.k} is out of range, it must be at least 1")
        elif self.mode != "off" and self.k > replicas:
            known = count(replicas, "replica there is", "replicas there are")
            there = count(replicas, "replica that runs", "replicas that run") if down else known
            more = f"start {', '.join(down)}" if down else "add replicas"
            if cut:
                there = f"{count(replicas, 'replica')} that the primary reaches"
                more = f"end the cut between it and {', '.join(cut)}"
            asks = f"{self.mode} {self.k} asks for more than the {there}"
            problems.append(f"k: {asks}; no commit would end. Lower k, or {more}")
        if problems:
            raise BadInput(problems, subject="synchronous replication")


def strictest(found: Sequence[Replication]) -> Replication:
    """The setting whose commits are on the most replicas and have come furthest there, the first among equals; `off` if
    there is none.

    Where no commit waits, the replicas that are listed still count: a session may set a higher level for itself.
    """

    def rank(each: Replication) -> tuple[int, int, int]:
        return each.promises, 0 if each.mode == "off" else each.k, LEVELS.index(each.level)

    best = max(found, key=rank, default=Replication("off"))
    # A list of replicas must not cost the wait for the primary's own disk.
    return best.at("local") if best.level == "off" and any(each.level != "off" for each in found) else best
