"""A situation as a frame of the picture. Pure."""

from __future__ import annotations

from functools import cache

from labkit.analysis.animation import (
    Frame,
    Notch,
    Offer,
    Phrase,
    Price,
    ServerView,
    Sign,
    Switch,
    Tone,
    bad,
    counted,
    price_words,
)
from labkit.course.playground import story, verbs
from labkit.course.playground.settings import SWITCHES
from labkit.course.playground.situation import Post, Situation
from labkit.course.playground.story import Move

_EXPLAINED = {
    ("confirm", "primary"): "Asynchronous replication: synchronous_standby_names is empty.",
    ("confirm", "any"): "Quorum commit: synchronous_standby_names = ANY 1.",
    ("confirm", "first"): "The first copy that is connected: synchronous_standby_names = FIRST 1.",
    ("stored", "memory"): "synchronous_commit = off, or remote_write with a copy.",
    ("stored", "disk"): "synchronous_commit = on.",
    ("stored", "visible"): "synchronous_commit = remote_apply with a copy. On the primary alone, the same as on disk.",
    ("distance", "room"): "No delay.",
    ("distance", "country"): "8 ms each way.",
    ("distance", "continent"): "100 ms each way.",
    ("readers", "copies"): "Each reader asks a copy for the order that was confirmed last.",
    ("readers", "primary"): "Each reader asks the primary for the order that was confirmed last.",
}
_offer = cache(Offer)
"""Thousands of frames are kept, and share their buttons."""


def frame(now: Situation, move: Move, *, is_safe: bool = False) -> Frame:
    """`is_safe`: every order has waited for a copy, so one of them has it even if none answers now."""
    prices = [each.lacks for each in now.copies if each.state == "up"]
    prices = prices or [0 if is_safe else each.lacks for each in now.copies]
    return Frame(
        now.time_s,
        story.story(now),
        move.hint,
        tuple(_server(now, each, move) for each in now.posts),
        now.writers,
        now.readers,
        at_risk=min(each.alone for each in now.primaries) if now.is_split else min(prices),
        switches=_switches(tuple(now.switches.items()), move.click),
        audit=now.listings,
    )


def _server(now: Situation, post: Post, move: Move) -> ServerView:
    is_primary = post in now.primaries and (post.leads or post.state != "up")
    source = now.post(post.follows) if post.follows and not is_primary else None
    return ServerView(
        post.name,
        "primary" if is_primary else "replica",
        "starting" if post.name == now.returning else post.state,  # a rewind starts and stops it
        cut_off=post.cut and post.state != "dead",
        timeline=post.timeline,
        wal_lsn=post.wal_lsn,
        replayed_lsn=post.replayed_lsn,
        pid=post.pid,
        follows=source.name if source and not (post.astray and now.serving) else None,
        wire="cut" if source and (source.cut or post.cut) else "whole",
        has=post.has,
        lacks=post.lacks,
        alone=post.alone,
        price=Price(post.lacks) if not is_primary and post.state == "up" else None,
        holds=_holds(post),
        caption="becomes a copy" if post.name == now.returning else "",
        offers=() if post.name == now.returning else _buttons(now, post, move),
    )


def _holds(post: Post) -> Phrase:
    """Of a server that does not answer. The picture has words for the others."""
    if post.state == "up" or not post.lacks:
        return ()
    if post.astray and not post.leads:
        return (f"{counted(post.lacks, 'order')} behind",)  # in red it would be taken for the loss
    # It may have got some more between its last answer and its end.
    return ("up to ", bad(counted(post.lacks, "order")), " missing") if post.follows and not post.astray else ()


def _buttons(now: Situation, post: Post, move: Move) -> tuple[Offer, ...]:
    deeds = verbs.fitting(now, post.name)
    has_way_out = any(deed.wide for deed in deeds)
    return tuple(_button(now, post, deed, move, is_aside=has_way_out and not deed.wide) for deed in deeds)


def _button(now: Situation, post: Post, deed: verbs.Deed, move: Move, *, is_aside: bool) -> Offer:
    words, urged = deed.words.format(post.name), move.click == (deed.name, post.name)
    sign: Sign = deed.sign
    if deed.name == "promote" or (deed.name == "rejoin" and post.leads):
        rows = post.lacks if deed.name == "promote" else post.alone
        note = price_words(Price(rows), "order")
        return Offer(deed.name, words, sign, note, "bad" if rows else "good", deed.wide, urged, deed.explanation)
    tone: Tone = "bad" if deed.name == "unplug" and post in now.primaries else "plain"
    return _offer(deed.name, words, sign, "", tone, deed.wide, urged, deed.explanation, is_aside and not urged)


@cache
def _switches(values: tuple[tuple[str, str], ...], click: tuple[str, str] | None) -> tuple[Switch, ...]:
    return tuple(
        Switch(
            each.name,
            each.label,
            tuple(
                Notch(value, words, click == (each.name, value), _EXPLAINED[each.name, value])
                for value, words in each.values.items()
            ),
            dict(values)[each.name],
        )
        for each in SWITCHES
    )
