"""The playground's switches and quests, and how they stand at its start. Imports no server."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from labkit._internal.replication import Level, Mode, Replication
from labkit.errors import BadInput


@dataclass(frozen=True)
class Selector:
    """A switch: a sentence that ends with one of `values`, value -> its words."""

    name: str
    label: str
    values: Mapping[str, str]
    default: str


SWITCHES = (
    Selector(
        "confirm",
        "An order is confirmed by",
        {"primary": "the primary", "any": "primary + any copy", "first": "primary + first copy"},
        "primary",
    ),
    Selector("stored", "once it is", {"memory": "in memory", "disk": "on disk", "visible": "visible"}, "disk"),
    Selector(
        "distance",
        "The copies are in",
        {"room": "the same room", "country": "the same country", "continent": "another continent"},
        "continent",
    ),
    Selector("readers", "Readers ask", {"copies": "the copies", "primary": "the primary"}, "copies"),
)
DELAY_MS = {"room": 0.0, "country": 8.0, "continent": 100.0}
"""In each direction."""
USUAL_QUESTS = ("lose", "keep", "wait", "split", "mend")
QUESTS = (*USUAL_QUESTS, "behind", "past", "fresh")

_MODES: Mapping[str, Mode] = {"primary": "off", "any": "ANY", "first": "FIRST"}
_ON_COPY: Mapping[str, Level] = {"memory": "remote_write", "disk": "on", "visible": "remote_apply"}


@dataclass(frozen=True)
class Settings:
    """Where each switch stands, and which quests are shown, in their order."""

    switches: Mapping[str, str] = field(default_factory=lambda: {each.name: each.default for each in SWITCHES})
    quests: tuple[str, ...] = USUAL_QUESTS

    @classmethod
    def of(cls, quests: str | Iterable[str] | None = None, **switches: object) -> Settings:
        """`quests` may be one text with commas; None stands for the default. Raises BadInput with all problems."""
        known = {each.name: each for each in SWITCHES}
        given = {name: value for name, value in switches.items() if value is not None or name not in known}
        problems = []
        for name, value in given.items():
            if name not in known:
                problems.append(f"{name}: there is no such switch; there are {', '.join(known)}")
            elif not isinstance(value, str) or value not in known[name].values:
                problems.append(f"{name}: {value!r} is not among {', '.join(known[name].values)}")
        if isinstance(quests, str):
            quests = quests.replace(",", " ").split()
        named = list(quests) if isinstance(quests, Iterable) else list(USUAL_QUESTS) if quests is None else [quests]
        problems += [f"quests: {name!r} is not among {', '.join(QUESTS)}" for name in named if name not in QUESTS]
        if problems:
            raise BadInput(problems, subject="playground")
        chosen = {name: str(given.get(name, each.default)) for name, each in known.items()}
        return cls(chosen, tuple(dict.fromkeys(named)))


def replication(switches: Mapping[str, str]) -> Replication:
    """What commits wait for. On the primary alone, what is on disk is visible too."""
    mode, stored = _MODES[switches["confirm"]], switches["stored"]
    if mode == "off":
        return Replication(mode, 1, "off" if stored == "memory" else "on")
    return Replication(mode, 1, _ON_COPY[stored])
