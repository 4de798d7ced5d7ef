"""The animated diagram of a cluster, shared by the playground and by failover replays.

`frame` defines the data of one moment, and the JavaScript in js/ draws it on live pages, in reports and in notebooks.
Code that produces frames belongs to the callers.
"""

from labkit.analysis.animation.captions import format_count, format_loss
from labkit.analysis.animation.component import Clip, build_script, replay_html, replay_output, to_json
from labkit.analysis.animation.frame import (
    ActionButton,
    ActionStatus,
    AuditListing,
    EventMark,
    Frame,
    Icon,
    LeaderLease,
    PotentialLoss,
    Quest,
    ReaderStats,
    RichText,
    ServerView,
    Switch,
    SwitchOption,
    TextSpan,
    Tone,
    WriterStats,
    bold_span,
    failure_span,
    success_span,
    to_plain_text,
)

__all__ = [
    "ActionButton",
    "ActionStatus",
    "AuditListing",
    "Clip",
    "EventMark",
    "Frame",
    "Icon",
    "LeaderLease",
    "PotentialLoss",
    "Quest",
    "ReaderStats",
    "RichText",
    "ServerView",
    "Switch",
    "SwitchOption",
    "TextSpan",
    "Tone",
    "WriterStats",
    "bold_span",
    "build_script",
    "failure_span",
    "format_count",
    "format_loss",
    "replay_html",
    "replay_output",
    "success_span",
    "to_json",
    "to_plain_text",
]
