"""The fixed list of what can be done to a server: its words, and when it fits. Pure."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from labkit.analysis.animation import Sign
from labkit.course.playground.situation import Post, Situation


@dataclass(frozen=True)
class Deed:
    """A verb. `{}` stands for the server's name. `why_not` gives a sentence, or nothing if the verb fits."""

    name: str
    words: str
    sign: Sign
    under_way: str
    done: str
    explanation: str
    why_not: Callable[[Situation, Post], str]
    wide: bool = False


def _unless_alive(_: Situation, post: Post) -> str:
    return "{} is dead already." if post.state == "dead" else ""


def _unless_up(_: Situation, post: Post) -> str:
    return "" if post.state == "up" else f"{{}} is {post.state} at the moment."


def _cut(now: Situation, post: Post) -> str:
    return _unless_up(now, post) or ("{} is cut off already." if post.cut else "")


def _thaw(_: Situation, post: Post) -> str:
    return "" if post.state == "frozen" else "{} is not frozen."


def _reconnect(_: Situation, post: Post) -> str:
    return "{} is dead. Start it first." if post.state == "dead" else "" if post.cut else "{} is not cut off."


def _start(now: Situation, post: Post) -> str:
    if post.state != "dead":
        return "{} runs already."
    if post.astray and not _rejoin(now, post):
        return f"{{}} would not follow {now.primary.name}. Make it a copy."
    return ""


def _promote(now: Situation, post: Post) -> str:
    if now.manager:
        return f"{now.manager} decides who takes over."
    if post in now.primaries:
        return "{} is the primary already." if post.leads else "{} was fenced. Let another server take over."
    if now.is_split:
        return "There are two primaries. Make one of them a copy first."
    if now.serving or now.primary.state == "starting":
        return f"{now.primary.name} is the primary, and it is alive. Nobody needs to take over."
    return "" if post.reached else f"{{}} is {post.trouble}, so it cannot take over."


def _promote_unfenced(now: Situation, post: Post) -> str:
    return _promote(now, post) or ("" if now.primary.leads else f"{now.primary.name} is fenced already.")


def _rejoin(now: Situation, post: Post) -> str:
    if now.manager:
        return f"{now.manager} makes it a copy."
    if not [each for each in now.serving if each != post]:
        return "{} is the only primary." if post in now.serving else "There is no primary that {} could copy."
    if any(each.leads and each.state == "up" and each.cut for each in now.primaries if each != post):
        return "There are two primaries. Make one of them a copy first."
    if post.leads:
        return ""
    if now.is_split:
        return "There are two primaries. Make one of them a copy first."
    return "" if post.astray else "{} is a copy already."


DEEDS = {
    deed.name: deed
    for deed in (
        Deed(
            "promote",
            "{} takes over",
            "crown",
            "{} takes over",
            "{} was told to take over",
            "The old primary is fenced, so that it cannot come back as one. Then this copy is promoted.",
            _promote,
            wide=True,
        ),
        Deed(
            "start",
            "Start it again",
            "start",
            "Starting {}",
            "{} was started",
            "It starts in the role that it had, with what is in its WAL.",
            _start,
            wide=True,
        ),
        Deed(
            "rejoin",
            "Make it a copy",
            "copy",
            "Making {} a copy",
            "{} was made a copy",
            "It is rewound and follows the primary. Orders that only it has are thrown away.",
            _rejoin,
            wide=True,
        ),
        Deed("thaw", "Thaw it", "start", "Thawing {}", "{} was thawed", "It goes on where it was.", _thaw, wide=True),
        Deed(
            "reconnect",
            "Reconnect it",
            "start",
            "Reconnecting {}",
            "{} was reconnected",
            "The other servers reach it again.",
            _reconnect,
            wide=True,
        ),
        Deed(
            "unplug",
            "Pull the plug",
            "plug",
            "Pulling the plug of {}",
            "The plug of {} was pulled",
            "The server dies, and the WAL that is still on its wires is lost.",
            _unless_alive,
        ),
        Deed(
            "kill",
            "kill -9",
            "kill",
            "Killing {}",
            "{} was killed",
            "PostgreSQL dies, but the machine stays: the WAL that was sent still arrives.",
            _unless_alive,
        ),
        Deed(
            "freeze",
            "freeze",
            "freeze",
            "Freezing {}",
            "{} was frozen",
            "The server hangs: connections stay open, and nothing answers.",
            _unless_up,
        ),
        Deed(
            "cut",
            "cut off",
            "cut",
            "Cutting {} off",
            "{} was cut off",
            "Nothing passes between it and the other servers. Customers and readers still reach it.",
            _cut,
        ),
        Deed(
            "promote_unfenced",
            "take over, no fence",
            "fence",
            "{} takes over without a fence",
            "{} was told to take over without a fence",
            "This copy is promoted, and the old primary is left as it is. That makes two primaries.",
            _promote_unfenced,
        ),
    )
}


def refusal(now: Situation, verb: str, server: str) -> str:
    """Why a verb of the list does not fit a server; empty if it does."""
    return DEEDS[verb].why_not(now, now.post(server)).format(server)


def switch_refusal(now: Situation, switch: str) -> str:
    """Why a switch cannot be set; empty if it can. A manager tells a primary through its store, or not at all."""
    deaf = [each for each in now.primaries if each.leads and each.state != "dead" and each.trouble]
    if now.manager and deaf and switch in ("confirm", "stored"):
        return f"{deaf[0].name} is {deaf[0].trouble}, so {now.manager} cannot tell it."
    return ""


def fitting(now: Situation, server: str) -> list[Deed]:
    return [deed for deed in DEEDS.values() if not refusal(now, deed.name, server)]
