"""The animated diagram of a cluster, shared by the playground and by failover replays.

`frame` defines the data of one moment, and the JavaScript in js/ draws it on live pages, in reports and in notebooks.
Code that produces frames belongs to the callers.
"""

from labkit.analysis.animation.component import Reel, replay_html, replay_output, script, to_json
from labkit.analysis.animation.frame import (
    Doing,
    Frame,
    Happening,
    Lease,
    Listing,
    Notch,
    Offer,
    Phrase,
    Piece,
    Price,
    Quest,
    Readers,
    ServerView,
    Sign,
    Switch,
    Tone,
    Writers,
    bad,
    good,
    spoken,
    strong,
)
from labkit.analysis.animation.words import counted, price_words

__all__ = [
    "Doing",
    "Frame",
    "Happening",
    "Lease",
    "Listing",
    "Notch",
    "Offer",
    "Phrase",
    "Piece",
    "Price",
    "Quest",
    "Readers",
    "Reel",
    "ServerView",
    "Sign",
    "Switch",
    "Tone",
    "Writers",
    "bad",
    "counted",
    "good",
    "price_words",
    "replay_html",
    "replay_output",
    "script",
    "spoken",
    "strong",
    "to_json",
]
