"""The words on a server, the same in the playground and in a replay."""

from __future__ import annotations

from labkit.analysis.animation.frame import Frame, Phrase, Piece, Price, ServerView, bad, good


def counted(number: int, noun: str) -> str:
    """Such as "1 order" or "2,998 orders"."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def price_words(price: Price, noun: str) -> str:
    """Such as "26 orders lost"."""
    if price.at_least and price.at_most is not None:
        if price.at_most <= price.rows:
            return price_words(Price(price.rows), noun)
        return f"{f'{price.rows:,} to' if price.rows else 'up to'} {counted(price.at_most, noun)} lost"
    if not price.rows:
        return "no loss known" if price.at_least else "nothing lost"
    return f"{'at least ' * price.at_least}{counted(price.rows, noun)} lost"


def forecast(server: ServerView, noun: str) -> Phrase:
    """What it would cost if a server took over, where no button says so."""
    if server.price is None or server.offers:
        return ()
    said = price_words(server.price, noun)
    return "If it took over now: ", bad(said) if server.price.rows else said if server.price.at_least else good(said)


def caption(server: ServerView, frame: Frame) -> str:
    """What a server is at the moment."""
    role = "primary" if server.role == "primary" else "copy"
    if server.state in ("dead", "starting"):
        return server.state
    troubles = ["frozen"] * (server.state == "frozen") + ["cut off"] * server.cut_off
    if troubles:
        return ", ".join([role, *troubles])
    rivals = [each.name for each in frame.servers if each.role == "primary" and each.state == "up"]
    if server.role == "replica":
        if not server.follows:
            return "follows nobody"
        if len(rivals) > 1:
            return f"copy of {server.follows}"
        return f"still follows {server.follows}" if rivals and server.follows not in rivals else role
    return f"primary: takes every {frame.noun}" if len(rivals) == 1 else f"one of {len(rivals)} primaries"


def holdings(server: ServerView, frame: Frame) -> Phrase:
    """What a server has of the confirmed rows."""
    noun = frame.noun
    if server.alone:
        return bad(counted(server.alone, noun)), " only here"
    if server.lacks:
        at_least = "at least " if server.price and server.price.at_least else ""
        if _is_fed(server, frame):
            return at_least, Piece(counted(server.lacks, noun), "late"), " on the way"
        return at_least, bad(counted(server.lacks, noun)), " missing"
    if server.role == "primary" and server.has is not None:
        return (f"{counted(server.has, noun)} confirmed",)
    if server.lacks is None or (server.price and server.price.at_least):
        return ("what it lacks is not known",)
    return (f"has every {noun}",)


def _is_fed(server: ServerView, frame: Frame) -> bool:
    """Whether all that it lacks will come over its wire. What its own primary does not have never does."""
    ends = [each for each in frame.servers if each.name in (server.name, server.follows)]
    others = [each for each in frame.servers if each.role == "primary" and each.state == "up" and each not in ends]
    reached = len(ends) == 2 and all(each.state == "up" and not each.cut_off for each in ends)
    is_lost = any(each.lacks for each in ends if each.name == server.follows and each.role == "primary")
    return reached and server.wire == "whole" and not others and not is_lost
