"""A situation as a frame of the picture. Pure."""

from __future__ import annotations

from functools import cache

from labkit.lab.playground import story, verbs
from labkit.lab.playground.settings import SWITCHES
from labkit.lab.playground.situation import Post, Situation
from labkit.lab.playground.story import Move
from labkit.picture import Frame, Notch, Offer, Price, ServerView, Sign, Switch, Tone, bad, counted, price_words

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
    is_silent_copy = post.follows is not None and post.state != "up" and not post.astray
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
        # It may have got some more between its last answer and its end.
        holds=("up to ", bad(counted(post.lacks, "order")), " missing") if is_silent_copy and post.lacks else (),
        caption="becomes a copy" if post.name == now.returning else "",
        offers=()
        if post.name == now.returning
        else tuple(_button(now, post, deed, move) for deed in verbs.fitting(now, post.name)),
    )


def _button(now: Situation, post: Post, deed: verbs.Deed, move: Move) -> Offer:
    words, urged = deed.words.format(post.name), move.click == (deed.name, post.name)
    sign: Sign = deed.sign
    if deed.name == "promote" or (deed.name == "rejoin" and post.leads):
        rows = post.lacks if deed.name == "promote" else post.alone
        note = price_words(Price(rows), "order")
        return Offer(deed.name, words, sign, note, "bad" if rows else "good", deed.wide, urged, deed.explanation)
    tone: Tone = "bad" if deed.name == "unplug" and post in now.primaries else "plain"
    return _offer(deed.name, words, sign, "", tone, deed.wide, urged, deed.explanation)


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
