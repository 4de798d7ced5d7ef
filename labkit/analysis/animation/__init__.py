"""The animated diagram of a cluster, shared by the playground and by failover replays.

`frame` defines the data of one moment, and the JavaScript in js/ draws it on live pages, in reports and in notebooks.
The playground and the replays build their own frames.
"""

from labkit.analysis.animation.captions import format_count, format_loss
from labkit.analysis.animation.component import (
    ReplayClip,
    build_animation_script,
    build_replay_cell_output,
    frames_to_json,
    render_replay_html,
)
from labkit.analysis.animation.frame import (
    ActionButton,
    ActionStatus,
    EventMark,
    Frame,
    Icon,
    LeaderLease,
    LostOrDivergedRows,
    OptionSelector,
    PlaygroundQuest,
    PotentialLoss,
    ReaderStats,
    RichText,
    SelectorOption,
    ServerView,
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
    "EventMark",
    "Frame",
    "Icon",
    "LeaderLease",
    "LostOrDivergedRows",
    "OptionSelector",
    "PlaygroundQuest",
    "PotentialLoss",
    "ReaderStats",
    "ReplayClip",
    "RichText",
    "SelectorOption",
    "ServerView",
    "TextSpan",
    "Tone",
    "WriterStats",
    "bold_span",
    "build_animation_script",
    "build_replay_cell_output",
    "failure_span",
    "format_count",
    "format_loss",
    "frames_to_json",
    "render_replay_html",
    "success_span",
    "to_plain_text",
]
